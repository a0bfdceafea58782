//! Builds a complete view from all of a gateway's sources.

mod ports;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use imbl::OrdMap;
use ipnet::IpNet;
use ports::{merge_ports, protocol_conflict_ports};

use super::residency::{ClusterExport, ResidencyIndex};
use super::{
    ConsumerTraffic, Coverage, GatewayEndpoint, Members, NamedCluster, ReadinessHistory, RemoteBackend, RemoteCluster,
    RemoteVariant, Service, Site, Steering, View,
};
use crate::catalog::{Imports, LocalCatalog};
use crate::health::{DialTargets, LocalHealth, PeerHealth, PeerTable, Reach, ReplicaFreshness, ShutOut, Silences};
use crate::name::spiffe::WorkloadName;
use crate::name::{ClusterName, ServiceName};
use crate::registry::Registry;
use crate::registry::exports::{ExportsByCluster, RegisteredExport};
use crate::registry::node::NodeId;
use crate::rules::external;
use crate::rules::http::{ByService, RouteTable};
use crate::rules::residency::DataResidency;
use crate::rules::subsets::{Subset, Subsets};
use crate::rules::tenancy::TrustedForwarders;
use crate::rules::traffic::TrafficPolicy;
use crate::service::headless::PodNetworks;
use crate::service::selection::{Variant, VariantId, Variants};
use crate::service::{
    Capacity, ConcurrencyLimit, EffectiveOptions, Endpoint, IDENTITIES_PER_EXPORT_MAX, LocalService, ReportedServer,
    TrafficClaim,
};

/// The offset between the ids of one gateway's addresses in [`RemoteCluster::gateways`]. It exceeds every node id.
const ADDRESS_ID_STRIDE: NodeId = 1 << 48;

/// The inputs from which a gateway builds its view. Cloning them is cheap.
#[derive(Clone, Debug)]
pub struct ViewSources {
    /// The gateway's federation, cluster and locality.
    pub site: Arc<Site>,
    /// The replicated state.
    pub registry: Arc<Registry>,
    /// The local cluster's catalog.
    pub catalog: Arc<LocalCatalog>,
    /// The peers' health reports.
    pub peers: Arc<PeerTable>,
    /// The addresses at which to dial each peer. A peer without an entry is dialed at its address in the registry.
    pub targets: Arc<BTreeMap<NodeId, DialTargets>>,
    /// The results of probes and health checks.
    pub health: Arc<LocalHealth>,
    /// The past of the local instances.
    pub history: ReadinessHistory,
    /// The local cluster's range of virtual addresses.
    pub vip_range: Option<IpNet>,
    /// The name by which routes refer to the gateways' ingress, if they accept requests from outside.
    pub ingress: Option<Arc<str>>,
    /// The health check path of the gateways' ingress.
    pub health_path: Option<Arc<str>>,
    /// The pod networks of other clusters.
    pub pod_networks: PodNetworks,
    /// Whether all instances of other clusters keep their real addresses.
    pub has_flat_network: bool,
    /// Whether brownout failover is enabled: calls may move from a reachable but degraded cluster to a healthier one.
    pub has_brownout_failover: bool,
    /// Whether instances have an adaptive concurrency limit, unless their Service sets another.
    pub has_overload_protection: bool,
    /// The rules that confine calls to some regions and clusters.
    pub residency: Arc<DataResidency>,
    /// The callers that are trusted to report a request's original client.
    pub forwarders: Arc<TrustedForwarders>,
    /// The registry's leader, and the staleness of the replicated state.
    pub agreement: ReplicaFreshness,
    /// Set if the gateway's certificates or its membership check show that other clusters refuse it.
    pub shut_out: Option<ShutOut>,
    /// How long each of the [silent clusters](Self::silent_clusters) has been silent.
    pub silences: Arc<Silences>,
}

impl ViewSources {
    /// Builds the whole view. A [`Builder`](super::Builder) derives the same view from the previous one.
    #[must_use]
    pub fn build(&self, generation: u64) -> View {
        let residency = ResidencyIndex::new(self);
        let confined = Self { catalog: residency.catalog.clone(), ..self.clone() };
        confined.build_with(generation, &ByService::from_catalog(&confined.catalog.routes), &residency)
    }

