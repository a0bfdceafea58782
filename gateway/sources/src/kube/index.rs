//! The objects of the API server, and the catalog built from them. Pure.
//!
//! Only services with a changed object or pod are joined again. Routes and policies, if there are any, are resolved
//! after each change.

mod owners;
mod problems;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use isthmus_model::catalog::{Import, Imports, LocalCatalog};
use isthmus_model::name::{Label, NamespacedName, ServiceName};
use isthmus_model::rules::http::HttpRoute;
use isthmus_model::rules::tenancy::TrustedNamespaces;
use isthmus_model::rules::{RouteKind, RouteName};
use isthmus_model::value::map::OrdMap;

use super::attachment::{Gateways, ParentGateway, attach, counted};
use super::gateways::{IngressKind, IngressRecord, IngressSharing, NamespaceLabels, Records, of_istio};
use super::imports::DIVERT_LABEL;
use super::overflow::NamespaceOverflow;
use super::route_hosts::RouteHosts;
use crate::catalog::{self, JoinedServices, PodRecord, PodRecords, ReferenceError, service_of};
use crate::check::GroupKind;
use crate::object::{FieldError, Object, ObjectKey, ObjectKind, check_name, group_kind_versions};
use crate::problem::ProblemSeverity;
use crate::shares::ObjectQuotas;

/// The subject of a watch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum WatchedResource {
    Objects(ObjectKind),
    Pods,
    Namespaces,
    /// The addresses of the federation's services.
    Imports,
    Ingress(IngressKind),
}

impl WatchedResource {
    /// Returns the `kind` of the watched objects, or `None` if gateways write them rather than users.
    pub(super) fn user_managed_kind(self) -> Option<String> {
        match self {
            Self::Objects(kind) => Some(group_kind_versions(kind).1.to_owned()),
            Self::Imports | Self::Ingress(IngressKind::Service) => None,
            Self::Pods | Self::Namespaces | Self::Ingress(_) => Some(self.to_string()),
        }
    }
}

impl fmt::Display for WatchedResource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Objects(kind) => write!(f, "{kind:?}"),
            Self::Pods => f.write_str("Pod"),
            Self::Namespaces => f.write_str("Namespace"),
            Self::Imports => f.write_str("addresses of imported Services"),
            Self::Ingress(IngressKind::Service) => f.write_str("Services of Gateways"),
            Self::Ingress(part) => write!(f, "{part:?}"),
        }
    }
}

/// A change that a watch reports.
#[derive(Debug)]
pub(super) enum IndexUpdate {
    /// An object was added or changed, or is in a new list.
    Object(ObjectKey, Box<ParsedObject>),
    Pod(PodName, PodRecord),
    /// A namespace with its labels.
    Namespace(Label, BTreeMap<String, String>),
    Import(ServiceName, Import),
    /// An object of the ingress; `None` if it is gone.
    Ingress(IngressKind, NamespacedName, Option<IngressRecord>),
    ObjectGone(ObjectKey),
    PodGone(PodName),
    NamespaceGone(Label),
    ImportGone(ServiceName),
    /// A list begins. Objects that it does not contain are removed when it ends.
    ListBegins(WatchedResource),
    ListEnds(WatchedResource),
    /// The watch failed and is retried (`Some`), or has recovered (`None`).
    Failed(WatchedResource, Option<String>),
    /// The definition of a kind that is needed, or was in use, exists or is missing.
    Definition {
        kind: GroupKind,
        is_served: bool,
    },
    /// Warnings about labels and annotations on the watched objects that have no effect.
    MetadataWarnings(WatchedResource, BTreeSet<String>),
}

pub(super) type PodName = (Label, String);

pub(super) type IndexedRoutes = OrdMap<RouteName, Arc<HttpRoute>>;

/// The result of parsing an object.
#[derive(Debug)]
pub(super) struct ParsedObject {
    pub(super) object: Result<Object, FieldError>,
    pub(super) warnings: Vec<FieldError>,
    /// The gateways that a route references.
    pub(super) parents: Vec<ParentGateway>,
    /// The fallback that applies if the object is invalid and was never valid.
    pub(super) stand_in: Option<Object>,
}

impl ParsedObject {
    pub(super) fn from_parser(read: impl FnOnce(&mut Vec<FieldError>) -> Result<Object, FieldError>) -> Self {
        let mut warnings = Vec::new();
        Self { object: read(&mut warnings), warnings, parents: Vec::new(), stand_in: None }
    }
}

