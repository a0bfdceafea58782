//! The Kubernetes API as a source: the same objects as in manifests, read by the same parsers.
//!
//! `watch` watches each kind, `index` stores and joins the objects, and this file publishes the result. The service
//! account and the sidecar's port, which manifests give as EndpointSlice annotations, come from the pods here; the port
//! is in the label `isthmus.dev/sidecar`.

mod attachment;
mod definitions;
pub(crate) mod gateways;
mod imports;
mod index;
mod metadata;
mod named;
mod overflow;
mod route_hosts;
mod survey;
mod watch;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

pub use attachment::{Detached, detached};
pub use definitions::{MCS_GROUP, MCS_KINDS};
use gateways::IngressKind;
pub use gateways::{
    CLAIMS_ANNOTATION, CONTROLLER, HOSTNAME_CONFLICT, INGRESS, INVALID_PARAMETERS, ISTIO_ONLY, IngressSharing,
    PROTOCOL_CONFLICT, SERVES_ANNOTATION, SHARED_SERVICE, closed_reason, listener_claims, name_in_istio, of_istio,
    of_set,
};
pub use imports::{
    ALIAS_CLUSTER_LABEL, ALIAS_HOST_LABEL, ALIAS_OF_LABEL, GATEWAY_NAMESPACE, IMPORT_NAME_LABEL, IMPORT_NAMESPACE_LABEL,
};
use index::{IndexUpdate, KubeIndex, WatchedResource};
use isthmus_kubeconfig::KubeCluster;
use isthmus_model::catalog::LocalCatalog;
use isthmus_model::name::NamespacedName;
use isthmus_model::rules::ingress::{CaBundleRef, IngressGateway};
use isthmus_model::rules::traffic::TrafficPolicy;
use isthmus_model::value::freshness::CatalogFreshness;
use kube::Client;
pub use survey::{ClusterSurvey, Remark};
use tokio::sync::{mpsc, watch as channel};
use tokio::time::{interval, sleep, timeout};
use tokio_util::sync::CancellationToken;
use watch::{CHANGES_MAX, CUSTOM, KubeWatcher, READ_WITHIN};
pub use watch::{Pauses, SIDECAR_LABEL};

use crate::catalog::{is_limited, is_processed, needs_grant};
use crate::object::ObjectKey;
use crate::object::{ObjectKind, ReadOptions};
use crate::saved::FallbackCatalog;
use crate::scan::Scan;
use crate::source::{ObjectSource, SourceError, SourceState};

/// The time for which changes are batched before the catalog is built: a rollout changes many objects at once.
const GATHER_INTERVAL: Duration = Duration::from_millis(20);
/// The time that a starting gateway waits for the initial lists before it uses the saved catalog.
const LIST_WITHIN: Duration = Duration::from_secs(10);
/// The interval at which a changed catalog is saved.
const SAVE_EVERY: Duration = Duration::from_secs(60);

impl ObjectSource {
    /// Watches the API server of the surrounding cluster, or of the current context of `KUBECONFIG`. Returns once every
    /// kind has been listed, because an incomplete catalog would withdraw exports. If that takes longer than 10
    /// seconds, and the last run saved a catalog with services in `file`, returns with that catalog.
    ///
    /// # Errors
    /// [`SourceError::Cluster`] if there is no usable cluster configuration.
    pub async fn kubernetes(options: ReadOptions, file: PathBuf) -> Result<Self, SourceError> {
        let unusable = |error| SourceError::Cluster(format!("{error:#}"));
        let cluster = KubeCluster::for_controller(READ_WITHIN).map_err(unusable)?;
        tracing::info!(server = %cluster.url(), "reading services from the Kubernetes API");
        let client = cluster.client().await.map_err(unusable)?;
        let stop = CancellationToken::new();
        // Also stops the watches if this future is dropped while it waits.
        let guard = stop.clone().drop_guard();
        let fallback = FallbackCatalog::load(file);
        let before = fallback.catalog.borrow().clone();
        // Only a gateway that the chart has installed serves Gateway objects.
        let is_installed = options.has_gateways;
        let mut following = Following::start(client, options, &before, &stop);
        if is_installed {
            tokio::spawn(
                stop.clone().run_until_cancelled_owned(following.watcher.clone().check_installed_definitions()),
            );
        }
        let first = following.first(before).await;
        let (publisher, state) = channel::channel(Arc::new(SourceState::first(first)));
        tokio::spawn(stop.run_until_cancelled_owned(following.publish(fallback.clone(), publisher)));
        Ok(Self::new(state, Some(fallback), guard))
    }
}

