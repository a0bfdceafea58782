//! The Multi-Cluster Services API (KEP-1645): an address in the cluster for each service of the federation, for pods
//! without a sidecar, and the status of the cluster's exports.
//!
//! Only the leading gateway writes. `plan` computes the desired objects, and this file applies the differences. Every
//! ten minutes, and when the leader changes, all objects are rewritten, which repairs those that were edited or
//! deleted. `conditions` computes the status of ServiceExports, and `exports` writes it.

mod conditions;
mod exports;
mod objects;
mod plan;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use isthmus_config::kube::{MANAGER, NAMESPACE, OWNED};
use isthmus_decision::plan::plan as plan_calls;
use isthmus_model::catalog::LocalCatalog;
use isthmus_model::name::{ClusterName, ServiceName};
use isthmus_model::registry::Registry;
use isthmus_model::registry::exports::Exports;
use isthmus_model::view::{Service, View};
use kube::api::{ApiResource, DeleteParams, DynamicObject, GroupVersionKind, ListParams, Patch, PatchParams};
use kube::{Api, Error, ResourceExt};
pub(crate) use objects::OWNER_LABEL;
use plan::{
    Assigned, DesiredObject, DivertedService, Headless, INSTANCE_PREFIX, INSTANCES_MAX, McsKind, McsObjectKey,
    PlanInputs,
};
use tokio::time::{Instant, sleep, sleep_until};

use super::status::served;
use super::unreachable::UnreachableSiblings;
use super::{BATCH_DELAY, FailureBackoff, InPod, LeaderInputs};

/// How often everything is written again.
const AGAIN_EVERY: Duration = Duration::from_secs(600);
/// The interval for discovering the ServiceImport CRD, which may be installed at any time. Calls work without it.
const DISCOVER_EVERY: Duration = Duration::from_secs(30);
/// The most concurrent requests to the API server.
const WRITES_AT_ONCE: usize = 16;
/// How long a service's address stays reserved after its last export is removed, so that stale clients do not reach
/// another service. The cluster's DNS may serve the address for 50 minutes.
const ADDRESS_RETENTION: Duration = Duration::from_secs(3600);
/// The maximum number of retained addresses of instances that no export lists. A pod without a host name leaves such an
/// address behind at each restart.
const RETAINED_INSTANCES_MAX: usize = 256;

/// The objects that were written, and those to delete.
#[derive(Default)]
struct AppliedObjects {
    /// The state last written to each object; `None` if the object was listed and has not been written since.
    objects: BTreeMap<McsObjectKey, Option<DesiredObject>>,
    /// The Services of services that are not exported any more, each with the time at which to delete it.
    resting: BTreeMap<McsObjectKey, Instant>,
    assigned: Assigned,
    /// The API resource of ServiceImports, if the cluster serves it.
    imports: Option<ApiResource>,
}

impl AppliedObjects {
    /// Replaces the known objects with those listed in the cluster.
    fn replace_objects(&mut self, objects: BTreeMap<McsObjectKey, Option<DesiredObject>>) {
        self.resting.retain(|place, _| objects.contains_key(place));
        self.objects = objects;
    }

    /// Returns the objects to delete and those to write.
    fn differences(
        &mut self,
        wanted: BTreeMap<McsObjectKey, DesiredObject>,
        now: Instant,
    ) -> (Vec<McsObjectKey>, Vec<(McsObjectKey, DesiredObject)>) {
        let resting = &mut self.resting;
        resting.retain(|place, _| !wanted.contains_key(place));
        let unwanted = || self.objects.keys().filter(|place| !wanted.contains_key(*place));
        for place in unwanted().filter(|place| place.kind == McsKind::Service) {
            resting.entry(place.clone()).or_insert(now + ADDRESS_RETENTION);
        }
        let instances = resting.iter_mut().filter(|(place, _)| place.name.starts_with(INSTANCE_PREFIX));
        let (named, mut instances): (Vec<_>, Vec<_>) =
            instances.partition(|(place, _)| self.assigned.listed_instances.contains(&place.name));
        named.into_iter().take(INSTANCES_MAX).for_each(|(_, until)| *until = now + ADDRESS_RETENTION);
        instances.sort_by_key(|(_, until)| Reverse(**until));
        let kept = if self.assigned.is_over_limit { 0 } else { RETAINED_INSTANCES_MAX };
        instances.into_iter().skip(kept).for_each(|(_, until)| *until = now);
        let gone = unwanted().filter(|place| resting.get(*place).is_none_or(|until| *until <= now)).cloned().collect();
        let is_written = |place: &McsObjectKey, wanted: &DesiredObject| {
            self.objects.get(place).is_some_and(|known| known.as_ref() == Some(wanted))
        };
        (gone, wanted.into_iter().filter(|(place, wanted)| !is_written(place, wanted)).collect())
    }

