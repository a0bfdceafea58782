//! The source workloads that VirtualService matches select by label.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use isthmus_model::name::Label;
use isthmus_model::rules::RouteName;
use isthmus_model::rules::http::{Callers, HttpRoute};
use isthmus_model::shared::OrdMap;

use super::Pods;
use crate::object::SliceRecord;

/// Looks up the addresses of the selected workloads. Without Kubernetes, a workload has the labels of its
/// EndpointSlice.
pub(super) fn look_up(routes: &mut OrdMap<RouteName, Arc<HttpRoute>>, pods: &Pods, slices: &[(&Label, &SliceRecord)]) {
    let is_without_pods = pods.is_empty();
    let addresses = |callers: &Callers| -> BTreeSet<IpAddr> {
        let is_selected = |namespace: &Label, labels: &BTreeMap<String, String>| {
            callers.namespace.as_ref().is_none_or(|own| own == namespace)
                && callers.labels.iter().all(|(label, value)| labels.get(label) == Some(value))
        };
        let pods = pods.iter().filter(|((namespace, _), pod)| is_selected(namespace, &pod.labels));
        // Slices from the Kubernetes API carry their Service's labels, so they count only if there are no pods.
        let slices =
            slices.iter().filter(|(namespace, slice)| is_without_pods && is_selected(namespace, &slice.labels));
        let instances = slices.flat_map(|(_, slice)| slice.instances.iter().map(|instance| instance.address));
        pods.flat_map(|(_, pod)| pod.addresses.iter().copied()).chain(instances).collect()
    };
    let found =
        routes.iter().filter_map(|(name, route)| Some((name.clone(), Arc::new(route.with_callers(addresses)?))));
    let found: Vec<_> = found.collect();
    routes.extend(found);
}