/// Whether objects of this kind contributed to a catalog.
fn has_any(catalog: &LocalCatalog, kind: ObjectKind) -> bool {
    match kind {
        ObjectKind::ServiceExport => catalog.services.values().any(|service| service.exported),
        ObjectKind::GrpcRoute
        | ObjectKind::HttpRoute
        | ObjectKind::TlsRoute
        | ObjectKind::TcpRoute
        | ObjectKind::VirtualService => catalog.routes.keys().any(|name| Some(name.kind) == kind.route()),
        ObjectKind::ReferenceGrant => {
            catalog.routes.iter().any(|(name, route)| needs_grant(name, route))
                || catalog.gateways.iter().any(|(name, gateway)| has_foreign_objects(name, gateway))
        }
        ObjectKind::DestinationRule => {
            !catalog.subsets.is_empty()
                || !catalog.consumer_traffic.is_empty()
                || catalog.traffic.values().any(|policy| !names_server(policy))
                || catalog.outside.values().flat_map(|entry| &entry.ports).any(|port| port.tls.is_some())
        }
        ObjectKind::IstioGateway => catalog.gateways.keys().any(|name| name_in_istio(name).is_some()),
        ObjectKind::BackendTrafficPolicy => catalog.routes.values().any(|route| is_limited(route)),
        ObjectKind::ExtensionPolicy => catalog.routes.values().any(|route| is_processed(route)),
        ObjectKind::BackendTlsPolicy | ObjectKind::ConfigMap => {
            catalog.traffic.values().any(|policy| names_server(policy))
        }
        ObjectKind::ServiceEntry => !catalog.outside.is_empty(),
        ObjectKind::Sidecar => !catalog.egress.is_empty(),
        // The catalog does not show them. Their instances come back when the kind is served again.
        ObjectKind::WorkloadEntry => false,
        ObjectKind::AuthorizationPolicy | ObjectKind::PeerAuthentication => !catalog.authorizations.is_empty(),
        ObjectKind::RequestAuthentication => !catalog.authentications.is_empty(),
        ObjectKind::Telemetry => !catalog.telemetry.is_empty(),
        ObjectKind::WasmPlugin | ObjectKind::Secret => !catalog.plugins.is_empty(),
        ObjectKind::Service | ObjectKind::Endpoints | ObjectKind::EndpointSlice | ObjectKind::Namespace => {
            !catalog.services.is_empty()
        }
    }
}

/// Whether a gateway uses certificates of another namespace, and so needs a ReferenceGrant.
fn has_foreign_objects(name: &NamespacedName, gateway: &IngressGateway) -> bool {
    gateway.listeners.iter().any(|listener| {
        let authorities = listener.clients.iter().flat_map(|clients| &clients.authorities).map(CaBundleRef::name);
        listener.secrets.iter().chain(authorities).any(|object| object.namespace != name.namespace)
    })
}

/// Whether a policy comes from a BackendTLSPolicy, which always sets a server name. Few DestinationRules do.
fn names_server(policy: &TrafficPolicy) -> bool {
    let names = |policy: &TrafficPolicy| policy.tls.as_ref().is_some_and(|tls| tls.server_name.is_some());
    names(policy) || policy.ports.values().any(|port| names(port))
}

/// The index and the channel that delivers its changes.
struct Following {
    index: KubeIndex,
    watcher: KubeWatcher,
    changed: mpsc::Receiver<IndexUpdate>,
    /// The kinds that have not been listed yet.
    awaited: BTreeSet<WatchedResource>,
    /// The ConfigMaps and Secrets to read, once the objects that name them have been listed.
    named: channel::Sender<Option<BTreeSet<ObjectKey>>>,
    /// The start of the present outage of the API, if it began after the first lists.
    disconnected_at: Option<SystemTime>,
}

