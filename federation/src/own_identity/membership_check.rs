//! Checks a gateway's membership after it has been offline, and obtains new certificates if needed.
//!
//! Peers reject an expired or denied certificate in the TLS handshake without giving a reason. The gateway therefore
//! asks at their join endpoint: at startup, and while it has no contact with a quorum. Once a member has
//! refused it, the gateway queries that member alone while it answers. An expired gateway also tries others at times.

mod pinned_root;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use isthmus_identity::succession::SuccessionVerifier;
use isthmus_identity::{
    IdentityError, LiveIdentity, ROOTS_MAX, TrustBundle, VerifyError, certificate_key_digest, check_issued, clock,
    unverified_client_config,
};
use isthmus_model::name::ClusterName;
use isthmus_model::name::host::HostPort;
use isthmus_model::name::spiffe::SpiffeId;
use isthmus_model::registry::Registry;
use isthmus_model::registry::node::{self, NO_ADDRESS, NodeCertificates, NodeId, NodeRecord};
use isthmus_model::registry::outcome::Refusal;
use isthmus_model::registry::token::ClusterRole;
use isthmus_model::value::backoff::Backoff;
use isthmus_model::value::digest::Digest;
use isthmus_wire::peer::readmission_client::ReadmissionClient;
use isthmus_wire::peer::{Inquiry, InquiryReply, SuccessionsRequest};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use tokio_rustls::rustls::ClientConfig;
use tonic::transport::Channel;
use tonic::{Code, Response, Status};

use super::{IdentityStatus, SharedIdentity};
use crate::member::data_dir::DataDirError;
use crate::node::Handle;
use crate::raft::signature::sign_readmission;
use crate::raft::status::RegistryStatus;
use crate::rpc::dial::{ALPN_H2, root_cause, tls_channel};
use crate::rpc::refusal::{Target, has_tls_cause};
use crate::rpc::route::Connect;
use crate::rpc::timers::REFUSAL_GRACE;

/// The number of addresses queried concurrently in one round. The next round continues with the following addresses.
const HOSTS_PER_ROUND: usize = 8;
/// The interval, in rounds, at which an expired gateway queries a second member while the first keeps refusing it.
/// Otherwise a single faulty member could block its renewal.
const ROUNDS_PER_SECOND_OPINION: usize = 8;
/// The timeout for connecting and receiving a response, long enough for a satellite link.
const INQUIRY_TIMEOUT: Duration = Duration::from_secs(8);
/// The delay between rounds of membership checks. It grows, because all gateways run these checks when the quorum is
/// lost.
const RETRY_BACKOFF: Backoff = Backoff::doubling(Duration::from_secs(1), Duration::from_secs(30));
/// The interval between the membership checks of a fenced cluster, of all its gateways together. A check takes 6 kB.
const FENCED_INQUIRY_INTERVAL: Duration = Duration::from_secs(30);
/// That interval for any other refusal. A request for certificates makes a check larger.
const REFUSED_INQUIRY_INTERVAL: Duration = Duration::from_secs(60);
/// The interval between membership checks that are unlikely to bring news: the gateway knows that its cluster has left,
/// or it is a member whose replication waits for an operator.
const FUTILE_INQUIRY_INTERVAL: Duration = Duration::from_secs(600);
/// The interval between membership checks on a healthy gateway. They are needed because a takeover may have superseded
/// the quorum that the gateway follows.
const IDLE_INQUIRY_INTERVAL: Duration = Duration::from_secs(3600);

/// The connectors and extra addresses for reaching other gateways.
pub struct PeerDialOptions {
    /// The connectors to try for each address.
    pub connectors: Vec<Connect>,
    /// Addresses to try in addition to those in the registry.
    pub peers: Vec<HostPort>,
}

/// The task that asks peers whether this gateway is still a member, and renews its lapsed certificates.
pub(super) struct MembershipChecker<'a> {
    pub(super) own: &'a SharedIdentity,
    pub(super) handle: &'a Handle,
    pub(super) node: NodeId,
    pub(super) standing: watch::Sender<IdentityStatus>,
    pub(super) dial_options: PeerDialOptions,
}

