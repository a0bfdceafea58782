//! What one cluster has: its services, their endpoints, and which of them it exports.

mod ingress;
mod settings;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use imbl::OrdMap;
use serde::{Deserialize, Serialize};

use crate::authentication::RequestAuthentication;
use crate::authorization::{AuthorizationPolicy, Selector};
use crate::command::Command;
use crate::external::ExternalHost;
use crate::headless::{INSTANCES_PER_SERVICE_MAX, Instances, NamedInstance};
use crate::name::{Label, NamespacedName, ServiceName};
use crate::plugin::WasmPlugin;
use crate::registry::exports::{Exported, Offered};
use crate::rules::RouteName;
use crate::rules::http::HttpRoute;
use crate::selection::Labels;
use crate::shared::key;
use crate::spiffe::WorkloadName;
use crate::telemetry::Telemetry;
use crate::traffic::TrafficPolicy;

pub use ingress::{IngressGateway, IngressListener, Refusal};
pub use settings::{
    EXPORTED_LABELS_LEN_MAX, EXPORTED_LABELS_MAX, OtherPort, Place, Preference, ServiceSettings, Transport,
};

/// Ports per service. Kubernetes itself has no limit; nobody is known to use more than a few dozen.
pub const PORTS_PER_SERVICE_MAX: usize = 64;
/// Distinct workload identities behind one exported service.
pub const IDENTITIES_PER_EXPORT_MAX: usize = 64;
/// Endpoints of one service in one cluster (ten full EndpointSlices).
pub const ENDPOINTS_PER_SERVICE_MAX: usize = 10_000;

/// How bytes on a port are to be read (`appProtocol`, KEP-3726, or the port name's prefix).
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
    /// Nobody said: each connection's first bytes tell.
    Detect,
}

impl AppProtocol {
    /// Whether all that comes on the port is requests, which are routed one by one.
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
    /// How its bytes are read.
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
    /// The identity that the workload runs as.
    pub workload: WorkloadName,
    /// `conditions.ready`: whether it takes new work.
    pub ready: bool,
    /// Service ports on which nothing answers the gateway's probes. Only a hint: they are used if there is nothing else.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub silent: BTreeSet<u16>,
    /// Whether it is a further address of a dual-stack pod, which takes its work at another one.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub secondary: bool,
    /// Whether only an EndpointSlice of an untrusted namespace says that the address is that namespace's. It may be another team's pod, or a
    /// database outside. Only gateways know and need it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unconfirmed: bool,
    /// Its zone or node, whichever its service's [`Preference`] is about.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub place: Option<Box<str>>,
    /// Labels by which other clusters choose it; `None` without any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub labels: Option<Arc<Labels>>,
}

impl Endpoint {
    /// Whether it takes new work, as its source says.
    #[must_use]
    pub fn takes_work(&self) -> bool {
        self.ready && !self.secondary
    }

    /// Whether it takes new work for `port`, as far as probes can tell.
    #[must_use]
    pub fn answers(&self, port: u16) -> bool {
        self.takes_work() && self.ports.contains_key(&port) && !self.silent.contains(&port)
    }

    /// Whether it takes new work for any of `ports`, as far as probes can tell. Only ports of HTTP are probed: the others cannot vouch for an
    /// instance whose probed ones are silent.
    #[must_use]
    pub fn answers_any(&self, ports: &[ServicePort]) -> bool {
        let is_probed = |port: &&ServicePort| port.protocol.is_http() && self.ports.contains_key(&port.port);
        let mut probed = ports.iter().filter(is_probed).peekable();
        match probed.peek() {
            Some(_) => probed.any(|port| self.answers(port.port)),
            None => self.takes_work() && !self.is_silent(),
        }
    }

    /// Whether nothing answers on any port.
    #[must_use]
    pub fn is_silent(&self) -> bool {
        !self.ports.is_empty() && self.ports.keys().all(|port| self.silent.contains(port))
    }
}

