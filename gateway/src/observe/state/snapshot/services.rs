//! Services, and where requests for them go.

use std::collections::BTreeMap;

use isthmus_api as api;
use isthmus_decision::plan::{LocalityPlan, Upstream, UpstreamKey, WHOLE, deciding_rule, plan};
use isthmus_model::health::Reach;
use isthmus_model::name::ServiceName;
use isthmus_model::name::locality::Proximity;
use isthmus_model::name::spiffe::SpiffeId;
use isthmus_model::service::Endpoint;
use isthmus_model::service::selection::Selection;
use isthmus_model::view::{GatewayEndpoint, RemoteBackend, Service};

use super::{FenceEffect, GatewaySnapshot, clusters};

/// The requested service or port does not exist.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum NotFound {
    /// No such service.
    #[error(
        "{0} is unknown here: no cluster exports it, and this cluster does not have it; see `isthmus service list`"
    )]
    Service(ServiceName),
    /// The service is exported, and the cluster lacks its namespace.
    #[error("{0} is exported, but this cluster lacks its namespace: run kubectl create namespace {namespace}", namespace = .0.namespace)]
    Namespace(ServiceName),
    /// A fence may have withdrawn the service.
    #[error("{service} is unknown here: {cause}; {remedy}")]
    Fenced {
        /// The service.
        service: ServiceName,
        /// The fence.
        cause: String,
        /// The ways to get the service back.
        remedy: String,
    },
    /// The service does not have the port.
    #[error("{service} has no port {port}; it has {ports}")]
    Port {
        /// The service.
        service: ServiceName,
        /// The port that was asked for.
        port: u16,
        /// The ports that the service has.
        ports: String,
    },
}

impl GatewaySnapshot {
    pub(crate) fn services(&self) -> api::Services {
        api::Services { services: self.snapshot.services.values().map(|service| self.service(service)).collect() }
    }

    fn service(&self, service: &Service) -> api::Service {
        let own = (service.exported_here || !service.endpoints.is_empty()).then(|| api::Backend {
            cluster: self.config.cluster.clone(),
            proximity: Proximity::SameCluster,
            exported: service.exported_here,
            reach: Reach::Up,
            ready: count(service.endpoints.iter().filter(|endpoint| endpoint.has_healthy_port())),
            total: count(service.endpoints.iter().filter(|endpoint| !endpoint.secondary)),
        });
        let remotes = service.remotes.iter().map(|remote| api::Backend {
            cluster: remote.cluster.name.clone(),
            proximity: remote.cluster.proximity,
            exported: true,
            reach: clusters::reach(remote.cluster.gateways.values().map(|gateway| gateway.reach)),
            ready: remote.capacity.ready,
            total: remote.capacity.total,
        });
        api::Service {
            name: service.name.clone(),
            host: service.name.host(),
            federated: service.federated,
            vip: service.vip,
            ports: match service.federated {
                true => service.offered_ports().cloned().collect(),
                false => service.ports.clone(),
            },
            backends: own.into_iter().chain(remotes).collect(),
        }
    }

    pub(crate) fn endpoints(&self, name: &ServiceName, port: Option<u16>) -> Result<api::Endpoints, NotFound> {
        let service =
            self.snapshot.services.get(name).ok_or_else(|| match self.snapshot.unimported.contains_key(name) {
                true => NotFound::Namespace(name.clone()),
                false => match self.fence_on(name) {
                    Some(FenceEffect { cause, remedy }) => NotFound::Fenced { service: name.clone(), cause, remedy },
                    None => NotFound::Service(name.clone()),
                },
            })?;
        if let Some(port) = port.filter(|port| service.port(*port).is_none()) {
            let ports: Vec<String> = service.ports.iter().map(|port| port.port.to_string()).collect();
            return Err(NotFound::Port { service: name.clone(), port, ports: ports.join(", ") });
        }
        let port = port.or_else(|| service.ports.first().map(|port| port.port));
        Ok(api::Endpoints {
            service: name.clone(),
            host: name.host(),
            vip: service.vip,
            port,
            rule: port.map(|port| deciding_rule(service, port, &self.config.cluster)),
            cluster_names: service.named_clusters.iter().map(|named| name.host_in(&named.cluster)).collect(),
            levels: port.map(|port| self.levels(service, port)).unwrap_or_default(),
            route_notes: Vec::new(),
            fence: self.fence_note(name),
            measured_calls: None,
            moved: Vec::new(),
            overloads: Vec::new(),
            silent_gateways: Vec::new(),
        })
    }

    fn levels(&self, service: &Service, port: u16) -> Vec<api::Level> {
        let plan = plan(service, port, None, |_| true);
        let shares = upstream_shares(&plan, port);
        let local = service.endpoints.iter().filter(|one| !one.secondary && one.ports.contains_key(&port));
        let local = local.map(|endpoint| (Proximity::SameCluster, self.local_destination(endpoint, port, &shares)));
        let remote = service.remotes.iter().filter(|backend| backend.ports.contains(&port)).flat_map(|backend| {
            let gateways = backend.cluster.gateways.values();
            gateways.map(|gateway| (backend.cluster.proximity, self.remote_destination(backend, gateway, &shares)))
        });
        let all: Vec<(Proximity, api::Destination)> = local.chain(remote).collect();
        let level = |proximity: Proximity| {
            let destinations: Vec<_> =
                all.iter().filter(|(of, _)| *of == proximity).map(|(_, destination)| destination.clone()).collect();
            let alike = plan.levels.iter().filter(|level| level.proximity == proximity);
            (!destinations.is_empty()).then_some(api::Level {
                proximity,
                share_permille: alike.map(|level| level.share).sum(),
                destinations,
            })
        };
        Proximity::ALL.into_iter().filter_map(level).collect()
    }

