//! The catalog of one cluster: its services, their endpoints, and its exports.

mod ingress;
mod settings;
mod subsets;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use imbl::OrdMap;
use serde::{Deserialize, Serialize};

use crate::authentication::RequestAuthentication;
use crate::authorization::{AuthorizationPolicy, Selector};
use crate::command::Command;
use crate::external::{EgressPolicy, ExternalHost};
use crate::headless::{INSTANCES_PER_SERVICE_MAX, Instances, NamedInstance};
use crate::name::{Label, NamespacedName, ServiceName};
use crate::plugin::{PullSecret, WasmPlugin};
use crate::registry::exports::{Exported, Offered};
use crate::rules::RouteName;
use crate::rules::http::HttpRoute;
use crate::selection::Labels;
use crate::shared::key;
use crate::spiffe::WorkloadName;
use crate::telemetry::Telemetry;
use crate::traffic::TrafficPolicy;

pub use ingress::{
    Authority, ClientMode, ClientValidation, Infrastructure, IngressGateway, IngressListener, IngressService,
    ListenerProtocol, Refusal,
};
pub use settings::{
    EXPORTED_LABELS_LEN_MAX, EXPORTED_LABELS_MAX, OtherPort, Place, Preference, ServiceSettings, Transport,
};
pub use subsets::{Destination, SUBSETS_MAX, Subset, Subsets};

/// The default opaque ports, on which protocol detection is skipped. On most of them the server speaks first, so a
/// client would wait; the others belong to stores and caches that carry much traffic and never HTTP. The list includes
/// all of Linkerd's. Of Istio's, DNS (53) and MongoDB (27017) are not needed: their clients speak first, with zeros
/// among their first bytes. A forward proxy (3128) does receive HTTP, but for other hosts, so that it says little about
/// the service.
pub const OPAQUE_PORTS: [u16; 14] = [21, 22, 25, 110, 143, 587, 3128, 3306, 4222, 4444, 5432, 6379, 9300, 11211];

/// Ports per service. Kubernetes itself has no limit; nobody is known to use more than a few dozen.
pub const PORTS_PER_SERVICE_MAX: usize = 64;
/// Distinct workload identities behind one exported service.
pub const IDENTITIES_PER_EXPORT_MAX: usize = 64;
/// Endpoints of one service in one cluster (ten full EndpointSlices).
pub const ENDPOINTS_PER_SERVICE_MAX: usize = 10_000;

/// The application protocol of a port (`appProtocol`, KEP-3726, or the port name's prefix).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum AppProtocol {
    /// HTTP/1.1 to the application.
    Http,
    /// HTTP/2 with prior knowledge (`kubernetes.io/h2c`, `grpc`).
    Http2,
    /// Opaque bytes.
    #[default]
    Tcp,
    /// Undeclared: detected from each connection's first bytes.
    Detect,
}

impl AppProtocol {
    /// Whether the port carries only HTTP requests, which are routed individually.
    #[must_use]
    pub fn is_http(self) -> bool {
        matches!(self, Self::Http | Self::Http2)
    }
}

/// A port that a service offers to its callers.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ServicePort {
    /// The port's name; SRV records need it.
    pub name: Option<Label>,
    /// The number that callers use.
    pub port: u16,
    /// Its application protocol.
    pub protocol: AppProtocol,
}

/// One instance of a service in its own cluster.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Endpoint {
    /// The address of the workload.
    pub address: IpAddr,
    /// Service port → port on `address`.
    pub ports: BTreeMap<u16, u16>,
    /// The port of the sidecar's inbound listener on `address`; `None` when the workload has none.
    pub sidecar_port: Option<u16>,
    /// The service ports on which a sidecar of Istio expects mutual TLS. Empty if the workload has none.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub istio_ports: BTreeSet<u16>,
    /// The identity that the workload runs as.
    pub workload: WorkloadName,
    /// `conditions.ready`: whether it accepts new traffic.
    pub ready: bool,
    /// Service ports that fail the gateway's probes. Only a hint: they are still used if there is no other endpoint.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub silent: BTreeSet<u16>,
    /// Whether this is an additional address of a dual-stack pod, which receives its traffic at another one.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub secondary: bool,
    /// Whether only an EndpointSlice of an untrusted namespace claims the address for that namespace. It may be another
    /// team's pod, or an external database. Set only on gateways.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unconfirmed: bool,
    /// Its zone or node, depending on its service's [`Preference`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub place: Option<Box<str>>,
    /// The labels by which other clusters select it; `None` if it has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub labels: Option<Arc<Labels>>,
}

