//! Conversion of a service's confinement by data residency, and its substitute for older sidecars.
//!
//! No sidecar learns of an excluded export, so all versions stay within the allowed clusters. Newer ones only fail with
//! a better message, and know which standbys are closed.

use std::collections::BTreeSet;
use std::sync::Arc;

use isthmus_model::health::ShutOut;
use isthmus_model::name::ClusterName;
use isthmus_model::registry::NODES_MAX;
use isthmus_model::rules::http::{DirectResponse, Match, RouteAction, RouteRule, ServiceRoute, ServiceRoutes};
use isthmus_model::rules::residency::RESIDENCY_RULES_MAX;
use isthmus_model::rules::traffic::{LocalityShare, TrafficPolicy, WHOLE_PERMILLE};
use isthmus_model::service::TrafficClaim;
use isthmus_model::view::{Confinement, RemoteBackend, Service};

use crate::control;
use crate::error::WireError;
use crate::field;

/// The first version of the rule format that has confinements.
pub const FORM: u32 = 8;

pub(super) fn encode(confinement: &Confinement) -> control::Confinement {
    let Confinement { rules, excluded, active_sites, unexported, shut_out, closed_standbys, is_local_closed } =
        confinement;
    let shut_out = match shut_out {
        None => control::ShutOut::None,
        Some(ShutOut::Fenced) => control::ShutOut::Fenced,
        Some(ShutOut::Removed) => control::ShutOut::Removed,
        Some(ShutOut::Expired) => control::ShutOut::Expired,
    };
    let names = |clusters: &BTreeSet<ClusterName>| clusters.iter().map(ToString::to_string).collect();
    control::Confinement {
        rules: rules.iter().map(ToString::to_string).collect(),
        excluded: names(excluded),
        active_sites: names(active_sites),
        unexported: names(unexported),
        shut_out: shut_out.into(),
        closed_standbys: names(closed_standbys),
        is_local_closed: *is_local_closed,
    }
}

pub(super) fn decode(record: &control::Confinement) -> Result<Arc<Confinement>, WireError> {
    const RULES: &str = "services.confinement.rules";
    field::count(RULES, record.rules.len(), RESIDENCY_RULES_MAX)?;
    Ok(Arc::new(Confinement {
        rules: record.rules.iter().map(|name| field::name(RULES, name)).collect::<Result<_, _>>()?,
        excluded: decode_clusters("services.confinement.excluded", &record.excluded)?,
        active_sites: decode_clusters("services.confinement.active_sites", &record.active_sites)?,
        unexported: decode_clusters("services.confinement.unexported", &record.unexported)?,
        shut_out: match record.shut_out() {
            control::ShutOut::None => None,
            control::ShutOut::Fenced => Some(ShutOut::Fenced),
            control::ShutOut::Removed => Some(ShutOut::Removed),
            control::ShutOut::Expired => Some(ShutOut::Expired),
        },
        closed_standbys: decode_clusters("services.confinement.closed_standbys", &record.closed_standbys)?,
        is_local_closed: record.is_local_closed,
    }))
}

fn decode_clusters(path: &'static str, names: &[String]) -> Result<BTreeSet<ClusterName>, WireError> {
    field::count(path, names.len(), NODES_MAX)?;
    names.iter().map(|name| field::name(path, name)).collect()
}

/// Returns `service` for a sidecar that knows no confinement; `None` if it has none. The closed standbys are removed,
/// so that such a sidecar cannot call them by their own names either.
pub(super) fn for_older_sidecar(service: &Service) -> Option<Service> {
    if service.confinement.is_none() && service.subsets.values().all(|subset| subset.confinement.is_none()) {
        return None;
    }

    let mut subsets = service.known_subsets();
    for members in subsets.values_mut() {
        let Some(confinement) = members.confinement.take() else { continue };
        members.elsewhere.retain(|part| !confinement.is_closed(Some(&part.cluster)));
        if confinement.is_local_closed {
            members.addresses.clear();
        }
    }

    let mut adapted = service.clone();
    if let Some(confinement) = adapted.confinement.take() {
        adapted.remotes.retain(|remote| !confinement.is_closed(Some(&remote.cluster.name)));
        if confinement.is_local_closed {
            close_local_standby(&mut adapted);
        }
        if !adapted.has_instances() {
            explain_failure(&mut adapted, &confinement);
        }
    }
    Some(adapted.with_subsets(&subsets))
}

/// Keeps calls to the global name from the local instances, which must stay in the view for the local name and for
/// inbound calls. A locality share without the local cluster does so. It overrules the exports' priorities, so only the
/// remotes with the best priority remain.
fn close_local_standby(service: &mut Service) {
    let steering = service.steering.clone().unwrap_or_default();
    let rank = |remote: &RemoteBackend| TrafficClaim::rank(steering.for_cluster(Some(&remote.cluster.name)).claim);
    let best = service.remotes.iter().map(rank).min();
    service.remotes.retain(|remote| Some(rank(remote)) == best);

    let traffic = Arc::make_mut(&mut service.traffic);
    exclude_local_cluster(traffic);
    for of_port in traffic.ports.values_mut() {
        exclude_local_cluster(Arc::make_mut(of_port));
    }
}

