//! Containment: a cluster's stolen signing key grants nothing outside that cluster.
//!
//! The thief has `cluster.key` and `cluster.crt` of us-west, taken from its data directory, and everything public.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use isthmus_federation::data_dir::DataDir;
use isthmus_federation::dial::tls_channel;
use isthmus_federation::route::Connect;
use isthmus_identity::{GatewayCredentials, LiveIdentity, OpeningKey, PeerUsage, PrivateKey, TrustBundle, VerifyError};
use isthmus_model::name::spiffe::SpiffeId;
use isthmus_model::registry::command::Command;
use isthmus_model::registry::outcome::Refusal;
use isthmus_model::service::{AppProtocol, Export, ServicePort};
use isthmus_tests::harness::wait_until;
use isthmus_wire::peer::election_client::ElectionClient;
use isthmus_wire::peer::health_client::HealthClient;
use isthmus_wire::peer::join_client::JoinClient;
use isthmus_wire::peer::join_reply::Result as JoinResult;
use isthmus_wire::peer::propose_reply::Result as ProposeResult;
use isthmus_wire::peer::raft_client::RaftClient;
use isthmus_wire::peer::registry_client::RegistryClient;
use isthmus_wire::peer::{
    Candidacy, CommandSignature, HealthRequest, JoinRequest, ProposeRequest, RaftMessage, SnapshotPiece, Spoken,
};
use rcgen::{BasicConstraints, CertificateParams, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose};
use tokio_rustls::rustls::ClientConfig;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::sign::{CertifiedKey, SingleCertAndKey};
use tonic::Code;
use tonic::transport::Channel;

use crate::backup::{backup, keygen};
use crate::federation::{Cluster, DOMAIN, STEADY_LEADER, port, settled_revision, start, start_with};
use crate::hostile::takes_session;
use crate::takeover::wait_for_keepers;
use crate::workload::{Client, INBOUND, Workload, answers_from};

const EAST_GATEWAY: &str = "spiffe://us-east.acme.mesh/gateway/gw-1";
const WEST_GATEWAY: &str = "spiffe://us-west.acme.mesh/gateway/gw-1";
const EAST_WORKLOAD: &str = "spiffe://us-east.acme.mesh/ns/shop/sa/productpage";
const WEST_WORKLOAD: &str = "spiffe://us-west.acme.mesh/ns/shop/sa/productpage";
/// An identity in a cluster that does not exist.
const FURTHER_WORKLOAD: &str = "spiffe://eu-central.acme.mesh/ns/shop/sa/productpage";
const FURTHER_GATEWAY: &str = "spiffe://eu-central.acme.mesh/gateway/gw-1";

/// An attacker with a cluster's signing key.
struct Thief {
    certificate: CertificateDer<'static>,
    issuer: Issuer<'static, KeyPair>,
    roots: Vec<Vec<u8>>,
}

fn chain_params(name: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    let now = SystemTime::now();
    params.not_before = (now - Duration::from_secs(60)).into();
    params.not_after = (now + Duration::from_secs(3600)).into();
    params.subject_alt_names = vec![rcgen::SanType::URI(name.try_into().expect("ASCII"))];
    params
}

fn leaf_params(id: &str) -> CertificateParams {
    let mut params = chain_params(id);
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth, ExtendedKeyUsagePurpose::ServerAuth];
    params
}

