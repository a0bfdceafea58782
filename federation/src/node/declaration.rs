//! Applies the `declare` section of the gateway's configuration to the registry, while its cluster is an administrator.

use std::time::Duration;

use isthmus_model::registry::Registry;
use isthmus_model::registry::command::Command;
use isthmus_model::registry::declaration::{Declaration, DeclarationHistory};
use tokio::time::{Instant, sleep};

use super::Handle;
use super::context::NodeContext;

/// How often the registry is compared with the declaration.
const RECONCILE_INTERVAL: Duration = Duration::from_secs(1);
/// The retry delay after a failure. Each attempt may add an entry to the Raft log.
const RETRY_PAUSE: Duration = Duration::from_secs(10);
/// How long another gateway's write that reapplies the previous declaration may remain in flight: writes time out after
/// ten seconds. Such a write would undo this gateway's declaration, and the merge after a takeover triggers both writes
/// at once.
const STALE_WRITE_WINDOW: Duration = Duration::from_secs(12);

impl Handle {
    /// Applies `configured` unless it may be older than the registry's declaration, and reapplies it whenever the
    /// registry drifts. Runs forever unless `configured` is `None`.
    pub async fn reconcile_declaration(self, configured: Option<Declaration>) {
        let context = &self.0.context;
        let stored = context.data.read_json(&context.data.declaration_path()).ok().flatten();
        let mut history = DeclarationHistory::at_start(stored, configured.clone());
        save_history(context, &history);
        let Some(declaration) = configured else { return };
        // The declaration that this gateway has replaced, and when.
        let mut former: Option<(Declaration, Instant)> = None;
        loop {
            former.take_if(|(_, at)| at.elapsed() > STALE_WRITE_WINDOW);
            let is_undone =
                |registry: &Registry| former.as_ref().is_some_and(|(former, _)| registry.declaration() == Some(former));
            let is_due = |registry: &Registry| history.should_apply(registry, context.node) || is_undone(registry);
            let known = context.committed_registry();
            if (is_due(&known) || history.updated_from(&known).is_some()) && self.catch_up().await {
                let before = context.committed_registry();
                if is_due(&before) {
                    let command =
                        Command::Declare { declaration: declaration.clone(), gateway: context.name.gateway.clone() };
                    if let Err(error) = self.propose(command).await {
                        tracing::warn!(%error, "cannot apply the configuration's `declare` section; retrying");
                        sleep(RETRY_PAUSE).await;
                    } else if former.is_none() {
                        former = before
                            .declaration()
                            .filter(|before| **before != declaration)
                            .map(|before| (before.clone(), Instant::now()));
                    }
                }
                if let Some(next) = history.updated_from(&context.committed_registry()) {
                    history = next;
                    save_history(context, &history);
                }
            }
            sleep(RECONCILE_INTERVAL).await;
        }
    }

    /// Waits until the replica has applied everything committed before this call, and returns whether that succeeded. A
    /// lagging replica would show outdated declarations.
    async fn catch_up(&self) -> bool {
        let Some(instance) = self.0.running_instance() else { return false };
        instance.stop.run_until_cancelled(instance.proposer.read_barrier()).await == Some(true)
    }
}

fn save_history(context: &NodeContext, history: &DeclarationHistory) {
    if let Err(error) = context.data.write_json(&context.data.declaration_path(), history) {
        tracing::error!(%error, "cannot save the history of the `declare` section in the data directory");
    }
}
