//! The shares of a service's destinations, corrected by the calls that this cluster's data planes report.
//!
//! The view gives the planned shares. Each data plane departs from them by itself, in a brownout or after an ejection.

use std::collections::BTreeMap;
use std::time::Duration;

use isthmus_api as api;
use isthmus_model::rules::telemetry::Edge;
use isthmus_model::service::AppProtocol;

use super::overloads::overloads;
use super::traffic::{moved_calls, observe};
use crate::observe::state::{AdminState, GatewaySnapshot};
use crate::sidecars::live::{Lookback, Observed};

/// The time over which shares are measured: a data plane's longest report interval.
const MEASURED_OVER: Duration = Duration::from_secs(10);
/// The number of standard deviations by which a cluster's calls must differ from its planned share. Chance does that
/// once in 16,000 answers.
const DEVIATIONS_MIN: f64 = 4.0;
/// The least difference, as a share of all calls, that replaces the plan. Retries cause smaller ones.
const DIFFERENCE_MIN: f64 = 0.1;
/// The fewest calls that replace the plan, unless data planes say that they move calls.
const CALLS_MIN: u32 = 10;
/// The most further ports that are compared with their plan. Few services have more.
const PORTS_TRIED_MAX: usize = 16;

/// Adds what data planes report to the planned destinations: moved calls, overloads, and the real shares. Unless the
/// client `has_named_port`, a port whose calls depart from the plan replaces the first one, which may be idle.
pub(super) async fn add_reports(
    state: &AdminState,
    now: &GatewaySnapshot,
    endpoints: &mut api::Endpoints,
    has_named_port: bool,
) {
    let service = endpoints.service.clone();
    let own = &state.config.cluster;
    let lookback = Lookback::Last(MEASURED_OVER);
    let (overloads, mut observed, ()) = tokio::join!(
        overloads(state, &now.registry, [&service]),
        observe(state, &lookback, |cluster| cluster == own),
        add_moved_calls(state, endpoints)
    );
    measure(now, endpoints, &observed.entries);

    if !has_named_port && endpoints.measured_calls.is_none() && endpoints.moved.is_empty() {
        let mut ports = now.snapshot.services.get(&service).into_iter().flat_map(|service| &service.ports);
        // Calls that the first port may have received say nothing about another port.
        let first = ports.next();
        observed.entries.retain(|one| first.is_some_and(|port| !may_carry(port.protocol, &one.edge)));
        let departing = ports.take(PORTS_TRIED_MAX).find_map(|port| {
            let mut other = now.endpoints(&service, Some(port.port)).ok()?;
            measure(now, &mut other, &observed.entries);
            other.measured_calls.is_some().then_some(other)
        });
        if let Some(departing) = departing {
            *endpoints = departing;
            add_moved_calls(state, endpoints).await;
        }
    }
    endpoints.overloads = overloads;
}

async fn add_moved_calls(state: &AdminState, endpoints: &mut api::Endpoints) {
    let Some(port) = endpoints.port else { return };
    let moved = moved_calls(state, &endpoints.service, port, None).await;
    endpoints.moved = moved.entries;
    endpoints.silent_gateways = moved.silent;
}

/// Whether a port with this `protocol` may have got the calls of `edge`. Reports have no ports.
fn may_carry(protocol: AppProtocol, edge: &Edge) -> bool {
    protocol == AppProtocol::Detect || protocol.is_http() != edge.is_tcp
}

/// Compares the planned shares with this cluster's calls.
fn measure(now: &GatewaySnapshot, endpoints: &mut api::Endpoints, observed: &[Observed]) {
    let port = now.snapshot.services.get(&endpoints.service).and_then(|service| service.port(endpoints.port?));
    let Some(protocol) = port.map(|port| port.protocol) else { return };
    let name = endpoints.service.to_string();
    let mut calls: BTreeMap<&str, u32> = BTreeMap::new();
    for Observed { edge, present, .. } in observed {
        if may_carry(protocol, edge) && *edge.service == *name && *edge.source_cluster == *now.config.cluster.as_str() {
            let sum = calls.entry(&*edge.cluster).or_default();
            *sum = sum.saturating_add(present.count);
        }
    }
    endpoints.measured_calls = use_measured_shares(&mut endpoints.levels, &calls, !endpoints.moved.is_empty());
}

/// Replaces the planned shares by those of the `calls` to each cluster, if these are known to be moved or clearly
/// differ. Returns the number of calls then.
fn use_measured_shares(levels: &mut [api::Level], calls: &BTreeMap<&str, u32>, are_moved: bool) -> Option<u32> {
    let mut clusters: BTreeMap<String, Vec<&mut api::Destination>> = BTreeMap::new();
    for destination in levels.iter_mut().flat_map(|level| &mut level.destinations) {
        clusters.entry(destination.cluster.to_string()).or_default().push(destination);
    }
    let calls_to = |cluster: &str| calls.get(cluster).copied().unwrap_or(0);
    let all = clusters.keys().map(|cluster| calls_to(cluster)).fold(0, u32::saturating_add);
    let measured = |cluster: &str| f64::from(calls_to(cluster)) / f64::from(all);
    let planned = |destinations: &[&mut api::Destination]| {
        f64::from(destinations.iter().map(|one| one.share_permille).sum::<u32>()) / 1_000.0
    };
    let differs = clusters.iter().any(|(cluster, destinations)| {
        let planned = planned(destinations);
        let deviation = (planned * (1.0 - planned) / f64::from(all)).sqrt();
        (measured(cluster) - planned).abs() > DIFFERENCE_MIN.max(DEVIATIONS_MIN * deviation)
    });
    let is_measured = if are_moved { all > 0 } else { differs && all >= CALLS_MIN };
    if !is_measured {
        return None;
    }

    for (cluster, destinations) in &mut clusters {
        divide(measured(cluster), destinations);
    }
    for level in levels {
        level.share_permille = level.destinations.iter().map(|one| one.share_permille).sum();
    }
    Some(all)
}

