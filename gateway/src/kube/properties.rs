//! Publishes the cluster's and the federation's names as ClusterProperties, for other Multi-Cluster Services software.

use std::time::Duration;

use isthmus_config::kube::{MANAGER, cause};
use kube::api::{DynamicObject, Patch, PatchParams};
use kube::{Api, Error};
use serde_json::{Value, json};
use tokio::time::sleep;

use super::mcs::OWNER_LABEL;
use super::status::served;
use super::{InPod, LastFailure, LeaderInputs};

const GROUP: &str = "about.k8s.io";
const VERSIONS: [&str; 3] = ["v1", "v1beta1", "v1alpha1"];
const KIND: &str = "ClusterProperty";
/// The interval for reapplying the properties. Their CRD may also be installed later.
const LOOK_INTERVAL: Duration = Duration::from_secs(60);

impl InPod {
    /// Keeps the properties for as long as this gateway leads.
    pub(super) async fn write_properties(&self, mut inputs: LeaderInputs) {
        let mut last = LastFailure::default();
        while inputs.registry.wait_for(|registry| registry.federation().is_some()).await.is_ok() {
            let registry = inputs.registry.borrow().clone();
            let domain = registry.federation().map(|federation| federation.domain.to_string()).unwrap_or_default();
            if let Err(error) = self.write_each(inputs.cluster.as_str(), &domain).await {
                // The apply is not forced, so an administrator's value stays: the names must not change while other
                // software uses them.
                let reason = cause(error);
                if last.is_new(&reason) {
                    tracing::warn!(reason, "cannot write the cluster's name as a {KIND}");
                }
            }
            sleep(LOOK_INTERVAL).await;
        }
    }

    async fn write_each(&self, cluster: &str, federation: &str) -> Result<(), Error> {
        let Some(resource) = served(&self.client, GROUP, &VERSIONS, KIND).await else { return Ok(()) };
        let api: Api<DynamicObject> = Api::all_with(self.client.clone(), &resource);
        let mut result = Ok(());
        for property in properties(&resource.api_version, cluster, federation) {
            let name = property["metadata"]["name"].as_str().unwrap_or_default();
            let written = api.patch(name, &PatchParams::apply(MANAGER), &Patch::Apply(&property)).await;
            // A failed write does not block the others.
            result = written.map(drop).and(result);
        }
        result
    }
}

fn properties(version: &str, cluster: &str, federation: &str) -> [Value; 2] {
    [("cluster.clusterset.k8s.io", cluster), ("clusterset.k8s.io", federation)].map(|(name, value)| {
        json!({
            "apiVersion": version,
            "kind": KIND,
            "metadata": { "name": name, "labels": { OWNER_LABEL: MANAGER } },
            "spec": { "value": value },
        })
    })
}