    fn local_destination(&self, endpoint: &Endpoint, port: u16, shares: &UpstreamShares) -> api::Destination {
        let key = Upstream::Local(endpoint.clone()).key(port);
        let address = match &key {
            UpstreamKey::Local(address) | UpstreamKey::Remote(_, address, _) => *address,
        };
        let site = &self.snapshot.site;
        api::Destination {
            cluster: site.cluster.clone(),
            gateway: None,
            address,
            used: shares.contains_key(&key),
            share_permille: shares.get(&key).copied().unwrap_or(0),
            planned_permille: None,
            reach: None,
            ready: u32::from(endpoint.is_healthy_on(port)),
            total: 1,
            sidecar: endpoint.sidecar_port.is_some(),
            identities: vec![SpiffeId::workload(site.trust_domain(), endpoint.workload.clone())],
            problem: self.refused.get(&endpoint.address).filter(|_| endpoint.sidecar_port.is_some()).cloned(),
        }
    }

    fn remote_destination(
        &self,
        backend: &RemoteBackend,
        gateway: &GatewayEndpoint,
        shares: &UpstreamShares,
    ) -> api::Destination {
        let cluster = &backend.cluster.name;
        let key = UpstreamKey::Remote(cluster.clone(), gateway.east_west, Selection::ALL);
        let domain = self.snapshot.site.federation.trust_domain(cluster);
        let workloads = backend.identities.iter().map(|workload| SpiffeId::workload(domain.clone(), workload.clone()));
        let terminating =
            backend.gateway_terminates_tls.then(|| SpiffeId::gateway(domain.clone(), gateway.name.clone()));
        let is_beside = |other: &&GatewayEndpoint| other.east_west == gateway.east_west;
        let beside = u32::try_from(backend.cluster.gateways.values().filter(is_beside).count()).unwrap_or(u32::MAX);
        api::Destination {
            cluster: cluster.clone(),
            gateway: Some(gateway.name.clone()),
            address: gateway.east_west,
            used: shares.contains_key(&key),
            // Gateways behind one load balancer split its share.
            share_permille: shares.get(&key).copied().unwrap_or(0) / beside.max(1),
            planned_permille: None,
            reach: Some(gateway.reach),
            ready: backend.capacity.ready,
            total: backend.capacity.total,
            sidecar: !backend.identities.is_empty(),
            identities: workloads.chain(terminating).collect(),
            problem: None,
        }
    }
}

/// Each destination's share of all requests, per mille. Another cluster's share is keyed by its gateways' addresses.
type UpstreamShares = BTreeMap<UpstreamKey, u32>;

/// Divides each level's share among its destinations, by weight.
fn upstream_shares(plan: &LocalityPlan, port: u16) -> UpstreamShares {
    let mut shares = UpstreamShares::new();
    for level in &plan.levels {
        let weight = |destination: &Upstream| u64::from(destination.weight());
        let all: u64 = level.destinations.iter().map(weight).sum();
        let mut weights: BTreeMap<UpstreamKey, u64> = BTreeMap::new();
        for destination in &level.destinations {
            let key = match destination.key(port) {
                UpstreamKey::Remote(cluster, address, _) => UpstreamKey::Remote(cluster, address, Selection::ALL),
                local @ UpstreamKey::Local(_) => local,
            };
            *weights.entry(key).or_default() += weight(destination);
        }
        for (key, weight) in weights {
            let share = u64::from(level.share) * weight / all.max(1);
            *shares.entry(key).or_default() += u32::try_from(share).unwrap_or(WHOLE);
        }
    }
    shares
}

fn count<'a>(endpoints: impl Iterator<Item = &'a Endpoint>) -> u32 {
    u32::try_from(endpoints.count()).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use isthmus_decision::plan::Priority;

    use super::*;

    #[test]
    fn level_share_is_divided_among_its_destinations() {
        let endpoint = |last| Endpoint {
            address: [127, 0, 11, last].into(),
            ports: BTreeMap::from([(80, 8080)]),
            sidecar_port: None,
            workload: "shop/reviews".parse().expect("valid"),
            ready: true,
            silent: BTreeSet::new(),
            secondary: false,
            unconfirmed: false,
            istio_ports: BTreeSet::new(),
            place: None,
            labels: None,
        };
        let destinations = [1, 2, 3, 4].map(|last| Upstream::Local(endpoint(last))).to_vec();
        let level = Priority { proximity: Proximity::SameCluster, share: 800, able: 1_000, destinations };
        let shares = upstream_shares(&LocalityPlan { levels: vec![level] }, 80);
        assert_eq!(shares.into_values().collect::<Vec<_>>(), [200; 4]);
    }
}