    fn forget(&mut self, key: &McsObjectKey) {
        self.objects.remove(key);
        self.resting.remove(key);
    }
}

/// The instances of headless services.
fn headless(view: &View) -> BTreeMap<ServiceName, Headless> {
    let elsewhere = view.remote_instances.keys().filter_map(|(_, name)| name.as_ref());
    let names: BTreeSet<&ServiceName> =
        view.offered_instances.keys().chain(elsewhere).chain(view.aliased_services.keys()).collect();
    let services = names.into_iter().filter_map(|name| view.services.get(name));
    let headless = services.map(|service| {
        let mut headless = Headless {
            hidden: service.instances().count(),
            aliased: service.aliased_instances.clone(),
            ..Headless::default()
        };
        for (cluster, instance) in view.distinct_instances(service) {
            headless.instances.entry(cluster.clone()).or_default().push(instance.clone());
            headless.hidden -= 1;
        }
        (service.name.clone(), headless)
    });
    headless.collect()
}

/// Returns the Services with failover enabled, in namespaces that allow gateways to add themselves as endpoints.
fn diverted_services(view: &View, catalog: &LocalCatalog, has_standby: bool) -> BTreeMap<ServiceName, DivertedService> {
    let Some(imports) = catalog.imports.as_ref().filter(|imports| !imports.divertible.is_empty()) else {
        return BTreeMap::new();
    };
    let has_share_elsewhere = |service: &Service, port: u16| {
        let mut levels = plan_calls(service, port, None, |_| true).levels.into_iter();
        levels.any(|level| level.share > 0 && level.destinations.iter().any(|one| one.cluster().is_some()))
    };
    let failing_over = catalog.services.iter().filter(|(name, local)| {
        local.options.fails_over && !local.cluster_ips.is_empty() && imports.divertible.contains(&name.namespace)
    });
    let diverted = failing_over.filter_map(|(name, local)| {
        let service = view.services.get(name).filter(|service| !service.remotes.is_empty())?;
        let is_steered = || {
            service.calls_may_leave_cluster() && local.ports.iter().any(|port| has_share_elsewhere(service, port.port))
        };
        let is_active = service.has_failed_over() || is_steered();
        Some((
            name.clone(),
            DivertedService { ports: local.ports.clone(), is_active, lists_gateways: is_active || has_standby },
        ))
    });
    diverted.collect()
}

/// Returns the exports that this cluster may call, plus its own withheld ones.
fn exports_including_withheld(registry: &Registry, cluster: &ClusterName, catalog: &LocalCatalog) -> Exports {
    let mut exports = registry.exports_visible_to(cluster);
    if registry.exports_withheld_since(cluster).is_some() {
        for name in catalog.services.keys() {
            catalog
                .withheld_export(cluster, registry, name)
                .into_iter()
                .for_each(|own| exports.insert(cluster, name, own));
        }
    }
    exports
}