/// The reason why a peer did not confirm this gateway's membership.
#[derive(Debug, thiserror::Error)]
enum InquiryError {
    #[error(transparent)]
    Refused(#[from] Refusal),
    #[error("{}", root_cause(.0))]
    Unanswered(#[from] Status),
    /// The address keeps failing for this reason, and was not asked.
    #[error("{0}")]
    Deferred(String),
    #[error("its certificate request awaits the root's signature: see `isthmus csr list` at an administrator")]
    Unsigned,
    #[error("its root does not have the digest that `isthmus registry discard --root-digest` was given")]
    OtherRoot,
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error(transparent)]
    Disk(#[from] DataDirError),
}

/// An address, and the index of the connector that reaches it.
#[derive(Clone)]
struct JoinEndpoint {
    host: HostPort,
    connector: usize,
}

/// A peer gateway that has responded to a membership check.
struct ReadmissionPeer {
    client: ReadmissionClient<Channel>,
    /// The root CAs that both the peer and this gateway trust.
    roots: Vec<Vec<u8>>,
    /// The key digests of the newer root CAs for which the peer presented signed proofs of rotation.
    successors: Vec<Digest>,
    /// Whether this gateway has missed a root rotation.
    missed_rotation: bool,
}

/// The result of one round of membership checks.
#[derive(Default)]
struct RoundOutcome {
    refusal: Option<Refusal>,
    /// The reason why needed certificates were not issued.
    renewal_error: Option<String>,
    /// Whether a member with a quorum has confirmed this gateway, and it needs no certificates.
    is_confirmed: bool,
}

impl RoundOutcome {
    fn unrenewed(why: impl ToString) -> Self {
        Self { renewal_error: Some(why.to_string()), ..Self::default() }
    }
}

impl MembershipChecker<'_> {
    pub(super) async fn run(self) {
        let mut status = self.handle.status();
        let mut pause = RETRY_BACKOFF.min;
        // Bound the wait: a gateway that stopped right after joining may never receive the registry.
        let _ =
            timeout(INQUIRY_TIMEOUT, self.handle.registry().wait_for(|registry| !registry.predates_node(self.node)))
                .await;
        let mut refused_by = None;
        let mut blocked_since = None;
        for round in 0.. {
            let RoundOutcome { refusal, renewal_error, is_confirmed } = self.query_peers(round, &mut refused_by).await;
            let before = self.standing.borrow().clone();
            let after = IdentityStatus { is_checked: true, refusal, renewal_error, ..before.clone() };
            let problem = after.problem(clock::now().into());
            if let Some(problem) = problem.as_ref().filter(|_| after != before) {
                tracing::error!("{problem}");
            }
            self.standing.send_replace(after);

            let replica = status.borrow().clone();
            let is_blocked = is_confirmed && is_replication_blocked(&replica);
            blocked_since = is_blocked.then(|| blocked_since.unwrap_or_else(Instant::now));
            if refused_by.is_some() && pause == RETRY_BACKOFF.max {
                pause = self.pause_after_lasting_refusal();
            } else if blocked_since.is_some_and(|since| since.elapsed() >= REFUSAL_GRACE) {
                pause = RETRY_BACKOFF.min;
                tokio::select! {
                    _ = status.wait_for(|status| !is_replication_blocked(status)) => {}
                    () = clock::pause(FUTILE_INQUIRY_INTERVAL) => {}
                }
            } else if problem.is_none() && replica.stale_since.is_none() {
                pause = RETRY_BACKOFF.min;
                tokio::select! {
                    _ = status.wait_for(|status| status.stale_since.is_some()) => {}
                    () = clock::pause(IDLE_INQUIRY_INTERVAL) => {}
                }
            }
            // Retry as soon as quorum contact resumes, which may mean that a fence was lifted.
            let was_stale = status.borrow().stale_since.is_some();
            tokio::select! {
                _ = status.wait_for(|status| was_stale && status.stale_since.is_none()) => {}
                () = clock::pause(pause) => {}
            }
            pause = RETRY_BACKOFF.delay_after(pause);
        }
    }

    /// Returns a pause that makes the cost of a refused cluster independent of the number of its gateways.
    fn pause_after_lasting_refusal(&self) -> Duration {
        let registry = self.handle.registry().borrow().clone();
        let cluster = self.handle.cluster();
        let gateways = match registry.departed().get(cluster) {
            Some(departure) if !registry.clusters().contains(cluster) => departure.nodes.len(),
            _ => registry.members().filter(|(_, node)| node.cluster == *cluster).count().max(1),
        };
        let refusal = self.standing.borrow().refusal.clone();
        match refusal {
            _ if gateways == 0 => FUTILE_INQUIRY_INTERVAL,
            Some(Refusal::Fenced { .. }) => FENCED_INQUIRY_INTERVAL * gateways as u32,
            _ => REFUSED_INQUIRY_INTERVAL * gateways as u32,
        }
    }

    /// Returns the addresses of the local cluster's other gateways and of gateways that may vote. Guests are skipped:
    /// they are numerous and rarely dialed.
    fn hosts_to_query(&self, registry: &Registry) -> BTreeSet<HostPort> {
        let of = |node: &NodeRecord| match node.cluster == *self.handle.cluster() {
            true => vec![self.handle.dialer().default_address(&node.into()).into()],
            false if registry.role_of(&node.cluster).may_vote() => node.contact().hosts,
            false => Vec::new(),
        };
        let known = registry.members().filter(|(id, _)| **id != self.node).flat_map(|(_, node)| of(node));
        let data = registry.predates_node(self.node).then(|| self.own.lock().data.clone());
        let seeds = data.and_then(|data| data.read_json::<BTreeMap<NodeId, node::Contact>>(&data.seeds_path()).ok()?);
        let seeds = seeds.into_iter().flatten().filter(|(id, _)| *id != self.node).flat_map(|(_, seed)| seed.hosts);
        known
            .chain(seeds)
            .chain(self.dial_options.peers.clone())
            .filter(|host| host.address() != Some(NO_ADDRESS))
            .collect()
    }

    fn endpoints(&self, registry: &Registry) -> Vec<JoinEndpoint> {
        let mut endpoints = Vec::new();
        for host in self.hosts_to_query(registry) {
            for connector in 0..self.dial_options.connectors.len() {
                endpoints.push(JoinEndpoint { host: host.clone(), connector });
            }
        }
        endpoints
    }

    /// Queries one round of peers. A confirmation does not end the round, because that peer may have missed a takeover.
    ///
    /// `refused_by` is the member that refused or deferred this gateway in the last round. It replaces the round.
    async fn query_peers(&self, round: usize, refused_by: &mut Option<JoinEndpoint>) -> RoundOutcome {
        let registry = self.handle.registry().borrow().clone();
        let wants_second_opinion = refused_by.is_some() && round.is_multiple_of(ROUNDS_PER_SECOND_OPINION);
        if wants_second_opinion && self.is_expired() && self.renew_via_next_member(&registry, round).await {
            *refused_by = None;
            return RoundOutcome::default();
        }

        let endpoints = match refused_by.take() {
            Some(endpoint) => vec![endpoint],
            None => in_turn(&self.endpoints(&registry), round, HOSTS_PER_ROUND * self.dial_options.connectors.len()),
        };
        let mut asked = FuturesUnordered::new();
        for endpoint in &endpoints {
            let reaching = self.query_unless_foreign(&registry, endpoint);
            asked.push(async move { (endpoint, reaching.await) });
        }
        let mut is_lapsed = self.is_expired();
        let mut is_confirmed = false;
        let mut failures = BTreeSet::new();
        let mut refusal = self.standing.borrow().refusal.clone();
        while let Some((endpoint, reached)) = asked.next().await {
            let result = match reached {
                Ok(contact) if self.is_expired() || contact.missed_rotation => {
                    is_lapsed = true;
                    self.renew_certificates_via(&registry, contact).await
                }
                Ok(_) => {
                    refusal = None;
                    is_confirmed = true;
                    self.standing.send_modify(|standing| standing.is_checked = true);
                    continue;
                }
                Err(setback) => Err(setback),
            };
            if matches!(result, Err(InquiryError::Refused(_) | InquiryError::Unsigned)) {
                *refused_by = Some(endpoint.clone());
            }
            match result {
                Ok(()) => return RoundOutcome::default(),
                Err(InquiryError::Refused(refusal)) => {
                    return RoundOutcome { refusal: Some(refusal), ..RoundOutcome::default() };
                }
                Err(InquiryError::Unsigned) if registry.are_last_key_holders(&[self.node].into()) => {
                    return RoundOutcome::unrenewed(
                        "no other gateway has the root's key: run `isthmus registry takeover` here",
                    );
                }
                Err(unsigned @ InquiryError::Unsigned) => return RoundOutcome::unrenewed(unsigned),
                Err(setback) => drop(failures.insert(format!("{} ({setback})", endpoint.host))),
            }
        }
        let renewal_error = is_lapsed.then(|| format!("it has tried [{}]", Vec::from_iter(failures).join(", ")));
        RoundOutcome { refusal, renewal_error, is_confirmed: is_confirmed && !is_lapsed }
    }

    /// Asks one member for certificates, another one each time. Returns whether it has issued them.
    async fn renew_via_next_member(&self, registry: &Arc<Registry>, round: usize) -> bool {
        let next = in_turn(&self.endpoints(registry), round / ROUNDS_PER_SECOND_OPINION, 1);
        let Some(endpoint) = next.first() else { return false };
        match self.query_unless_foreign(registry, endpoint).await {
            Ok(contact) => self.renew_certificates_via(registry, contact).await.is_ok(),
            Err(_) => false,
        }
    }

    fn is_expired(&self) -> bool {
        self.standing.borrow().is_expired(clock::now().into())
    }

    fn is_cut_off(&self, registry: &Registry) -> bool {
        self.is_expired() || registry.predates_node(self.node) || self.handle.status().borrow().stale_since.is_some()
    }

    fn new_readmission_client(
        &self,
        (connect, host): (&Connect, &HostPort),
        tls: Arc<ClientConfig>,
    ) -> ReadmissionClient<Channel> {
        ReadmissionClient::new(tls_channel(connect, host.clone(), self.handle.dialer().federation().join_sni(), tls))
    }

    /// Queries `endpoint`, but only rarely if it keeps failing verification or belongs to another founding.
    async fn query_unless_foreign(
        &self,
        registry: &Arc<Registry>,
        endpoint: &JoinEndpoint,
    ) -> Result<ReadmissionPeer, InquiryError> {
        let refusals = self.handle.dialer().refusals();
        let target = Target::JoinEndpoint { host: endpoint.host.clone(), connector: endpoint.connector };
        refusals.admit(&target).map_err(InquiryError::Deferred)?;

        let connect = &self.dial_options.connectors[endpoint.connector];
        let reached = self.query_peer(registry, (connect, &endpoint.host)).await;
        match &reached {
            Err(InquiryError::Unanswered(status)) if is_foreign(status) => {
                refusals.record_refusal(&target, &root_cause(status));
            }
            Err(error @ InquiryError::OtherRoot) => {
                refusals.record_refusal(&target, &error.to_string());
            }
            Err(_) => refusals.clear(&target),
            Ok(_) => refusals.record_success(&target),
        }
        reached
    }

    async fn query_peer(
        &self,
        registry: &Arc<Registry>,
        way: (&Connect, &HostPort),
    ) -> Result<ReadmissionPeer, InquiryError> {
        let mut roots = self.roots_to_expect(registry, way).await?;
        let unknown = match self.query_with_roots(roots.clone(), registry, way).await {
            Err(InquiryError::Unanswered(status))
                if matches!(VerifyError::find_in(&status), Some(VerifyError::UnknownRoot(_))) =>
            {
                status
            }
            reached => return reached,
        };
        let reply = with_timeout(
            self.new_readmission_client(way, unverified_client_config(&[ALPN_H2])).successions(SuccessionsRequest {}),
        )
        .await?;
        let mut signers = registry.clusters();
        signers.retain(|cluster| self.is_cut_off(registry) && is_administrator_or_keeper(registry, cluster));
        let as_of = UNIX_EPOCH + Duration::from_millis(registry.time().0);
        let denied = Arc::new(registry.denied_in(self.handle.cluster()));
        let known = SuccessionVerifier { federation: self.handle.dialer().federation(), signers, denied, as_of };
        let count = roots.len();
        known.extend_roots(&mut roots, &serde_json::from_slice::<Vec<_>>(&reply.successions).unwrap_or_default());
        if roots.len() == count {
            return Err(unknown.into());
        }
        let successors = roots[count..].iter().map(|root| certificate_key_digest(root)).collect::<Result<_, _>>()?;
        let latest = roots.split_off(roots.len().saturating_sub(ROOTS_MAX));
        Ok(ReadmissionPeer { successors, missed_rotation: true, ..self.query_with_roots(latest, registry, way).await? })
    }

    /// Asks one peer whether this gateway is still a member. The peer's certificate must chain to one of `roots`.
    async fn query_with_roots(
        &self,
        mut roots: Vec<Vec<u8>>,
        registry: &Arc<Registry>,
        way: (&Connect, &HostPort),
    ) -> Result<ReadmissionPeer, InquiryError> {
        let anonymous = LiveIdentity::new();
        let known = registry.clone();
        let own = self.handle.cluster().clone();
        anonymous.set_trust(self.trust_bundle(registry, roots.clone())?);
        // While this gateway has quorum contact, accept answers only from its own cluster, administrators and keepers.
        let is_cut_off = self.is_cut_off(registry);
        let expected = move |id: &SpiffeId| {
            let cluster = &id.trust_domain.cluster;
            id.is_gateway()
                && (*cluster == own
                    || is_administrator_or_keeper(&known, cluster)
                    || (is_cut_off && !known.is_untrusted(cluster)))
        };
        let mut client = self.new_readmission_client(way, anonymous.client_config(Arc::new(expected), &[ALPN_H2]));
        let reply = self.query_membership(&mut client, registry, Vec::new()).await?;
        let is_current = roots.last().is_some_and(|newest| reply.roots.contains(newest));
        roots.retain(|root| reply.roots.contains(root));
        let missed_rotation = is_current
            && self.trust_bundle(registry, roots.clone())?.is_root_unknown(&self.own.lock().chain, clock::now());
        Ok(ReadmissionPeer { client, roots, successors: Vec::new(), missed_rotation })
    }

    fn trust_bundle(&self, registry: &Registry, roots: Vec<Vec<u8>>) -> Result<TrustBundle, IdentityError> {
        let denied = Arc::new(registry.denied_in(self.handle.cluster()));
        Ok(TrustBundle::new(self.handle.dialer().federation().clone(), roots)?.with_denied(denied))
    }

    async fn query_membership(
        &self,
        client: &mut ReadmissionClient<Channel>,
        registry: &Registry,
        readmission: Vec<u8>,
    ) -> Result<InquiryReply, InquiryError> {
        let key = self.own.lock().live.key().map(|key| key.digest().0.to_vec()).unwrap_or_default();
        let founded_at = registry.founded_at().map(|at| at.0);
        let reply = with_timeout(client.inquire(Inquiry { node: self.node, key, founded_at, readmission })).await?;
        match serde_json::from_slice::<Refusal>(&reply.refusal) {
            Ok(refusal) => Err(refusal.into()),
            Err(_) => Ok(reply),
        }
    }

    /// Gets new certificates through `contact`.
    async fn renew_certificates_via(
        &self,
        registry: &Registry,
        ReadmissionPeer { mut client, roots, successors, .. }: ReadmissionPeer,
    ) -> Result<(), InquiryError> {
        let requests = self.own.lock().next_signing_requests()?;
        let live = self.own.lock().live.clone();
        let (key, id) = live.key().zip(live.id()).ok_or(IdentityError::Key)?;
        let request = sign_readmission(&key, self.node, requests.clone())?;
        let reply =
            self.query_membership(&mut client, registry, serde_json::to_vec(&request).unwrap_or_default()).await?;
        let certificates: NodeCertificates =
            serde_json::from_slice(&reply.certificates).map_err(|_| InquiryError::Unsigned)?;
        let mut own = self.own.lock();
        let former = own.trusted_roots();
        let has_signed = |root: &&Vec<u8>| certificate_key_digest(root).is_ok_and(|key| key == certificates.root);
        let root = roots.iter().chain(&former).find(has_signed).ok_or(InquiryError::Unsigned)?;
        // Verify expired certificates as of their expiry time: the peer may return certificates issued just before this
        // gateway went offline. The next round uses their key to sign a new request.
        let at = clock::now().min(UNIX_EPOCH + Duration::from_millis(certificates.not_after.0));
        check_issued(root, &own.federation, &requests, &id, &certificates, at)?;
        let current = self.handle.registry().borrow().clone();
        // Saving the roots first is crash-safe: after a restart, the gateway finds its own root missing from them and
        // asks again.
        own.data.update_node(|file| file.with_roots(&roots).with_successors(successors))?;
        live.set_trust(self.trust_bundle(&current, roots)?);
        Ok(own.install_certificates(&current, &certificates)?)
    }
}

/// Whether the replica gets no heartbeats for a known reason, such as another lineage or an incompatible version.
fn is_replication_blocked(status: &RegistryStatus) -> bool {
    status.stale_since.is_some() && !status.problems.is_empty()
}

/// Returns up to `count` of `all`. Each turn continues where the previous one has ended.
fn in_turn<T: Clone>(all: &[T], turn: usize, count: usize) -> Vec<T> {
    let first = turn * count % all.len().max(1);
    all.iter().cycle().skip(first).take(count.min(all.len())).cloned().collect()
}

/// Whether an inquiry has failed because its server is not a member of this gateway's federation, as far as it knows.
fn is_foreign(status: &Status) -> bool {
    match VerifyError::find_in(status) {
        // This member's answer counts as soon as this gateway loses its quorum.
        Some(VerifyError::Unexpected(_)) => false,
        Some(_) => true,
        None => status.code() == Code::FailedPrecondition || has_tls_cause(status),
    }
}

fn is_administrator_or_keeper(registry: &Registry, cluster: &ClusterName) -> bool {
    registry.is_administrator(cluster) || registry.role_of(cluster) == ClusterRole::Keeper
}

async fn with_timeout<T>(call: impl Future<Output = Result<Response<T>, Status>>) -> Result<T, Status> {
    let answer = timeout(INQUIRY_TIMEOUT, call).await.map_err(|_| Status::deadline_exceeded("no answer"))?;
    answer.map(Response::into_inner)
}
