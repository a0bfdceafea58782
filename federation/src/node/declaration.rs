//! Applies the declaration in a gateway's configuration, while its cluster is an administrator.

use std::time::Duration;

use isthmus_model::registry::command::Command;
use isthmus_model::registry::declaration::Declaration;
use tokio::time::sleep;

use super::Handle;

/// How often the registry is compared with the declaration.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after a failure. Each attempt may be an entry of the log.
const RETRY_PAUSE: Duration = Duration::from_secs(10);

impl Handle {
    /// Applies `declaration` once in each lineage, and then whenever the registry departs from it. Leaves another gateway's later
    /// declaration alone: the gateways of a rollout would undo each other's. Never returns.
    pub async fn keep_declared(self, declaration: Declaration) {
        let (name, mut declared_in) = (&self.0.context.name, None);
        loop {
            let registry = self.0.context.committed();
            let lineage = Some(registry.lineage().copied());
            let has_drifted = || {
                registry.declaration() == Some(&declaration)
                    && registry.differs_from((&name.cluster, &name.gateway), &declaration) == Ok(true)
            };
            if registry.is_administrator(&name.cluster) && (declared_in != lineage || has_drifted()) {
                let command = Command::Declare { declaration: declaration.clone(), gateway: name.gateway.clone() };
                match self.propose(command).await {
                    Ok(_) => declared_in = lineage,
                    Err(error) => {
                        tracing::warn!(%error, "the section `declare` is not applied yet");
                        sleep(RETRY_PAUSE).await;
                    }
                }
            }
            sleep(LOOK_INTERVAL).await;
        }
    }
}
