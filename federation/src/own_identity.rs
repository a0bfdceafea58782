//! Keeps the gateway's keys, certificates and trust bundle in step with the registry.
//!
//! The gateway requests a renewal through the registry, and a gateway that holds the root's key issues the certificates
//! there. Until then the current certificates stay in use. New keys are written to disk before they are announced, so
//! an interrupted renewal resumes after a restart. A gateway that has missed its renewal asks through
//! `membership_check`.

mod membership_check;
mod membership_status;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use isthmus_identity::{
    CertificateTerm, GatewayCredentials, GatewayKeys, IdentityError, LiveAuthority, LiveIdentity, TrustBundle, clock,
};
use isthmus_model::name::{ClusterName, FederationDomain};
use isthmus_model::registry::Registry;
use isthmus_model::registry::command::Command;
use isthmus_model::registry::node::{NodeCertificates, NodeId, NodeRecord, Requests};
use isthmus_model::registry::trust::{Root, Trust};
use isthmus_model::value::digest::Digest;
use membership_check::MembershipChecker;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::member::EnrolledGateway;
use crate::member::data_dir::DataDir;
use crate::node::Handle;

pub use membership_check::PeerDialOptions;
pub use membership_status::{IdentityStatus, ROOT_EXPIRED};

/// How often to check whether renewal is due.
const RENEWAL_CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// The time that a replica gets after startup to catch up with the latest certificates.
const CATCH_UP: Duration = Duration::from_secs(300);
/// The pause before a failed renewal request is retried.
const RETRY_PAUSE: Duration = Duration::from_secs(5);

/// The task that maintains the gateway's identity.
pub struct OwnIdentity {
    node: NodeId,
    data: DataDir,
    federation: FederationDomain,
    cluster: ClusterName,
    live: LiveIdentity,
    authority: LiveAuthority,
    /// The gateway's certificate chain, DER.
    chain: Vec<Vec<u8>>,
    lifetime: (SystemTime, SystemTime),
    /// The registry's roots and denied keys that were last applied.
    applied_trust: (Vec<Vec<u8>>, BTreeSet<Digest>),
    /// The new keys, while they wait for their certificates.
    next: Option<(GatewayKeys, Requests)>,
    /// The time since which the registry has lacked this gateway's key.
    key_missing_since: Option<Instant>,
    standing: watch::Sender<IdentityStatus>,
}

impl OwnIdentity {
    /// Loads the certificate and the roots of `member` into `live`.
    ///
    /// # Errors
    /// [`IdentityError`] when they are unusable.
    pub fn start(member: &EnrolledGateway, live: LiveIdentity) -> Result<(Self, LiveAuthority), IdentityError> {
        let federation = member.name.federation.clone();
        live.set_trust(TrustBundle::new(federation.clone(), member.roots.clone())?);
        let credentials = &member.credentials;
        live.set_credentials(credentials.chain(), credentials.key().clone())?;
        load_former_credentials(&member.data, &live);
        let node = member.node;
        let data = member.data.clone();
        let lifetime = credentials.lifetime();
        let authority = LiveAuthority::new(credentials.authority().clone());
        let cluster = member.name.cluster.clone();
        let own = Self {
            node,
            data,
            federation,
            cluster,
            live,
            authority: authority.clone(),
            chain: credentials.chain(),
            lifetime,
            applied_trust: (Vec::new(), BTreeSet::new()),
            next: None,
            key_missing_since: None,
            standing: watch::Sender::new(IdentityStatus::expiring_at(lifetime.1)),
        };
        Ok((own, authority))
    }

    /// Watches whether the gateway can take part in its federation.
    #[must_use]
    pub fn membership_status(&self) -> watch::Receiver<IdentityStatus> {
        self.standing.subscribe()
    }

    /// Whether this gateway's key has been missing from the registry for [`CATCH_UP`]. That means the registry was
    /// restored from a backup older than the key, and other gateways would reject this gateway's signatures.
    fn is_unknown(&mut self, node: &NodeRecord) -> bool {
        let own = self.live.key().map(|key| key.digest());
        if node.issued.iter().any(|issued| Some(issued.gateway_key) == own) {
            self.key_missing_since = None;
            return false;
        }
        self.key_missing_since.get_or_insert_with(Instant::now).elapsed() >= CATCH_UP
    }

    /// Whether renewal is due: two thirds of the certificates' lifetime have passed, the clock was set back to before
    /// their validity period, or the signing root has changed.
    ///
    /// Certificates that end with their root are kept. Ever shorter ones would gain nothing, and would use up the
    /// gateway's limit of certificates, which the rotation needs.
    fn is_due(&self, node: &NodeRecord, issuer: &Root, now: SystemTime) -> bool {
        let (not_before, not_after) = self.lifetime;
        let life = not_after.duration_since(not_before).unwrap_or_default();
        let outdated = node.latest().is_some_and(|issued| issued.certificates.root != issuer.key);
        let can_be_extended = || end_of(issuer).is_none_or(|end| end > not_after);
        outdated || now < not_before || (now >= not_before + life * 2 / 3 && can_be_extended())
    }

