//! Builds the next view incrementally from the last one. The cost depends on the change, not on the catalog's size.
//!
//! Changes are found from the structure of the sources: persistent maps are diffed, skipping shared subtrees, and
//! everything else is compared by pointer first. Only the services that a change may affect are rebuilt. A service that
//! comes out unchanged keeps its allocation, because the balancer and the sidecars' streams identify it by pointer.
//!
//! The most expensive change is one to a cluster's gateways, because each of the cluster's services refers to it.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use imbl::OrdMap;
use imbl::ordmap::DiffItem;

use super::residency::ResidencyIndex;
use super::{RemoteCluster, Service, View, ViewSources, names_at};
use crate::catalog::LocalCatalog;
use crate::health::PeerHealth;
use crate::name::{ClusterName, Label, ServiceName};
use crate::registry::exports::ClusterExports;
use crate::rules::external;
use crate::rules::http::{ByService, HttpRoute, changed_routes};
use crate::value::map::key;

/// Builds views one after the other, for one site, one range of virtual addresses, and one set of residency rules.
#[derive(Debug)]
pub struct Builder {
    sources: ViewSources,
    /// The routes of the sources' catalog.
    routes: ByService,
    residency: ResidencyIndex,
    view: Arc<View>,
}

impl Builder {
    /// Builds the first view from scratch.
    #[must_use]
    pub fn new(mut sources: ViewSources) -> Self {
        let residency = ResidencyIndex::new(&sources);
        sources.catalog = residency.catalog.clone();
        let routes = ByService::from_catalog(&sources.catalog.routes);
        let view = Arc::new(sources.build_with(1, &routes, &residency));
        Self { sources, routes, residency, view }
    }

    /// The sources of the last view, with the routes as data residency has rewritten them.
    #[must_use]
    pub fn sources(&self) -> &ViewSources {
        &self.sources
    }

    /// The last view.
    #[must_use]
    pub fn view(&self) -> &Arc<View> {
        &self.view
    }

    /// Returns the view of `sources`, or `None` if it equals the last one.
    pub fn build_if_changed(&mut self, mut sources: ViewSources) -> Option<Arc<View>> {
        let residency = self.residency.next(&self.sources.registry, &sources);
        sources.catalog = residency.catalog.clone();
        self.routes.apply_changes(&self.sources.catalog.routes, &sources.catalog.routes);
        let next = SourcesChange {
            before: &self.sources,
            now: &sources,
            routes: &self.routes,
            residency_before: &self.residency,
            residency: &residency,
            view: &self.view,
        }
        .next();
        self.residency = residency;
        self.sources = sources;
        self.view = Arc::new(next?);
        Some(self.view.clone())
    }
}

/// The change from one state of the sources to the next.
struct SourcesChange<'a> {
    before: &'a ViewSources,
    now: &'a ViewSources,
    /// The current routes.
    routes: &'a ByService,
    residency_before: &'a ResidencyIndex,
    residency: &'a ResidencyIndex,
    /// The previous view.
    view: &'a View,
}

/// The services that a change may touch.
type Touched<'a> = BTreeSet<&'a ServiceName>;

impl<'a> SourcesChange<'a> {
    fn next(&self) -> Option<View> {
        let registry = &self.now.registry;
        let site = &self.now.site;
        let mut next = View {
            roots: reuse_if_equal(&self.view.roots, registry.root_certificates().into()),
            epoch: registry.epoch(),
            clusters: self.current_clusters(),
            destination_limits: self.view.destination_limits.next(&self.before.registry, self.now),
            agreement: self.now.agreement.clone(),
            catalog: self.now.catalog.freshness,
            has_current_rules: self.now.catalog.freshness.is_current(),
            is_evacuated: self.now.is_evacuated(),
            draining: registry.draining_since(&site.cluster),
            ..self.view.clone()
        };
        self.update_rules(&mut next);
        if !self.same_nodes() {
            next.control_ports = reuse_if_equal(&self.view.control_ports, self.now.control_ports());
        }
        if !self.same_denials() {
            next.denied = reuse_if_equal(&self.view.denied, Arc::new(registry.denied_in(&site.cluster)));
            next.departures =
                reuse_if_equal(&self.view.departures, Arc::new(registry.departures_seen_by(&site.cluster)));
        }
        self.rebuild_services(&mut next);
        if next == *self.view {
            return None;
        }
        next.generation += 1;
        Some(next)
    }