    /// Like [`build`](Self::build), with the catalog's routes already confined, and indexed by service.
    pub(super) fn build_with(&self, generation: u64, routes: &ByService, residency: &ResidencyIndex) -> View {
        let registry = &self.registry;
        let clusters = self.remote_clusters().into_iter().map(|(name, cluster)| (name, Arc::new(cluster))).collect();
        let (outside, by_namespace) = external::hosts_by_client_namespace(&self.catalog.outside);
        let mut view = View {
            generation,
            roots: registry.root_certificates().into(),
            denied: Arc::new(registry.denied_in(&self.site.cluster)),
            departures: Arc::new(registry.departures_seen_by(&self.site.cluster)),
            epoch: registry.epoch(),
            control_ports: self.control_ports(),
            clusters,
            destination_limits: super::DestinationLimits::new(self),
            agreement: self.agreement.clone(),
            catalog: self.catalog.freshness,
            has_current_rules: self.catalog.freshness.is_current(),
            routes: self.ingress_routes(),
            ingress_ports: super::ingress::ingress_ports(&self.catalog),
            outside,
            outside_by_namespace: Arc::new(by_namespace),
            egress_policies: self.catalog.egress.clone(),
            authorizations: self.catalog.authorizations.clone(),
            forwarders: self.forwarders.clone(),
            authentications: self.catalog.authentications.clone(),
            telemetry: self.catalog.telemetry.clone(),
            plugins: self.catalog.plugins.clone(),
            has_flat_network: self.has_flat_network,
            is_evacuated: self.is_evacuated(),
            draining: registry.draining_since(&self.site.cluster),
            ..View::empty(Site::clone(&self.site), Coverage::Complete)
        };
        let exported = registry.exports().iter().map(|(name, _)| name);
        let names: BTreeSet<&ServiceName> = exported.chain(self.catalog.services.keys()).collect();
        for name in names {
            let service = self.build_service(name, &view.clusters, routes, residency);
            service.into_iter().for_each(|service| view.insert(Arc::new(service)));
            view.unimported.extend(self.is_unimported(name).then(|| (name.clone(), ())));
        }
        view
    }

    pub(super) fn is_evacuated(&self) -> bool {
        self.registry.evacuated_clusters().get(&self.site.cluster) == Some(&100)
    }

    pub(super) fn ingress_routes(&self) -> RouteTable {
        let gateway = self.ingress.as_deref();
        gateway
            .map(|gateway| RouteTable::for_gateway(&self.catalog.routes, gateway, self.health_path.as_ref()))
            .unwrap_or_default()
    }

    pub(super) fn control_ports(&self) -> Arc<[SocketAddr]> {
        let own = self.registry.members().filter(|(_, node)| node.cluster == self.site.cluster);
        let ports: BTreeSet<SocketAddr> = own.filter_map(|(_, node)| node.control).collect();
        ports.into_iter().collect()
    }

    pub(super) fn remote_clusters(&self) -> BTreeMap<ClusterName, RemoteCluster> {
        let mut clusters: BTreeMap<ClusterName, RemoteCluster> = BTreeMap::new();
        for (id, node) in self.registry.members() {
            if node.cluster == self.site.cluster {
                continue;
            }
            let cluster = clusters.entry(node.cluster.clone()).or_insert_with(|| RemoteCluster {
                name: node.cluster.clone(),
                locality: node.locality.clone(),
                proximity: self.site.locality.proximity(&node.locality),
                trust: self.registry.trust_in(&node.cluster),
                gateways: BTreeMap::new(),
            });
            let recorded = || DialTargets { addresses: vec![node.east_west], ..DialTargets::default() };
            let DialTargets { addresses, fallbacks, is_indirect, is_refusing } =
                self.targets.get(id).cloned().unwrap_or_else(recorded);
            let reach = self.peers.get(id).map(|peer| peer.reach).unwrap_or_default();
            for (number, east_west) in (0..).zip(addresses) {
                let name = node.gateway.clone();
                let fallbacks = fallbacks.clone();
                let gateway = GatewayEndpoint {
                    name,
                    east_west,
                    is_indirect,
                    fallbacks,
                    reach,
                    is_refusing,
                    has_health_stream: self.peers.get(id).is_some_and(PeerHealth::has_health_stream),
                };
                cluster.gateways.insert(id + number * ADDRESS_ID_STRIDE, gateway);
            }
        }
        clusters
    }

