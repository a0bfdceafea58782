//! The catalog of one cluster: its services and rules, as read from manifests or the API server.

mod diff;
pub mod host_access;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use imbl::{OrdMap, OrdSet};
use serde::{Deserialize, Serialize};

use crate::name::{ClusterName, Label, NamespacedName, ServiceName};
use crate::registry::Registry;
use crate::registry::exports::{ExportsByCluster, RegisteredExport};
use crate::rules::RouteName;
use crate::rules::authentication::RequestAuthentication;
use crate::rules::authorization::AuthorizationPolicy;
use crate::rules::external::{EgressPolicy, ExternalHost};
use crate::rules::http::HttpRoute;
use crate::rules::ingress::{IngressGateway, IngressService};
use crate::rules::plugin::{PullSecret, WasmPlugin};
use crate::rules::selector::Selector;
use crate::rules::subsets::{DestinationPolicy, Subsets};
use crate::rules::telemetry::Telemetry;
use crate::rules::traffic::{LocalityShare, TrafficPolicy};
use crate::service::headless::EXPORTED_INSTANCES_MAX;
use crate::service::{AppProtocol, Export, LocalService, ServicePort, TrafficClaim};
use crate::value::freshness::CatalogFreshness;
use crate::value::time::UnixMillis;

/// A cluster's services and rules, as read from its source (manifests or the API server).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LocalCatalog {
    /// Services by name.
    pub services: OrdMap<ServiceName, LocalService>,
    /// The routes for ingress and for services.
    pub routes: OrdMap<RouteName, Arc<HttpRoute>>,
    /// The external hosts that may be called. They apply only to this cluster's clients, so they are not in the
    /// registry.
    pub outside: OrdMap<NamespacedName, Arc<ExternalHost>>,
    /// The logins for the registries of plug-ins.
    #[serde(skip)]
    pub pull_secrets: OrdMap<NamespacedName, PullSecret>,
    /// The limits on the calls of its workloads.
    #[serde(default, skip_serializing_if = "OrdMap::is_empty")]
    pub egress: OrdMap<NamespacedName, EgressPolicy>,
    /// The traffic policies for requests from this cluster's clients, where they differ from the default. They are
    /// local to the cluster, and not in the registry.
    pub traffic: OrdMap<ServiceName, Arc<TrafficPolicy>>,
    /// The subsets of services' instances that rules can name.
    #[serde(default, skip_serializing_if = "OrdMap::is_empty")]
    pub subsets: OrdMap<ServiceName, Arc<Subsets>>,
    /// The policies and subsets for clients in namespaces that follow other DestinationRules than the rest.
    #[serde(default, skip_serializing_if = "OrdMap::is_empty")]
    pub consumer_traffic: OrdMap<ServiceName, Arc<BTreeMap<Label, DestinationPolicy>>>,
    /// The localities that each DestinationRule names. Only the registry knows whether they exist.
    #[serde(default, skip_serializing_if = "OrdMap::is_empty")]
    pub named_localities: OrdMap<NamespacedName, Vec<LocalityShare>>,
    /// The authorization policies. The destination cluster enforces them, so they are not in the registry either.
    pub authorizations: OrdMap<NamespacedName, AuthorizationPolicy>,
    /// The rules for the JWTs that its workloads accept.
    #[serde(default, skip_serializing_if = "OrdMap::is_empty")]
    pub authentications: OrdMap<NamespacedName, RequestAuthentication>,
    /// The telemetry settings of its data planes.
    #[serde(default, skip_serializing_if = "OrdMap::is_empty")]
    pub telemetry: OrdMap<NamespacedName, Telemetry>,
    /// Plug-ins of its workloads.
    #[serde(default, skip_serializing_if = "OrdMap::is_empty")]
    pub plugins: OrdMap<NamespacedName, WasmPlugin>,
    /// Gateways of the Gateway API, in a Kubernetes cluster.
    #[serde(default, skip_serializing_if = "OrdMap::is_empty")]
    pub gateways: OrdMap<NamespacedName, Arc<IngressGateway>>,
    /// The Services through which clients reach them.
    #[serde(default)]
    pub ingress_services: Arc<[IngressService]>,
    /// Whether Gateways of the Gateway API are served at the shared address, as Istio's always are.
    #[serde(default)]
    pub is_ingress_shared: bool,
    /// The namespaces and service imports of a Kubernetes cluster; `None` without Kubernetes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub imports: Option<Imports>,
    /// The addresses of a Kubernetes cluster's nodes, pods and Services. Empty unless a service has host names, which
    /// must not resolve to these.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub address_owners: Arc<BTreeMap<IpAddr, AddressOwner>>,
    /// Whether it follows the source.
    #[serde(default)]
    pub freshness: CatalogFreshness,
}

/// The object that has an address in a Kubernetes cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum AddressOwner {
    /// A pod of this namespace.
    Pod(Label),
    /// A Service, as its ClusterIP, external address or load balancer.
    Service,
    /// A node.
    Node,
}

/// The state that a Kubernetes cluster has for importing services of the federation.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Imports {
    /// Its namespaces. Services of other namespaces are not imported: a namespace is the cluster's consent (KEP-1645).
    pub namespaces: OrdMap<Label, ()>,
    /// The namespaces in which gateways may add themselves to the endpoints of Services.
    #[serde(default, skip_serializing_if = "OrdSet::is_empty")]
    pub divertible: OrdSet<Label>,
    /// Services and [aliases](crate::name::alias) that have an address in the cluster.
    pub services: OrdMap<ServiceName, Arc<Import>>,
}