impl Endpoint {
    /// Whether the endpoint is ready and not a secondary address.
    #[must_use]
    pub fn accepts_traffic(&self) -> bool {
        self.ready && !self.secondary
    }

    /// Whether it expects mutual TLS: it has a sidecar, ours or Istio's.
    #[must_use]
    pub fn is_in_mesh(&self) -> bool {
        self.sidecar_port.is_some() || !self.istio_ports.is_empty()
    }

    /// Whether the endpoint accepts new traffic on `port` and has not failed its probes there.
    #[must_use]
    pub fn answers(&self, port: u16) -> bool {
        self.accepts_traffic() && self.ports.contains_key(&port) && !self.silent.contains(&port)
    }

    /// Whether the endpoint accepts new traffic on any of `ports`, according to probes. Only HTTP ports are probed, so
    /// other ports do not count if all probed ones fail.
    #[must_use]
    pub fn answers_any(&self, ports: &[ServicePort]) -> bool {
        let is_probed = |port: &&ServicePort| port.protocol.is_http() && self.ports.contains_key(&port.port);
        let mut probed = ports.iter().filter(is_probed).peekable();
        match probed.peek() {
            Some(_) => probed.any(|port| self.answers(port.port)),
            None => self.accepts_traffic() && !self.is_silent(),
        }
    }

    /// Whether all of its ports fail their probes.
    #[must_use]
    pub fn is_silent(&self) -> bool {
        !self.ports.is_empty() && self.ports.keys().all(|port| self.silent.contains(port))
    }
}

/// A service as its own cluster knows it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LocalService {
    /// Its ports, sorted by number.
    pub ports: Vec<ServicePort>,
    /// Its instances, sorted by address.
    pub endpoints: Arc<[Endpoint]>,
    /// Whether a `ServiceExport` of the same name exists.
    pub exported: bool,
    /// The additional addresses of dual-stack pods, each mapped to the pod's first one. Such a pod is one instance.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub dual_stack: BTreeMap<IpAddr, IpAddr>,
    /// Its ClusterIPs, if the source is a Kubernetes API.
    #[serde(default, skip_serializing_if = "<[IpAddr]>::is_empty")]
    pub cluster_ips: Arc<[IpAddr]>,
    /// Its other settings; `None` for the defaults.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub settings: Option<Arc<ServiceSettings>>,
    /// Host names of instances, where they have one.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub hostnames: BTreeMap<IpAddr, Label>,
    /// Whether calls to its ClusterIPs go to other clusters while none of its instances is ready.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub fails_over: bool,
    /// The health check of its instances, in addition to connecting to their ports.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub health: Option<Arc<HealthCheck>>,
}

/// The active health check that a gateway runs against a service's instances.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HealthCheck {
    /// The path of the GET request. `None`: a TCP connection is enough.
    pub path: Option<String>,
    /// The port of the service to check. `None`: its first port, or with a path, its first port that is not plain TCP.
    pub port: Option<u16>,
    /// The interval between two checks.
    pub every: Duration,
    /// The number of consecutive successes after which a failed instance gets requests again.
    pub healthy: u32,
    /// The number of consecutive failures after which an instance is unhealthy.
    pub unhealthy: u32,
}

impl LocalService {
    /// The ready endpoints.
    pub fn ready(&self) -> impl Iterator<Item = &Endpoint> {
        self.endpoints.iter().filter(|endpoint| endpoint.ready)
    }

    /// The export that describes this service to the federation.
    #[must_use]
    pub fn export(&self) -> Export {
        let identities = self.endpoints.iter().filter(|e| e.sidecar_port.is_some()).map(|e| e.workload.clone());
        Export {
            ports: self.ports.clone(),
            identities: identities.take(IDENTITIES_PER_EXPORT_MAX).collect(),
            terminated: self.endpoints.iter().any(|e| e.sidecar_port.is_none()),
            settings: self.settings.clone(),
        }
    }

    /// Whether the service is headless: its name resolves to its instances.
    #[must_use]
    pub fn is_headless(&self) -> bool {
        self.settings.as_ref().is_some_and(|settings| settings.headless)
    }