    /// Builds the service of this name, if it exists in the local cluster's view.
    pub(super) fn build_service(
        &self,
        name: &ServiceName,
        clusters: &OrdMap<ClusterName, Arc<RemoteCluster>>,
        routes: &ByService,
        residency: &ResidencyIndex,
    ) -> Option<Service> {
        let offers = self.callable_exports(name);
        let local = self.catalog.services.get(name);
        let offers = offers.as_ref();
        if local.is_none() && (offers.is_none() || self.is_unimported(name)) {
            return None;
        }
        let endpoints = local.map_or_else(|| Arc::from([]), |local| self.probed_endpoints(name, local));
        let (headless, aliased) = self.headless_instances(name, offers, clusters, local, &endpoints).unzip();
        let address = |name: &ServiceName| match &self.catalog.imports {
            Some(_) if headless.is_some() => None,
            _ => self.address_of(name),
        };
        let vip = offers.filter(|_| !name.is_alias()).and_then(|_| address(name));
        let named =
            offers.into_iter().flat_map(ExportsByCluster::iter).filter(|(_, offer)| offer.export.has_cluster_name());
        let named = named.map(|(cluster, _)| {
            NamedCluster::new(name, cluster.clone(), *cluster == self.site.cluster, address(&name.alias(Some(cluster))))
        });
        let named_clusters = named.collect();
        let mut remotes: Vec<RemoteBackend> = offers
            .into_iter()
            .flat_map(ExportsByCluster::iter)
            .filter_map(|(cluster, offer)| Some(self.remote_backend(name, clusters.get(cluster)?, offer)))
            .collect();
        remotes.sort_by(|a, b| (a.cluster.proximity, &a.cluster.name).cmp(&(b.cluster.proximity, &b.cluster.name)));
        let own_ports = local.map(|local| self.catalog.ports_of(name, local)).unwrap_or_default();
        let ports = match offers {
            Some(offers) => merge_ports(offers, &own_ports),
            None => own_ports,
        };
        let options = self.service_options(name, local, offers);
        let fails_over = options.local.fails_over;
        let is_exported = offers.is_some() || local.is_some_and(|local| local.exported);
        let hidden = offers.map(|offers| self.hidden_active_exports(name, offers)).unwrap_or_default();
        let service = Service {
            vip,
            named_clusters,
            contested_ports: offers.map(|offers| protocol_conflict_ports(offers, &ports)).unwrap_or_default(),
            steering: offers.and_then(|offers| self.build_steering(name, offers, &hidden, fails_over)),
            cluster_ips: local.map(|local| local.cluster_ips.clone()).unwrap_or_default().into(),
            federated: offers.is_some(),
            exported_here: local.is_some_and(|local| local.exported),
            export_to: local.and_then(|local| local.settings.as_ref()?.export_to.clone()),
            is_private: local.is_some_and(|local| !local.exported),
            endpoints,
            in_transition: self.history.in_transition(name),
            host_addresses: local.map(|local| local.resolved.keys().copied().collect()).unwrap_or_default(),
            remotes,
            traffic: self.catalog.traffic.get(name).cloned().unwrap_or_else(TrafficPolicy::shared_default),
            routes: routes.routes_for(name, &ports, None),
            consumer_routes: routes.routes_by_namespace(name, &ports).into(),
            ports,
            headless,
            aliased_instances: aliased.unwrap_or_default(),
            options,
            portable_affinity: is_exported.then(|| self.site.cluster.clone()),
            is_terminating: fails_over && local.is_some_and(|local| local.is_terminating),
            ..Service::new(name.clone())
        };
        let uncallable = self.uncallable_sites(&service, &hidden, clusters);
        Some(residency.confine_service(&self.residency, &uncallable, self.with_destinations(service)))
    }

