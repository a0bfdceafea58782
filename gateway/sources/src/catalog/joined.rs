//! The services of a catalog. When objects change, only the services that they belong to are joined again.

use std::collections::{BTreeMap, BTreeSet};

use isthmus_model::name::{Label, ServiceName};
use isthmus_model::rules::tenancy::{ROOT_NAMESPACES, TrustedNamespaces, is_root};
use isthmus_model::service::LocalService;
use isthmus_model::service::selection::Labels;
use isthmus_model::value::map::OrdMap;

use super::service::ServiceObjects;
use super::{PodRecords, ReferenceError, service_of};
use crate::object::{ExportMode, Object, ObjectKey, ObjectKind};

/// The names of each service's EndpointSlices, each service's errors, and the set of changed services.
#[derive(Debug, Default)]
pub(crate) struct JoinedServices {
    /// The EndpointSlices of each service by name.
    slices: BTreeSet<(ServiceName, String)>,
    /// The WorkloadEntries and PeerAuthentications, which may concern any Service of their namespace, and the Services.
    shared: BTreeSet<ObjectKey>,
    services: BTreeSet<ServiceName>,
    /// The namespaces that export Services by a label.
    export_modes: BTreeMap<Label, ExportMode>,
    /// Services to join again.
    changed: BTreeSet<ServiceName>,
    errors: BTreeMap<ServiceName, Vec<ReferenceError>>,
}

impl JoinedServices {
    /// Records that an object changed. `versions` holds the old version, then the new one.
    pub(crate) fn mark_changed(&mut self, key: &ObjectKey, versions: [Option<&Object>; 2]) {
        let [before, now] = versions.map(|object| service_of(key, object?));
        if key.kind == ObjectKind::EndpointSlice {
            if let Some(service) = &before {
                self.slices.remove(&(service.clone(), key.name.clone()));
            }
            self.slices.extend(now.iter().map(|service| (service.clone(), key.name.clone())));
        }
        if key.kind == ObjectKind::Service {
            if let Some(service) = &before {
                self.services.remove(service);
            }
            self.services.extend(now.clone());
        }
        if matches!(key.kind, ObjectKind::WorkloadEntry | ObjectKind::PeerAuthentication) {
            self.shared.remove(key);
            self.shared.extend(versions[1].map(|_| key.clone()));
            let is_for_all = key.kind == ObjectKind::PeerAuthentication && is_root(&key.namespace);
            let concerned = self.services.iter().filter(|service| is_for_all || service.namespace == key.namespace);
            self.changed.extend(concerned.cloned());
        }
        if key.kind == ObjectKind::Namespace {
            let labels = if let Some(Object::Namespace(labels)) = versions[1] { Some(labels) } else { None };
            self.set_namespace_labels(&key.namespace, labels);
        }
        self.changed.extend(before.into_iter().chain(now));
    }

    /// Records the labels of a namespace; `None` if it is gone.
    pub(crate) fn set_namespace_labels(&mut self, namespace: &Label, labels: Option<&Labels>) {
        let now = labels.and_then(|labels| ExportMode::from_labels(labels).ok()?);
        let before = match now {
            Some(now) => self.export_modes.insert(namespace.clone(), now),
            None => self.export_modes.remove(namespace),
        };
        if before != now {
            self.changed.extend(self.services.iter().filter(|service| service.namespace == *namespace).cloned());
        }
    }

    /// Marks services whose pods changed.
    pub(crate) fn touch_all(&mut self, services: impl Iterator<Item = ServiceName>) {
        self.changed.extend(services);
    }

    /// Whether any service needs to be joined again.
    pub(crate) fn has_changed(&self) -> bool {
        !self.changed.is_empty()
    }

    /// Joins the changed services again, looking up their objects with `find`. Only `pods` confirm the addresses of
    /// untrusted namespaces.
    pub(crate) fn rebuild_changed_services<'a>(
        &mut self,
        services: &mut OrdMap<ServiceName, LocalService>,
        pods: &PodRecords,
        trusted: &TrustedNamespaces,
        find: impl Fn(&ObjectKey) -> Option<(&'a ObjectKey, &'a Object)>,
    ) {
        for name in std::mem::take(&mut self.changed) {
            let mut errors = Vec::new();
            let objects: ServiceObjects<'_> = self.keys(&name).filter_map(|key| find(&key)).collect();
            let exporting = self.export_modes.get(&name.namespace).copied();
            match objects.build_service(&name, pods, trusted, exporting, &mut errors) {
                Some(service) if services.get(&name) == Some(&service) => {}
                Some(service) => drop(services.insert(name.clone(), service)),
                None => drop(services.remove(&name)),
            }
            if errors.is_empty() {
                self.errors.remove(&name);
            } else {
                self.errors.insert(name, errors);
            }
        }
    }

    /// Returns the keys of the objects that a service may have.
    fn keys(&self, service: &ServiceName) -> impl Iterator<Item = ObjectKey> {
        let key = |kind, name| ObjectKey { kind, namespace: service.namespace.clone(), name };
        let own = [ObjectKind::Service, ObjectKind::Endpoints, ObjectKind::ServiceExport]
            .map(|kind| key(kind, service.name.to_string()));
        let slices = self.slices.range((service.clone(), String::new())..).take_while(move |(of, _)| of == service);
        let slices = slices.map(move |(_, name)| key(ObjectKind::EndpointSlice, name.clone()));
        let roots = ROOT_NAMESPACES.iter().filter_map(|root| root.parse().ok());
        let peers =
            roots.chain([service.namespace.clone()]).flat_map(|of| self.keys_in(ObjectKind::PeerAuthentication, of));
        own.into_iter()
            .chain(slices)
            .chain(self.keys_in(ObjectKind::WorkloadEntry, service.namespace.clone()))
            .chain(peers)
    }

    fn keys_in(&self, kind: ObjectKind, namespace: Label) -> impl Iterator<Item = ObjectKey> {
        let first = ObjectKey { kind, namespace: namespace.clone(), name: String::new() };
        self.shared.range(first..).take_while(move |key| key.kind == kind && key.namespace == namespace).cloned()
    }

    /// Returns the errors of all services.
    pub(crate) fn errors(&self) -> impl Iterator<Item = (&ServiceName, &ReferenceError)> {
        self.errors.iter().flat_map(|(name, errors)| errors.iter().map(move |error| (name, error)))
    }

    #[cfg(test)]
    pub(super) fn into_errors(self) -> impl Iterator<Item = ReferenceError> {
        self.errors.into_values().flatten()
    }
}