    /// Updates the parts of the view that come from the catalog's rules, and belong to no service. The pattern has no
    /// `..`, so that a new field of the catalog cannot be forgotten.
    fn update_rules(&self, next: &mut View) {
        let before = &self.before.catalog;
        let LocalCatalog {
            routes,
            gateways,
            ingress_services,
            outside,
            egress,
            authorizations,
            authentications,
            telemetry,
            plugins,
            // `affected_services` compares these, and `next` copies the freshness.
            services: _,
            traffic: _,
            subsets: _,
            consumer_traffic: _,
            imports: _,
            freshness: _,
            // The view does not depend on these.
            pull_secrets: _,
            address_owners: _,
            named_localities: _,
            is_ingress_shared: _,
        } = &*self.now.catalog;

        if !before.routes.ptr_eq(routes) {
            next.routes = self.now.ingress_routes();
        }
        if !before.routes.ptr_eq(routes)
            || !before.gateways.ptr_eq(gateways)
            || before.ingress_services != *ingress_services
        {
            next.ingress_ports = super::ingress::ingress_ports(&self.now.catalog);
        }
        if !before.outside.ptr_eq(outside) {
            let (for_all, by_namespace) = external::hosts_by_client_namespace(outside);
            next.outside = for_all;
            next.outside_by_namespace = Arc::new(by_namespace);
        }
        if !before.egress.ptr_eq(egress) {
            next.egress_policies = egress.clone();
        }
        if !before.authorizations.ptr_eq(authorizations) {
            next.authorizations = authorizations.clone();
        }
        if !before.authentications.ptr_eq(authentications) {
            next.authentications = authentications.clone();
        }
        if !before.telemetry.ptr_eq(telemetry) {
            next.telemetry = telemetry.clone();
        }
        if !before.plugins.ptr_eq(plugins) {
            next.plugins = plugins.clone();
        }
    }

    fn same_nodes(&self) -> bool {
        self.before.registry.nodes().ptr_eq(self.now.registry.nodes())
    }

    fn same_denials(&self) -> bool {
        let before = &self.before.registry;
        let now = &self.now.registry;
        self.same_nodes() && before.denied().ptr_eq(now.denied()) && before.departed().ptr_eq(now.departed())
    }

    /// The current clusters. Unchanged ones keep their allocation.
    fn current_clusters(&self) -> OrdMap<ClusterName, Arc<RemoteCluster>> {
        let mut clusters = self.view.clusters.clone();
        let before = self.before;
        let now = self.now;
        let [was, is] = [before, now].map(|sources| sources.registry.federation().map(std::ptr::from_ref));
        if was == is
            && self.same_nodes()
            && Arc::ptr_eq(&before.peers, &now.peers)
            && Arc::ptr_eq(&before.targets, &now.targets)
        {
            return clusters;
        }
        let now = self.now.remote_clusters();
        for gone in self.view.clusters.keys().filter(|name| !now.contains_key(*name)) {
            clusters.remove(gone);
        }
        for (name, cluster) in now {
            if self.view.clusters.get(&name).is_none_or(|known| **known != cluster) {
                clusters.insert(name, Arc::new(cluster));
            }
        }
        clusters
    }

