//! Keeps replicas of a lost registry apart from the registry that was restored in its place.
//!
//! A restored registry differs from the one that was backed up: a replica that still has the lost one has other entries
//! at the same log positions. Raft cannot detect this, so every message carries the sender's lineage, and a replica
//! refuses messages of another lineage. A replica with an empty registry accepts any lineage, and thereby adopts it.
//!
//! Founding the federation again under the same root also starts a new lineage. The founding time distinguishes the
//! two, because registries of every version record it.
//!
//! A gateway never returns to a lineage that it has left, and one that had a registry never starts with an empty or
//! foreign one. After a rollback of its data, it leaves the registry: a voter without its acknowledged entries could
//! make all others lose them.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use isthmus_model::name::ClusterName;
use isthmus_model::registry::Registry;
use isthmus_model::registry::restoration::Lineage;
use isthmus_model::value::blob::Blob;
use isthmus_model::value::digest::Digest;
use isthmus_model::value::time::UnixMillis;
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status};

use super::problems::{MessageDirection, ReplicationProblems};
use crate::rpc::caller::GatewayCaller;

/// The byte appended to the lineage mark of a registry that a takeover created.
pub(crate) const TAKEOVER_SUFFIX: u8 = 1;
/// The answer to a message from a registry that a takeover has replaced. Gateways recognize it by its text.
const TAKEN_OVER: &str = "this registry was taken over";
/// How long a competing registry is remembered after its last message: longer than its leader's pause after a refusal.
const COMPETING_REGISTRY_TTL: Duration = Duration::from_secs(15);

/// A registry from another gateway's takeover, which the local registry has not superseded.
struct CompetingRegistry {
    last_message_at: Instant,
    /// The reason why this replica does not switch to the competing registry, with the remedy.
    conflict: Option<String>,
}

/// The federation metadata that a replica uses to validate its first leader, while its registry is empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BootstrapTrust {
    founded_at: Option<UnixMillis>,
    untrusted: BTreeSet<ClusterName>,
    /// Whether this replica is about to create the federation, in which case no other replica can be its leader.
    #[serde(skip)]
    pub(crate) is_founder: bool,
}

impl BootstrapTrust {
    /// Extracts the metadata from `registry`. Returns `None` while the registry is empty.
    pub(crate) fn from_registry(registry: &Registry) -> Option<Self> {
        let clusters = registry.nodes().values().map(|node| &node.cluster);
        let untrusted = clusters.filter(|cluster| registry.is_untrusted(cluster)).cloned().collect();
        Some(Self { founded_at: Some(registry.founded_at()?), untrusted, is_founder: false })
    }
}

/// Decides whether a message belongs to the registry that this replica has. Cheap to clone.
#[derive(Clone)]
pub struct LineageCheck {
    /// `cluster/gateway`.
    own_name: Arc<str>,
    registry: watch::Receiver<Arc<Registry>>,
    /// The lineages of registries that this gateway discarded.
    discarded: Arc<[Blob]>,
    origin: Arc<BootstrapTrust>,
    rolled_back: RolledBack,
    problems: ReplicationProblems,
    competing_registry: Arc<Mutex<Option<CompetingRegistry>>>,
}

/// Cancelled when the log on disk lacks entries that this replica had acknowledged, for example because its virtual
/// machine was reverted to a snapshot. Such a replica could vote twice in one term, or elect a leader that lacks
/// committed entries, so that it stops taking part in the registry.
pub(crate) type RolledBack = CancellationToken;

impl LineageCheck {
    pub(crate) fn new(
        own_name: String,
        registry: watch::Receiver<Arc<Registry>>,
        discarded: Vec<Blob>,
        origin: BootstrapTrust,
        rolled_back: RolledBack,
        problems: ReplicationProblems,
    ) -> Self {
        Self {
            own_name: own_name.into(),
            registry,
            discarded: discarded.into(),
            origin: origin.into(),
            rolled_back,
            problems,
            competing_registry: Arc::default(),
        }
    }

