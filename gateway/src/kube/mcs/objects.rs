//! The objects of `plan` as JSON. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use isthmus_api::time::moment;
use isthmus_config::kube::{MANAGER, NAMESPACE};
use isthmus_model::name::{ClusterName, Label, ServiceName};
use isthmus_model::registry::exports::ExportsByCluster;
use isthmus_model::registry::import::ImportedService;
use isthmus_model::service::{AppProtocol, ExportedOptions, ServicePort};
use isthmus_model::value::time::UnixMillis;
use isthmus_model::view::AliasedInstance;
use isthmus_sources::{
    ALIAS_CLUSTER_LABEL, ALIAS_HOST_LABEL, ALIAS_OF_LABEL, IMPORT_NAME_LABEL, IMPORT_NAMESPACE_LABEL,
};
use serde_json::{Value, json};

/// The label of everything that gateways write. Its value is [`MANAGER`].
pub(crate) const OWNER_LABEL: &str = "app.kubernetes.io/managed-by";
/// The label that stops the cluster's EndpointSlice controller from managing a slice.
const SLICE_OWNER_LABEL: &str = "endpointslice.kubernetes.io/managed-by";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Family {
    V4,
    V6,
}

impl Family {
    pub(super) fn of(address: &IpAddr) -> Self {
        if address.is_ipv4() { Self::V4 } else { Self::V6 }
    }

    pub(super) fn of_all(addresses: &BTreeSet<IpAddr>) -> BTreeSet<Self> {
        addresses.iter().map(Self::of).collect()
    }

    fn name(self) -> &'static str {
        match self {
            Self::V4 => "IPv4",
            Self::V6 => "IPv6",
        }
    }

    pub(super) fn short(self) -> &'static str {
        match self {
            Self::V4 => "v4",
            Self::V6 => "v6",
        }
    }
}

/// Returns a generated port name, for objects whose ports must be named.
pub(super) fn port_name(port: u16) -> String {
    format!("p-{port}")
}

/// The instances that a derived Service's address routes to.
#[derive(Clone, Copy)]
pub(super) enum AddressTarget<'a> {
    Service,
    /// `Some`: the instances of one cluster. `None`: the target of calls diverted from the local Service's ClusterIP.
    Alias(Option<&'a ClusterName>),
    Instance(&'a AliasedInstance),
}

impl AddressTarget<'_> {
    /// Returns the name under which this target of the service `name` is imported.
    pub(super) fn import_name(self, name: &ServiceName) -> ServiceName {
        match self {
            Self::Service => name.clone(),
            Self::Alias(cluster) => name.alias(cluster),
            Self::Instance(instance) => name.instance_alias(&instance.cluster, &instance.hostname),
        }
    }
}

/// Builds the Service named `derived`, which provides the address for a `target` of the service `name`.
pub(super) fn service(
    name: &ServiceName,
    target: AddressTarget<'_>,
    derived: &str,
    ports: &BTreeMap<u16, u16>,
    imported: &ImportedService,
) -> Value {
    let import = target.import_name(name).name;
    let mut labels = json!({ OWNER_LABEL: MANAGER, IMPORT_NAMESPACE_LABEL: name.namespace, IMPORT_NAME_LABEL: import });
    match target {
        AddressTarget::Service | AddressTarget::Alias(None) => {}
        AddressTarget::Alias(Some(cluster)) => labels[ALIAS_CLUSTER_LABEL] = json!(cluster),
        AddressTarget::Instance(AliasedInstance { cluster, hostname, .. }) => {
            labels[ALIAS_CLUSTER_LABEL] = json!(cluster);
            labels[ALIAS_HOST_LABEL] = json!(hostname);
        }
    }
    if !matches!(target, AddressTarget::Service) {
        labels[ALIAS_OF_LABEL] = json!(name.name);
    }
    let ports = ports.iter().map(
        |(port, assigned)| json!({ "name": port_name(*port), "port": port, "protocol": "TCP", "targetPort": assigned }),
    );
    let mut spec =
        json!({ "type": "ClusterIP", "ipFamilyPolicy": "PreferDualStack", "ports": ports.collect::<Vec<_>>() });
    add_affinity(&mut spec, &imported.settings);
    json!({
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": { "name": derived, "namespace": NAMESPACE, "labels": labels },
        "spec": spec,
    })
}

/// An EndpointSlice that sends the traffic of a Service to the gateways.
pub(super) struct GatewaySlice<'a> {
    pub(super) namespace: &'a str,
    pub(super) service: &'a str,
    /// Maps each port name of the Service to the port on the gateways.
    pub(super) ports: BTreeMap<String, u16>,
    /// Whether the gateways are listed as ready endpoints. If not, they are listed as terminating, so kube-proxy falls
    /// back to them immediately, and only, when no endpoint is ready (KEP-1669).
    pub(super) is_ready: bool,
}

impl GatewaySlice<'_> {
    pub(super) fn to_manifest(&self, name: &str, family: Family, gateways: &BTreeSet<IpAddr>) -> Value {
        let conditions = match self.is_ready {
            true => json!({ "ready": true }),
            false => json!({ "ready": false, "serving": true, "terminating": true }),
        };
        let gateways = gateways.iter().filter(|gateway| Family::of(gateway) == family);
        let endpoints = gateways.map(|gateway| json!({ "addresses": [gateway], "conditions": conditions }));
        let ports = self.ports.iter().map(|(name, port)| json!({ "name": name, "port": port, "protocol": "TCP" }));
        json!({
            "apiVersion": "discovery.k8s.io/v1",
            "kind": "EndpointSlice",
            "metadata": {
                "name": name,
                "namespace": self.namespace,
                "labels": { OWNER_LABEL: MANAGER, SLICE_OWNER_LABEL: MANAGER, "kubernetes.io/service-name": self.service },
            },
            "addressType": family.name(),
            "endpoints": endpoints.collect::<Vec<_>>(),
            "ports": ports.collect::<Vec<_>>(),
        })
    }
}

