//! Human-readable explanations of a routing plan.

use std::collections::BTreeMap;

use isthmus_model::name::ClusterName;
use isthmus_model::service::Preference;
use isthmus_model::view::{Extent, Service};

use super::plan;

/// Says which rule divides the calls for `port` among clusters. `own` is the calling cluster.
#[must_use]
pub fn deciding_rule(service: &Service, port: u16, local_cluster: &ClusterName) -> String {
    let steering = service.steering();
    let standings = || {
        let others = steering.into_iter().flat_map(|steering| &steering.others);
        steering
            .and_then(|steering| steering.own.as_ref())
            .map(|standing| (local_cluster, standing))
            .into_iter()
            .chain(others)
    };
    let claims = standings().filter_map(|(cluster, standing)| Some(format!("{cluster} {}", standing.claim?)));
    let claims = claims.collect::<Vec<_>>().join(", ");
    let rule = match &service.traffic_policy(port).next_region {
        _ if !service.locality_shares(port).is_empty() => "the shares of localities in a DestinationRule".to_owned(),
        Some(region) => format!("the nearest healthy instances first, then {region}, as a DestinationRule says"),
        None if claims.is_empty() => "the nearest healthy instances first".to_owned(),
        None if steering.is_some_and(|steering| steering.prefers_local) => format!(
            "the instances of {local_cluster} first, because its export states no share or priority and no export rule names the others; \
             then the exports ({claims})"
        ),
        None => format!("the exports ({claims})"),
    };
    let overruled = (!claims.is_empty() && !service.uses_export_steering(port))
        .then(|| format!("it overrules the exports ({claims})"));
    let evacuated = standings().filter(|(_, standing)| standing.evacuated_permille > 0);
    let evacuated = evacuated
        .map(|(cluster, standing)| format!("{cluster} is evacuated by {} %", standing.evacuated_permille / 10));
    let confinement = service.confinement.as_ref().map(ToString::to_string);
    std::iter::once(rule).chain(overruled).chain(evacuated).chain(confinement).collect::<Vec<_>>().join("; ")
}

/// Returns the clusters that get calls for `port` from the cluster `local_cluster`, with their shares in per mille.
/// Ejections are ignored.
#[must_use]
pub fn cluster_shares(service: &Service, port: u16, local_cluster: &ClusterName) -> BTreeMap<ClusterName, u32> {
    let mut shares = BTreeMap::new();
    for level in plan(service, port, None, |_| true).levels.iter().filter(|level| level.share > 0) {
        let mut weights: BTreeMap<&ClusterName, u64> = BTreeMap::new();
        for destination in &level.destinations {
            *weights.entry(destination.cluster().unwrap_or(local_cluster)).or_default() +=
                u64::from(destination.weight());
        }
        let all: u64 = weights.values().sum();
        for (cluster, weight) in weights {
            *shares.entry(cluster.clone()).or_default() +=
                u32::try_from(u64::from(level.share) * weight / all).unwrap_or(0);
        }
    }
    shares
}

/// Explains why no instance is available for a call. `called` is the subset of the `whole` service that the call may
/// reach.
#[must_use]
pub fn why_no_instance(called: &Service, whole: &Service) -> String {
    let name = &called.name;
    let here = whole.endpoints.iter().any(|endpoint| endpoint.ready).then_some("this cluster");
    let elsewhere = whole.remotes.iter().filter(|remote| remote.capacity.ready > 0);
    let having: Vec<&str> = here.into_iter().chain(elsewhere.map(|remote| remote.cluster.name.as_str())).collect();
    let having = having.join(", ");
    let confinement = called.confinement.as_ref().or(whole.confinement.as_ref().filter(|_| having.is_empty()));
    if called.options.preference == Preference::OnlyNode {
        format!("no instance of {name} is ready on this node")
    } else if let Some(confinement) = confinement {
        format!("no instance of {name} is ready where this call may go: {confinement}")
    } else if let Some(subset) = &called.subset {
        format!("no instance of {name} is ready in the subset {subset}")
    } else if having.is_empty() {
        let has_any = !whole.endpoints.is_empty() || whole.remotes.iter().any(|remote| remote.capacity.total > 0);
        format!("no instance of {name} is {}", if has_any { "ready in any cluster" } else { "known anywhere" })
    } else if matches!(called.alias, Some(Extent::Exporter(_))) {
        format!("no instance of {name} is ready in the cluster that was named; there are some in {having}")
    } else if !called.spans_clusters() && here.is_none() {
        format!(
            "no instance of {name} is ready in this cluster; there are some in {having}: call {}, or annotate the Service with \
             isthmus.dev/failover: clusterset",
            name.host()
        )
    } else {
        format!(
            "no instance of {name} may take this call; there are some in {having}, but a DestinationRule leaves them out, or they \
             are not exported with this port"
        )
    }
}