    /// Returns a service's options, restricted by the settings of the local cluster.
    fn service_options(
        &self,
        name: &ServiceName,
        local: Option<&LocalService>,
        offers: Option<&ExportsByCluster>,
    ) -> EffectiveOptions {
        let oldest_export =
            offers.and_then(ExportsByCluster::oldest).and_then(|offer| offer.export.settings.as_deref());
        let all_exports =
            offers.into_iter().flat_map(ExportsByCluster::values).filter_map(|offer| offer.export.settings.as_deref());

        let mut options = EffectiveOptions::resolve(local, oldest_export, all_exports);
        options.has_brownout_failover &= self.has_brownout_failover;
        options.may_have_standby = self.registry.exports().get(name).is_some_and(|exports| {
            let mut ranks = exports.values().map(|offer| TrafficClaim::rank(offer.export.traffic_claim()));
            exports.len() > 1 && ranks.any(|rank| rank != TrafficClaim::rank(None))
        });
        if !self.has_overload_protection && options.local.concurrency_limit.is_adaptive() {
            options.local.concurrency_limit = ConcurrencyLimit::Off;
        }
        options
    }

    /// The virtual address of a service or an alias in the local cluster.
    pub(super) fn address_of(&self, name: &ServiceName) -> Option<IpAddr> {
        match &self.catalog.imports {
            Some(imports) => imports.services.get(name)?.addresses.first().copied(),
            None => self.registry.vips().get(name)?.address(self.vip_range.as_ref()?),
        }
    }

    /// Returns the exports of a service that the local cluster may call, including its own
    /// [withheld one](LocalCatalog::withheld_export).
    fn callable_exports(&self, name: &ServiceName) -> Option<ExportsByCluster> {
        let offers = self.registry.service_exports_visible_to(&self.site.cluster, name);
        let own = &self.site.cluster;
        let withheld = self.catalog.withheld_export(own, &self.registry, name);
        match withheld.or_else(|| self.unregistered_standby(name, offers.as_ref()?)) {
            Some(withheld) => Some(offers.unwrap_or_default().with_export(own, Arc::new(withheld))),
            None => offers,
        }
    }

    /// Whether a service is exported, and the local cluster lacks its namespace.
    pub(super) fn is_unimported(&self, name: &ServiceName) -> bool {
        let lacks_namespace = |imports: &Imports| !imports.namespaces.contains_key(&name.namespace);
        self.catalog.imports.as_ref().is_some_and(lacks_namespace)
            && self.registry.service_exports_visible_to(&self.site.cluster, name).is_some()
            && !self.catalog.services.contains_key(name)
    }

