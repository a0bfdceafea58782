//! This gateway's part in a root rotation: it acknowledges each phase once it and its sidecars have completed it.
//!
//! | phase | the gateway | its sidecars |
//! | --- | --- | --- |
//! | distribute | trusts the new root | have acknowledged a view with the new root |
//! | re-issue | has certificates of the new root, and uses them at relays and hubs | have a certificate of the new intermediate |
//!
//! A sidecar that lags is detached, reattaches and gets everything again. Eventually the gateway stops waiting, so that
//! one broken sidecar cannot keep a federation from retiring a root.

use std::sync::Arc;
use std::time::Duration;

use isthmus_federation::Handle;
use isthmus_identity::{LiveAuthority, LiveIdentity};
use isthmus_model::registry::Registry;
use isthmus_model::registry::command::Command;
use isthmus_model::registry::node::NodeId;
use isthmus_model::registry::trust::RotationPhase;
use isthmus_model::value::digest::Digest;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::sidecars::{Requirement, SidecarTracker};

/// The polling interval while a phase is unacknowledged. Sidecars answer within milliseconds.
const LOOK_INTERVAL: Duration = Duration::from_millis(200);
/// How long a restarted gateway waits for its sidecars to reattach, so that they do not miss the new root: a sidecar's
/// longest backoff (2 s), 5 s for a failed connection to another gateway, and 5 s for the `Hello`.
const RETURN_WITHIN: Duration = Duration::from_secs(12);
/// How long relay attachments and health streams may take to move to connections with the new certificate. They need a
/// few round trips; a stream that takes longer leads to a peer that is down.
const STREAMS_MOVE_WITHIN: Duration = Duration::from_secs(10);
/// How long a sidecar may take to meet a requirement before it is detached.
const SIDECAR_PATIENCE: Duration = Duration::from_secs(30);
/// After this long, the gateway continues without the lagging sidecars. Detached ones have had time to reattach and be
/// asked again.
const GIVEN_UP_AFTER: Duration = Duration::from_secs(60);

/// The task that performs this gateway's part in rotations.
pub struct OwnRotation {
    node: NodeId,
    handle: Handle,
    identity: LiveIdentity,
    authority: LiveAuthority,
    attached: SidecarTracker,
}

/// The current phase of a rotation, and whether this gateway has acknowledged it.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Present {
    root: Digest,
    certificate: Vec<u8>,
    phase: RotationPhase,
    acknowledged: bool,
}

fn current_phase(registry: &Registry, node: NodeId) -> Option<Present> {
    let trust = registry.trust()?;
    let rotation = trust.rotation()?;
    let root = trust.roots().last()?;
    let phase = rotation.phase;
    let acknowledged = rotation.done.contains(&node);
    Some(Present { root: root.key, certificate: root.certificate.0.clone(), phase, acknowledged })
}

/// Whether the certificates that the gateway uses were issued by `root`.
fn is_reissued(registry: &Registry, node: NodeId, root: &Digest, authority: &Digest) -> bool {
    let latest = registry.nodes().get(&node).and_then(|node| node.latest());
    latest.is_some_and(|issued| issued.certificates.root == *root && issued.authority_key == *authority)
}

/// The gateway's next action in a phase: wait for its sidecars, detach the lagging ones, or acknowledge the phase.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RotationStep {
    Wait,
    Detach,
    Acknowledge,
}

/// Decides the next step. `pending_sidecars` sidecars still fail the requirement that was set `since_asked` ago; the
/// gateway started `since_start` ago. `has_old_streams` is whether streams still use its previous certificate.
fn next_step(
    pending_sidecars: usize,
    has_old_streams: bool,
    since_asked: Duration,
    since_start: Duration,
) -> RotationStep {
    match pending_sidecars {
        _ if since_start < RETURN_WITHIN => RotationStep::Wait,
        _ if has_old_streams && since_asked < STREAMS_MOVE_WITHIN => RotationStep::Wait,
        0 => RotationStep::Acknowledge,
        _ if since_asked >= GIVEN_UP_AFTER => RotationStep::Acknowledge,
        _ if since_asked >= SIDECAR_PATIENCE => RotationStep::Detach,
        _ => RotationStep::Wait,
    }
}

impl OwnRotation {
    /// Creates the task for gateway `node`, which has the trust bundle of `identity` and signs for its sidecars with
    /// `authority`.
    #[must_use]
    pub fn new(node: NodeId, handle: Handle, identity: LiveIdentity, authority: LiveAuthority) -> Self {
        Self { node, handle, identity, authority, attached: SidecarTracker::default() }
    }

    /// Returns the authority that signs for sidecars.
    #[must_use]
    pub fn authority(&self) -> &LiveAuthority {
        &self.authority
    }

    /// The gateway's sidecars.
    #[must_use]
    pub fn attached(&self) -> &SidecarTracker {
        &self.attached
    }

