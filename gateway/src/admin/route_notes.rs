//! Points out the routes of a service that calls from other clusters pass by.
//!
//! A route applies to the callers in its own cluster, but tools such as Flagger and Argo Rollouts write it where the
//! service runs. Rules never leave their cluster, so gateways tell each other only the routes' names, and a hash of
//! their backends and weights.

use std::collections::{BTreeMap, BTreeSet};

use isthmus_model::health::Reach;
use isthmus_model::name::{ClusterName, ServiceName};
use isthmus_model::rules::http::{HttpRoute, RouteRule};
use isthmus_model::service::affinity::portable_hash;
use serde::{Deserialize, Serialize};

use super::remote::PeerQuery;
use crate::observe::state::{AdminState, GatewaySnapshot, route_object};

/// The most exporting clusters that are asked, the nearest first.
const ASKED_CLUSTERS_MAX: usize = 8;
/// The most routes that a note names.
const NAMED_ROUTES_MAX: usize = 3;
/// The longest name of a route with its kind and namespace, in bytes, by the limits of Kubernetes.
const ROUTE_NAME_LEN_MAX: usize = 340;

/// The routes that a service's own namespace has for it in one cluster.
#[derive(Serialize, Deserialize)]
pub(super) struct RouteSummary {
    /// `Kind namespace/name` of the first routes.
    names: Vec<String>,
    /// A hash of the backends and weights of all their rules.
    split: u64,
}

impl RouteSummary {
    pub(super) fn of(now: &GatewaySnapshot, service: &ServiceName) -> Self {
        let routes = now.source.catalog.routes.iter().filter(|(name, route)| {
            name.name.namespace == service.namespace && route.parent_services().any(|parent| parent == service)
        });
        let (names, splits): (BTreeSet<_>, BTreeSet<_>) =
            routes.map(|(name, route)| (route_object(name), describe_split(route))).unzip();
        let split = portable_hash(Vec::from_iter(splits).join("\n").as_bytes());
        Self { names: names.into_iter().take(NAMED_ROUTES_MAX).collect(), split }
    }

    /// Lists the names, if there are any.
    fn listed(&self) -> Option<String> {
        let names = self.names.iter().take(NAMED_ROUTES_MAX).filter(|name| name.len() <= ROUTE_NAME_LEN_MAX);
        Some(names.map(String::as_str).collect::<Vec<_>>().join(", ")).filter(|names| !names.is_empty())
    }
}

fn describe_split(route: &HttpRoute) -> String {
    let of_rule = |rule: &RouteRule| {
        let backends = rule.backends().map(|one| {
            let subset = one.subset.as_ref().map_or("", |subset| subset.as_str());
            format!("{}:{} {subset} {}", one.name(), one.port, one.weight)
        });
        Vec::from_iter(BTreeSet::from_iter(backends)).join(",")
    };
    route.all_rules().map(of_rule).collect::<Vec<_>>().join(";")
}

/// Describes the routes of other exporting clusters, except `lost`, that this cluster lacks or has with other backends
/// or weights. A cluster that does not answer is left out.
pub(super) async fn bypassed_routes(
    state: &AdminState,
    now: &GatewaySnapshot,
    service: &ServiceName,
    lost: Option<&ClusterName>,
) -> Vec<String> {
    let remotes = now.snapshot.services.get(service).into_iter().flat_map(|known| &known.remotes);
    let exporters = remotes.map(|remote| &remote.cluster.name).filter(|cluster| Some(*cluster) != lost);
    let exporters: BTreeSet<_> = exporters.take(ASKED_CLUSTERS_MAX).collect();
    let live = now.registry.members().filter(|(id, _)| now.reach_of(**id) != Reach::Down);
    let asked: BTreeMap<_, _> =
        live.filter(|(_, node)| exporters.contains(&node.cluster)).map(|(id, node)| (&node.cluster, *id)).collect();

    let question = PeerQuery::Routes { service: service.clone() };
    let answers = question.query_gateways::<RouteSummary>(state, |id, cluster| asked.get(cluster) == Some(&id)).await;

    let own = &now.config.cluster;
    let here = RouteSummary::of(now, service);
    let differing = answers.entries.into_iter().filter(|(_, there)| there.split != here.split);
    let notes = differing.filter_map(|(cluster, there)| {
        let names = there.listed()?;
        let advice = match here.listed() {
            Some(own_names) => format!("they follow {own_names} of {own}, which has other backends or weights"),
            None => format!("apply it in {own} too"),
        };
        Some(format!("{names} in {cluster} does not apply to calls from {own}: {advice}"))
    });
    notes.collect()
}

/// Describes the reach of this cluster's routes for a service that it exports, and the routes that its calls bypass.
pub(super) async fn route_notes(state: &AdminState, now: &GatewaySnapshot, service: &ServiceName) -> Vec<String> {
    let view = &now.snapshot;
    let has_other_callers =
        !view.clusters.is_empty() && view.services.get(service).is_some_and(|one| one.exported_here);
    let own = RouteSummary::of(now, service).listed().filter(|_| has_other_callers).map(|names| {
        format!("{names} applies only to calls from {}: callers in other clusters need it there", now.config.cluster)
    });
    own.into_iter().chain(bypassed_routes(state, now, service, None).await).collect()
}