    /// The `hidden` exports count too, because their ranks make standbys of the others.
    fn build_steering(
        &self,
        name: &ServiceName,
        offers: &ExportsByCluster,
        hidden: &[ClusterExport<'_>],
        fails_over: bool,
    ) -> Option<Arc<Steering>> {
        let mut ranked = offers.clone();
        for &(cluster, offer) in hidden {
            ranked = ranked.with_export(cluster, offer.clone());
        }
        let mut steering = Steering::for_service(&self.registry, name, &ranked, &self.site.cluster)?;
        self.apply_removed_claim(name, &mut steering);
        let siblings = || self.registry.members().filter(|(_, node)| node.cluster == self.site.cluster).count();
        Some(Arc::new(Steering { gateway_count: if fails_over { siblings() } else { 0 }, ..steering }))
    }

    /// Adds the subsets, and the policies of client namespaces.
    fn with_destinations(&self, mut service: Service) -> Service {
        let members = |service: &Service, subsets: &Subsets| {
            subsets.iter().map(|(name, subset)| (name.clone(), self.subset_members(service, subset))).collect()
        };
        if let Some(consumers) = self.catalog.consumer_traffic.get(&service.name) {
            let consumers = consumers.iter().map(|(namespace, own)| {
                let subsets = members(&service, &own.subsets);
                (namespace.clone(), ConsumerTraffic { traffic: own.traffic.clone(), subsets })
            });
            service.consumer_traffic = Arc::new(consumers.collect());
        }
        match self.catalog.subsets.get(&service.name).map(|subsets| members(&service, subsets)) {
            Some(members) => service.with_subsets(&members),
            None => service,
        }
    }

    fn subset_members(&self, service: &Service, subset: &Subset) -> Members {
        let elsewhere = service.remotes.iter().flat_map(|remote| {
            let cluster = &remote.cluster;
            let all = subset.labels.is_empty();
            let whole =
                all.then(|| RemoteVariant { cluster: cluster.name.clone(), variant: None, capacity: remote.capacity });
            let variants = if all { Variants::default() } else { self.variants_of(cluster, &service.name) };
            let has_all =
                |variant: &&Variant| subset.labels.iter().all(|(name, value)| variant.labels.get(name) == Some(value));
            let variants = variants.iter().filter(has_all).map(|variant| RemoteVariant {
                cluster: cluster.name.clone(),
                variant: Some(VariantId::of(&variant.labels)),
                capacity: variant.capacity,
            });
            let mut parts: Vec<_> = whole.into_iter().chain(variants).collect();
            // An active site whose report is missing or old stays a member, so that it is asked before it is skipped.
            let is_known = cluster.gateways.values().any(|gateway| gateway.has_health_stream);
            if parts.is_empty() && service.steering.is_some() && !is_known {
                parts.push(RemoteVariant {
                    cluster: cluster.name.clone(),
                    variant: None,
                    capacity: Capacity::default(),
                });
            }
            parts
        });
        let elsewhere = elsewhere.collect();
        Members { addresses: subset.addresses.clone(), elsewhere, traffic: subset.traffic.clone(), confinement: None }
    }

    /// The health reports of another cluster's reachable gateways, or their last reports if none is reachable. Of
    /// these, only the reports from the freshest catalog count.
    pub(super) fn health_reports(&self, cluster: &RemoteCluster) -> impl Iterator<Item = &PeerHealth> {
        let is_up = cluster.gateways.values().any(|gateway| gateway.reach == Reach::Up);
        let known = cluster.gateways.keys().filter_map(|id| self.peers.get(id));
        let reports = known.filter(move |peer| peer.heard_at.is_some() && (peer.reach == Reach::Up || !is_up));
        let freshest = reports.clone().map(|peer| peer.catalog).max();
        reports.filter(move |peer| Some(peer.catalog) == freshest)
    }

    /// The variants that another cluster reports. Its gateways agree unless one lags behind, so the report with the
    /// most ready instances wins.
    fn variants_of(&self, cluster: &RemoteCluster, service: &ServiceName) -> Variants {
        let reported = self.health_reports(cluster).filter_map(|peer| peer.variants.get(service));
        let ready =
            |variants: &&Variants| variants.iter().map(|variant| u64::from(variant.capacity.ready)).sum::<u64>();
        reported.max_by_key(ready).cloned().unwrap_or_default()
    }

    pub(super) fn remote_backend(
        &self,
        name: &ServiceName,
        cluster: &Arc<RemoteCluster>,
        offer: &RegisteredExport,
    ) -> RemoteBackend {
        // All gateways of a cluster report on the same instances, so the highest ready count wins. Among equals
        // the fewest losses do, because a gateway without a history takes starting instances for lost.
        let capacity_at = |peer: &PeerHealth| peer.services.get(name).copied().unwrap_or_default();
        let rank = |Capacity { ready, total }| (ready, total > 0, Reverse(total));
        // A frozen catalog may be older than the export, so its silence does not mean that no instance is ready.
        let knows_service = |peer: &&PeerHealth| peer.catalog.is_current() || peer.services.contains_key(name);
        let peer = self.health_reports(cluster).filter(knows_service).max_by_key(|peer| rank(capacity_at(peer)));
        let sidecars = peer.and_then(|peer| peer.sidecars.get(name)).cloned().unwrap_or_default();
        // A standby's first instance must be callable without a quorum, so the cluster's own reports add identities to
        // its committed export. The cluster could write the same ones to the registry.
        let reports = self.health_reports(cluster).filter_map(|peer| peer.servers.get(name));
        let reported: BTreeSet<&ReportedServer> = reports.flat_map(|servers| servers.iter()).collect();
        RemoteBackend {
            cluster: cluster.clone(),
            ports: offer.export.ports.iter().map(|port| port.port).collect(),
            identities: server_identities(name, &offer.export.identities, &reported),
            gateway_terminates_tls: offer.export.terminated || reported.contains(&ReportedServer::Gateway),
            capacity: peer.map_or(Capacity { ready: 1, total: 1 }, capacity_at),
            variant: None,
            sidecars,
        }
    }

    /// Returns the endpoints, with failing ports marked in `silent`. An endpoint that has not passed the service's
    /// health check has all its ports marked. Only one address of a dual-stack pod gets traffic, preferably one that
    /// passes its probes.
    pub(super) fn probed_endpoints(&self, name: &ServiceName, local: &LocalService) -> Arc<[Endpoint]> {
        let is_probed = self.catalog.is_probed(local);
        let has_failed = |endpoint: &Endpoint, port: &u16| {
            is_probed && self.health.unresponsive.contains(&SocketAddr::new(endpoint.address, *port))
        };
        let passed = self.health.passed.as_ref().filter(|_| is_probed && local.health.is_some());
        let is_healthy = |endpoint: &Endpoint| {
            passed.is_none_or(|passed| {
                local.health_check_key(name, endpoint).is_some_and(|check| passed.contains_key(&check))
            })
        };
        let silent = |endpoint: &Endpoint| -> BTreeSet<u16> {
            let is_gone =
                !is_healthy(endpoint) || endpoint.sidecar_port.is_some_and(|port| has_failed(endpoint, &port));
            let ports = endpoint.ports.iter().filter(|(_, port)| is_gone || has_failed(endpoint, port));
            ports.map(|(service, _)| *service).collect()
        };
        let endpoints = &local.endpoints;
        if local.dual_stack.is_empty() && endpoints.iter().all(|endpoint| silent(endpoint).is_empty()) {
            return endpoints.clone();
        }
        // With `closes_connections`, the health check tests for a role, such as primary. A standby must not get the
        // primary's connections, even as a last resort.
        let is_strict = local.options.tunnels.as_ref().is_some_and(|tunnels| tunnels.closes_connections);
        let probed = endpoints.iter().map(|endpoint| Endpoint {
            ready: endpoint.ready && (!is_strict || is_healthy(endpoint)),
            silent: silent(endpoint),
            ..endpoint.clone()
        });
        let mut probed: Vec<Endpoint> = probed.collect();
        let pod = |address: IpAddr| local.dual_stack.get(&address).copied().unwrap_or(address);
        let mut used: BTreeMap<IpAddr, (usize, IpAddr)> = BTreeMap::new();
        for endpoint in probed.iter().filter(|_| !local.dual_stack.is_empty()) {
            let this = (endpoint.silent.len(), endpoint.address);
            let best = used.entry(pod(endpoint.address)).or_insert(this);
            *best = (*best).min(this);
        }
        for endpoint in &mut probed {
            if used.get(&pod(endpoint.address)).is_some_and(|(_, address)| *address != endpoint.address) {
                endpoint.secondary = true;
            }
        }
        probed.into()
    }
}

/// Returns the workloads that may answer for `service`. At the limit the reported ones win, because they are newer.
fn server_identities(
    service: &ServiceName,
    committed: &BTreeSet<WorkloadName>,
    reported: &BTreeSet<&ReportedServer>,
) -> BTreeSet<WorkloadName> {
    let accounts = reported.iter().filter_map(|server| server.account().cloned());
    let reported: BTreeSet<WorkloadName> = accounts
        .map(|service_account| WorkloadName { namespace: service.namespace.clone(), service_account })
        .collect();
    reported.iter().chain(committed.difference(&reported)).take(IDENTITIES_PER_EXPORT_MAX).cloned().collect()
}