impl InPod {
    /// Reconciles the imported services' objects for as long as this gateway leads.
    pub(super) async fn write_imports(&self, mut inputs: LeaderInputs, mut unreachable: UnreachableSiblings) {
        let mut siblings = self.ready_siblings.clone();
        let mut written = AppliedObjects::default();
        let mut again = Instant::now();
        // `done` holds the inputs of the last complete write, to skip catalog changes that only concern endpoints.
        let mut done = None;
        let mut next = again;
        let mut paused_until = again;
        let mut troubles = FailureBackoff::default();
        loop {
            let registry = inputs.registry.borrow_and_update().clone();
            let source = inputs.source.borrow_and_update().clone();
            let imports = source.catalog.imports.clone();
            let mut gateways: BTreeSet<_> = siblings.borrow_and_update().iter().map(|address| address.ip()).collect();
            let lost = unreachable.borrow_and_update().clone();
            gateways.retain(|ip| lost.values().all(|lost| lost.ip() != *ip));
            gateways.insert(self.pod.ip);
            let view = inputs.view.borrow_and_update().clone();
            // Nothing is deleted on the basis of possibly stale state.
            let is_current = view.agreement.stale_since.is_none() && source.stale_since.is_none();
            let exports = exports_including_withheld(&registry, &inputs.cluster, &source.catalog);
            let diverted = diverted_services(&view, &source.catalog, self.has_standby_endpoints);
            let seen = (exports, imports, gateways, headless(&view), diverted, is_current);
            let is_due = done.as_ref() != Some(&seen) && paused_until <= Instant::now();
            if let ((exports, Some(imports), gateways, headless, diverted, _), true) =
                (&seen, is_due && registry.federation().is_some())
            {
                let result = async {
                    if again <= Instant::now() {
                        written.imports = self.served_imports().await;
                        written.replace_objects(self.list_existing_objects(written.imports.as_ref()).await?);
                        again = Instant::now() + AGAIN_EVERY;
                    } else if written.imports.is_none() {
                        written.imports = self.served_imports().await;
                    }
                    let known = PlanInputs { exports, imports, gateways, headless, diverted };
                    let mut wanted = plan::desired_objects(known, &mut written.assigned);
                    wanted.retain(|place, _| place.kind != McsKind::ServiceImport || written.imports.is_some());
                    self.write_changes(wanted, &mut written, is_current).await
                };
                next = match result.await {
                    Ok(()) => {
                        troubles = FailureBackoff::default();
                        done = Some(seen);
                        let discover = written.imports.is_none().then(|| Instant::now() + DISCOVER_EVERY);
                        written.resting.values().copied().chain(discover).fold(again, Instant::min)
                    }
                    Err(error) => {
                        paused_until =
                            Instant::now() + troubles.pause("cannot write the cluster's ServiceImports", error);
                        paused_until
                    }
                };
            }
            let changed = tokio::select! {
                () = sleep_until(next) => {
                    done = None;
                    next = Instant::now() + AGAIN_EVERY;
                    true
                }
                changed = inputs.registry.changed() => changed.is_ok(),
                changed = inputs.source.changed() => changed.is_ok(),
                changed = siblings.changed() => changed.is_ok(),
                changed = unreachable.changed() => changed.is_ok(),
                changed = inputs.view.changed() => changed.is_ok(),
            };
            if !changed {
                return;
            }
            sleep(BATCH_DELAY).await;
        }
    }

    async fn served_imports(&self) -> Option<ApiResource> {
        served(&self.client, "multicluster.x-k8s.io", &["v1beta1", "v1alpha1"], "ServiceImport").await
    }

    /// Lists the objects that an earlier leader wrote.
    async fn list_existing_objects(
        &self,
        imports: Option<&ApiResource>,
    ) -> Result<BTreeMap<McsObjectKey, Option<DesiredObject>>, Error> {
        let mut found = BTreeMap::new();
        for kind in [McsKind::Service, McsKind::EndpointSlice, McsKind::ServiceImport] {
            let Some(resource) = api_resource(kind, imports) else { continue };
            let api: Api<DynamicObject> = Api::all_with(self.client.clone(), &resource);
            let list = api.list_metadata(&ListParams::default().labels(OWNED)).await?;
            let place = |name, namespace| McsObjectKey { kind, namespace, name };
            found.extend(
                list.items
                    .iter()
                    .map(|known| (place(known.name_any(), known.metadata.namespace.clone().unwrap_or_default()), None)),
            );
        }
        Ok(found)
    }

