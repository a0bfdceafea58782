//! The source workloads that VirtualService matches select by label.

use std::cell::LazyCell;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use isthmus_model::rules::RouteName;
use isthmus_model::rules::http::{CallerSelector, HttpRoute};
use isthmus_model::value::map::OrdMap;

use super::scope::Workloads;

/// Looks up the addresses of the selected workloads.
pub(super) fn look_up(routes: &mut OrdMap<RouteName, Arc<HttpRoute>>, workloads: &Workloads<'_>) {
    let owners = LazyCell::new(|| workloads.owners());
    let addresses = |callers: &CallerSelector| -> BTreeSet<IpAddr> {
        let mut found = workloads.addresses_by_labels(callers.namespace.as_ref(), &callers.labels);
        // An EndpointSlice cannot label the pod of another namespace.
        for (namespace, addresses) in &mut found {
            addresses.retain(|address| owners.get(address).is_none_or(|owner| owner == namespace));
        }
        found.into_values().flatten().collect()
    };
    let found =
        routes.iter().filter_map(|(name, route)| Some((name.clone(), Arc::new(route.with_callers(addresses)?))));
    let found: Vec<_> = found.collect();
    routes.extend(found);
}