/// A service as its own cluster knows it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LocalService {
    /// What it offers, sorted by port.
    pub ports: Vec<ServicePort>,
    /// Its instances, sorted by address.
    pub endpoints: Arc<[Endpoint]>,
    /// Whether a `ServiceExport` of the same name exists.
    pub exported: bool,
    /// Further addresses of dual-stack pods, each with the pod's first one: such a pod is one instance.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub dual_stack: BTreeMap<IpAddr, IpAddr>,
    /// Its ClusterIPs, where a Kubernetes API tells them.
    #[serde(default, skip_serializing_if = "<[IpAddr]>::is_empty")]
    pub cluster_ips: Arc<[IpAddr]>,
    /// What else it says; `None` for the default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub settings: Option<Arc<ServiceSettings>>,
    /// Host names of instances, where they have one.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub hostnames: BTreeMap<IpAddr, Label>,
    /// Whether calls to its ClusterIPs go to other clusters while none of its instances is ready.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub fails_over: bool,
    /// How its instances are checked, beside connections to their ports.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub health: Option<Arc<HealthCheck>>,
}

/// How a gateway finds out whether an instance serves.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HealthCheck {
    /// The path of the GET request. `None`: a TCP connection is enough.
    pub path: Option<String>,
    /// The port of the service to check. `None`: its first port, or with a path, its first port that is not plain TCP.
    pub port: Option<u16>,
    /// The pause between two checks.
    pub every: Duration,
    /// Good answers in a row until an instance that failed gets requests again.
    pub healthy: u32,
    /// Bad answers in a row until an instance has failed.
    pub unhealthy: u32,
}

impl LocalService {
    /// Instances that take new work.
    pub fn ready(&self) -> impl Iterator<Item = &Endpoint> {
        self.endpoints.iter().filter(|endpoint| endpoint.ready)
    }

    /// What the federation is told about this service.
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

    /// Whether its name stands for its instances.
    #[must_use]
    pub fn is_headless(&self) -> bool {
        self.settings.as_ref().is_some_and(|settings| settings.headless)
    }

    /// Those of `endpoints` that take work, by their names.
    #[must_use]
    pub fn instances(&self, endpoints: &[Endpoint]) -> Instances {
        let mut instances: Vec<NamedInstance> = Vec::new();
        for endpoint in endpoints.iter().filter(|endpoint| endpoint.ready && !endpoint.is_silent()) {
            let (address, ports) = (endpoint.address, &endpoint.ports);
            // They are sorted by address. Several processes at one address are one instance.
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

/// Everything a cluster has, as its source (manifests or the API server) tells.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LocalCatalog {
    /// Services by name.
    pub services: OrdMap<ServiceName, LocalService>,
    /// Where requests from outside go.
    pub routes: OrdMap<RouteName, Arc<HttpRoute>>,
    /// Which external hosts may be called. A rule for this cluster's own clients, and therefore not in the registry.
    pub outside: OrdMap<NamespacedName, Arc<ExternalHost>>,
    /// How requests to services are treated that clients of this cluster send, where not as usual. How a cluster calls is its
    /// own affair, and not in the registry.
    pub traffic: OrdMap<ServiceName, Arc<TrafficPolicy>>,
    /// Parts of services' instances that rules can name.
    #[serde(default, skip_serializing_if = "OrdMap::is_empty")]
    pub subsets: OrdMap<ServiceName, Arc<Subsets>>,
    /// Who may call what here. Rules of the cluster where calls land, and not in the registry either.
    pub authorizations: OrdMap<NamespacedName, AuthorizationPolicy>,
    /// Which tokens its workloads take.
    #[serde(default, skip_serializing_if = "OrdMap::is_empty")]
    pub authentications: OrdMap<NamespacedName, RequestAuthentication>,
    /// What its data planes log.
    #[serde(default, skip_serializing_if = "OrdMap::is_empty")]
    pub telemetry: OrdMap<NamespacedName, Telemetry>,
    /// Plug-ins of its workloads.
    #[serde(default, skip_serializing_if = "OrdMap::is_empty")]
    pub plugins: OrdMap<NamespacedName, WasmPlugin>,
    /// Gateways of the Gateway API, in a Kubernetes cluster.
    #[serde(default, skip_serializing_if = "OrdMap::is_empty")]
    pub gateways: OrdMap<NamespacedName, Arc<IngressGateway>>,
    /// What a Kubernetes cluster has for services of the federation. `None` for a cluster without it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub imports: Option<Imports>,
}

/// Subsets of one service.
pub const SUBSETS_MAX: usize = 64;

/// The subsets of a service by name.
pub type Subsets = BTreeMap<Label, Subset>;

/// A part of a service's instances.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Subset {
    /// The labels that they have.
    #[serde(default)]
    pub labels: Labels,
    /// Where those of the own cluster are.
    pub addresses: BTreeSet<IpAddr>,
    /// How requests to them are treated.
    pub traffic: Arc<TrafficPolicy>,
}

/// How a Kubernetes cluster takes in services of the federation.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Imports {
    /// Its namespaces. Services in others do not exist there: a namespace is the cluster's consent (KEP-1645).
    pub namespaces: OrdMap<Label, ()>,
    /// Services that have an address in the cluster.
    pub services: OrdMap<ServiceName, Arc<Import>>,
}