    /// The named instances of those `endpoints` that are ready and do not fail all probes.
    #[must_use]
    pub fn instances(&self, endpoints: &[Endpoint]) -> Instances {
        let mut instances: Vec<NamedInstance> = Vec::new();
        for endpoint in endpoints.iter().filter(|endpoint| endpoint.ready && !endpoint.is_silent()) {
            let (address, ports) = (endpoint.address, &endpoint.ports);
            // Endpoints are sorted by address. Several processes at one address are one instance.
            if let Some(last) = instances.last_mut().filter(|last| last.address == address) {
                last.ports.extend(ports);
                continue;
            }
            let dashed = || address.to_string().replace(['.', ':'], "-").parse().ok();
            let Some(hostname) = self.hostnames.get(&address).cloned().or_else(dashed) else { continue };
            instances.push(NamedInstance { hostname, address, ports: ports.clone(), addressable: false });
            if instances.len() == INSTANCES_PER_SERVICE_MAX {
                break;
            }
        }
        instances.into()
    }
}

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
    pub consumer_traffic: OrdMap<ServiceName, Arc<BTreeMap<Label, Destination>>>,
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
}

/// The state that a Kubernetes cluster has for importing services of the federation.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Imports {
    /// Its namespaces. Services of other namespaces are not imported: a namespace is the cluster's consent (KEP-1645).
    pub namespaces: OrdMap<Label, ()>,
    /// Services that have an address in the cluster.
    pub services: OrdMap<ServiceName, Arc<Import>>,
}

/// A service's address in a Kubernetes cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Import {
    /// Its clusterset addresses, one for each family.
    pub addresses: Vec<IpAddr>,
    /// Service port → port on which the gateways accept the traffic for it.
    pub ports: BTreeMap<u16, u16>,
}

/// A cluster's export of a service. Endpoints are not included: callers connect to the cluster's gateway, which knows
/// them. Health does not go through the registry either.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Export {
    /// The exported ports.
    pub ports: Vec<ServicePort>,
    /// The workloads that may answer for the service (secure naming).
    pub identities: BTreeSet<WorkloadName>,
    /// Whether the cluster's gateway may itself answer, for instances without a sidecar.
    pub terminated: bool,
    /// The service's other settings; `None` for the defaults. Since protocol 4.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub settings: Option<Arc<ServiceSettings>>,
}

impl Export {
    /// The approximate size of the export in the registry's file, in bytes.
    #[must_use]
    pub fn size(&self) -> usize {
        let port = |port: &ServicePort| 60 + port.name.as_ref().map_or(0, |name| name.as_str().len());
        let identity =
            |workload: &WorkloadName| 4 + workload.namespace.as_str().len() + workload.service_account.as_str().len();
        let ports: usize = self.ports.iter().map(port).sum();
        let identities: usize = self.identities.iter().map(identity).sum();
        120 + ports + identities + self.settings.as_ref().map_or(0, |settings| settings.size())
    }

    /// Whether the service is headless: its name resolves to its instances.
    #[must_use]
    pub fn is_headless(&self) -> bool {
        self.settings.as_ref().is_some_and(|settings| settings.headless)
    }
}