/// A service's address in a Kubernetes cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Import {
    /// Its clusterset addresses, one for each family.
    pub addresses: Vec<IpAddr>,
    /// Service port → port on which the gateways accept the traffic for it.
    pub ports: BTreeMap<u16, u16>,
    /// Set for an alias: the arguments of [`ServiceName::alias`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub alias_of: Option<(ServiceName, Option<ClusterName>)>,
    /// Whether the alias refers to a single instance in the cluster of `alias_of`. If so, the keys of `ports` are the
    /// instance's own ports.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_instance: bool,
}

impl LocalCatalog {
    /// Returns a copy that is marked as saved at `now`. A catalog that is not current keeps its time.
    #[must_use]
    pub fn saved_copy(&self, now: UnixMillis) -> Self {
        Self { freshness: CatalogFreshness::SavedAt(self.freshness.frozen_at().unwrap_or(now)), ..self.clone() }
    }

    /// Whether gateways probe the instances of `service`, and run its health check. On Kubernetes the kubelet does
    /// that, except for hosts outside the cluster.
    #[must_use]
    pub fn is_probed(&self, service: &LocalService) -> bool {
        self.imports.is_none() || service.hosts.is_some()
    }

    /// Returns the services that are [probed](Self::is_probed).
    pub fn probed_services(&self) -> impl Iterator<Item = (&ServiceName, &LocalService)> {
        self.services.iter().filter(|(_, service)| self.is_probed(service))
    }

    /// Whether any of the selectors can match something in the cluster. Selectors of namespaces and workloads always
    /// can, because a namespace can have workloads that no Service names.
    #[must_use]
    pub fn has_any(&self, selectors: &[Selector]) -> bool {
        selectors.iter().any(|selector| match selector {
            Selector::Service(name) | Selector::TargetPorts(name) => self.services.contains_key(name),
            Selector::Gateway(name) => self.gateways.contains_key(name),
            Selector::Without(inner, _) | Selector::Waypoint(_, inner) => self.has_any(std::slice::from_ref(inner)),
            Selector::All
            | Selector::Ports(_)
            | Selector::Namespace(_)
            | Selector::Workload(_)
            | Selector::Addresses(..)
            | Selector::Ingress => true,
        })
    }

    /// The export of a service, if the cluster exports it.
    #[must_use]
    pub fn export_of(&self, name: &ServiceName) -> Option<Export> {
        let local = self.services.get(name).filter(|local| local.exported)?;
        let mut export = Export { ports: self.ports_of(name, local), ..local.to_export() };
        if let Some(settings) = export.settings.as_mut().filter(|settings| settings.headless) {
            // Skip pods without a host name: they get a new name with each restart, which would exhaust the addresses.
            let is_lasting = |address: &IpAddr| self.imports.is_none() || local.hostnames.contains_key(address);
            let addresses = local.endpoints.iter().map(|endpoint| endpoint.address).filter(is_lasting);
            let names: BTreeSet<Label> = addresses.filter_map(|address| local.hostname_of(address)).collect();
            Arc::make_mut(settings).instances = names.into_iter().take(EXPORTED_INSTANCES_MAX).collect();
        }
        Some(export)
    }

    /// Returns the export of `name` that the registry lacks because `cluster` is draining, untrusted, or no member any
    /// more. The cluster's own workloads can still call the service by that name. A standby that has lost the right
    /// to call any other exporter gets no export, because it would take writes while the active site is healthy.
    #[must_use]
    pub fn withheld_export(
        &self,
        cluster: &ClusterName,
        registry: &Registry,
        name: &ServiceName,
    ) -> Option<RegisteredExport> {
        let since = registry.exports_withheld_since(cluster)?;
        let is_offered = registry.exports().get(name).is_some_and(|offers| offers.get(cluster).is_some());
        // An export rule that names other clusters also holds for this cluster's own callers.
        let is_ruled_out = registry.exporters_of(name).is_some_and(|exporters| !exporters.contains(cluster));
        let export = self.export_of(name).filter(|_| !is_offered && !is_ruled_out)?;
        let is_standby = export.traffic_claim().is_some_and(|own| {
            let mut others = registry.exports().get(name).into_iter().flat_map(ExportsByCluster::values);
            others.any(|other| TrafficClaim::rank(other.export.traffic_claim()) < TrafficClaim::rank(Some(own)))
        });
        // Beside other exports, the own one is needed: it has the share or priority that keeps calls away.
        let is_cut_off = (!registry.is_member(cluster) || registry.is_untrusted(cluster))
            && registry.service_exports_visible_to(cluster, name).is_none();
        (!is_standby || !is_cut_off).then_some(RegisteredExport { export, since })
    }

    /// The ports of a service as its callers use them. If a policy originates TLS to a TCP port, its protocol is
    /// detected instead, so that requests can reach an application that speaks TLS itself, whatever the port's name.
    #[must_use]
    pub fn ports_of(&self, name: &ServiceName, service: &LocalService) -> Vec<ServicePort> {
        let traffic = self.traffic.get(name);
        let speaks_tls =
            |port: u16| traffic.is_some_and(|policy| policy.ports.get(&port).unwrap_or(policy).tls.is_some());
        let as_used = |port: &ServicePort| match port.protocol {
            AppProtocol::Tcp if speaks_tls(port.port) => ServicePort { protocol: AppProtocol::Detect, ..port.clone() },
            _ => port.clone(),
        };
        service.ports.iter().map(as_used).collect()
    }
}
