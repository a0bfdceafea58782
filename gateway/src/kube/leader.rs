//! Leader election among a cluster's gateways: only the holder of a Lease writes the cluster's objects.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::select_all;
use isthmus_config::kube::{LEASE, NAMESPACE, cause};
use isthmus_model::name::ClusterName;
use isthmus_model::registry::Registry;
use isthmus_model::rules::RouteKind;
use isthmus_model::view::View;
use isthmus_sources::SourceState;
use k8s_openapi::api::coordination::v1::Lease;
use kube::{Api, Error};
use kube_lease_manager::{LeaseManager, LeaseManagerBuilder};
use tokio::sync::watch;
use tokio::time::sleep;

use super::{InPod, LastFailure, UnusableSecrets};
use crate::fetch::problems::FetchProblems;

/// The Lease's duration, and how long before its expiry it is renewed, in seconds.
const LEASE_SECONDS: (u64, u64) = (15, 10);
/// The time for which changes are batched.
pub(super) const GATHER: Duration = Duration::from_millis(50);
/// The backoff after the first failure, and its maximum.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(5);

/// The inputs from which the objects are derived.
#[derive(Clone)]
pub struct LeaderInputs {
    /// The own cluster.
    pub cluster: ClusterName,
    /// The replicated registry.
    pub registry: watch::Receiver<Arc<Registry>>,
    /// The cluster's own catalog.
    pub source: watch::Receiver<Arc<SourceState>>,
    /// The view built from both.
    pub view: watch::Receiver<Arc<View>>,
    /// The Secrets of Gateways whose certificates cannot be used.
    pub unusable_secrets: watch::Receiver<Arc<UnusableSecrets>>,
    /// Objects that refer to something which cannot be fetched.
    pub(crate) fetch_problems: FetchProblems,
    /// The `parentRefs` name of the ingress in the gateway's configuration.
    pub ingress: Option<String>,
    /// Whether the cluster's DNS is to forward the federation's names.
    pub configures_dns: bool,
}

impl InPod {
    /// Writes the cluster's objects whenever this gateway holds the Lease. Returns when the senders of `inputs` are
    /// dropped.
    pub async fn lead(self, inputs: LeaderInputs) {
        while inputs.registry.has_changed().is_ok() {
            let (leads, holding) = self.lease().await.watch().await;
            tokio::select! {
                () = self.write_all(leads, &inputs) => {}
                () = self.miss_lease() => {
                    tracing::info!("the Lease {LEASE} was deleted");
                    // Left running, the task would release the next Lease, which has the same holder.
                    holding.abort();
                }
            }
        }
    }

    /// Creates the Lease, if there is none.
    async fn lease(&self) -> LeaseManager {
        loop {
            let lease = LeaseManagerBuilder::new(self.client.clone(), LEASE)
                .with_namespace(NAMESPACE)
                .with_identity(self.pod.name.to_string())
                .with_duration(LEASE_SECONDS.0)
                .with_grace(LEASE_SECONDS.1)
                .build();
            match lease.await {
                Ok(lease) => return lease,
                Err(error) => tracing::warn!(%error, "cannot use the Lease {LEASE}"),
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    /// Returns when the Lease has been deleted. Its `LeaseManager` would wait for the deleted Lease for ever.
    async fn miss_lease(&self) {
        let leases: Api<Lease> = Api::namespaced(self.client.clone(), NAMESPACE);
        while !matches!(leases.get_opt(LEASE).await, Ok(None)) {
            sleep(Duration::from_secs(LEASE_SECONDS.0)).await;
        }
    }

    async fn write_all(&self, mut leads: watch::Receiver<bool>, inputs: &LeaderInputs) {
        while leads.wait_for(|leads| *leads).await.is_ok() {
            tracing::info!("this gateway writes the cluster's objects");
            tokio::select! {
                () = self.write_imports(inputs.clone()) => return,
                () = self.report_exports(inputs.clone()) => return,
                _ = select_all(RouteKind::GATEWAY_API.map(|kind| Box::pin(self.report_routes(kind, inputs.clone())))) => return,
                () = self.report_policies(inputs.clone()) => return,
                () = self.report_gateways(inputs.clone()) => return,
                () = self.write_properties(inputs.clone()) => return,
                () = self.keep_certificate() => {}
                () = self.configure_dns(), if inputs.configures_dns => {}
                _ = leads.wait_for(|leads| !*leads) => {}
            }
        }
    }
}

/// Consecutive failures. Logs an error only if it differs from the last one, and makes the pauses longer.
#[derive(Default)]
pub(super) struct Backoff {
    last: LastFailure,
    count: u32,
}

impl Backoff {
    /// The pause after a failure.
    pub(super) fn pause(&mut self, what: &str, error: Error) -> Duration {
        let reason = cause(error);
        if self.last.is_new(&reason) {
            tracing::warn!(reason, "{what}; trying again");
        }
        self.count = self.count.saturating_add(1);
        RETRY_PAUSE.saturating_mul(self.count).min(RETRY_PAUSE_MAX)
    }
}