/// Divides a cluster's `share` among its destinations: as planned, or else evenly among those that are in use.
fn divide(share: f64, destinations: &mut [&mut api::Destination]) {
    let is_planned = destinations.iter().any(|one| one.share_permille > 0);
    let is_used = destinations.iter().any(|one| one.used);
    let weight = |one: &api::Destination| if is_planned { one.share_permille } else { u32::from(one.used || !is_used) };
    let all: u32 = destinations.iter().map(|one| weight(one)).sum();
    for one in destinations {
        one.planned_permille = Some(one.share_permille);
        one.share_permille = (1_000.0 * share * f64::from(weight(one)) / f64::from(all)).round() as u32;
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use isthmus_model::rules::telemetry::CallCounts;
    use isthmus_model::service::Endpoint;
    use isthmus_model::value::time::UnixMillis;
    use isthmus_model::view::Service;
    use serde_json::json;

    use super::*;
    use crate::observe::state::fixture::World;

    /// Returns the shares of two instances in `east` and a gateway of `west`, after these calls to the two clusters.
    fn shares(planned: [u32; 3], calls: [u32; 2], are_moved: bool) -> Vec<u32> {
        let destination = |(cluster, share): (&str, u32)| {
            json!({
                "cluster": cluster, "address": "192.0.2.1:80", "used": true, "share_permille": share, "ready": 1,
                "total": 1, "sidecar": true, "identities": []
            })
        };
        let destinations = ["east", "east", "west"].into_iter().zip(planned).map(destination);
        let destinations = serde_json::from_value(destinations.collect()).expect("valid");
        let proximity = isthmus_model::name::locality::Proximity::SameCluster;
        let mut levels = [api::Level { proximity, share_permille: 1_000, destinations }];
        let calls = [("east", calls[0]), ("west", calls[1]), ("", 500)].into();
        use_measured_shares(&mut levels, &calls, are_moved);
        levels[0].destinations.iter().map(|one| one.share_permille).collect()
    }

    #[test]
    fn moved_calls_have_their_measured_shares() {
        assert_eq!(shares([500, 500, 0], [5, 95], true), [25, 25, 950]);
        assert_eq!(shares([500, 500, 0], [95, 5], true), [475, 475, 50]);
        assert_eq!(shares([500, 500, 0], [0, 20], false), [0, 0, 1_000], "an ejection");
        assert_eq!(shares([0, 0, 1_000], [20, 0], false), [500, 500, 0]);
    }

    #[test]
    fn plan_stays_without_calls_and_despite_chance() {
        assert_eq!(shares([500, 500, 0], [0, 0], true), [500, 500, 0]);
        assert_eq!(shares([500, 500, 0], [1, 2], false), [500, 500, 0]);
        assert_eq!(shares([500, 500, 0], [970, 30], false), [500, 500, 0]);
        assert_eq!(shares([250, 250, 500], [14, 6], false), [250, 250, 500]);
    }

    #[tokio::test(start_paused = true)]
    async fn idle_port_with_another_plan_gets_no_shares_from_the_first_ports_calls() {
        let world = World::sample();
        let mut now = world.state.read(UnixMillis(0));
        let mut service = Service::clone(now.snapshot.service("shop", "reviews").expect("known"));
        let name = service.name.clone();
        let first = service.ports[0].clone();
        let mut idle = first.clone();
        idle.port = 9090;
        // The idle port is healthy only in the other cluster.
        let ports = BTreeMap::from([(first.port, 8080), (idle.port, 9090)]);
        let without_idle_port =
            |one: &Endpoint| Endpoint { ready: true, ports: ports.clone(), silent: [idle.port].into(), ..one.clone() };
        service.endpoints = service.endpoints.iter().map(without_idle_port).collect();
        service.remotes[0].ports = vec![first.port, idle.port];
        service.ports = vec![first.clone(), idle];
        Arc::make_mut(&mut now.snapshot).services.insert(name.clone(), Arc::new(service));

        let here = || "us-east".into();
        let edge = Edge { service: "shop/reviews".into(), source_cluster: here(), cluster: here(), ..Edge::default() };
        let calls = CallCounts { count: 100, ..CallCounts::default() };
        world.state.live.record_calls("sidecar", Duration::from_secs(1), [(edge, calls)]);
        for (asked, expected) in [(None, (Some(first.port), None)), (Some(9090), (Some(9090), Some(100)))] {
            let mut endpoints = now.endpoints(&name, asked).expect("known");
            add_reports(&world.state, &now, &mut endpoints, asked.is_some()).await;
            assert_eq!((endpoints.port, endpoints.measured_calls), expected);
        }
    }
}