    /// Applies the registry's roots and denied keys.
    ///
    /// A replica that catches up replays old states, whose roots may not trust the current leader and so would block
    /// replication. States from before this gateway's admission are therefore ignored, as are root sets that lack this
    /// gateway's root.
    fn apply_trust(&mut self, registry: &Registry) {
        let committed = (registry.root_certificates(), registry.denied_in(&self.cluster));
        if committed.0.is_empty() || registry.predates_node(self.node) || committed == self.applied_trust {
            return;
        }
        let bundle = TrustBundle::new(self.federation.clone(), committed.0.clone())
            .inspect_err(|error| tracing::error!(%error, "cannot use the registry's root CAs; keeping the old ones"))
            .ok()
            .filter(|bundle| !bundle.is_root_unknown(&self.chain, clock::now()));
        let has_roots = bundle.is_some();
        // Update the denied keys even if the previous roots stay in use.
        if let Some(bundle) = bundle.or_else(|| self.live.trust().as_deref().cloned()) {
            // A departure denies the cluster's keys, so it always gets this far.
            let departures = Arc::new(registry.departures_seen_by(&self.cluster));
            self.live.set_trust(bundle.with_denied(Arc::new(committed.1.clone())).with_departures(departures));
        }
        if has_roots {
            self.persist_roots(&committed.0);
        }
        self.applied_trust = committed;
    }

    /// The roots that the gateway trusts at present, the oldest first.
    fn trusted_roots(&self) -> Vec<Vec<u8>> {
        self.live.trust().iter().flat_map(|trust| trust.roots()).map(<[u8]>::to_vec).collect()
    }

    /// Saves the roots to disk, so that they are known after a restart without a quorum.
    fn persist_roots(&self, roots: &[Vec<u8>]) {
        if let Err(error) = self.data.update_node(|file| file.with_roots(roots).with_successors(Vec::new())) {
            tracing::error!(%error, "cannot save the root certificates in the data directory");
        }
    }

    /// Returns the certificate request to propose, if any. Its keys are kept until they are certified.
    fn renewal_request(&mut self, registry: &Registry) -> Result<Option<Command>, IdentityError> {
        let (Some(node), Some(trust)) = (registry.nodes().get(&self.node), registry.trust()) else { return Ok(None) };
        let is_due = self.is_unknown(node) || self.is_due(node, trust.issuer(), clock::now());
        if self.next.is_none() && !is_due {
            return Ok(None);
        }
        let requests = self.next_signing_requests()?;
        Ok((!node.has_requested(&requests)).then_some(Command::RequestCertificates { node: self.node, requests }))
    }

    fn next_signing_requests(&mut self) -> Result<Requests, IdentityError> {
        if let Some((_, requests)) = &self.next {
            return Ok(requests.clone());
        }
        let keys = GatewayKeys::load_or_generate(&self.data.next_identity())?;
        let (current_key, id) = self.live.key().zip(self.live.id()).ok_or(IdentityError::Key)?;
        let requests = keys.renewal_requests(&id, &current_key)?;
        self.next = Some((keys, requests.clone()));
        Ok(requests)
    }

    /// Installs the new certificates, if they have been issued.
    fn install_if_issued(&mut self, registry: &Registry) -> Result<(), IdentityError> {
        let issued =
            self.next.as_ref().and_then(|(_, requests)| registry.nodes().get(&self.node)?.issued_for(requests));
        issued.map_or(Ok(()), |issued| self.install_certificates(registry, &issued.certificates))
    }

    fn install_certificates(
        &mut self,
        registry: &Registry,
        certificates: &NodeCertificates,
    ) -> Result<(), IdentityError> {
        let Some((keys, _)) = &self.next else { return Ok(()) };
        let credentials = keys.clone().into_credentials(certificates)?;
        if let Err(error) = self.save_former_credentials(registry, &certificates.root) {
            tracing::error!(%error, "cannot save the credentials of the previous root CA, so sidecars that are currently offline will need new tokens");
        }
        credentials.install(&self.data.next_identity(), &self.data.identity_path())?;
        self.live.set_credentials(credentials.chain(), credentials.key().clone())?;
        self.chain = credentials.chain();
        self.lifetime = credentials.lifetime();
        self.authority.replace(credentials.authority().clone());
        self.next = None;
        self.standing.send_replace(IdentityStatus { is_checked: true, ..IdentityStatus::expiring_at(self.lifetime.1) });
        // Force the registry's roots to be reapplied. They may have been skipped because they did not include the old
        // certificate's root.
        self.applied_trust.0.clear();
        self.apply_trust(registry);
        tracing::info!(root = %certificates.root, "this gateway has new certificates");
        Ok(())
    }