/// Sets the session affinity, which keeps a client at one gateway or instance.
fn add_affinity(spec: &mut Value, settings: &ExportedOptions) {
    let affinity = settings.affinity_secs;
    spec["sessionAffinity"] = json!(if affinity.is_some() { "ClientIP" } else { "None" });
    if let Some(seconds) = affinity {
        spec["sessionAffinityConfig"] = json!({ "clientIP": { "timeoutSeconds": seconds } });
    }
}

pub(super) fn service_import(
    name: &ServiceName,
    ImportedService { ports, other_ports, settings }: &ImportedService,
    addresses: &[IpAddr],
    families: &[Family],
) -> Value {
    let others = other_ports.iter().map(|other| described(&other.name, other.port, json!(other.transport)));
    let mut spec = json!({
        "type": if settings.headless { "Headless" } else { "ClusterSetIP" },
        "ports": ports.iter().map(described_port).chain(others).collect::<Vec<_>>(),
        "internalTrafficPolicy": if settings.is_node_local { "Local" } else { "Cluster" },
    });
    add_affinity(&mut spec, settings);
    if !addresses.is_empty() {
        spec["ips"] = json!(addresses);
    }
    if !families.is_empty() {
        spec["ipFamilies"] = json!(families.iter().map(|family| family.name()).collect::<Vec<_>>());
    }
    if let Some(distribution) = &settings.traffic_distribution {
        spec["trafficDistribution"] = json!(distribution);
    }
    let mut labels = settings.labels.clone();
    labels.insert(OWNER_LABEL.to_owned(), MANAGER.to_owned());
    json!({
        "apiVersion": "multicluster.x-k8s.io/v1beta1",
        "kind": "ServiceImport",
        "metadata": {
            "name": name.name,
            "namespace": name.namespace,
            "labels": labels,
            "annotations": settings.annotations,
        },
        "spec": spec,
    })
}

fn described(name: &Option<Label>, port: u16, transport: Value) -> Value {
    let mut described = json!({ "port": port, "protocol": transport });
    if let Some(name) = name {
        described["name"] = json!(name);
    }
    described
}

fn described_port(port: &ServicePort) -> Value {
    let mut described = described(&port.name, port.port, json!("TCP"));
    let protocol = match port.protocol {
        AppProtocol::Http => Some("http"),
        AppProtocol::Http2 => Some("kubernetes.io/h2c"),
        AppProtocol::Tcp | AppProtocol::Detect => None,
    };
    if let Some(protocol) = protocol {
        described["appProtocol"] = json!(protocol);
    }
    described
}

/// The field of a ServiceImport's status that says whether it has EndpointSlices. Releases before v0.5.1 lack it.
pub(super) const SLICE_OBJECTS_FIELD: &str = "endpointSliceObjects";

/// Returns a ServiceImport's status. `ready` is the message of `Ready=True`, or the reason and message of
/// `Ready=False`.
pub(super) fn import_status(offers: &ExportsByCluster, ready: Result<String, (&str, &str)>) -> Value {
    let clusters = offers.iter().map(|(cluster, _)| json!({ "cluster": cluster }));
    // The time comes from the registry, so every gateway writes the same value.
    let since = offers.oldest().map_or(UnixMillis(0), |oldest| oldest.since);
    let (status, reason, message) = match &ready {
        Ok(remark) => ("True", "Ready", remark.as_str()),
        Err((reason, message)) => ("False", *reason, *message),
    };
    let condition = json!({
        "type": "Ready",
        "status": status,
        "reason": reason,
        "message": message,
        "lastTransitionTime": moment(since),
    });
    let slices = if ready.is_ok() { "Present" } else { "Absent" };
    json!({ "clusters": clusters.collect::<Vec<_>>(), "conditions": [condition], SLICE_OBJECTS_FIELD: slices })
}

/// Returns a slice's ports. `number` maps each service port to the slice's port.
pub(super) fn slice_ports(ports: &[ServicePort], number: impl Fn(u16) -> u16) -> Vec<Value> {
    // Only a single port may lack a name.
    let unnamed = |port: u16| if ports.len() > 1 { port_name(port) } else { String::new() };
    let slice_port = |port: &ServicePort| {
        let name = port.name.as_ref().map_or_else(|| unnamed(port.port), ToString::to_string);
        json!({ "name": name, "port": number(port.port), "protocol": "TCP" })
    };
    ports.iter().map(slice_port).collect()
}

/// Returns the EndpointSlice that describes one cluster's export to other Multi-Cluster Services software.
pub(super) fn mcs_slice(
    name: &ServiceName,
    cluster: &ClusterName,
    slice_name: &str,
    family: Family,
    endpoints: Vec<Value>,
    ports: Vec<Value>,
) -> Value {
    json!({
        "apiVersion": "discovery.k8s.io/v1",
        "kind": "EndpointSlice",
        "metadata": {
            "name": slice_name,
            "namespace": name.namespace,
            "labels": {
                OWNER_LABEL: MANAGER,
                SLICE_OWNER_LABEL: MANAGER,
                "multicluster.kubernetes.io/service-name": name.name,
                "multicluster.kubernetes.io/source-cluster": cluster,
                // This label makes kube-proxy ignore the slice.
                "service.kubernetes.io/headless": "",
            },
        },
        "addressType": family.name(),
        "endpoints": endpoints,
        "ports": ports,
    })
}
