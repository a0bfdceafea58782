//! Keeps the status of the cluster's ServiceExports.

use std::collections::BTreeMap;
use std::time::Duration;

use isthmus_config::kube::MANAGER;
use isthmus_model::catalog::host_access::HostPermissions;
use isthmus_model::name::ServiceName;
use isthmus_sources::{EXTERNAL_NAME_ADVICE, ObjectKey, ObjectKind, ProblemSeverity, SourceState};
use k8s_openapi::api::core::v1::Service;
use kube::api::{ApiResource, DynamicObject, ListParams, Patch, PatchParams};
use kube::{Api, Error};
use serde_json::json;
use tokio::time::Instant;

use super::conditions::{ExportState, status};
use crate::kube::status::{StatusWatch, WatchedObject, now};
use crate::kube::{InPod, LeaderInputs};

/// The time for which the reason that an export has no service is cached.
const ABSENT_FOR: Duration = Duration::from_secs(30);

/// The exports without a service, each with the time of the lookup and its result.
type Absent = BTreeMap<ServiceName, (Instant, ExportState)>;

/// Returns the state of an export, or `None` if only the API server can say why it has no Service.
fn local_state(
    name: &ServiceName,
    source: &SourceState,
    permissions: &HostPermissions,
    is_drained: bool,
) -> Option<ExportState> {
    let error_of = |kind| {
        let key = Some(ObjectKey { kind, namespace: name.namespace.clone(), name: name.name.to_string() });
        let error = source.problems.iter().find(|one| one.severity == ProblemSeverity::Error && one.object == key)?;
        Some(error.reason.clone())
    };
    if let Some(reason) = error_of(ObjectKind::ServiceExport) {
        return Some(ExportState::Invalid(reason));
    }
    let Some(service) = source.catalog.services.get(name).filter(|service| service.exported) else {
        return error_of(ObjectKind::Service).filter(|reason| reason != EXTERNAL_NAME_ADVICE).map(ExportState::Invalid);
    };
    let mut hosts = service.hosts.iter().flat_map(|hosts| &hosts.names);
    if let Some(unlisted) = hosts.find_map(|host| permissions.check_name(&name.namespace, host).err()) {
        return Some(ExportState::Invalid(unlisted.to_string()));
    }
    Some(match service.ports.is_empty() && !service.is_headless() {
        true => ExportState::WithoutTcp,
        false if is_drained => ExportState::Drained,
        false => ExportState::Service,
    })
}

impl InPod {
    /// Reconciles the ServiceExports' status for as long as this gateway leads.
    pub(in crate::kube) async fn report_exports(&self, mut inputs: LeaderInputs) {
        let group = "multicluster.x-k8s.io";
        let versions = ["v1beta1", "v1alpha1"];
        let mut exports = StatusWatch::start(&self.client, group, &versions, "ServiceExport").await;
        let mut absent = Absent::new();
        while exports.is_due(&mut inputs).await {
            let result = self.report(&inputs, &exports.objects, &exports.writer.resource, &mut absent).await;
            // Check again later: an ExternalName Service may be created for an export that has no Service.
            let again = absent.values().map(|(at, _)| *at + ABSENT_FOR).min();
            exports.done(result, again);
        }
    }

    /// Writes each status that differs. A refused write does not block the others.
    async fn report(
        &self,
        inputs: &LeaderInputs,
        exports: &BTreeMap<ServiceName, WatchedObject>,
        resource: &ApiResource,
        absent: &mut Absent,
    ) -> Result<(), Error> {
        let registry = inputs.registry.borrow().clone();
        let source = inputs.source.borrow().clone();
        let catalog = &source.catalog;
        let now = now();
        let is_exported = |name: &ServiceName| catalog.services.get(name).is_some_and(|service| service.exported);
        absent.retain(|name, (at, _)| exports.contains_key(name) && !is_exported(name) && at.elapsed() < ABSENT_FOR);
        let permissions = inputs.objects.host_permissions();
        let is_drained = registry.draining_since(&inputs.cluster).is_some();
        let mut failure = None;
        for (name, known) in exports {
            let exported = if let Some(state) = local_state(name, &source, &permissions, is_drained) {
                state
            } else if let Some((_, why)) = absent.get(name) {
                why.clone()
            } else {
                match self.explain_missing_service(name).await {
                    Ok(why) => {
                        absent.insert(name.clone(), (Instant::now(), why.clone()));
                        why
                    }
                    Err(error) => {
                        failure = failure.or(Some(error));
                        continue;
                    }
                }
            };
            let offers = registry.exports().get(name);
            let conditions = known.data["status"]["conditions"].as_array().map(Vec::as_slice).unwrap_or_default();
            let next = status(&exported, offers, &inputs.cluster, known.generation, conditions, &now);
            if next == conditions {
                continue;
            }
            let api: Api<DynamicObject> = Api::namespaced_with(self.client.clone(), name.namespace.as_str(), resource);
            let patch = json!({
                "apiVersion": resource.api_version,
                "kind": resource.kind,
                "metadata": { "name": name.name, "namespace": name.namespace },
                "status": { "conditions": next },
            });
            let params = PatchParams::apply(MANAGER).force();
            match api.patch_status(name.name.as_str(), &params, &Patch::Apply(patch)).await {
                // The export was deleted meanwhile.
                Err(Error::Api(answer)) if answer.is_not_found() => {}
                Err(error) => failure = failure.or(Some(error)),
                Ok(_) => {}
            }
        }
        failure.map_or(Ok(()), Err)
    }

    /// Why an export has no service.
    async fn explain_missing_service(&self, name: &ServiceName) -> Result<ExportState, Error> {
        let services: Api<Service> = Api::namespaced(self.client.clone(), name.namespace.as_str());
        let named = ListParams::default().fields(&format!("metadata.name={}", name.name));
        let found = services.list(&named).await?.items.pop();
        let is_alias = found.and_then(|service| service.spec?.type_).is_some_and(|kind| kind == "ExternalName");
        Ok(if is_alias { ExportState::ExternalName } else { ExportState::NoService })
    }
}
