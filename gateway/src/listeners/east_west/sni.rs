//! Maps a server name (SNI) on the east-west port to its target. Pure.

use std::sync::Arc;

use isthmus_model::name::{ClusterName, Label};
use isthmus_model::service::selection::Selection;
use isthmus_model::view::{Extent, Service, View};

/// The target of a connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum SniTarget {
    /// This gateway's gRPC services for other gateways.
    Gateway,
    /// The gRPC services of the named gateway, which may be another one behind the same load balancer.
    GatewayNamed(Label),
    /// The join service, for gateways that are not members yet.
    Newcomer,
    /// Instances of a service that this cluster exports.
    Service {
        /// The service, with only the selected instances.
        service: Arc<Service>,
        selection: Selection,
    },
    /// Another member cluster, to which this gateway may relay, and optionally a specific gateway of that cluster.
    OtherCluster(ClusterName, Option<Label>),
    /// A dial-back connection: the name of the relay that requested it, and the request's ticket.
    DialBack(Label, Label),
    /// No target: a service that is not exported, or a name outside the federation.
    Unknown,
}

impl SniTarget {
    /// Resolves a server name, ignoring case (RFC 6066 §3).
    pub(super) fn from_server_name(sni: &str, view: &View) -> Self {
        let domain = view.site.trust_domain();
        if let Some((name, label)) = domain.service_of_sni(sni) {
            // An unexported service must look the same from outside as one that does not exist.
            let exported = view.services.get(&name).filter(|service| service.exported_here);
            return exported.map_or(Self::Unknown, |service| Self::for_selection(service, label, &view.site.cluster));
        }
        if sni.eq_ignore_ascii_case(&domain.gateway_sni()) {
            Self::Gateway
        } else if let Some(gateway) = domain.gateway_of_sni(sni) {
            Self::GatewayNamed(gateway)
        } else if sni.eq_ignore_ascii_case(&view.site.federation.join_sni()) {
            Self::Newcomer
        } else if let Some((relay, ticket)) = domain.parse_dial_back_sni(sni) {
            Self::DialBack(relay, ticket)
        } else {
            Self::for_other_cluster(sni, view).unwrap_or(Self::Unknown)
        }
    }

    fn for_other_cluster(sni: &str, view: &View) -> Option<Self> {
        let domain = view.site.federation.trust_domain_of_sni(sni)?;
        let gateway = domain.gateway_of_sni(sni);
        let is_known =
            view.clusters.contains_key(&domain.cluster) && (gateway.is_some() || domain.service_of_sni(sni).is_some());
        is_known.then_some(Self::OtherCluster(domain.cluster, gateway))
    }

    fn for_selection(service: &Arc<Service>, label: Option<Label>, cluster: &ClusterName) -> Self {
        let Some(selection) = label.map(Selection::from) else {
            return Self::Service { service: service.clone(), selection: Selection::ALL };
        };
        let selected = match &selection {
            // An instance that is addressed by name gets the session even if it is not ready.
            Selection::Instance(hostname) => match service.instance_named(cluster, hostname) {
                Some(instance) => service.for_extent(Extent::Instance(instance.address)),
                None => return Self::Unknown,
            },
            Selection::Exactly(_) => {
                let selected = Arc::new(service.for_selection(cluster, &selection));
                let Some(endpoint) = selected.endpoints.first() else { return Self::Unknown };
                selected.for_extent(Extent::Instance(endpoint.address))
            }
            _ => Arc::new(service.selected_or_fallback(cluster, &selection)),
        };
        if selected.endpoints.is_empty() { Self::Unknown } else { Self::Service { service: selected, selection } }
    }
}

#[cfg(test)]
mod tests {
    use isthmus_model::name::locality::Proximity;
    use isthmus_model::view::{Coverage, RemoteCluster, Site};

    use super::*;

    fn view() -> View {
        let site = Site {
            federation: "acme.mesh".parse().expect("valid"),
            cluster: "us-east".parse().expect("valid"),
            locality: "us-east-1".parse().expect("valid"),
        };
        let view = View::empty(site, Coverage::Complete);
        let services = [("shop/reviews", true), ("shop/private", false)].map(|(name, exported_here)| {
            let name: isthmus_model::name::ServiceName = name.parse().expect("valid");
            Service { federated: exported_here, exported_here, ..Service::new(name) }
        });
        view.with_services(services)
    }

    #[test]
    fn server_names_resolve_to_gateway_join_or_service_targets() {
        let view = view();
        for (sni, meaning) in [
            ("gateway.us-east.acme.mesh", SniTarget::Gateway),
            ("Gateway.US-East.acme.mesh", SniTarget::Gateway),
            ("isthmus-1.gateway.us-east.acme.mesh", SniTarget::GatewayNamed("isthmus-1".parse().expect("valid"))),
            ("join.acme.mesh", SniTarget::Newcomer),
        ] {
            assert_eq!(SniTarget::from_server_name(sni, &view), meaning, "{sni}");
        }
        let service = SniTarget::from_server_name("Reviews.shop.svc.us-east.acme.mesh", &view);
        assert!(matches!(service, SniTarget::Service { service, .. } if service.name.to_string() == "shop/reviews"));
    }

    #[test]
    fn only_sni_of_member_service_or_named_gateway_is_relayed() {
        let mut view = view();
        let west = "us-west".parse::<ClusterName>().expect("valid");
        let locality = view.site.locality.clone();
        let cluster = RemoteCluster {
            trust: Default::default(),
            name: west.clone(),
            locality,
            proximity: Proximity::OtherRegion,
            gateways: Default::default(),
        };
        view.clusters.insert(west.clone(), Arc::new(cluster));
        let label = |text: &str| text.parse::<Label>().expect("valid");
        for (sni, meaning) in [
            ("reviews.shop.svc.us-west.acme.mesh", SniTarget::OtherCluster(west.clone(), None)),
            ("gw-2.gateway.us-west.acme.mesh", SniTarget::OtherCluster(west, Some(label("gw-2")))),
            ("7-ab.gw-1.relay.us-east.acme.mesh", SniTarget::DialBack(label("gw-1"), label("7-ab"))),
            ("gateway.us-west.acme.mesh", SniTarget::Unknown),
            ("7-ab.gw-1.relay.us-west.acme.mesh", SniTarget::Unknown),
            ("reviews.shop.svc.eu.acme.mesh", SniTarget::Unknown),
        ] {
            assert_eq!(SniTarget::from_server_name(sni, &view), meaning, "{sni}");
        }
    }

    #[test]
    fn unrecognized_server_names_resolve_to_unknown() {
        let view = view();
        for sni in [
            "gateway.us-west.acme.mesh",
            "isthmus-1.gateway.us-west.acme.mesh",
            "a.b.gateway.us-east.acme.mesh",
            "reviews.shop.svc.us-west.acme.mesh",
            "private.shop.svc.us-east.acme.mesh",
            "ghost.shop.svc.us-east.acme.mesh",
            "reviews.shop.svc.clusterset.local",
            "x.reviews.shop.svc.us-east.acme.mesh",
            "us-east.acme.mesh",
            "acme.mesh",
            "example.com",
            "",
        ] {
            assert_eq!(SniTarget::from_server_name(sni, &view), SniTarget::Unknown, "{sni}");
        }
    }
}