/// An object of the API server.
#[derive(Debug, Default)]
struct IndexedObject {
    /// The last valid version, if there was one.
    object: Option<Arc<Object>>,
    /// Whether there was one. Otherwise `object` is the fallback for the current version.
    was_valid: bool,
    /// The errors and warnings of the current version.
    diagnostics: Vec<(ProblemSeverity, FieldError)>,
    /// The gateways that a route references.
    parents: Vec<ParentGateway>,
}

/// The objects and pods, and the catalog built from them.
#[derive(Debug, Default)]
pub(super) struct KubeIndex {
    trusted: TrustedNamespaces,
    objects: BTreeMap<ObjectKey, IndexedObject>,
    services: JoinedServices,
    pods: PodRecords,
    /// The kinds that are being listed, each with the objects or pods listed so far.
    listing: BTreeMap<WatchedResource, BTreeSet<(Label, String)>>,
    imports: Imports,
    namespaces: NamespaceLabels,
    ingress: Records,
    route_hosts: RouteHosts,
    /// Whether a route, gateway, external host or policy changed.
    rules_changed: bool,
    /// Whether a pod changed while the catalog lists the owners of addresses.
    owners_changed: bool,
    /// Whether a service of the catalog has instances with host names.
    has_host_names: bool,
    failures: BTreeMap<WatchedResource, String>,
    missing_definitions: BTreeSet<GroupKind>,
    metadata_warnings: BTreeMap<WatchedResource, BTreeSet<String>>,
    /// The number of objects per namespace, including ingress objects.
    shares: ObjectQuotas,
    pod_shares: ObjectQuotas,
    overflow: NamespaceOverflow,
    catalog: Arc<LocalCatalog>,
    rule_errors: Vec<ReferenceError>,
}

impl KubeIndex {
    pub(super) fn new(trusted: TrustedNamespaces) -> Self {
        Self { trusted, ..Self::default() }
    }

    /// Sets whether Gateways share one address or get separate addresses.
    pub(super) fn with_sharing(mut self, sharing: Option<IngressSharing>) -> Self {
        self.ingress.sharing = sharing;
        self
    }

    /// Restores which namespace owns each route host from the catalog of the previous run.
    pub(super) fn with_previous_catalog(self, before: &LocalCatalog) -> Self {
        Self { route_hosts: RouteHosts::from_routes(&before.routes), ..self }
    }

    pub(super) fn apply(&mut self, change: IndexUpdate) {
        match change {
            IndexUpdate::Object(key, reading) => self.set_object(key, *reading),
            IndexUpdate::ObjectGone(key) => self.remove(&key),
            IndexUpdate::Pod(name, pod) => {
                if !self.pods.contains_key(&name) && !self.pod_shares.try_add(&name.0, false) {
                    self.overflow.record_dropped(&name.0, WatchedResource::Pods);
                    return;
                }
                if let Some(listed) = self.listing.get_mut(&WatchedResource::Pods) {
                    listed.insert(name.clone());
                }
                if self.pods.get(&name) != Some(&pod) {
                    self.pods.insert(name.clone(), pod);
                    self.touch_pod(&name);
                }
            }
            IndexUpdate::PodGone(name) => {
                if self.pods.remove(&name).is_some() {
                    self.pod_shares.remove(&name.0, false);
                    self.touch_pod(&name);
                }
            }
            IndexUpdate::Namespace(name, labels) => self.set_namespace(name, labels),
            IndexUpdate::NamespaceGone(name) => {
                self.services.set_namespace_labels(&name, None);
                self.imports.namespaces.remove(&name);
                self.imports.divertible.remove(&name);
                self.namespaces.remove(&name);
                // Watches are not ordered: remaining objects may belong to a new namespace of the same name.
                if !self.shares.has_objects_in(&name) && !self.pod_shares.has_objects_in(&name) {
                    self.rules_changed |= self.overflow.forget(&name);
                }
            }
            IndexUpdate::Import(name, import) => {
                if let Some(listed) = self.listing.get_mut(&WatchedResource::Imports) {
                    listed.insert((name.namespace.clone(), name.name.to_string()));
                }
                if self.imports.services.get(&name).is_none_or(|known| **known != import) {
                    self.imports.services.insert(name, Arc::new(import));
                }
            }
            IndexUpdate::ImportGone(name) => drop(self.imports.services.remove(&name)),
            IndexUpdate::Ingress(part, name, record) => self.set_ingress((part, name), record),
            IndexUpdate::ListBegins(watched) => {
                self.listing.insert(watched, BTreeSet::new());
                self.overflow.begin_list(watched);
            }
            IndexUpdate::ListEnds(watched) => {
                self.forget_unlisted(watched);
                self.rules_changed |= self.overflow.end_list(watched);
            }
            IndexUpdate::MetadataWarnings(watched, found) => drop(self.metadata_warnings.insert(watched, found)),
            IndexUpdate::Definition { kind, is_served: true } => drop(self.missing_definitions.remove(&kind)),
            IndexUpdate::Definition { kind, is_served: false } => drop(self.missing_definitions.insert(kind)),
            IndexUpdate::Failed(watched, Some(reason)) => drop(self.failures.insert(watched, reason)),
            IndexUpdate::Failed(watched, None) => drop(self.failures.remove(&watched)),
        }
    }