    /// The lineage that outgoing messages carry.
    pub(crate) fn local_lineage_mark(&self) -> Vec<u8> {
        let registry = self.registry.borrow().clone();
        lineage_mark(&registry).0
    }

    /// Returns the federation's founding time in Unix milliseconds, as sent in messages.
    pub(crate) fn founded_at(&self) -> Option<u64> {
        self.registry.borrow().founded_at().or(self.origin.founded_at).map(|at| at.0)
    }

    /// Whether a cluster is untrusted according to the registry or, if it has no role there, the stored
    /// [`BootstrapTrust`].
    pub(crate) fn is_untrusted(&self, cluster: &ClusterName) -> bool {
        let registry = self.registry.borrow().clone();
        let is_known = registry.roles().is_some_and(|roles| roles.contains_key(cluster));
        if is_known { registry.is_untrusted(cluster) } else { self.origin.untrusted.contains(cluster) }
    }

    /// Returns `FAILED_PRECONDITION` with `why`. Also records it as a problem, unless the caller is untrusted: the
    /// suggested remedies discard data.
    fn refuse(&self, caller: &GatewayCaller, why: String) -> Status {
        if !self.is_untrusted(caller.cluster()) {
            self.problems.record(MessageDirection::Incoming, &caller.name(), &why);
        }
        Status::failed_precondition(why)
    }

    /// Refuses a caller whose federation has a different founding time, with `FAILED_PRECONDITION` and the remedy.
    /// A caller without a registry may not know its founding time.
    pub(crate) fn check_founding(&self, theirs: Option<u64>, caller: &GatewayCaller) -> Result<(), Status> {
        let ours = self.founded_at();
        if ours.is_none() && self.origin.is_founder {
            return Err(Status::unavailable("this gateway is still founding its federation"));
        }
        let Some((ours, theirs)) = ours.zip(theirs).filter(|(ours, theirs)| ours != theirs) else { return Ok(()) };
        let peer = caller.name();
        let why = second_founding_message(if ours > theirs { &self.own_name } else { &peer });
        Err(self.refuse(caller, why))
    }

    /// Checks the lineage of a message from `caller`.
    ///
    /// # Errors
    /// `FAILED_PRECONDITION`, with the remedy, when the message is of another registry, or this replica was rolled back.
    pub(crate) fn check_peer(&self, theirs: &[u8], caller: &GatewayCaller) -> Result<(), Status> {
        self.check_takeover(theirs)?;
        if self.rolled_back.is_cancelled() {
            return Err(Status::failed_precondition(self.rollback_message()));
        }
        let own_name = &*self.own_name;
        let peer = caller.name();
        let registry = self.registry.borrow().clone();
        let why = if self.has_discarded(theirs) {
            format!(
                "{own_name} discarded its copy of the registry, which was not restored since, and may have forgotten entries that it \
                 acknowledged. Move its data directory away and join again with a new token"
            )
        } else if is_same_lineage(&registry, theirs) {
            return Ok(());
        } else {
            describe_lineage_mismatch(
                GatewayLineage { gateway: own_name, lineage: &lineage_mark(&registry).0 },
                GatewayLineage { gateway: &peer, lineage: theirs },
            )
        };
        Err(self.refuse(caller, why))
    }

    /// Refuses messages from a registry that diverged from the local registry in a takeover. This resolves
    /// automatically unless there is a conflict.
    fn check_takeover(&self, theirs: &[u8]) -> Result<(), Status> {
        let registry = self.registry.borrow().clone();
        if is_same_lineage(&registry, theirs) {
            return Ok(());
        }
        if has_replaced(&registry, theirs) || (!registry.forks().is_empty() && self.has_discarded(theirs)) {
            return Err(Status::unavailable(TAKEN_OVER));
        }
        if theirs.get(size_of::<Lineage>()..) != Some(&[TAKEOVER_SUFFIX]) {
            return Ok(());
        }
        let mut rival = self.lock_competing_registry();
        let conflict = rival.take().and_then(|rival| rival.conflict);
        *rival = Some(CompetingRegistry { last_message_at: Instant::now(), conflict: conflict.clone() });
        Err(conflict
            .map_or_else(|| Status::unavailable("this gateway is checking the takeover"), Status::failed_precondition))
    }

