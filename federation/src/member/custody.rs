//! Custody of the root key: seals it to its keepers, and signs gateways' certificate requests with it.
//!
//! The key exists in the clear only during signing or sealing, on a gateway that keeps it. The leader acts at once;
//! another keeper acts only if the leader does not, for example because it cannot unseal the key yet. Every step
//! follows from the committed state alone, so a successor continues where its predecessor stopped.
//!
//! Requests and certificates are committed to the registry. A certificate therefore survives the gateway that signed
//! it, and every certified key is on record and can be denied.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use isthmus_identity::{IdentityError, OpeningKey, RootAuthority, clock};
use isthmus_model::name::FederationDomain;
use isthmus_model::name::spiffe::SpiffeId;
use isthmus_model::registry::Registry;
use isthmus_model::registry::command::Command;
use isthmus_model::registry::node::NodeId;
use isthmus_model::registry::trust::{Custody, Envelopes, Root};
use isthmus_model::value::digest::Digest;
use isthmus_runtime::grid::sleep_about;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::raft::propose::Proposer;

/// Polling interval while the registry does not change: a change of leadership has no event of its own.
const LOOK_INTERVAL: Duration = Duration::from_millis(250);
/// How long a keeper that is not the leader leaves a task to the leader.
const STANDBY: Duration = Duration::from_secs(3);

/// Pause before a task that failed is tried again.
const RETRY_PAUSE: Duration = Duration::from_secs(5);

/// A gateway's state as a keeper of the root key.
pub(crate) struct RootKeyKeeper {
    pub(crate) node: NodeId,
    pub(crate) federation: FederationDomain,
    pub(crate) opening_key: OpeningKey,
    /// The lifetime of the certificates that it signs.
    pub(crate) lifetime: Duration,
    pub(crate) proposer: Proposer,
}

/// A task that needs the root key.
#[derive(Clone, Debug, PartialEq, Eq)]
enum KeeperTask {
    /// A root key is not sealed to exactly its intended keepers.
    Reseal { root: Digest, keepers: BTreeSet<NodeId> },
    /// A gateway waits for certificates for this authority key.
    Sign { node: NodeId, authority_key: Digest },
}

/// A pending task with its own timers, so that a failing task delays no other.
#[derive(Clone, Debug)]
struct ScheduledTask {
    task: KeeperTask,
    since: Instant,
    not_before: Instant,
}

impl ScheduledTask {
    fn is_due(&self, leads: bool) -> bool {
        (leads || self.since.elapsed() >= STANDBY) && Instant::now() >= self.not_before
    }
}

/// Returns the tasks of `keeper`, given the current voters.
fn keeper_tasks(registry: &Registry, keeper: NodeId, voters: &BTreeSet<NodeId>) -> Vec<KeeperTask> {
    let Some(trust) = registry.trust() else { return Vec::new() };
    // Computed lazily, because it scans all members and only keepers need the result.
    let keepers = LazyCell::new(|| registry.keepers(voters));
    let mut tasks = Vec::new();
    for root in trust.roots() {
        let Custody::Sealed { envelopes } = &root.custody else { continue };
        let kept = envelopes.0.contains_key(&keeper);
        if kept && !keepers.is_empty() && !envelopes.0.keys().eq(&*keepers) {
            tasks.push(KeeperTask::Reseal { root: root.key, keepers: keepers.clone() });
        }
    }
    if trust.is_keeper(&trust.issuer().key, keeper) {
        let waiting = registry.nodes().iter().filter_map(|(id, node)| Some((*id, node.pending.as_ref()?)));
        let sign = |(node, pending): (_, &isthmus_model::registry::node::PendingCsrs)| KeeperTask::Sign {
            node,
            authority_key: pending.requests.authority_key,
        };
        tasks.extend(waiting.map(sign));
    }
    tasks
}

