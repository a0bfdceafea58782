//! The work of the leading gateway: only the holder of the [`lease`](super::lease) writes the cluster's objects.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::select_all;
use isthmus_config::ObjectSettings;
use isthmus_config::kube::{NAMESPACE, cause};
use isthmus_federation::Handle;
use isthmus_model::health::PeerTable;
use isthmus_model::name::ClusterName;
use isthmus_model::registry::Registry;
use isthmus_model::rules::RouteKind;
use isthmus_model::value::backoff::Backoff;
use isthmus_model::view::View;
use isthmus_sources::SourceState;
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use kube::{Api, Error, Resource};
use tokio::sync::watch;

use super::lease::Tenure;
use super::{InPod, LastFailure, UnusableSecrets};
use crate::discovery::catch_up::{Knowledge, wait_for_knowledge};
use crate::io::fetch::problems::FetchProblems;

/// The chart's Service that owns the objects which gateways create in their namespace.
pub(super) const OWNER_SERVICE: &str = "isthmus";
/// The time for which changes are batched.
pub(super) const BATCH_DELAY: Duration = Duration::from_millis(50);
/// The backoff after a failed write.
const RETRY_BACKOFF: Backoff = Backoff::doubling(Duration::from_secs(1), Duration::from_secs(5));

/// The inputs from which the objects are derived.
#[derive(Clone)]
pub struct LeaderInputs {
    /// The own cluster.
    pub cluster: ClusterName,
    /// The replicated registry.
    pub registry: watch::Receiver<Arc<Registry>>,
    /// The other gateways' health.
    pub peers: watch::Receiver<Arc<PeerTable>>,
    /// The cluster's own catalog.
    pub source: watch::Receiver<Arc<SourceState>>,
    /// The view built from both.
    pub view: watch::Receiver<Arc<View>>,
    /// Whether this gateway knows enough to write.
    pub(crate) knowledge: watch::Receiver<Knowledge>,
    /// The Secrets of Gateways whose certificates cannot be used.
    pub unusable_secrets: watch::Receiver<Arc<UnusableSecrets>>,
    /// Objects that refer to something which cannot be fetched.
    pub(crate) fetch_problems: FetchProblems,
    /// The `parentRefs` name of the ingress in the gateway's configuration.
    pub ingress: Option<String>,
    /// The restrictions on objects in untrusted namespaces.
    pub objects: Arc<ObjectSettings>,
    /// Whether to configure the cluster's DNS to forward the federation's names.
    pub configures_dns: bool,
    /// This gateway's replica of the registry.
    pub replica: Handle,
    /// The time for which the certificate of a workload is accepted.
    pub certificate_ttl: Duration,
}

impl InPod {
    /// Writes the cluster's objects whenever this gateway holds the Lease. Returns when the senders of `inputs` are
    /// dropped.
    pub async fn lead(self, inputs: LeaderInputs) {
        loop {
            wait_for_knowledge(&inputs.knowledge, Knowledge::Sufficient).await;
            tokio::select! {
                () = Box::pin(self.campaign_and_write(&inputs)) => return,
                () = wait_for_knowledge(&inputs.knowledge, Knowledge::BehindSibling) => {}
            }
        }
    }

    async fn campaign_and_write(&self, inputs: &LeaderInputs) {
        let unreachable = self.find_unreachable(inputs.cluster.clone(), inputs.registry.clone(), inputs.peers.clone());
        let mut tenure = Tenure::campaign(self.clone(), unreachable.clone());
        loop {
            tenure.begins().await;
            tracing::info!("this gateway writes the cluster's objects");
            tokio::select! {
                biased;
                () = tenure.ends() => tracing::info!("this gateway does not hold the Lease any more"),
                () = self.write_imports(inputs.clone(), unreachable.clone()) => return,
                () = self.report_objects(inputs) => return,
                () = self.write_properties(inputs.clone()) => return,
                () = self.keep_certificate() => {}
                () = self.delete_abandoned_tickets() => {}
                () = self.reconcile_scale_down(inputs) => {}
                () = self.configure_dns(), if inputs.configures_dns => {}
            }
        }
    }

    /// Writes the status of objects, once they are listed: a saved catalog may describe their earlier versions.
    async fn report_objects(&self, inputs: &LeaderInputs) {
        if inputs.view.clone().wait_for(|view| !view.catalog.is_saved()).await.is_err() {
            return;
        }
        tokio::select! {
            () = self.report_exports(inputs.clone()) => {}
            _ = select_all(RouteKind::GATEWAY_API.map(|kind| Box::pin(self.report_routes(kind, inputs.clone())))) => {}
            () = self.report_policies(inputs.clone()) => {}
            () = self.report_gateways(inputs.clone()) => {}
        }
    }

    /// Returns the `ownerReferences` by which Kubernetes deletes an object with the installation.
    pub(super) async fn owners(&self) -> Result<Vec<OwnerReference>, Error> {
        let owner = Api::<Service>::namespaced(self.client.clone(), NAMESPACE).get(OWNER_SERVICE).await?;
        Ok(owner.owner_ref(&()).into_iter().collect())
    }
}

/// Consecutive failures. Logs an error only if it differs from the last one, and makes the pauses longer.
#[derive(Default)]
pub(super) struct FailureBackoff {
    last: LastFailure,
    last_pause: Duration,
}

impl FailureBackoff {
    /// The pause after a failure.
    pub(super) fn pause(&mut self, what: &str, error: Error) -> Duration {
        let reason = cause(error);
        if self.last.is_new(&reason) {
            tracing::warn!(reason, "{what}; trying again");
        }
        self.last_pause = RETRY_BACKOFF.delay_after(self.last_pause);
        self.last_pause
    }
}