impl Following {
    /// Starts the watches, which run until `stop`. The kinds that `before` has are expected to be served.
    fn start(client: Client, options: ReadOptions, before: &LocalCatalog, stop: &CancellationToken) -> Self {
        let (changes, changed) = mpsc::channel(CHANGES_MAX);
        let index = KubeIndex::new(options.trusted.clone())
            .with_sharing(options.ingress_services)
            .with_previous_catalog(before);
        let watcher = KubeWatcher { client, options, changes };
        for kind in CUSTOM {
            let watching = watcher.clone().watch_custom_kind(kind, has_any(before, kind));
            tokio::spawn(stop.clone().run_until_cancelled_owned(watching));
        }
        for part in IngressKind::ALL {
            let is_of_part = |gateway: &IngressGateway| gateway.parent.is_some() == (part == IngressKind::ListenerSet);
            let mut own = before.gateways.iter().filter(|(name, _)| name_in_istio(name).is_none());
            let watching = watcher.clone().watch_ingress_kind(part, own.any(|(_, gateway)| is_of_part(gateway)));
            tokio::spawn(stop.clone().run_until_cancelled_owned(watching));
        }
        tokio::spawn(stop.clone().run_until_cancelled_owned(watcher.clone().watch_services()));
        tokio::spawn(stop.clone().run_until_cancelled_owned(watcher.clone().watch_slices()));
        tokio::spawn(stop.clone().run_until_cancelled_owned(watcher.clone().namespaces()));
        tokio::spawn(stop.clone().run_until_cancelled_owned(watcher.clone().imports()));
        tokio::spawn(stop.clone().run_until_cancelled_owned(watcher.clone().watch_pods()));
        let (named, wanted) = channel::channel(None);
        tokio::spawn(stop.clone().run_until_cancelled_owned(watcher.clone().named(wanted)));
        let others = [ObjectKind::Service, ObjectKind::EndpointSlice, ObjectKind::ConfigMap];
        let objects = CUSTOM.into_iter().chain(others).map(WatchedResource::Objects);
        let awaited = objects
            .chain([WatchedResource::Pods, WatchedResource::Namespaces, WatchedResource::Imports])
            .chain(IngressKind::ALL.map(WatchedResource::Ingress))
            .collect();
        Self { index, watcher, changed, awaited, named, disconnected_at: None }
    }

    /// Returns the initial state from the API server. After [`LIST_WITHIN`], returns the saved catalog `before`
    /// instead, unless it has no services: then the wait continues.
    async fn first(&mut self, before: Arc<LocalCatalog>) -> Scan {
        if timeout(LIST_WITHIN, self.list()).await.is_err() {
            if !before.services.is_empty() {
                tracing::warn!("the Kubernetes API does not answer: the services of the last run are used");
                return Scan { catalog: before, problems: self.index.problems(), files: 0, is_stale: true };
            }
            self.list().await;
        }
        self.scan()
    }

    /// Applies changes until every kind has been listed.
    async fn list(&mut self) {
        while !self.awaited.is_empty()
            && let Some(change) = self.changed.recv().await
        {
            self.apply_update(change);
        }
    }

    fn apply_update(&mut self, change: IndexUpdate) {
        match &change {
            IndexUpdate::ListEnds(watched) => drop(self.awaited.remove(watched)),
            IndexUpdate::Failed(watched, Some(reason))
                if self.awaited.contains(watched) && !self.index.is_failing(*watched) =>
            {
                tracing::warn!(%watched, reason, "waiting for the Kubernetes API to list a kind; check its address and this account's rights");
            }
            _ => {}
        }
        let naming = [ObjectKind::BackendTlsPolicy, ObjectKind::WasmPlugin];
        let may_name = match &change {
            IndexUpdate::Object(ObjectKey { kind, .. }, _)
            | IndexUpdate::ObjectGone(ObjectKey { kind, .. })
            | IndexUpdate::ListEnds(WatchedResource::Objects(kind)) => naming.contains(kind),
            _ => false,
        };
        self.index.apply(change);
        if may_name && !naming.iter().any(|kind| self.awaited.contains(&WatchedResource::Objects(*kind))) {
            let wanted = Some(self.index.referenced_objects());
            self.named.send_if_modified(|known| std::mem::replace(known, wanted.clone()) != wanted);
        }
    }