/// A service's address in a Kubernetes cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Import {
    /// Its clusterset addresses, one for each family.
    pub addresses: Vec<IpAddr>,
    /// Service port → port on which the gateways take what is sent there.
    pub ports: BTreeMap<u16, u16>,
}

/// What a cluster offers to the federation under a service's name. Endpoints stay at home: callers reach
/// the cluster's gateway, which knows them. Liveness does not go through the registry either.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Export {
    /// The ports on offer.
    pub ports: Vec<ServicePort>,
    /// The workloads that may answer for the service (secure naming).
    pub identities: BTreeSet<WorkloadName>,
    /// Whether the cluster's gateway may itself answer, for instances without a sidecar.
    pub terminated: bool,
    /// What else the service says; `None` for the default. Since protocol 4.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub settings: Option<Arc<ServiceSettings>>,
}

impl Export {
    /// About as many bytes as it takes in the registry's file.
    #[must_use]
    pub fn size(&self) -> usize {
        let port = |port: &ServicePort| 60 + port.name.as_ref().map_or(0, |name| name.as_str().len());
        let identity =
            |workload: &WorkloadName| 4 + workload.namespace.as_str().len() + workload.service_account.as_str().len();
        let ports: usize = self.ports.iter().map(port).sum();
        let identities: usize = self.identities.iter().map(identity).sum();
        120 + ports + identities + self.settings.as_ref().map_or(0, |settings| settings.size())
    }

    /// Whether the service's name stands for its instances.
    #[must_use]
    pub fn is_headless(&self) -> bool {
        self.settings.as_ref().is_some_and(|settings| settings.headless)
    }
}

impl LocalCatalog {
    /// Whether any of these selectors is about something that the cluster has. A namespace can have workloads that no Service names.
    #[must_use]
    pub fn has_any(&self, selectors: &[Selector]) -> bool {
        selectors.iter().any(|selector| match selector {
            Selector::Service(name) => self.services.contains_key(name),
            Selector::Gateway(name) => self.gateways.contains_key(name),
            Selector::All | Selector::Namespace(_) | Selector::Workload(_) | Selector::Ingress => true,
        })
    }
    /// The ports of a service as its callers use them. Requests can go to an application that speaks TLS itself if a policy says how, whatever
    /// its port is called.
    #[must_use]
    pub fn ports_of(&self, name: &ServiceName, service: &LocalService) -> Vec<ServicePort> {
        let treated = self.traffic.get(name);
        let speaks_tls =
            |port: u16| treated.is_some_and(|policy| policy.ports.get(&port).unwrap_or(policy).tls.is_some());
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

    /// As [`diff`](Self::diff), where `catalog` and `record` agreed before: what both share with the ones of now is not
    /// looked at.
    #[must_use]
    pub fn diff_since(&self, catalog: &Self, record: &Offered, agreed: &Offered) -> Vec<Command> {
        let services = catalog.services.diff(&self.services).map(key);
        let treated = catalog.traffic.diff(&self.traffic).map(key);
        self.diff_of(services.chain(treated).chain(record.diff(agreed).map(key)).collect(), agreed)
    }

    fn diff_of(&self, names: BTreeSet<&ServiceName>, agreed: &Offered) -> Vec<Command> {
        let mut commands: Vec<Command> =
            names.into_iter().filter_map(|name| self.command(name, agreed.get(name))).collect();
        commands.sort_by_key(|command| matches!(command, Command::SetExport { .. }));
        commands
    }

    /// What brings the record of one service to what the catalog says.
    fn command(&self, name: &ServiceName, known: Option<&Arc<Exported>>) -> Option<Command> {
        let service = name.clone();
        let Some(local) = self.services.get(name).filter(|local| local.exported) else {
            return known.map(|_| Command::WithdrawExport { service });
        };
        let mut export = Export { ports: self.ports_of(name, local), ..local.export() };
        match known {
            // With no instance left, what is known about who may answer stays true.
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
