//! A federation of any size with one gateway in each cluster. Gateway `n` is in cluster `cn`.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use isthmus_identity::{LiveIdentity, PrivateKey, RootAuthority, TrustBundle, sha256};
use isthmus_model::fixture;
use isthmus_model::name::spiffe::SpiffeId;
use isthmus_model::name::{ClusterName, FederationDomain};
use isthmus_model::registry::Registry;
use isthmus_model::registry::command::{Command, RegistryEntry};
use isthmus_model::registry::node::{Introduction, NO_ADDRESS, NodeId, SealingKey};
use isthmus_model::registry::token::{Grant, Invitation, TokenId};
use isthmus_model::value::digest::Digest;
use isthmus_model::value::time::UnixMillis;
use tempfile::TempDir;
use tokio::sync::watch;

use super::federation::EAST_WEST;
use super::gateway::{self, Member};

const FEDERATION: &str = "acme.mesh";
const GATEWAY: &str = "gw-1";
const LOCALITY: &str = "r1";
const CERTIFICATE_LIFETIME: Duration = Duration::from_secs(86_400);

pub(super) fn first_address(node: NodeId) -> IpAddr {
    [198, 18, node as u8, 1 + (node >> 8) as u8].into()
}

pub(super) fn cluster_of(node: NodeId) -> ClusterName {
    format!("c{node}").parse().expect("valid")
}

pub(super) struct Sites {
    /// Changes reach all gateways at once.
    registry: watch::Sender<Arc<Registry>>,
    voters: Vec<NodeId>,
    root: Vec<u8>,
    /// Each gateway's identity and data directory, which outlast a restart.
    machines: Vec<(LiveIdentity, TempDir)>,
}

impl Sites {
    /// Founds a federation of `size` gateways. `has_address` says which of them advertise one.
    pub(super) fn found(size: usize, voters: Vec<NodeId>, has_address: impl Fn(NodeId) -> bool) -> Self {
        let federation: FederationDomain = FEDERATION.parse().expect("valid");
        let root = RootAuthority::create(&federation, SystemTime::now()).expect("a root");
        let mut sites = Self {
            registry: watch::Sender::default(),
            voters,
            root: root.certificate().to_vec(),
            machines: Vec::new(),
        };

        for node in 1..=size as NodeId {
            let key = PrivateKey::generate().expect("a key");
            let authority_key = sha256(&node.to_be_bytes());
            let mut newcomer = Introduction {
                east_west: if has_address(node) { SocketAddr::new(first_address(node), EAST_WEST) } else { NO_ADDRESS },
                sealing_key: SealingKey(sha256(&authority_key.0)),
                ..fixture::introduction(cluster_of(node).as_str(), GATEWAY, LOCALITY, 1)
            };
            newcomer.requests.gateway_key = key.digest();
            newcomer.requests.authority_key = authority_key;
            let name = SpiffeId::gateway(federation.trust_domain(&newcomer.cluster), newcomer.gateway.clone());
            sites.admit(node, newcomer, &federation, size);

            let request = key.csr().expect("a request");
            let leaf = root.sign_gateway(&request, &name, CERTIFICATE_LIFETIME, SystemTime::now()).expect("signed");
            let identity = LiveIdentity::new();
            identity.set_trust(TrustBundle::new(federation.clone(), vec![root.certificate().to_vec()]).expect("valid"));
            identity.set_credentials(vec![leaf], key).expect("credentials");
            sites.machines.push((identity, gateway::directory()));
        }
        sites
    }

    /// Records a gateway in the registry. The founder also creates the token for all others.
    fn admit(&self, node: NodeId, newcomer: Introduction, federation: &FederationDomain, size: usize) {
        let id = TokenId::from_random([1; 8]);
        let secret_hash = Digest([7; 32]);
        let commands = if node == fixture::FOUNDER {
            let grant = Grant::Join(Invitation { uses: size as u32, ..Invitation::default() });
            let gateway = newcomer.gateway.clone();
            let root = Digest([fixture::ROOT; 32]);
            let mint = Command::MintToken { id, secret_hash, grant, expires_at: UnixMillis(2), gateway, root };
            [fixture::found(federation.clone(), newcomer), mint]
        } else {
            let authority_key = newcomer.requests.authority_key;
            let issue = Command::Issue { node, authority_key, certificates: fixture::certificates(fixture::ROOT) };
            [Command::RedeemToken { id, secret_hash, newcomer, from: None }, issue]
        };
        for command in commands {
            self.apply(fixture::FOUNDER, command);
        }
    }

    /// Applies a command that gateway `origin` has proposed.
    pub(super) fn apply(&self, origin: NodeId, command: Command) {
        let entry = RegistryEntry::new(cluster_of(origin), UnixMillis(1), command);
        self.registry.send_modify(|registry| {
            Arc::make_mut(registry).apply(&entry).expect("accepted");
        });
    }

    /// Records a gateway's new address.
    pub(super) fn update_address(&self, node: NodeId, address: IpAddr) {
        let east_west = SocketAddr::new(address, EAST_WEST);
        let locality = LOCALITY.parse().expect("valid");
        self.apply(node, Command::UpdateNode { node, east_west, advertised: Vec::new(), control: None, locality });
    }

    /// Makes all other gateways deny the key of `fenced`, which does not learn of it. `None` lifts the fence.
    pub(super) fn set_fence(&self, fenced: Option<NodeId>) {
        let key = fenced.and_then(|node| self.machines[node as usize - 1].0.key());
        let denied = Arc::new(key.iter().map(|key| key.digest()).collect());
        for (_, (identity, _)) in (1..).zip(&self.machines).filter(|(node, _)| Some(*node) != fenced) {
            let trust = TrustBundle::new(FEDERATION.parse().expect("valid"), vec![self.root.clone()]).expect("valid");
            identity.set_trust(trust.with_denied(Arc::clone(&denied)));
        }
    }

    pub(super) fn registry(&self) -> Arc<Registry> {
        self.registry.borrow().clone()
    }

    /// Returns the state from which a gateway starts on the host `address`.
    pub(super) fn member(&self, node: NodeId, address: IpAddr) -> Member {
        let has_address = self.registry().nodes()[&node].east_west != NO_ADDRESS;
        let advertise = if has_address { "" } else { "advertise: []" };
        let lines = format!("locality: {LOCALITY}\ngateway: {GATEWAY}\n{advertise}");
        let (identity, directory) = &self.machines[node as usize - 1];
        Member {
            config: gateway::config(&cluster_of(node), address, &lines),
            data: directory.path().to_owned(),
            identity: identity.clone(),
            registry: self.registry.subscribe(),
            voters: self.voters.clone(),
            siblings: None,
        }
    }
}