    /// Rebuilds the services that the change affects.
    fn rebuild_services(&self, next: &mut View) {
        let mut rebuilt: Vec<(&ServiceName, Option<Service>)> = Vec::new();
        for name in self.affected_services(&next.clusters) {
            let service = self.now.build_service(name, &next.clusters, self.routes, self.residency);
            match (self.now.is_unimported(name), next.unimported.contains_key(name)) {
                (true, false) => drop(next.unimported.insert(name.clone(), ())),
                (false, true) => drop(next.unimported.remove(name)),
                _ => {}
            }
            if self.view.services.get(name).map(|known| &**known) != service.as_ref() {
                rebuilt.push((name, service));
            }
        }
        // Remove all old addresses first: an address may move from one service to another.
        for (name, _) in &rebuilt {
            next.forget_address(name);
        }
        for (name, service) in rebuilt {
            match service {
                Some(service) => next.insert(Arc::new(service)),
                None => next.remove(name),
            }
        }
    }

    fn affected_services(&self, clusters: &OrdMap<ClusterName, Arc<RemoteCluster>>) -> Touched<'a> {
        let before = self.before;
        let now = self.now;
        let mut touched = Touched::new();
        touched.extend(before.registry.exports().changed_services(now.registry.exports()));
        touched.extend(before.registry.vips().changed_services(now.registry.vips()));
        if !Arc::ptr_eq(&before.catalog, &now.catalog) {
            touched.extend(before.catalog.services.diff(&now.catalog.services).map(key));
            touched.extend(before.catalog.traffic.diff(&now.catalog.traffic).map(key));
            touched.extend(before.catalog.subsets.diff(&now.catalog.subsets).map(key));
            touched.extend(before.catalog.consumer_traffic.diff(&now.catalog.consumer_traffic).map(key));
            self.touched_by_imports(&mut touched);
            let routes = changed_routes(&before.catalog.routes, &now.catalog.routes);
            touched
                .extend(routes.flat_map(|(_, was, is)| was.into_iter().chain(is)).flat_map(HttpRoute::parent_services));
        }
        if !Arc::ptr_eq(&before.health, &now.health) {
            match (&before.health.passed, &now.health.passed) {
                (Some(before), Some(now)) => touched.extend(before.diff(now).map(|item| &key(item).service)),
                (None, None) => {}
                _ => touched.extend(now.catalog.services.keys()),
            }
            let addresses =
                before.health.unresponsive.symmetric_difference(&now.health.unresponsive).map(std::net::SocketAddr::ip);
            let addresses: BTreeSet<IpAddr> = addresses.collect();
            touched.extend(addresses.into_iter().flat_map(|address| names_at(&self.view.local_instances, address)));
        }
        touched.extend(before.history.services.diff(&now.history.services).map(key));
        touched.extend(self.residency_before.changed_backends(self.residency));
        touched.extend(now.services_with_changed_standbys(before, self.view));
        self.touched_by_aliases(&mut touched);
        self.touched_by_steering(&mut touched);
        self.touched_by_peers(&mut touched);
        // A service embeds its remote clusters, so rebuild the services of each changed cluster.
        let rejudged = self.residency_before.changed_clusters(self.residency);
        for cluster in self.view.clusters.diff(clusters).map(key).chain(rejudged) {
            touched.extend(before.registry.exports().of_cluster(cluster).into_iter().flat_map(ClusterExports::keys));
            touched.extend(now.registry.exports().of_cluster(cluster).into_iter().flat_map(ClusterExports::keys));
        }
        touched
    }

    /// Adds the services whose aliases are among the `touched` names. An alias cannot be mapped back to its service, so
    /// every service with named clusters or aliased instances is added.
    fn touched_by_aliases(&self, touched: &mut Touched<'a>) {
        if touched.iter().any(|name| name.is_alias()) {
            let named = self.view.services.iter().filter(|(_, service)| !service.named_clusters.is_empty());
            touched.extend(named.map(|(name, _)| name).chain(self.view.aliased_services.keys()));
        }
    }

    /// Adds the services affected by a change of evacuations, trust, drains, export rules or gateways.
    fn touched_by_steering(&self, touched: &mut Touched<'a>) {
        let before = &*self.before.registry;
        let now = &*self.now.registry;
        let own = &self.now.site.cluster;
        for cluster in before.evacuated_clusters().diff(now.evacuated_clusters()).map(key) {
            touched.extend(now.exports().of_cluster(cluster).into_iter().flat_map(ClusterExports::keys));
        }
        if before.trust_in(own) != now.trust_in(own) {
            touched.extend(now.exports().iter().map(|(name, _)| name).chain(self.now.catalog.services.keys()));
        }
        // Drains, departures and export rules affect only the local cluster's exports.
        if before.exports_withheld_since(own) != now.exports_withheld_since(own)
            || !before.export_rules().ptr_eq(now.export_rules())
        {
            touched.extend(self.now.catalog.services.iter().filter(|(_, local)| local.exported).map(|(name, _)| name));
            touched.extend(now.exports().of_cluster(own).into_iter().flat_map(ClusterExports::keys));
        }
        if !self.same_nodes() {
            touched.extend(
                self.now.catalog.services.iter().filter(|(_, local)| local.options.fails_over).map(|(name, _)| name),
            );
        }
    }

    /// Adds the services whose import changed, or whose namespace appeared or vanished, in a Kubernetes cluster.
    fn touched_by_imports(&self, touched: &mut Touched<'a>) {
        let exports = self.now.registry.exports();
        match (&self.before.catalog.imports, &self.now.catalog.imports) {
            (Some(before), Some(now)) => {
                touched.extend(before.services.diff(&now.services).map(key));
                let namespaces: BTreeSet<&Label> = before.namespaces.diff(&now.namespaces).map(key).collect();
                if !namespaces.is_empty() {
                    let names = exports.iter().map(|(name, _)| name);
                    touched.extend(names.filter(|name| namespaces.contains(&name.namespace)));
                }
            }
            (None, None) => {}
            _ => touched.extend(exports.iter().map(|(name, _)| name)),
        }
    }

    /// Adds the services for which a peer's report changed.
    fn touched_by_peers(&self, touched: &mut Touched<'a>) {
        if Arc::ptr_eq(&self.before.peers, &self.now.peers) {
            return;
        }
        for item in self.before.peers.diff(&self.now.peers) {
            let (id, was, is) = match item {
                DiffItem::Add(id, is) => (id, None, Some(is)),
                DiffItem::Remove(id, was) => (id, Some(was), None),
                DiffItem::Update { old: (id, was), new: (_, is) } => (id, Some(was), Some(is)),
            };
            // Gateways that joined or left need no handling here: `affected_services` treats them as a change of their
            // cluster.
            let node = self.now.registry.nodes().get(id);
            let Some(offered) = node.and_then(|node| self.now.registry.exports().of_cluster(&node.cluster)) else {
                continue;
            };
            let reported = |peer: Option<&'a PeerHealth>| peer.filter(|peer| peer.heard_at.is_some());
            match (reported(was), reported(is)) {
                (None, None) => {}
                (Some(was), Some(is)) if was.catalog == is.catalog => {
                    let names = was.services.diff(&is.services).map(key);
                    let names = names.chain(was.instances.diff(&is.instances).map(key));
                    let names = names.chain(was.variants.diff(&is.variants).map(key));
                    let names = names.chain(was.sidecars.diff(&is.sidecars).map(key));
                    let names = names.chain(was.servers.diff(&is.servers).map(key));
                    touched.extend(names.filter(|name| offered.contains_key(*name)));
                }
                _ => touched.extend(offered.keys()),
            }
        }
    }
}

/// Returns `before` if it equals `now`, so that the allocation is kept, and otherwise `now`.
fn reuse_if_equal<T: ?Sized + PartialEq>(before: &Arc<T>, now: Arc<T>) -> Arc<T> {
    if **before == *now { before.clone() } else { now }
}