    /// Saves the current credentials before those of another root replace them. Sidecars that are switched off during
    /// the rotation know only the previous root, and need the saved certificate to verify the gateway.
    fn save_former_credentials(&self, registry: &Registry, next: &Digest) -> Result<(), IdentityError> {
        let present = GatewayCredentials::load(&self.data.identity_path())?;
        let issued = registry.nodes().get(&self.node).map(|node| node.issued.as_slice()).unwrap_or_default();
        let own = issued.iter().find(|issued| issued.gateway_key == present.key().digest());
        let Some(own) = own.filter(|own| own.certificates.root != *next) else { return Ok(()) };
        let roots = registry.trust().map(Trust::roots).unwrap_or_default();
        let Some(root) = roots.iter().find(|root| root.key == own.certificates.root) else { return Ok(()) };
        let former = self.data.former_identity();
        present.save_own(&former, &root.certificate.0)?;
        self.live.load_former(&former).map(drop)
    }

    /// Renews the certificates and follows the registry's trust until `shutdown`.
    pub async fn run(self, handle: Handle, dial_options: PeerDialOptions, shutdown: CancellationToken) {
        let node = self.node;
        let standing = self.standing.clone();
        let own = SharedIdentity(Mutex::new(self));
        let refusals = reconsider_refusals(&handle, own.lock().live.clone(), standing.subscribe());
        let inquirer = MembershipChecker { own: &own, handle: &handle, node, standing, dial_options };
        shutdown
            .run_until_cancelled(async {
                tokio::join!(Box::pin(own.follow_registry(&handle)), Box::pin(inquirer.run()), Box::pin(refusals))
            })
            .await;
    }

    /// Applies the registry's roots and any issued certificates. Returns the renewal request to propose, if any.
    fn reconcile(&mut self, registry: &Registry) -> Result<Option<Command>, IdentityError> {
        self.apply_trust(registry);
        let roots = registry.trust().map(Trust::roots).unwrap_or_default();
        let root_end = roots.first().and_then(end_of).map(Into::into);
        self.standing.send_if_modified(|known| std::mem::replace(&mut known.root_expires_at, root_end) != root_end);
        let request = self.renewal_request(registry);
        // If the installation fails, restart the renewal with new keys.
        self.install_if_issued(registry).inspect_err(|_| self.discard_pending_keys())?;
        request
    }

    /// Forgets keys whose certificates cannot be used.
    fn discard_pending_keys(&mut self) {
        self.next = None;
        if let Err(error) = std::fs::remove_dir_all(self.data.next_identity()) {
            tracing::error!(%error, "cannot delete the keys of a failed certificate renewal");
        }
    }
}

fn end_of(root: &Root) -> Option<SystemTime> {
    CertificateTerm::read(&root.certificate.0).map(|term| term.not_after)
}

/// The identity, shared by the registry watcher and the membership check. They run concurrently, because a check takes
/// seconds and must not delay the enforcement of a fence.
struct SharedIdentity(Mutex<OwnIdentity>);

impl SharedIdentity {
    fn lock(&self) -> MutexGuard<'_, OwnIdentity> {
        self.0.lock()
    }

    async fn follow_registry(&self, handle: &Handle) {
        let mut registry = handle.registry();
        loop {
            let current = registry.borrow_and_update().clone();
            let request = self.lock().reconcile(&current);
            let has_failed = match request {
                Ok(None) => false,
                Ok(Some(request)) => handle
                    .propose(request)
                    .await
                    .inspect_err(|error| tracing::warn!(%error, "committing the certificate renewal failed; retrying"))
                    .is_err(),
                Err(error) => {
                    tracing::error!(%error, "this gateway's certificates could not be renewed");
                    true
                }
            };
            tokio::select! {
                () = clock::pause(if has_failed { RETRY_PAUSE } else { RENEWAL_CHECK_INTERVAL }) => {}
                changed = registry.changed() => if changed.is_err() { return },
            }
        }
    }
}

/// Tells the dialer whether the federation accepts this gateway, and retries refusing peers after each event that may
/// change their answer: a readmission, a step of the clock, or a new trust bundle, which every renewal brings too.
async fn reconsider_refusals(handle: &Handle, live: LiveIdentity, mut standing: watch::Receiver<IdentityStatus>) {
    let dialer = handle.dialer();
    let mut trust = live.trust_changes();
    loop {
        tokio::select! {
            biased;
            Ok(()) = standing.changed() => {
                let is_excluded = standing.borrow_and_update().problem(clock::now().into()).is_some();
                if is_excluded {
                    dialer.refusals().begin_exclusion(handle.cluster());
                } else if dialer.refusals().end_exclusion() {
                    dialer.retry_refused_peers();
                }
            }
            Ok(()) = trust.changed() => dialer.retry_refused_peers(),
            () = clock::pause(Duration::MAX) => dialer.retry_refused_peers(),
        }
    }
}

/// Loads the credentials that [`OwnIdentity::save_former_credentials`] saved, and removes expired ones.
fn load_former_credentials(data: &DataDir, live: &LiveIdentity) {
    let former = data.former_identity();
    if !former.exists() {
        return;
    }
    match live.load_former(&former) {
        Ok(end) if end > clock::now() => {}
        Ok(_) => drop(std::fs::remove_file(former)),
        Err(error) => tracing::warn!(%error, "the credentials of the previous root cannot be used"),
    }
}