    /// Performs the gateway's part in every rotation until `shutdown`.
    pub async fn run(self, shutdown: CancellationToken) {
        let started = Instant::now();
        let mut registry: watch::Receiver<Arc<Registry>> = self.handle.registry();
        // Wake on certificate renewal, which also signals a change of the trust bundle.
        let mut renewed = self.identity.trust_changes();
        let mut asked: Option<(Requirement, Instant)> = None;
        loop {
            let current = registry.borrow_and_update().clone();
            let present = current_phase(&current, self.node);
            let wanted = present.as_ref().and_then(|present| self.sidecar_requirement(&current, present));
            // Require renewal even after this gateway has acknowledged: sidecars may move here from another gateway.
            self.attached.ask_for(match &wanted {
                Some(Requirement::CertifiedBy(key)) => Some(*key),
                // Also require renewal while keys are retiring: a removed gateway may have issued the sidecars'
                // certificates.
                _ => current.has_retiring_keys(self.handle.cluster()).then(|| self.authority.current().key_digest()),
            });
            let open = present.as_ref().filter(|present| !present.acknowledged);
            asked = open.and(wanted).map(|wanted| {
                let since = asked.filter(|(before, _)| *before == wanted).map(|(_, since)| since);
                (wanted, since.unwrap_or_else(Instant::now))
            });
            if let (Some(present), Some((wanted, since))) = (open, &asked) {
                self.perform_step(present, wanted, since.elapsed(), started.elapsed()).await;
            }
            let look_again = async {
                match open {
                    Some(_) => tokio::time::sleep(LOOK_INTERVAL).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                () = shutdown.cancelled() => return,
                () = look_again => {}
                Ok(()) = renewed.changed() => {}
                changed = registry.changed() => if changed.is_err() { return },
            }
        }
    }

    /// Returns the phase's requirement for sidecars, once the gateway has done its own part.
    fn sidecar_requirement(&self, registry: &Registry, present: &Present) -> Option<Requirement> {
        match present.phase {
            RotationPhase::Distribute => {
                let trust = self.identity.trust()?;
                let trusted = trust.roots().any(|root| root == present.certificate);
                trusted.then(|| Requirement::Trust(present.certificate.clone()))
            }
            RotationPhase::Reissue => {
                let authority = self.authority.current().key_digest();
                let reissued = is_reissued(registry, self.node, &present.root, &authority);
                reissued.then_some(Requirement::CertifiedBy(authority))
            }
        }
    }

    async fn perform_step(
        &self,
        present: &Present,
        wanted: &Requirement,
        since_asked: Duration,
        since_start: Duration,
    ) {
        let lacking = self.attached.count_noncompliant(wanted);
        match next_step(lacking, self.identity.has_outdated_leases(), since_asked, since_start) {
            RotationStep::Wait => {}
            RotationStep::Detach => self.attached.detach_lacking(wanted, SIDECAR_PATIENCE),
            RotationStep::Acknowledge => {
                if lacking > 0 {
                    tracing::warn!(lacking, "going on with the new root without some sidecars");
                    self.attached.detach_lacking(wanted, Duration::ZERO);
                }
                let Present { root, phase, .. } = *present;
                match self.handle.propose(Command::Acknowledge { node: self.node, root, phase }).await {
                    Ok(_) => tracing::info!(%root, ?phase, "this gateway and its sidecars follow the new root"),
                    Err(error) => tracing::warn!(%error, "the federation does not know yet that this gateway follows"),
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use isthmus_model::fixture::{self, FOUNDER, ROOT};
    use isthmus_model::registry::command::RegistryEntry;
    use isthmus_model::value::time::UnixMillis;

    use super::*;

    const NEW: u8 = 0xbb;

    fn apply(registry: &mut Registry, command: Command) {
        let entry = RegistryEntry::new("us-east".parse().expect("valid"), UnixMillis(1), command);
        registry.apply(&entry).expect("a legal command");
    }

    #[test]
    fn rotation_waits_for_lagging_sidecars_then_detaches_them_and_proceeds() {
        let just = Duration::ZERO;
        let long = RETURN_WITHIN;
        assert_eq!(next_step(0, false, just, just), RotationStep::Wait, "its sidecars may be on their way back");
        assert_eq!(next_step(0, false, just, long), RotationStep::Acknowledge);
        assert_eq!(next_step(1, false, just, long), RotationStep::Wait);
        assert_eq!(next_step(1, false, SIDECAR_PATIENCE, long), RotationStep::Detach);
        assert_eq!(next_step(1, false, GIVEN_UP_AFTER, long), RotationStep::Acknowledge);
    }

    #[test]
    fn rotation_waits_a_limited_time_for_streams_with_the_old_certificate() {
        assert_eq!(next_step(0, true, Duration::ZERO, RETURN_WITHIN), RotationStep::Wait);
        assert_eq!(next_step(0, true, STREAMS_MOVE_WITHIN, RETURN_WITHIN), RotationStep::Acknowledge);
    }

    #[test]
    fn gateway_counts_as_reissued_only_when_it_uses_the_new_roots_certificates() {
        let mut registry = Registry::default();
        let founder = fixture::introduction("us-east", "gw-1", "r1", 1);
        apply(&mut registry, fixture::found("acme.mesh".parse().expect("valid"), founder));
        assert_eq!(current_phase(&registry, FOUNDER), None);
        apply(&mut registry, Command::StartRotation { root: fixture::root(NEW, [FOUNDER]) });
        let root = Digest([NEW; 32]);
        let current = current_phase(&registry, FOUNDER).expect("a rotation");
        assert_eq!((current.root, current.phase, current.acknowledged), (root, RotationPhase::Distribute, false));
        apply(&mut registry, Command::Acknowledge { node: FOUNDER, root, phase: RotationPhase::Distribute });
        assert!(current_phase(&registry, FOUNDER).expect("a rotation").acknowledged);
        apply(&mut registry, Command::AdvanceRotation { root, from: RotationPhase::Distribute });
        let old = fixture::requests(1).authority_key;
        let new = fixture::requests(7).authority_key;
        assert!(is_reissued(&registry, FOUNDER, &Digest([ROOT; 32]), &old));
        assert!(!is_reissued(&registry, FOUNDER, &root, &old));
        apply(&mut registry, Command::RequestCertificates { node: FOUNDER, requests: fixture::requests(7) });
        apply(&mut registry, fixture::issue(FOUNDER, 7, NEW));
        assert!(!is_reissued(&registry, FOUNDER, &root, &old), "agreed, but not taken up yet");
        assert!(is_reissued(&registry, FOUNDER, &root, &new));
    }
}
