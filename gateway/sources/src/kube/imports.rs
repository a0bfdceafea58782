//! The local objects for services of other clusters: namespaces, and Services that give them an address.
//!
//! The gateways create these Services in their own namespace. Labels identify the federation service that each one
//! represents.

use std::net::IpAddr;
use std::pin::pin;

use isthmus_model::catalog::Import;
use isthmus_model::name::{ClusterName, Label, ServiceName};
use k8s_openapi::api::core::v1::{Namespace, Service};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use kube::Api;
use kube::core::PartialObjectMeta;
use kube::runtime::watcher::Event;
use kube::runtime::{WatchStreamExt, watcher as watch};

use super::index::{IndexUpdate, WatchedResource};
use super::watch::{KubeWatcher, Pauses, watcher_config};

/// The gateways' own namespace. Its Services are not services of the cluster.
pub const GATEWAY_NAMESPACE: &str = "isthmus-system";
/// The label with the name of the imported service that a Service provides an address for.
pub const IMPORT_NAME_LABEL: &str = "isthmus.dev/import-name";
/// The label with the namespace of the imported service.
pub const IMPORT_NAMESPACE_LABEL: &str = "isthmus.dev/import-namespace";
/// The label with the name of the service that an alias belongs to.
pub const ALIAS_OF_LABEL: &str = "isthmus.dev/alias-of";
/// The label with the cluster that an alias Service routes to.
pub const ALIAS_CLUSTER_LABEL: &str = "isthmus.dev/alias-cluster";
/// The label with the host name of the single instance that an alias Service routes to.
pub const ALIAS_HOST_LABEL: &str = "isthmus.dev/alias-host";
/// A namespace label. If it is `enabled`, the chart's admission policy lets gateways add themselves as endpoints of the
/// namespace's Services.
pub(super) const DIVERT_LABEL: &str = "isthmus.dev/divert";

impl KubeWatcher {
    /// Watches the names and labels of namespaces.
    pub(super) async fn namespaces(self) {
        let api: Api<PartialObjectMeta<Namespace>> = Api::all(self.client.clone());
        let events = pin!(watch(api, watcher_config()).backoff(Pauses::default()));
        let name = |namespace: &PartialObjectMeta<Namespace>| namespace.metadata.name.as_ref()?.parse::<Label>().ok();
        let change = |event| match event {
            Event::Apply(namespace) | Event::InitApply(namespace) => {
                Some(IndexUpdate::Namespace(name(&namespace)?, namespace.metadata.labels.unwrap_or_default()))
            }
            Event::Delete(namespace) => name(&namespace).map(IndexUpdate::NamespaceGone),
            Event::Init => Some(IndexUpdate::ListBegins(WatchedResource::Namespaces)),
            Event::InitDone => Some(IndexUpdate::ListEnds(WatchedResource::Namespaces)),
        };
        let _ = self.forward_events(WatchedResource::Namespaces, events, change).await;
    }

    /// Watches the addresses of the federation's services.
    pub(super) async fn imports(self) {
        let api: Api<Service> = Api::namespaced(self.client.clone(), GATEWAY_NAMESPACE);
        let events = pin!(watch(api, watcher_config().labels(IMPORT_NAME_LABEL)).backoff(Pauses::default()));
        let change = |event| match event {
            Event::Apply(service) | Event::InitApply(service) => {
                Some(IndexUpdate::Import(imported_name(&service)?, import(&service)))
            }
            Event::Delete(service) => imported_name(&service).map(IndexUpdate::ImportGone),
            Event::Init => Some(IndexUpdate::ListBegins(WatchedResource::Imports)),
            Event::InitDone => Some(IndexUpdate::ListEnds(WatchedResource::Imports)),
        };
        let _ = self.forward_events(WatchedResource::Imports, events, change).await;
    }
}

fn imported_name(service: &Service) -> Option<ServiceName> {
    let labels = service.metadata.labels.as_ref()?;
    let label = |key| labels.get(key)?.parse().ok();
    Some(ServiceName { namespace: label(IMPORT_NAMESPACE_LABEL)?, name: label(IMPORT_NAME_LABEL)? })
}

fn import(service: &Service) -> Import {
    let spec = service.spec.as_ref();
    let addresses = spec.and_then(|spec| spec.cluster_ips.as_deref()).unwrap_or_default();
    let ports = spec.and_then(|spec| spec.ports.as_deref()).unwrap_or_default().iter().filter_map(|port| {
        let Some(IntOrString::Int(target)) = port.target_port else { return None };
        Some((u16::try_from(port.port).ok()?, u16::try_from(target).ok()?))
    });
    let addresses = addresses.iter().filter_map(|address| address.parse::<IpAddr>().ok());
    let is_instance = service.metadata.labels.as_ref().is_some_and(|labels| labels.contains_key(ALIAS_HOST_LABEL));
    Import { addresses: addresses.collect(), ports: ports.collect(), alias_of: alias_of(service), is_instance }
}

fn alias_of(service: &Service) -> Option<(ServiceName, Option<ClusterName>)> {
    let labels = service.metadata.labels.as_ref()?;
    let name = ServiceName { name: labels.get(ALIAS_OF_LABEL)?.parse().ok()?, ..imported_name(service)? };
    Some((name, labels.get(ALIAS_CLUSTER_LABEL).map(|cluster| cluster.parse()).transpose().ok()?))
}