/// The reason that a task failed.
#[derive(Debug, thiserror::Error)]
enum TaskError {
    #[error("{0}")]
    Identity(#[from] IdentityError),
    #[error("{0}")]
    Propose(#[from] crate::raft::propose::ProposeError),
    #[error("the registry changed while the task ran")]
    Outdated,
}

impl RootKeyKeeper {
    fn open(&self, root: &Root) -> Result<RootAuthority, IdentityError> {
        RootAuthority::unseal(&self.federation, root, self.node, &self.opening_key)
    }

    /// Performs a task, based on the state in `registry`.
    async fn run_task(&self, registry: &Registry, task: &KeeperTask) -> Result<(), TaskError> {
        let command = match task {
            KeeperTask::Reseal { root, keepers } => self.reseal_command(registry, root, keepers)?,
            KeeperTask::Sign { node, authority_key } => self.sign(registry, *node, authority_key)?,
        };
        self.proposer.propose(command).await?;
        Ok(())
    }

    fn reseal_command(
        &self,
        registry: &Registry,
        key: &Digest,
        keepers: &BTreeSet<NodeId>,
    ) -> Result<Command, TaskError> {
        let trust = registry.trust().ok_or(TaskError::Outdated)?;
        let root = trust.roots().iter().find(|root| root.key == *key).ok_or(TaskError::Outdated)?;
        let authority = self.open(root)?;
        let seal = |id: &NodeId| {
            let node = registry.nodes().get(id).ok_or(TaskError::Outdated)?;
            Ok((*id, authority.seal(*id, &node.sealing_key)?))
        };
        let envelopes = keepers.iter().map(seal).collect::<Result<BTreeMap<_, _>, TaskError>>()?;
        tracing::info!(root = %key, ?keepers, "sealing the root's key to those that shall keep it");
        Ok(Command::Reseal { root: *key, envelopes: Envelopes(envelopes) })
    }

    fn sign(&self, registry: &Registry, id: NodeId, authority_key: &Digest) -> Result<Command, TaskError> {
        let node = registry.nodes().get(&id).ok_or(TaskError::Outdated)?;
        let pending = node.pending.as_ref().ok_or(TaskError::Outdated)?;
        let root = registry.trust().ok_or(TaskError::Outdated)?.issuer();
        let identity = SpiffeId::gateway(self.federation.trust_domain(&node.cluster), node.gateway.clone());
        let now = clock::now();
        let certificates = self.open(root)?.certify(&pending.requests, &identity, self.lifetime, now)?;
        tracing::info!(%identity, node = id, root = %root.key, "signed a gateway's certificates");
        Ok(Command::Issue { node: id, authority_key: *authority_key, certificates })
    }

    /// Performs tasks until shutdown. `leadership` returns whether this replica leads, and the voters.
    pub(crate) async fn run(
        self,
        leadership: impl Fn() -> (bool, BTreeSet<NodeId>) + Send,
        mut registry: watch::Receiver<Arc<Registry>>,
        shutdown: CancellationToken,
    ) {
        let mut seen: Vec<ScheduledTask> = Vec::new();
        loop {
            let current = registry.borrow_and_update().clone();
            let (leads, voters) = leadership();
            let known = |task: KeeperTask| match seen.iter().find(|seen| seen.task == task) {
                Some(seen) => seen.clone(),
                None => ScheduledTask { task, since: Instant::now(), not_before: Instant::now() },
            };
            seen = keeper_tasks(&current, self.node, &voters).into_iter().map(known).collect();
            for seen in seen.iter_mut().filter(|seen| seen.is_due(leads)) {
                let Err(error) = self.run_task(&current, &seen.task).await else {
                    // The registry has changed, so the remaining tasks must be recomputed.
                    break;
                };
                tracing::warn!(task = ?seen.task, %error, "what the root's key is needed for is not done yet");
                seen.not_before = Instant::now() + RETRY_PAUSE;
            }
            tokio::select! {
                () = shutdown.cancelled() => return,
                () = sleep_about(LOOK_INTERVAL) => {}
                changed = registry.changed() => if changed.is_err() { return },
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use isthmus_model::fixture::{self, FOUNDER, ROOT};
    use isthmus_model::registry::command::RegistryEntry;
    use isthmus_model::registry::token::TokenId;
    use isthmus_model::value::time::UnixMillis;

    use super::*;

    fn apply(registry: &mut Registry, command: Command) {
        let entry = RegistryEntry::new("us-east".parse().expect("valid"), UnixMillis(1), command);
        registry.apply(&entry).expect("a legal command");
    }

    fn founded() -> Registry {
        let mut registry = Registry::default();
        let founder = fixture::introduction("us-east", "gw-1", "r1", 1);
        apply(&mut registry, fixture::found("acme.mesh".parse().expect("valid"), founder));
        registry
    }

    #[test]
    fn keeper_signs_for_new_gateways_and_reseals_to_certified_voters() {
        let mut registry = founded();
        let voters = |ids: &[NodeId]| ids.iter().copied().collect::<BTreeSet<_>>();
        assert_eq!(keeper_tasks(&registry, FOUNDER, &voters(&[1])), []);
        assert_eq!(keeper_tasks(&registry, FOUNDER, &voters(&[])), [], "no voters are known yet");
        let id = TokenId::from_random([1; 8]);
        let secret_hash = Digest([0; 32]);
        let grant = fixture::join("us-west");
        let gateway = "gw-1".parse().expect("valid");
        let expires_at = UnixMillis(u64::MAX);
        apply(
            &mut registry,
            Command::MintToken { id: id.clone(), secret_hash, grant, expires_at, gateway, root: Digest([ROOT; 32]) },
        );
        let newcomer = fixture::introduction("us-west", "gw-1", "r2", 2);
        apply(&mut registry, Command::RedeemToken { id, secret_hash, newcomer, from: None });
        let sign = KeeperTask::Sign { node: 2, authority_key: fixture::requests(2).authority_key };
        assert_eq!(
            keeper_tasks(&registry, FOUNDER, &voters(&[1, 2])),
            [sign],
            "not sealed to one that is not certified"
        );
        assert_eq!(keeper_tasks(&registry, 2, &voters(&[1])), [], "it does not keep the root");
        apply(&mut registry, fixture::issue(2, 2, ROOT));
        let reseal = |to: &[NodeId]| KeeperTask::Reseal { root: Digest([ROOT; 32]), keepers: voters(to) };
        assert_eq!(keeper_tasks(&registry, FOUNDER, &voters(&[1, 2])), [reseal(&[1, 2])]);
        let keepers = |name: &str| Command::SetKeepers { clusters: [name.parse().expect("valid")].into() };
        apply(&mut registry, keepers("us-east"));
        assert_eq!(keeper_tasks(&registry, FOUNDER, &voters(&[1, 2])), [], "the other one was not named");
        apply(&mut registry, keepers("us-west"));
        assert_eq!(keeper_tasks(&registry, FOUNDER, &voters(&[1])), [reseal(&[2])], "also if it does not vote");
    }
}