    fn lock_competing_registry(&self) -> MutexGuard<'_, Option<CompetingRegistry>> {
        let mut rival = self.competing_registry.lock();
        rival.take_if(|rival| rival.last_message_at.elapsed() > COMPETING_REGISTRY_TTL);
        rival
    }

    /// Whether this replica recently received messages from a registry that another takeover created.
    pub(crate) fn has_competing_registry(&self) -> bool {
        self.lock_competing_registry().is_some()
    }

    /// Returns the reason why this replica does not switch to the competing registry, if any.
    pub(crate) fn conflict_reason(&self) -> Option<String> {
        self.lock_competing_registry().as_ref()?.conflict.clone()
    }

    /// Records why this replica does not switch to the competing registry, and logs the reason if it changed.
    pub(crate) fn record_conflict(&self, conflict: String) {
        if self.conflict_reason().as_ref() != Some(&conflict) {
            tracing::error!("{conflict}");
        }
        *self.lock_competing_registry() =
            Some(CompetingRegistry { last_message_at: Instant::now(), conflict: Some(conflict) });
    }

    /// Whether this gateway has discarded the registry of lineage `mark`, including the entries that it acknowledged.
    pub(crate) fn has_discarded(&self, mark: &[u8]) -> bool {
        self.discarded.iter().any(|discarded| discarded.0 == mark)
    }

    /// Records that this replica was rolled back. Returns the answer to its leader.
    pub(crate) fn record_rollback(&self) -> Status {
        self.rolled_back.cancel();
        Status::failed_precondition(self.rollback_message())
    }

    /// `false` once this replica was rolled back: it must not vote, lead or write.
    pub(crate) fn may_participate(&self) -> bool {
        !self.rolled_back.is_cancelled()
    }

    /// Current replication problems, each with its remedy.
    pub(crate) fn problems(&self) -> Vec<String> {
        let rolled_back = self.rolled_back.is_cancelled().then(|| self.rollback_message());
        rolled_back.into_iter().chain(self.conflict_reason()).chain(self.problems.current()).collect()
    }

    /// The message that explains a rollback and its remedy to an operator.
    pub(crate) fn rollback_message(&self) -> String {
        format!(
            "the data directory of {} was rolled back to an earlier state and lacks registry entries that this gateway had \
             acknowledged. It no longer takes part in the registry; traffic continues with the configuration that it has. Stop it \
             and run `isthmus registry discard`, which explains how to join again. If it was the only voter, run `isthmus registry \
             recover` on it instead and `isthmus registry discard` on the others: later changes are lost",
            self.own_name
        )
    }
}

/// Whether a peer has refused a message because a takeover has replaced the sender's registry. That needs no operator,
/// but lasts if the sender cannot follow.
pub(super) fn is_taken_over(status: &Status) -> bool {
    status.code() == Code::Unavailable && status.message() == TAKEN_OVER
}

/// Returns the problem message for a `gateway` whose cluster has founded the federation a second time.
#[must_use]
pub fn second_founding_message(gateway: &str) -> String {
    format!(
        "the cluster of {gateway} has founded the federation again, under the same root, so the other clusters do not call it. \
         Remove `found` there, empty its data directories, and let it join. If the others have no quorum, run \
         `isthmus registry takeover` in one of them first (docs/reference/recovery.md)"
    )
}

/// A gateway, and the lineage of its registry.
#[derive(Clone, Copy)]
struct GatewayLineage<'a> {
    gateway: &'a str,
    lineage: &'a [u8],
}