    fn set_namespace(&mut self, name: Label, labels: BTreeMap<String, String>) {
        if let Some(listed) = self.listing.get_mut(&WatchedResource::Namespaces) {
            listed.insert((name.clone(), String::new()));
        }
        self.services.set_namespace_labels(&name, Some(&labels));
        self.imports.namespaces.insert(name.clone(), ());
        if labels.get(DIVERT_LABEL).is_some_and(|value| value == "enabled") {
            self.imports.divertible.insert(name.clone());
        } else {
            self.imports.divertible.remove(&name);
        }
        self.rules_changed |= self.namespaces.get(&name) != Some(&labels);
        self.namespaces.insert(name, labels);
    }

    /// Stores or removes an object of the ingress.
    fn set_ingress(&mut self, key: (IngressKind, NamespacedName), record: Option<IngressRecord>) {
        let watched = WatchedResource::Ingress(key.0);
        let NamespacedName { namespace, name } = key.1.clone();
        let known = self.ingress.all.get(&key);
        self.rules_changed |= known != record.as_ref();
        match (known.is_some(), record) {
            (false, None) => {}
            (true, None) => {
                self.ingress.all.remove(&key);
                self.shares.remove(&namespace, false);
            }
            (false, Some(_)) if !self.shares.try_add(&namespace, false) => {
                self.overflow.record_dropped(&namespace, watched);
            }
            (_, Some(record)) => {
                self.ingress.all.insert(key, record);
                if let Some(listed) = self.listing.get_mut(&watched) {
                    listed.insert((namespace, name));
                }
            }
        }
    }

    /// Stores an object's current version. If it is invalid, the last valid version stays in use.
    fn set_object(&mut self, key: ObjectKey, ParsedObject { object, warnings, parents, stand_in }: ParsedObject) {
        if !self.objects.contains_key(&key) && !self.shares.try_add(&key.namespace, key.kind.is_policy()) {
            self.rules_changed |= self.overflow.record_dropped(&key.namespace, WatchedResource::Objects(key.kind));
            return;
        }
        if let Some(listed) = self.listing.get_mut(&WatchedResource::Objects(key.kind)) {
            listed.insert((key.namespace.clone(), key.name.clone()));
        }
        let known = self.objects.entry(key.clone()).or_default();
        let mut remarks: Vec<_> = warnings.into_iter().map(|warning| (warning.severity(), warning)).collect();
        // While the last valid version stays in use, keep its parent gateways: its backends were not checked for the
        // new parents.
        let parents = if object.is_err() && known.was_valid { known.parents.clone() } else { parents };
        known.was_valid |= object.is_ok();
        let next = match object {
            Ok(object) => Some(Arc::new(object)),
            Err(error) => {
                remarks.push((ProblemSeverity::Error, error));
                // Sidecars refuse an update that has a policy with an invalid name.
                let is_named = check_name(key.kind, &key.name).is_ok();
                known.object.clone().filter(|_| known.was_valid).or_else(|| stand_in.filter(|_| is_named).map(Arc::new))
            }
        };
        known.diagnostics = remarks;
        self.rules_changed |= known.parents != parents;
        known.parents = parents;
        if known.object != next {
            let before = std::mem::replace(&mut known.object, next.clone());
            self.mark_changed(&key, [before, next]);
        }
    }

    fn remove(&mut self, key: &ObjectKey) {
        if let Some(known) = self.objects.remove(key) {
            self.shares.remove(&key.namespace, key.kind.is_policy());
            self.mark_changed(key, [known.object, None]);
        }
    }

