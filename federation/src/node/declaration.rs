//! Applies the `declare` section of the gateway's configuration to the registry, while its cluster is an administrator.

use std::time::Duration;

use isthmus_model::registry::Registry;
use isthmus_model::registry::command::Command;
use isthmus_model::registry::declaration::{Declaration, DeclarationHistory};
use isthmus_model::registry::outcome::{Outcome, Refusal};
use isthmus_runtime::grid::sleep_about;
use tokio::time::sleep;

use super::Handle;
use super::context::NodeContext;
use crate::raft::in_flight::declaration_version;
use crate::raft::propose::{LeaderChecks, ProposeError};

/// How often the registry is compared with the declaration.
const RECONCILE_INTERVAL: Duration = Duration::from_secs(1);
/// The retry delay after a failure. Each attempt may add an entry to the Raft log.
const RETRY_PAUSE: Duration = Duration::from_secs(10);

impl Handle {
    /// Applies `configured` unless it may be older than the registry's declaration, and reapplies it whenever the
    /// registry drifts. Runs forever unless `configured` is `None`.
    pub async fn reconcile_declaration(self, configured: Option<Declaration>) {
        let context = &self.0.context;
        let stored = context.data.read_json(&context.data.declaration_path()).ok().flatten();
        let mut history = DeclarationHistory::at_start(stored, configured.clone());
        save_history(context, &history);
        let Some(declaration) = configured else { return };
        loop {
            let known = context.committed_registry();
            let has_work = history.should_apply(&known, context.node) || history.updated_from(&known).is_some();
            if has_work && self.catch_up().await {
                let mut next = history.clone();
                let before = context.committed_registry();
                if history.should_apply(&before, context.node) {
                    match self.replace_declaration(&before, declaration.clone()).await {
                        Ok(_) => next = next.after_write_to(&before),
                        // The next round decides again, with the other declaration.
                        Err(ProposeError::Refused(Refusal::DeclarationChanged)) => {}
                        Err(error) => {
                            tracing::warn!(%error, "cannot apply the configuration's `declare` section; retrying");
                            sleep(RETRY_PAUSE).await;
                        }
                    }
                }
                let next = next.updated_from(&context.committed_registry()).unwrap_or(next);
                if next != history {
                    history = next;
                    save_history(context, &history);
                }
            }
            sleep_about(RECONCILE_INTERVAL).await;
        }
    }

    /// Applies `declaration` if the declaration of `seen` is still in force. A write that only corrects drift could
    /// otherwise undo another gateway's new declaration: the merge after a takeover triggers both at once.
    ///
    /// # Errors
    /// [`ProposeError`], with [`Refusal::DeclarationChanged`] if another declaration was applied since `seen`.
    pub async fn replace_declaration(
        &self,
        seen: &Registry,
        declaration: Declaration,
    ) -> Result<Outcome, ProposeError> {
        let command = Command::Declare { declaration, gateway: self.0.context.name.gateway.clone() };
        let checks = LeaderChecks { replaces_declaration: Some(declaration_version(seen)), ..LeaderChecks::default() };
        self.0.propose_checked(command, checks).await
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