/// Returns a message that says which of two gateways has the outdated registry. Each argument is a gateway's name and
/// its lineage mark.
fn describe_lineage_mismatch(one: GatewayLineage<'_>, other: GatewayLineage<'_>) -> String {
    let GatewayLineage { gateway: one, lineage: ours } = one;
    let GatewayLineage { gateway: other, lineage: theirs } = other;
    let (outdated, restored) = match (ours, theirs) {
        ([], _) => (one, other),
        (_, []) => (other, one),
        _ => {
            return format!(
                "{one} and {other} have different restored registries. On the gateway whose registry was restored first: stop it, run \
                 `isthmus registry discard` and start it again. It keeps its identity and gets the other registry"
            );
        }
    };
    format!(
        "{restored} has a restored registry, and {outdated} still has the registry from before. On {outdated}: stop the gateway, run \
         `isthmus registry discard` and start it again. It keeps its identity and gets the restored registry"
    )
}

/// Returns the bytes that identify a registry's lineage in messages and files.
pub(crate) fn lineage_mark(registry: &Registry) -> Blob {
    let lineage = registry.lineage().into_iter().flat_map(|lineage| lineage.0);
    Blob(lineage.chain(registry.forks().last().map(|_| TAKEOVER_SUFFIX)).collect())
}

/// Whether a takeover in the history of `own` replaced the registry of lineage `theirs`.
pub(crate) fn has_replaced(own: &Registry, theirs: &[u8]) -> bool {
    let theirs = theirs.first_chunk().copied().map(Digest);
    own.forks().iter().any(|fork| fork.signed.takeover.replaces == theirs)
}

fn is_same_lineage(own: &Registry, theirs: &[u8]) -> bool {
    own.federation().is_none() || lineage_mark(own).0 == theirs
}

#[cfg(test)]
mod tests {
    use isthmus_model::fixture;
    use isthmus_model::registry::command::RegistryEntry;
    use isthmus_model::registry::outcome::Refusal;
    use isthmus_model::registry::restoration::{Restoration, Survivor};
    use isthmus_model::registry::trust::Envelope;
    use isthmus_model::value::digest::Digest;
    use isthmus_model::value::time::UnixMillis;

    use super::*;

    #[test]
    fn lineage_mismatch_message_names_the_gateway_that_must_discard_its_registry() {
        let old = GatewayLineage { gateway: "us-east/gw-1", lineage: &[] };
        let new = GatewayLineage { gateway: "us-west/gw-1", lineage: &[7; 32] };
        let text = describe_lineage_mismatch(old, new);
        assert!(text.contains("On us-east/gw-1: stop the gateway, run `isthmus registry discard`"), "{text}");
        assert_eq!(describe_lineage_mismatch(new, old), text, "both sides say the same");
        let later = describe_lineage_mismatch(GatewayLineage { gateway: "us-east/gw-1", lineage: &[8; 32] }, new);
        assert!(later.contains("whose registry was restored first"), "{later}");
    }

    #[test]
    fn only_an_empty_registry_accepts_another_lineage() {
        let empty = Registry::default();
        let mut lost = Registry::default();
        let command =
            fixture::found("acme.mesh".parse().expect("valid"), fixture::introduction("us-east", "gw-1", "r1", 1));
        let entry = RegistryEntry::new("us-east".parse().expect("valid"), UnixMillis(1), command);
        lost.apply(&entry).expect("founded");
        let lineage = Digest([7; 32]);
        let survivor = Survivor::Known(1);
        let restoration = Restoration { lineage, survivor, taken_at: UnixMillis(1), at: UnixMillis(2) };
        let seal = |_, _: &_| Ok::<_, Refusal>(Envelope { encapsulated: vec![].into(), ciphertext: vec![].into() });
        let (restored, _) = lost.clone().into_restored(&restoration, seal).expect("restored");
        assert!(is_same_lineage(&empty, &[7; 32]) && is_same_lineage(&empty, &[]));
        assert!(is_same_lineage(&lost, &[]) && is_same_lineage(&restored, &[7; 32]));
        assert!(
            !is_same_lineage(&lost, &[7; 32])
                && !is_same_lineage(&restored, &[])
                && !is_same_lineage(&restored, &[8; 32])
        );
    }
}
