//! Conversion of a service's confinement by data residency.
//!
//! No sidecar learns of an excluded export. The confinement says why calls fail, and which standbys are closed.

use std::collections::BTreeSet;
use std::sync::Arc;

use isthmus_model::health::ShutOut;
use isthmus_model::name::ClusterName;
use isthmus_model::registry::NODES_MAX;
use isthmus_model::rules::residency::RESIDENCY_RULES_MAX;
use isthmus_model::view::Confinement;

use crate::control;
use crate::error::WireError;
use crate::field;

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

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use isthmus_decision::plan::plan;
    use isthmus_model::rules::traffic::TrafficPolicy;
    use isthmus_model::service::{AppProtocol, Endpoint, ServicePort};
    use isthmus_model::view::Lookup;
    use isthmus_model::view::{Coverage, Extent, Members, Service, View};
    use prost::Message;

    use super::*;
    use crate::view::tests::{asking, service_name, site, start};
    use crate::view::{apply, difference};

    /// Returns a service whose active site is excluded. The local cluster is its standby.
    fn confined() -> Service {
        let confinement = Some(Arc::new(Confinement {
            rules: vec!["eu".parse().expect("valid")],
            excluded: BTreeSet::from(["far".parse().expect("valid")]),
            active_sites: BTreeSet::from(["far".parse().expect("valid")]),
            unexported: BTreeSet::from(["hidden".parse().expect("valid")]),
            shut_out: Some(ShutOut::Fenced),
            closed_standbys: BTreeSet::from(["near".parse().expect("valid")]),
            is_local_closed: true,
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
            endpoints: Arc::from([endpoint]),
            federated: true,
            exported_here: true,
            confinement,
            ..Service::new(service_name(1))
        };
        service.with_subsets(&BTreeMap::from([("v1".parse().expect("valid"), members)]))
    }

    /// Returns the service that a sidecar finds under the global name.
    fn received(service: &Service) -> Arc<Service> {
        let full = View::empty(site(), Coverage::Complete).with_services([service.clone()]);
        let (_, update) = difference(&start(), &full, &asking(&[1]));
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
        let service = confined();
        assert_eq!(*received(&service), service);
    }

    #[test]
    fn local_standby_stays_closed_in_a_sidecar() {
        let service = received(&confined());
        assert!(!has_destination(&service) && !has_destination(&service.subsets["v1"]));
        assert!(service.exported_here && has_destination(&service.for_extent(Extent::Cluster)));
    }
}