fn exclude_local_cluster(policy: &mut TrafficPolicy) {
    // A DestinationRule that names localities overrules the priorities, so that there is no standby.
    if policy.shares.is_empty() && policy.next_region.is_none() {
        policy.shares = vec![LocalityShare { region: None, zone: None, own: false, permille: WHOLE_PERMILLE }];
    }
}

/// Makes requests to a service without any instance fail with the name of the rule.
fn explain_failure(service: &mut Service, confinement: &Confinement) {
    // Without an exporter, the sidecar would report that the port does not exist.
    service.exported_here = true;
    if service.routes.routes().is_empty() {
        let body = format!("no instance of {} is ready where this call may go: {confinement}\n", service.name);
        let rule = RouteRule::new(vec![Match::default()], RouteAction::Respond(DirectResponse { status: 503, body }));
        let route = ServiceRoute {
            ports: Arc::default(),
            rules: Arc::new([rule]),
            server_names: None,
            in_order: false,
            clients: None,
        };
        service.routes = ServiceRoutes::from(vec![route]);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use isthmus_model::decision::plan::{Lookup, plan};
    use isthmus_model::service::{AppProtocol, Endpoint, ServicePort};
    use isthmus_model::view::{Coverage, Extent, Members, View};
    use prost::Message;

    use super::*;
    use crate::view::tests::{asking, service_name, site, start};
    use crate::view::{Asked, apply, difference};

    /// Returns a service whose active site is excluded. With an instance, the local cluster is its standby.
    fn confined(has_instance: bool) -> Service {
        let confinement = Some(Arc::new(Confinement {
            rules: vec!["eu".parse().expect("valid")],
            excluded: BTreeSet::from(["far".parse().expect("valid")]),
            active_sites: BTreeSet::from(["far".parse().expect("valid")]),
            unexported: BTreeSet::from(["hidden".parse().expect("valid")]),
            shut_out: Some(ShutOut::Fenced),
            closed_standbys: BTreeSet::from(["near".parse().expect("valid")]),
            is_local_closed: has_instance,
        }));
        let endpoint = Endpoint {
            address: [10, 0, 0, 1].into(),
            ports: BTreeMap::from([(80, 80)]),
            sidecar_port: None,
            workload: "shop/app".parse().expect("valid"),
            ready: true,
            silent: BTreeSet::new(),
            secondary: false,
            unconfirmed: false,
            istio_ports: BTreeSet::new(),
            place: None,
            labels: None,
        };
        let members = Members {
            addresses: BTreeSet::from([endpoint.address]),
            elsewhere: Vec::new(),
            traffic: TrafficPolicy::shared_default(),
            confinement: confinement.clone(),
        };
        let service = Service {
            ports: vec![ServicePort { name: None, port: 80, protocol: AppProtocol::Http }],
            endpoints: has_instance.then_some(endpoint).into_iter().collect(),
            federated: true,
            exported_here: has_instance,
            confinement,
            ..Service::new(service_name(1))
        };
        service.with_subsets(&BTreeMap::from([("v1".parse().expect("valid"), members)]))
    }

    /// Returns the service that a sidecar of `rules_form` finds under the global name.
    fn received(service: &Service, rules_form: u32) -> Arc<Service> {
        let full = View::empty(site(), Coverage::Complete).with_services([service.clone()]);
        let (_, update) = difference(&start(), &full, &Asked { rules_form, ..asking(&[1]) });
        let bytes = update.expect("a first update").encode_to_vec();
        let view = apply(&start(), control::Update::decode(&*bytes).expect("own message")).expect("own message");
        let Lookup::Service(found, _) = view.find_host(&service.name.host(), 80, None) else {
            unreachable!("the name and the port exist")
        };
        found
    }

    fn has_destination(service: &Service) -> bool {
        !plan(service, 80, None, |_| true).levels.is_empty()
    }

    #[test]
    fn confinement_reaches_a_sidecar() {
        let service = confined(true);
        assert_eq!(*received(&service, FORM), service);
    }

    #[test]
    fn local_standby_stays_closed_in_sidecars_of_any_version() {
        for rules_form in [FORM - 1, FORM] {
            let service = received(&confined(true), rules_form);
            assert_eq!(service.confinement.is_some(), rules_form == FORM);
            assert!(!has_destination(&service) && !has_destination(&service.subsets["v1"]));
            assert!(service.exported_here && has_destination(&service.for_extent(Extent::Cluster)));
        }
    }

    #[test]
    fn older_sidecar_names_the_rule_if_no_instance_is_left() {
        let service = received(&confined(false), FORM - 1);
        let action = &service.routes.routes()[0].rules[0].action;
        assert!(matches!(action, RouteAction::Respond(response) if response.body.contains("rule eu excludes far")));
    }
}