    /// Writes the objects that differ. An object that the cluster refuses does not block the others.
    async fn write_changes(
        &self,
        wanted: BTreeMap<McsObjectKey, DesiredObject>,
        written: &mut AppliedObjects,
        may_delete: bool,
    ) -> Result<(), Error> {
        let (mut gone, mut changed) = written.differences(wanted, Instant::now());
        gone.retain(|_| may_delete);
        let imports = written.imports.clone();
        // The gateways' slices are written first, so that a terminating gateway is removed from them quickly.
        changed.sort_by_key(|(place, _)| (place.kind, place.namespace.as_str()) != (McsKind::EndpointSlice, NAMESPACE));
        let mut failure = None;
        let deletions = gone.into_iter().map(async |place| {
            let Some(api) = self.api(&place, imports.as_ref()) else { return (place, Ok(())) };
            let deleted = api.delete_opt(&place.name, &DeleteParams::default()).await;
            (place, deleted.map(drop))
        });
        let mut deletions = pin!(stream::iter(deletions).buffer_unordered(WRITES_AT_ONCE));
        while let Some((place, deleted)) = deletions.next().await {
            match deleted {
                Ok(()) => written.forget(&place),
                Err(error) => failure = failure.or(Some(error)),
            }
        }
        let writes = changed.into_iter().map(async |(place, wanted)| {
            let result = self.write(&place, &wanted, imports.as_ref()).await;
            (place, wanted, result)
        });
        let mut writes = pin!(stream::iter(writes).buffer_unordered(WRITES_AT_ONCE));
        while let Some((place, wanted, result)) = writes.next().await {
            match result {
                Ok(()) => drop(written.objects.insert(place, Some(wanted))),
                Err(error) => failure = failure.or(Some(error)),
            }
        }
        failure.map_or(Ok(()), Err)
    }

    async fn write(
        &self,
        place: &McsObjectKey,
        DesiredObject { object, status }: &DesiredObject,
        imports: Option<&ApiResource>,
    ) -> Result<(), Error> {
        let Some(api) = self.api(place, imports) else { return Ok(()) };
        let params = PatchParams::apply(MANAGER).force();
        let mut object = object.clone();
        if let (McsKind::ServiceImport, Some(served)) = (place.kind, imports) {
            object["apiVersion"] = served.api_version.as_str().into();
        }
        api.patch(&place.name, &params, &Patch::Apply(&object)).await?;
        let Some(status) = status else { return Ok(()) };
        object["spec"].take();
        object["status"] = status.clone();
        match api.patch_status(&place.name, &params, &Patch::Apply(&object)).await {
            // Retry without the field that an older CRD lacks: Helm does not upgrade CRDs, and other software may own
            // them.
            Err(Error::Api(answer)) if answer.message.contains(objects::SLICE_OBJECTS_FIELD) => {
                object["status"].as_object_mut().map(|status| status.remove(objects::SLICE_OBJECTS_FIELD));
                api.patch_status(&place.name, &params, &Patch::Apply(object)).await.map(drop)
            }
            written => written.map(drop),
        }
    }

    fn api(&self, key: &McsObjectKey, imports: Option<&ApiResource>) -> Option<Api<DynamicObject>> {
        Some(Api::namespaced_with(self.client.clone(), &key.namespace, &api_resource(key.kind, imports)?))
    }
}

/// Returns a kind's API resource. `imports` is the resource of ServiceImports, if the cluster serves it.
fn api_resource(kind: McsKind, imports: Option<&ApiResource>) -> Option<ApiResource> {
    let (group, version, name) = match kind {
        McsKind::Service => ("", "v1", "Service"),
        McsKind::EndpointSlice => ("discovery.k8s.io", "v1", "EndpointSlice"),
        McsKind::ServiceImport => return imports.cloned(),
    };
    Some(ApiResource::from_gvk(&GroupVersionKind::gvk(group, version, name)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn instance_address_is_retained_while_an_export_lists_the_instance() {
        let place = |name: &str| McsObjectKey {
            kind: McsKind::Service,
            namespace: NAMESPACE.to_owned(),
            name: format!("{INSTANCE_PREFIX}{name}"),
        };
        let mut written = AppliedObjects::default();
        let now = Instant::now();
        written.replace_objects([(place("named"), None), (place("other"), None)].into());
        written.assigned.listed_instances.insert(place("named").name);
        assert_eq!(written.differences(BTreeMap::new(), now).0, []);
        written.assigned.is_over_limit = true;
        assert_eq!(written.differences(BTreeMap::new(), now).0, [place("other")]);
        assert_eq!(written.differences(BTreeMap::new(), now + 2 * ADDRESS_RETENTION).0, [place("other")]);
    }
}