    /// Marks the services and rules that must be joined again after an object changed.
    fn mark_changed(&mut self, key: &ObjectKey, versions: [Option<Arc<Object>>; 2]) {
        self.services.mark_changed(key, versions.each_ref().map(Option::as_deref));
        self.rules_changed |= !key.kind.is_of_service() || key.kind == ObjectKind::WorkloadEntry;
    }

    /// Marks each service that has an endpoint on a changed pod.
    fn touch_pod(&mut self, (namespace, name): &PodName) {
        self.rules_changed |= self.has_rules();
        self.owners_changed |= self.has_host_names;
        let first = ObjectKey { kind: ObjectKind::EndpointSlice, namespace: namespace.clone(), name: String::new() };
        let slices = self
            .objects
            .range(first..)
            .take_while(|(key, _)| key.kind == ObjectKind::EndpointSlice && key.namespace == *namespace);
        let services = slices.filter_map(|(key, known)| match known.object.as_deref() {
            Some(object @ Object::EndpointSlice(slice)) => {
                let mentions = slice.instances.iter().any(|instance| instance.pod.as_ref() == Some(name));
                service_of(key, object).filter(|_| mentions)
            }
            _ => None,
        });
        self.services.touch_all(services);
    }

    fn forget_unlisted(&mut self, watched: WatchedResource) {
        let Some(listed) = self.listing.remove(&watched) else { return };
        match watched {
            WatchedResource::Objects(kind) => {
                let of_kind = self.objects.keys().filter(|key| key.kind == kind);
                let is_gone = |key: &&ObjectKey| !listed.contains(&(key.namespace.clone(), key.name.clone()));
                for key in of_kind.filter(is_gone).cloned().collect::<Vec<_>>() {
                    self.remove(&key);
                }
            }
            WatchedResource::Pods => {
                for name in self.pods.keys().filter(|name| !listed.contains(*name)).cloned().collect::<Vec<_>>() {
                    self.apply(IndexUpdate::PodGone(name));
                }
            }
            WatchedResource::Namespaces => {
                let is_listed = |name: &Label| listed.contains(&(name.clone(), String::new()));
                for name in self.namespaces.keys().filter(|name| !is_listed(name)).cloned().collect::<Vec<_>>() {
                    self.apply(IndexUpdate::NamespaceGone(name));
                }
            }
            WatchedResource::Ingress(part) => {
                let is_listed = |name: &NamespacedName| listed.contains(&(name.namespace.clone(), name.name.clone()));
                let gone = self.ingress.all.keys().filter(|(of, name)| *of == part && !is_listed(name));
                gone.cloned().collect::<Vec<_>>().into_iter().for_each(|key| self.set_ingress(key, None));
                self.rules_changed = true;
            }
            WatchedResource::Imports => {
                let is_listed = |name: &ServiceName| listed.contains(&(name.namespace.clone(), name.name.to_string()));
                let kept = self.imports.services.iter().filter(|(name, _)| is_listed(name));
                self.imports.services = kept.map(|(name, import)| (name.clone(), import.clone())).collect();
            }
        }
    }

    /// Returns the current catalog, as the same `Arc` while nothing changes.
    pub(super) fn catalog(&mut self) -> Arc<LocalCatalog> {
        let has_imports = self.catalog.imports.as_ref() == Some(&self.imports);
        if !self.services.has_changed() && !self.rules_changed && !self.owners_changed && has_imports {
            return self.catalog.clone();
        }
        let mut next = LocalCatalog { imports: Some(self.imports.clone()), ..LocalCatalog::clone(&self.catalog) };
        self.services.rebuild_changed_services(&mut next.services, &self.pods, &self.trusted, |key| {
            let (key, known) = self.objects.get_key_value(key)?;
            Some((key, known.object.as_deref()?))
        });
        self.update_address_owners(&mut next);
        // Policies and routes refer to services, so they are also resolved again when services change.
        if self.has_rules() || self.rules_changed {
            let mut errors = Vec::new();
            let objects = self.objects.iter().filter_map(|(key, known)| Some((key, known.object.as_deref()?)));
            let gateways: Vec<_> = self.ingress.names().collect();
            catalog::add_rules(
                &mut next,
                objects.clone(),
                &self.pods,
                Some(&self.namespaces),
                &gateways,
                &self.trusted,
                &mut errors,
            );
            next.authorizations.extend(self.overflow.deny_all_policies(&gateways));
            errors.extend(self.route_hosts.resolve_conflicts(&mut next.routes, &self.trusted));
            (next.gateways, next.routes) = self.attach_routes(&next.routes);
            next.ingress_services = self.ingress.services();
            next.is_ingress_shared = self.ingress.sharing() != IngressSharing::Separate;
            errors.extend(self.host_conflicts(&next.gateways));
            catalog::resolve_routes(&mut next, objects, &self.trusted, &mut errors);
            self.rule_errors = errors;
            self.rules_changed = false;
        }
        if *self.catalog != next {
            self.catalog = Arc::new(next);
        }
        self.catalog.clone()
    }