/// A chain with the key of its leaf.
type Forged = (Vec<CertificateDer<'static>>, KeyPair);

impl Thief {
    fn steal(victim: &Cluster) -> Self {
        let certificate =
            CertificateDer::from_pem_file(victim.path("data/identity/cluster.crt")).expect("a certificate");
        let key = PrivateKeyDer::from_pem_file(victim.path("data/identity/cluster.key")).expect("a key");
        let key = KeyPair::try_from(&key).expect("a key");
        let issuer = Issuer::from_ca_cert_der(&certificate, key).expect("an issuer");
        let data = DataDir::open(&victim.path("data")).expect("the victim's");
        let roots = data.read_node().expect("readable").expect("a member's").roots().expect("they decode");
        Self { certificate, issuer, roots }
    }

    fn bundle(&self) -> TrustBundle {
        TrustBundle::new(DOMAIN.parse().expect("valid"), self.roots.clone()).expect("a bundle")
    }

    /// Returns a client that trusts the federation and presents no certificate.
    fn nobody(&self) -> Arc<ClientConfig> {
        let identity = LiveIdentity::new();
        identity.set_trust(self.bundle());
        identity.client_config(Arc::new(|_: &SpiffeId| true), &[b"h2"])
    }

    /// Signs a certificate for any identity with the stolen key.
    fn forge(&self, id: &str) -> Forged {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key");
        let leaf = leaf_params(id).signed_by(&key, &self.issuer).expect("signed").der().clone();
        (vec![leaf, self.certificate.clone()], key)
    }

    /// Forges a cluster CA below the stolen one, and a certificate from it.
    fn forge_below(&self, cluster: &str, id: &str) -> Forged {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key");
        let own = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key");
        let mut params = chain_params(&format!("spiffe://{cluster}.{DOMAIN}"));
        params.distinguished_name.push(rcgen::DnType::CommonName, cluster);
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        let below = params.signed_by(&own, &self.issuer).expect("signed").der().clone();
        let issuer = Issuer::from_ca_cert_der(&below, own).expect("an issuer");
        let leaf = leaf_params(id).signed_by(&key, &issuer).expect("signed").der().clone();
        (vec![leaf, below, self.certificate.clone()], key)
    }

    /// Returns a client that presents the forged chain, which an honest client would refuse to do.
    fn client(&self, (chain, key): &Forged) -> Arc<ClientConfig> {
        let mut config = ClientConfig::clone(&self.nobody());
        let key = PrivateKeyDer::try_from(key.serialize_der()).expect("a key");
        let certified = CertifiedKey::from_der(chain.clone(), key, config.crypto_provider()).expect("they match");
        config.client_auth_cert_resolver = Arc::new(SingleCertAndKey::from(certified));
        Arc::new(config)
    }

    fn forgeries(&self) -> [(&'static str, Forged); 7] {
        [
            ("a workload of another cluster", self.forge(EAST_WORKLOAD)),
            ("a gateway of another cluster", self.forge(EAST_GATEWAY)),
            ("a gateway of the robbed cluster", self.forge(WEST_GATEWAY)),
            ("a workload of a further cluster", self.forge(FURTHER_WORKLOAD)),
            ("a gateway of a further cluster", self.forge(FURTHER_GATEWAY)),
            ("a workload of a cluster below the robbed one", self.forge_below("eu-central", FURTHER_WORKLOAD)),
            ("a gateway of a cluster below the robbed one", self.forge_below("us-east", EAST_GATEWAY)),
        ]
    }
}

fn gateway_of(cluster: &Cluster, config: Arc<ClientConfig>) -> Channel {
    tls_channel(&Connect::tcp(), cluster.at(port::EAST_WEST), format!("gateway.{}.{DOMAIN}", cluster.name), config)
}

fn export() -> Export {
    let port = ServicePort { name: None, port: 9080, protocol: AppProtocol::Http };
    Export { ports: vec![port], ..Export::default() }
}

fn set_export() -> Command {
    Command::SetExport { service: "shop/details".parse().expect("valid"), export: export() }
}

/// The protocol versions of the last release.
fn spoken() -> Option<Spoken> {
    Some(Spoken { earliest: 3, latest: 7, software: "0.5.0".to_owned() })
}

/// A candidate's message, from the node of that id.
fn vote(node: u64) -> RaftMessage {
    let body =
        format!(r#"{{"vote":{{"leader_id":{{"term":1,"node_id":{node}}},"committed":false}},"last_log_id":null}}"#);
    RaftMessage { format: 3, body: body.into_bytes(), spoken: spoken(), ..RaftMessage::default() }
}

/// A leader's message without entries, from the node of that id.
fn append(node: u64) -> RaftMessage {
    let ballot = format!(r#"{{"leader_id":{{"term":1,"node_id":{node}}},"committed":true}}"#);
    let body = format!(r#"{{"vote":{ballot},"prev_log_id":null,"entries":[],"leader_commit":null}}"#);
    RaftMessage { body: body.into_bytes(), ..vote(node) }
}

/// The first byte of a leader's snapshot of that length, from the node of that id.
fn snapshot(node: u64, term: u64, len: u64) -> SnapshotPiece {
    let ballot = format!(r#"{{"leader_id":{{"term":{term},"node_id":{node}}},"committed":true}}"#);
    let log = r#"{"log_id":null,"membership":{"configs":[],"nodes":{}}}"#;
    let meta = format!(r#"{{"last_log_id":null,"last_membership":{log},"snapshot_id":"large"}}"#);
    let body = format!(r#"{{"vote":{ballot},"meta":{meta},"len":{len},"sha256":"{}"}}"#, "0".repeat(64));
    let message = RaftMessage { format: 3, body: body.into_bytes(), spoken: spoken(), ..RaftMessage::default() };
    SnapshotPiece { message: Some(message), offset: 0, data: vec![0] }
}

/// The same message, in another term.
fn of_term(message: RaftMessage, term: u64) -> RaftMessage {
    let body = String::from_utf8(message.body).expect("JSON").replace(r#""term":1"#, &format!(r#""term":{term}"#));
    RaftMessage { body: body.into_bytes(), ..message }
}

/// Makes each call that is reserved for gateways, and returns its status code.
async fn calls(channel: Channel) -> [(&'static str, Code); 7] {
    let mut raft = RaftClient::new(channel.clone());
    let code = |result: Result<(), tonic::Status>| result.map_or_else(|status| status.code(), |()| Code::Ok);
    let command = serde_json::to_vec(&set_export()).expect("serializable");
    let propose =
        RegistryClient::new(channel.clone()).propose(ProposeRequest { command, ..ProposeRequest::default() }).await;
    let mut election = ElectionClient::new(channel.clone());
    let watch = HealthClient::new(channel).watch(HealthRequest::default()).await;
    [
        ("vote", code(raft.vote(vote(2)).await.map(drop))),
        ("append", code(raft.append(vote(2)).await.map(drop))),
        ("a piece of a snapshot", code(raft.snapshot(snapshot(2, 1, 1)).await.map(drop))),
        ("canvass", code(election.canvass(Candidacy { node: 2, ..Candidacy::default() }).await.map(drop))),
        ("stand", code(election.stand(Candidacy { node: 2, ..Candidacy::default() }).await.map(drop))),
        ("propose", code(propose.map(drop))),
        ("watch health", code(watch.map(drop))),
    ]
}

// One thread, so that no call is queued on a refused connection while another thread closes it.
#[tokio::test]
async fn a_stolen_cluster_key_impersonates_only_that_clusters_workloads() {
    let [east, west] = start(["us-east", "us-west"]).await;
    let east_details = Workload::exported(&east, "details", 20).await;
    let west_reviews = Workload::exported(&west, "reviews", 21).await;
    let client = Client::run(&west, "productpage", 30).await;
    answers_from(client.outbound(), "details", "us-east").await;
    let thief = Thief::steal(&west);
    let details = (east_details.at(INBOUND), "details.shop.svc.us-east.acme.mesh");
    let reviews = (west_reviews.at(INBOUND), "reviews.shop.svc.us-west.acme.mesh");
    east.sees("reviews", "us-west", 1).await;
    let before = settled_revision(&[&east, &west]).await;

    // The key can impersonate workloads of us-west. This also shows that the refusals below are not caused by the
    // setup.
    let workload = thief.client(&thief.forge(WEST_WORKLOAD));
    for (address, name) in [details, reviews] {
        assert!(takes_session(address, workload.clone(), name).await, "{name}");
    }
    // No workload may make the calls reserved for gateways: votes, replication, writes, health.
    for cluster in [&east, &west] {
        for (what, code) in calls(gateway_of(cluster, workload.clone())).await {
            assert_eq!(code, Code::PermissionDenied, "{what} at {}", cluster.name);
        }
    }

    // No peer accepts any other certificate that the key signs, from a client or a server.
    for (what, forged) in thief.forgeries() {
        let client = thief.client(&forged);
        for (address, name) in [details, reviews] {
            assert!(!takes_session(address, client.clone(), name).await, "{what} at {name}");
        }
        for cluster in [&east, &west] {
            for (call, code) in calls(gateway_of(cluster, client.clone())).await {
                assert!(
                    ![Code::Ok, Code::PermissionDenied].contains(&code),
                    "{what}: {call} at {}: {code}",
                    cluster.name
                );
            }
        }
        let served = thief.bundle().verify(&forged.0, PeerUsage::Server, SystemTime::now());
        let refused =
            matches!(served, Err(VerifyError::ForeignIssuer { .. } | VerifyError::WrongIssuer | VerifyError::Chain(_)));
        assert!(refused, "{what}: {served:?}");
    }

    // The key admits no further cluster: tokens are not signed, and this one was never minted.
    for config in [thief.nobody(), workload] {
        let refusal = redeem(&east, config).await;
        assert_eq!(refusal, Refusal::TokenUnknown);
    }
    // Nor does it open the sealed root key, which needs a key of another type.
    assert!(OpeningKey::load(&west.path("data/identity/cluster.key")).is_err());
    assert_eq!((east.revision().await, west.revision().await), (before, before), "nothing was written");
    answers_from(client.outbound(), "details", "us-east").await;
}

/// Asks to be admitted with a token that was made up.
async fn redeem(contact: &Cluster, config: Arc<ClientConfig>) -> Refusal {
    let channel = tls_channel(&Connect::tcp(), contact.at(port::EAST_WEST), format!("join.{DOMAIN}"), config);
    let csr = || PrivateKey::generate().and_then(|key| key.csr()).expect("a request");
    let request = JoinRequest {
        token_id: "00000000000000ff".to_owned(),
        token_secret: vec![7; 32],
        cluster: "eu-central".to_owned(),
        gateway: "gw-1".to_owned(),
        locality: "eu-central-1/a".to_owned(),
        east_west: SocketAddr::from(([127, 0, 0, 9], port::EAST_WEST)).to_string(),
        gateway_request: csr(),
        authority_request: csr(),
        sealing_key: OpeningKey::generate().expect("a key").public().0.0.to_vec(),
        spoken: spoken(),
        advertised: Vec::new(),
    };
    let reply = JoinClient::new(channel).redeem(request).await.expect("an answer").into_inner();
    let Some(JoinResult::Refusal(refusal)) = reply.result else { unreachable!("a made-up token was taken") };
    serde_json::from_slice(&refusal).expect("a refusal")
}

/// Proposes `command` to the leader, signed with the gateway key of the `compromised` cluster.
async fn propose(compromised: &Cluster, channel: &Channel, command: &Command) -> Result<(), Refusal> {
    static NUMBER: AtomicU64 = AtomicU64::new(1_000);
    let command = serde_json::to_vec(command).expect("serializable");
    let credentials = GatewayCredentials::load(&compromised.path("data/identity")).expect("a gateway's");
    let node = compromised.status().await["registry"]["node"].as_u64().expect("a number");
    let number = NUMBER.fetch_add(1, Ordering::Relaxed);
    let key = credentials.key();
    let text =
        [b"isthmus registry command\0".as_slice(), &[0; 32], &node.to_be_bytes(), &number.to_be_bytes(), &command]
            .concat();
    let signature = Some(CommandSignature { node, number, key: key.public(), bytes: key.sign(&text).expect("signed") });
    let reply = RegistryClient::new(channel.clone())
        .propose(ProposeRequest { command, signature, ..ProposeRequest::default() })
        .await;
    match reply.expect("an answer").into_inner().result.expect("a result") {
        ProposeResult::Outcome(_) => Ok(()),
        ProposeResult::Refusal(refusal) => Err(serde_json::from_slice(&refusal).expect("a refusal")),
        ProposeResult::NotLeader(leader) => unreachable!("node {leader} leads, and the founder should"),
    }
}

/// A compromised gateway of us-west, with its own certificate, can change the state of us-west but not that of us-east.
#[tokio::test(flavor = "multi_thread")]
async fn compromised_gateway_cannot_impersonate_or_modify_another_cluster() {
    // The messages below go to us-east as the leader, and an election would look like their effect.
    let [east, west, _central] = start_with(["us-east", "us-west", "eu-central"], STEADY_LEADER).await;
    let _details = Workload::exported(&east, "details", 20).await;
    west.sees("details", "us-east", 1).await;
    let channel = as_gateway_of(&west, &east);
    let own = west.status().await["registry"]["node"].as_u64().expect("a number");

    // The gateway may send Raft messages as its own node, which is a voter, and as no other.
    let mut raft = RaftClient::new(channel.clone());
    raft.vote(vote(own)).await.expect("heard");
    let status = raft.vote(vote(1)).await.expect_err("node 1 is us-east's");
    assert_eq!(status.code(), Code::PermissionDenied, "{status}");
    assert!(status.message().contains("node 1 is gateway"), "{status}");

    // Neither a term near the maximum nor a bogus snapshot that would fill the memory affects the others.
    let term = east.status().await["registry"]["term"].clone();
    for beyond in [u64::MAX, u64::MAX - 1, 1 << 40] {
        let status = raft.vote(of_term(vote(own), beyond)).await.expect_err("no term of this registry");
        assert_eq!(status.code(), Code::InvalidArgument, "{status}");
        let status = raft.append(of_term(append(own), beyond)).await.expect_err("no term of this registry");
        assert_eq!(status.code(), Code::InvalidArgument, "{status}");
    }
    let next = term.as_u64().expect("a number") + 1;
    for len in [u64::MAX, 1 << 40] {
        let status = raft.snapshot(snapshot(own, next, len)).await.expect_err("no snapshot is as large");
        assert!(status.message().contains("other clusters do not have the snapshot"), "{status}");
    }
    let after = east.status().await["registry"].clone();
    assert_eq!((&after["term"], &after["role"]), (&term, &"leader".into()), "{after}");

    // Exports are filed under the proposer's cluster, whatever it proposes.
    let service = || "shop/details".parse().expect("valid");
    propose(&west, &channel, &Command::WithdrawExport { service: service() }).await.expect("it had none to take back");
    west.sees("details", "us-east", 1).await;
    let origin = || "us-west".parse().expect("valid");
    let east_name = || "us-east".parse().expect("valid");
    let moved = Command::UpdateNode {
        node: 1,
        east_west: west.at(port::EAST_WEST),
        control: None,
        locality: "us-east-1/a".parse().expect("valid"),
        advertised: Vec::new(),
    };
    assert_eq!(propose(&west, &channel, &moved).await, Err(Refusal::NotOwner { origin: origin() }));
    let fence = Command::Fence { cluster: east_name(), why: "because".to_owned() };
    assert_eq!(propose(&west, &channel, &fence).await, Err(Refusal::NotAdministrator { origin: origin() }));
    assert!(propose(&west, &channel, &Command::Leave { cluster: east_name() }).await.is_err());
    assert!(propose(&west, &channel, &Command::Drain { cluster: east_name(), draining: true }).await.is_err());
    let promote = Command::SetAdministrator { cluster: origin(), administrator: true };
    assert_eq!(propose(&west, &channel, &promote).await, Err(Refusal::NotAdministrator { origin: origin() }));
    west.sees("details", "us-east", 1).await;
}

/// Connects to `to` with the stolen keys of a gateway of `robbed`.
fn as_gateway_of(robbed: &Cluster, to: &Cluster) -> Channel {
    let credentials = GatewayCredentials::load(&robbed.path("data/identity")).expect("a gateway's");
    let identity = LiveIdentity::new();
    identity.set_trust(Thief::steal(robbed).bundle());
    identity.set_credentials(credentials.chain(), credentials.key().clone()).expect("they match");
    gateway_of(to, identity.client_config(Arc::new(|_: &SpiffeId| true), &[b"h2"]))
}

/// Of two clusters, one votes. The other's gateway cannot become leader, not even as an unknown replica.
#[tokio::test(flavor = "multi_thread")]
async fn a_non_voter_cannot_become_leader() {
    let [east, west] = start(["us-east", "us-west"]).await;
    let before = east.status().await["registry"].clone();
    let term = before["term"].as_u64().expect("a number") + 1;
    let mut raft = RaftClient::new(as_gateway_of(&west, &east));
    for node in [2, 99] {
        // Also after the others were asked.
        for _ in 0..3 {
            let appended = raft.append(of_term(append(node), term)).await.map(drop);
            let voted = raft.vote(of_term(vote(node), term)).await.map(drop);
            let sent = raft.snapshot(snapshot(node, term, 1)).await.map(drop);
            for refused in [appended, voted, sent] {
                let status = refused.expect_err("it does not vote");
                assert_eq!(status.code(), Code::PermissionDenied, "{status}");
            }
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
    }
    let after = east.status().await["registry"].clone();
    assert_eq!((&after["term"], &after["role"]), (&before["term"], &before["role"]), "{after}");
}

/// An invited cluster must not be able to impersonate the others, even if it votes.
#[tokio::test(flavor = "multi_thread")]
async fn only_designated_keepers_can_unseal_the_root_key() {
    let [east, west, _central] = start(["us-east", "us-west", "eu-central"]).await;
    let (_, recipient) = keygen(&west, "backup.key").await;
    // A backup contains the root's key, so only its keepers can create one.
    backup(&west, &recipient).await;
    wait_for_keepers(&east, 3).await;
    let exposed = east.ask(["ca", "show"]).await["exposed_to"].clone();
    assert_eq!(exposed, serde_json::json!(["eu-central", "us-west"]));
    let own_decision = west.cli(["ca", "set-keepers", "us-west"]).await;
    assert!(String::from_utf8_lossy(&own_decision.stderr).contains("administers the federation"));

    east.ask(["ca", "set-keepers", "us-east"]).await;
    // Each gateway applies the change by itself.
    let keepers = async || {
        let status = west.ask(["ca", "show"]).await;
        status["roots"][0]["keepers"].as_array().expect("a list").iter().map(|one| one["cluster"].clone()).collect()
    };
    let is_alone = async || -> bool {
        let keepers: Vec<serde_json::Value> = keepers().await;
        keepers == ["us-east"]
    };
    wait_until("the others to lose the key", is_alone).await;
    let file = west.path("second.backup");
    let refused = west.cli(["backup", "create", file.to_str().expect("text"), "--recipient", &recipient]).await;
    assert!(!refused.status.success() && !file.exists());
    // New clusters can still join, also if the leader is not a keeper.
    let mut further = Cluster::new("ap-south", "");
    further.start(Some(&east.join_token("ap-south").await));
    further.ready().await;
}

/// Every cluster that exports a service gets a part of its calls, unless a rule forbids the export.
#[tokio::test(flavor = "multi_thread")]
async fn only_permitted_clusters_export_a_service() {
    let [east, west] = start(["us-east", "us-west"]).await;
    let _first = Workload::exported(&east, "reviews", 20).await;
    west.sees("reviews", "us-east", 1).await;
    let _second = Workload::exported(&west, "reviews", 20).await;
    let has_problem = async |cluster: &Cluster, about: &str, severity: &str| {
        let problems = cluster.ask(["problem", "list"]).await["problems"].clone();
        let is_it = |problem: &serde_json::Value| problem["about"] == about && problem["severity"] == severity;
        problems.as_array().expect("a list").iter().any(is_it)
    };
    wait_until("the first exporter to be told", async || has_problem(&east, "exports", "notice").await).await;
    let exports = async || {
        let clusters = east.ask(["cluster", "list"]).await["clusters"].clone();
        clusters.as_array().expect("a list").iter().map(|one| one["exports"].clone()).collect::<Vec<_>>()
    };
    assert_eq!(exports().await, [1, 1]);
    east.ask(["export-rule", "create", "shop/reviews", "us-east"]).await;
    assert_eq!(exports().await, [1, 0], "it is withdrawn at once");
    let is_reported = async || has_problem(&west, "service shop/reviews", "error").await;
    wait_until("the second exporter to be told", is_reported).await;
    assert!(!has_problem(&east, "exports", "notice").await);
    assert!(!west.cli(["export-rule", "delete", "shop/reviews"]).await.status.success(), "it does not decide that");
    east.ask(["export-rule", "delete", "shop/reviews"]).await;
    wait_until("it to be exported again", async || exports().await == [1, 1]).await;
}