    /// Applies the next change and any that follow immediately. Returns `false` if the channel is closed.
    async fn gather(&mut self) -> bool {
        let Some(change) = self.changed.recv().await else { return false };
        self.apply_update(change);
        sleep(GATHER_INTERVAL).await;
        while let Ok(change) = self.changed.try_recv() {
            self.apply_update(change);
        }
        true
    }

    /// Publishes the catalog whenever it changes. The saved catalog stays until every kind has been listed.
    async fn publish(mut self, fallback: FallbackCatalog, publisher: channel::Sender<Arc<SourceState>>) {
        let mut save = interval(SAVE_EVERY);
        let mut copies = fallback.catalog.subscribe();
        loop {
            let is_listed = self.awaited.is_empty();
            let catalog = if is_listed { self.listed_catalog() } else { copies.borrow_and_update().clone() };
            if is_listed && copies.borrow().freshness.is_saved() {
                // Free the memory of the copy.
                fallback.catalog.send_replace(Arc::default());
            }
            let is_stale = !is_listed || !catalog.freshness.is_current();
            if is_stale != publisher.borrow().stale_since.is_some() {
                // A gateway that crashes during an outage of the API then starts with all that it knew.
                save.reset_immediately();
            }
            let scan = Scan { catalog: catalog.clone(), problems: self.index.problems(), files: 0, is_stale };
            SourceState::publish(&publisher, scan);
            tokio::select! {
                gathered = self.gather() => if !gathered { return },
                _ = copies.changed(), if !is_listed => {}
                _ = save.tick() => fallback.save(catalog).await,
            }
        }
    }

    /// Returns the catalog of the listed objects. It is marked while a watch of the instances fails.
    fn listed_catalog(&mut self) -> Arc<LocalCatalog> {
        let catalog = self.index.catalog();
        let instances = [
            WatchedResource::Objects(ObjectKind::Service),
            WatchedResource::Objects(ObjectKind::EndpointSlice),
            WatchedResource::Pods,
        ];
        if !instances.into_iter().any(|watched| self.index.is_failing(watched)) {
            self.disconnected_at = None;
            return catalog;
        }
        let at = *self.disconnected_at.get_or_insert_with(SystemTime::now);
        let freshness = CatalogFreshness::DisconnectedAt(at.into());
        Arc::new(LocalCatalog { freshness, ..LocalCatalog::clone(&catalog) })
    }

    fn scan(&mut self) -> Scan {
        Scan { catalog: self.index.catalog(), problems: self.index.problems(), files: 0, is_stale: false }
    }
}

#[cfg(test)]
mod tests {
    use isthmus_model::rules::http::{HttpRoute, Match, RouteAction, RouteBackend, RouteRule};

    use super::*;

    /// A starting gateway applies no changes while it waits for an expected kind that the API server does not serve.
    #[test]
    fn reference_grants_are_expected_only_for_backends_of_other_namespaces() {
        for (service, expected) in [("shop/reviews", false), ("books/reviews", true)] {
            let backend = RouteBackend::new(service.parse().expect("valid"), 9080, 1);
            let rule =
                RouteRule::new(vec![Match::default()], RouteAction::Forward(vec![backend, RouteBackend::invalid(1)]));
            let route = HttpRoute { rules: Arc::from([rule]), ..HttpRoute::default() };
            let name = "HTTPRoute shop/canary".to_owned().try_into().expect("valid");
            let routes = [(name, Arc::new(route))].into_iter().collect();
            let catalog = LocalCatalog { routes, ..LocalCatalog::default() };
            assert!(has_any(&catalog, ObjectKind::HttpRoute) && !has_any(&catalog, ObjectKind::GrpcRoute));
            assert_eq!(has_any(&catalog, ObjectKind::ReferenceGrant), expected, "{service}");
        }
    }
}