    fn has_rules(&self) -> bool {
        self.objects.keys().next_back().is_some_and(|last| !last.kind.is_of_service())
    }

    /// Returns the gateways, and the routes with the hosts and schemes of the listeners that they are attached to.
    fn attach_routes(&self, routes: &IndexedRoutes) -> (Gateways, IndexedRoutes) {
        let asking = || {
            routes.iter().filter_map(|(name, route)| {
                let parents = self.objects.get(&ObjectKey::of_route(name))?.parents.as_slice();
                // Skip VirtualServices for egress gateways: sidecars apply those rules themselves.
                let is_for_gateways = name.kind != RouteKind::Virtual || route.names_gateways;
                (is_for_gateways && !parents.is_empty()).then_some((name, &**route, parents))
            })
        };
        let mut attached = routes.clone();
        let gateways = self.all_gateways();
        for (name, route, parents) in asking() {
            let all = attach(name, route, parents, &gateways);
            attached.extend(all.into_iter().map(|(name, route)| (name, Arc::new(route))));
        }
        (counted(&gateways, asking()), attached)
    }

    /// Returns the gateways of both the Gateway API and Istio.
    fn all_gateways(&self) -> Gateways {
        let grants = self.objects.iter().filter_map(|(key, known)| match known.object.as_deref() {
            Some(Object::ReferenceGrant(grant)) => Some((&key.namespace, grant)),
            _ => None,
        });
        let grants: Vec<_> = grants.collect();
        let of_istio = self.objects.iter().filter_map(|(key, known)| match known.object.as_deref() {
            Some(Object::IstioGateway(gateway)) => Some((of_istio(&key.namespace, &key.name), gateway.clone())),
            _ => None,
        });
        self.ingress.gateways(of_istio, &self.namespaces, &grants, &self.trusted, &self.catalog.gateways)
    }

    /// Reports hosts of Istio Gateways that belong to other gateways. The Gateway API reports this in each listener's
    /// status instead.
    fn host_conflicts(&self, gateways: &Gateways) -> Vec<ReferenceError> {
        let of_istio = self.objects.iter().filter_map(|(key, known)| match known.object.as_deref() {
            Some(Object::IstioGateway(gateway)) => {
                Some((key, gateway, gateways.get(&of_istio(&key.namespace, &key.name))?))
            }
            _ => None,
        });
        let disputes = of_istio.flat_map(|(key, written, served)| {
            let both = written.listeners.iter().zip(&served.listeners).filter(|(written, _)| written.protocol.is_ok());
            both.filter_map(|(_, served)| {
                let reason = format!("{}: {}", served.name, served.protocol.as_ref().err()?);
                Some(ReferenceError::new(key.clone(), reason))
            })
        });
        disputes.collect()
    }

    /// Returns the ConfigMaps that BackendTLSPolicies name, and the Secrets that WasmPlugins name.
    pub(super) fn referenced_objects(&self) -> BTreeSet<ObjectKey> {
        let named = self.objects.iter().flat_map(|(key, known)| {
            let (kind, names) = match known.object.as_deref() {
                Some(Object::BackendTlsPolicy(policy)) => (ObjectKind::ConfigMap, policy.authorities.as_slice()),
                Some(Object::WasmPlugin(plugin)) => (ObjectKind::Secret, plugin.pull_secret.as_slice()),
                _ => (key.kind, &[][..]),
            };
            names.iter().map(move |name| ObjectKey { kind, namespace: key.namespace.clone(), name: name.clone() })
        });
        named.collect()
    }

    /// Whether a watch has failed and not yet recovered.
    pub(super) fn is_failing(&self, watched: WatchedResource) -> bool {
        self.failures.contains_key(&watched)
    }
}

#[cfg(test)]
mod tests;