impl LocalCatalog {
    /// Whether any of the selectors can match something in the cluster. Selectors of namespaces and workloads always
    /// can, because a namespace can have workloads that no Service names.
    #[must_use]
    pub fn has_any(&self, selectors: &[Selector]) -> bool {
        selectors.iter().any(|selector| match selector {
            Selector::Service(name) => self.services.contains_key(name),
            Selector::Gateway(name) => self.gateways.contains_key(name),
            Selector::Without(wider, _) => self.has_any(std::slice::from_ref(wider)),
            Selector::All
            | Selector::Namespace(_)
            | Selector::Workload(_)
            | Selector::Addresses(..)
            | Selector::Ingress => true,
        })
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

    /// The commands that turn `agreed`, the registry's record of this cluster's exports, into what the
    /// catalog says now. Empty when they agree. Order: withdrawals, then sets, each by name.
    #[must_use]
    pub fn diff(&self, agreed: &Offered) -> Vec<Command> {
        self.diff_of(self.services.keys().chain(agreed.keys()).collect(), agreed)
    }

    /// Like [`diff`](Self::diff), given an earlier `catalog` and `record` that matched. Only services that changed
    /// since then are compared.
    #[must_use]
    pub fn diff_since(&self, catalog: &Self, record: &Offered, agreed: &Offered) -> Vec<Command> {
        let services = catalog.services.diff(&self.services).map(key);
        let traffic = catalog.traffic.diff(&self.traffic).map(key);
        self.diff_of(services.chain(traffic).chain(record.diff(agreed).map(key)).collect(), agreed)
    }

    fn diff_of(&self, names: BTreeSet<&ServiceName>, agreed: &Offered) -> Vec<Command> {
        let mut commands: Vec<Command> =
            names.into_iter().filter_map(|name| self.command(name, agreed.get(name))).collect();
        commands.sort_by_key(|command| matches!(command, Command::SetExport { .. }));
        commands
    }

    /// The command that makes the record of one service match the catalog, if they differ.
    fn command(&self, name: &ServiceName, known: Option<&Arc<Exported>>) -> Option<Command> {
        let service = name.clone();
        let Some(local) = self.services.get(name).filter(|local| local.exported) else {
            return known.map(|_| Command::WithdrawExport { service });
        };
        let mut export = Export { ports: self.ports_of(name, local), ..local.export() };
        match known {
            // Without endpoints, the recorded identities stay valid.
            Some(known) if local.endpoints.is_empty() => {
                export.identities.clone_from(&known.export.identities);
                export.terminated = known.export.terminated;
            }
            _ => {}
        }
        let agreed = known.is_some_and(|known| known.export == export);
        (!agreed).then_some(Command::SetExport { service, export })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::time::UnixMillis;

    fn catalog(exported: bool) -> LocalCatalog {
        let endpoint = Endpoint {
            address: [127, 0, 0, 1].into(),
            ports: BTreeMap::from([(80, 8080)]),
            sidecar_port: Some(15006),
            workload: "shop/reviews".parse().expect("valid"),
            ready: true,
            silent: BTreeSet::new(),
            secondary: false,
            unconfirmed: false,
            istio_ports: BTreeSet::new(),
            place: None,
            labels: None,
        };
        let service = LocalService {
            ports: vec![ServicePort { name: None, port: 80, protocol: AppProtocol::Http }],
            endpoints: Arc::from([endpoint]),
            exported,
            ..LocalService::default()
        };
        let services = OrdMap::from(vec![("shop/reviews".parse().expect("valid"), service)]);
        LocalCatalog { services, ..LocalCatalog::default() }
    }

    fn agreed(commands: &[Command]) -> Offered {
        let exported = |export: &Export| Arc::new(Exported { export: export.clone(), since: UnixMillis(1) });
        let sets = commands.iter().filter_map(|command| match command {
            Command::SetExport { service, export } => Some((service.clone(), exported(export))),
            _ => None,
        });
        sets.collect()
    }

    #[test]
    fn a_diff_reaches_agreement_and_then_is_empty() {
        let commands = catalog(true).diff(&Offered::new());
        assert_eq!(commands.len(), 1);
        let agreed = agreed(&commands);
        assert!(catalog(true).diff(&agreed).is_empty());
        assert!(matches!(catalog(false).diff(&agreed)[..], [Command::WithdrawExport { .. }]));
    }

    #[test]
    fn losing_the_last_endpoint_keeps_the_known_identities() {
        let agreed = agreed(&catalog(true).diff(&Offered::new()));
        let mut empty = catalog(true);
        let name = "shop/reviews".parse().expect("valid");
        empty.services.get_mut::<ServiceName>(&name).expect("there").endpoints = Arc::from([]);
        assert!(empty.diff(&agreed).is_empty());
    }

    /// A service that is exported or not, with or without an instance, on one port or another.
    fn any_services() -> impl Strategy<Value = BTreeMap<u8, (bool, bool, u16)>> {
        prop::collection::btree_map(0..40_u8, (any::<bool>(), any::<bool>(), 80..82_u16), 0..40)
    }

    fn with(mut catalog: LocalCatalog, services: BTreeMap<u8, (bool, bool, u16)>) -> LocalCatalog {
        let some = self::catalog(true).services.values().next().expect("one").clone();
        for (number, (exported, runs, port)) in services {
            let endpoints = if runs { some.endpoints.clone() } else { Arc::from([]) };
            let ports = vec![ServicePort { port, ..some.ports[0].clone() }];
            let name = format!("shop/s{number}").parse().expect("valid");
            catalog.services.insert(name, LocalService { ports, endpoints, exported, ..LocalService::default() });
        }
        catalog
    }

    fn record(mut record: Offered, commands: &[Command]) -> Offered {
        record.extend(agreed(commands));
        for command in commands {
            if let Command::WithdrawExport { service } = command {
                record.remove(service);
            }
        }
        record
    }

    proptest! {
        #[test]
        fn from_where_both_agreed_the_difference_is_the_same(
            before in any_services(),
            now in any_services(),
            others in any_services(),
        ) {
            let before = with(LocalCatalog::default(), before);
            let known = record(Offered::new(), &before.diff(&Offered::new()));
            prop_assert!(before.diff(&known).is_empty());
            // The record may have been changed too, by another gateway that sees other manifests.
            let agreed = record(known.clone(), &with(before.clone(), others).diff(&known));
            let now = with(before.clone(), now);
            let commands = now.diff_since(&before, &known, &agreed);
            prop_assert_eq!(&commands, &now.diff(&agreed));
            prop_assert!(now.diff(&record(agreed, &commands)).is_empty());
        }
    }
}
