//! The short form of a service, for clusters without Kubernetes:
//!
//! ```yaml
//! service: shop/reviews
//! port: 9080
//! instances: [10.0.7.21]
//! ```
//!
//! The short form expands to the equivalent Kubernetes objects, which are then read as usual.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::num::NonZeroU16;

use isthmus_model::name::ServiceName;
use isthmus_model::service::{ConcurrencyLimit, ExportedOptions, InstanceHosts};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use super::endpoint_slice::{SERVICE_ACCOUNT_ANNOTATION, SIDECAR_PORT_ANNOTATION};
use super::instance_hosts::host_names;
use super::manifest::type_error;
use super::service::{CLOSE_CONNECTIONS_ANNOTATION, HEALTH_CHECK_ANNOTATION};
use super::service_export::{CLUSTER_NAME_ANNOTATION, EXPORT_TO_ANNOTATION, PRIORITY_ANNOTATION, SHARE_ANNOTATION};
use super::{DEFAULT_NAMESPACE, FieldError};

/// The default inbound port of sidecars.
const SIDECAR_PORT: u16 = 15_006;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Brief {
    service: String,
    port: Option<PortNumber>,
    #[serde(default)]
    ports: BTreeMap<String, PortNumber>,
    /// Addresses and host names.
    instances: Vec<String>,
    /// Whether the instances have a sidecar.
    #[serde(default)]
    sidecar: bool,
    #[serde(default = "yes")]
    export: bool,
    health: Option<Value>,
    /// Whether the connections to an instance end when it leaves the service.
    #[serde(default)]
    close_connections: bool,
    /// Whether calls fail over from a cluster that is reachable but is slower or fails more often than another.
    #[serde(default = "yes")]
    brownout_failover: bool,
    /// The HTTP requests that each instance gets at once: `auto`, `off` or a number.
    concurrency_limit: Option<Value>,
    share: Option<Value>,
    priority: Option<Value>,
    /// The time for which the active site must be unreachable before its standby gets calls.
    standby_after: Option<Value>,
    /// Whether the connections that have failed over to a standby stay there when the active site is back.
    keep_standby_connections: Option<bool>,
    /// Whether this cluster's instances also get a cluster-specific DNS name.
    cluster_name: Option<bool>,
    /// The other clusters that may call the instances. An explicit null allows no other cluster.
    #[serde(default, deserialize_with = "deserialize_keeping_null")]
    export_to: Option<Value>,
    /// The service account in the instances' certificates. Defaults to the service's name.
    service_account: Option<String>,
}

/// A port number, written as an integer or a string, because templates often quote it.
#[derive(Deserialize, Serialize)]
#[serde(try_from = "Value")]
struct PortNumber(NonZeroU16);

impl TryFrom<Value> for PortNumber {
    type Error = String;

    fn try_from(value: Value) -> Result<Self, String> {
        let number = value.as_str().map_or_else(|| value.to_string().parse(), |text| text.trim().parse());
        number.map(Self).map_err(|_| format!("{value} is not a port: write a number from 1 to 65535"))
    }
}

fn yes() -> bool {
    true
}

/// Expands a service in the short form into Kubernetes objects. Returns `None` for all other manifests.
pub(crate) fn expand(manifest: &Value) -> Option<Result<Vec<Value>, FieldError>> {
    let is_brief = manifest.get("service").is_some() && manifest.get("kind").is_none();
    is_brief.then(|| serde_path_to_error::deserialize::<_, Brief>(manifest).map_err(type_error)?.objects())
}

impl Brief {
    fn name(&self) -> Result<ServiceName, FieldError> {
        let full = if self.service.contains('/') {
            self.service.clone()
        } else {
            format!("{DEFAULT_NAMESPACE}/{}", self.service)
        };
        full.parse()
            .map_err(|error| FieldError::about(&self.service, format!("service: {error}; write namespace/name")))
    }

    fn objects(self) -> Result<Vec<Value>, FieldError> {
        let ServiceName { namespace, name } = self.name()?;
        let named = self.ports.iter().map(|(name, port)| json!({"name": name, "port": port}));
        let ports: Vec<Value> = self.port.iter().map(|port| json!({"port": port})).chain(named).collect();
        if ports.is_empty() || (self.port.is_some() && !self.ports.is_empty()) {
            return Err(FieldError::about(
                "ports",
                "write `port: 9080`, or several by name: `ports: {http: 9080, grpc: 9090}`",
            ));
        }
        let metadata = |name: &str| json!({"name": name, "namespace": namespace.as_str()});
        let mut service = json!({"apiVersion": "v1", "kind": "Service", "metadata": metadata(name.as_str()), "spec": {"ports": ports}});
        if let Some(health) = self.health {
            let text = health.as_str().map_or_else(|| health.to_string(), str::to_owned);
            service["metadata"]["annotations"] = json!({HEALTH_CHECK_ANNOTATION: text});
        }
        if self.close_connections {
            service["metadata"]["annotations"][CLOSE_CONNECTIONS_ANNOTATION] = "true".into();
        }
        if !self.brownout_failover {
            service["metadata"]["annotations"][ExportedOptions::BROWNOUT_FAILOVER] = "false".into();
        }
        if let Some(limit) = self.concurrency_limit {
            let text = limit.as_str().map_or_else(|| limit.to_string(), str::to_owned);
            service["metadata"]["annotations"][ConcurrencyLimit::ANNOTATION] = text.into();
        }
        let account = self.service_account.as_deref().unwrap_or(name.as_str());
        let (addresses, hosts): (Vec<&String>, Vec<&String>) = self.instances.iter().partition(|one| is_address(one));
        if !hosts.is_empty() {
            service["metadata"]["annotations"][InstanceHosts::ANNOTATION] = host_list(&hosts, self.sidecar)?.into();
            service["metadata"]["annotations"][SERVICE_ACCOUNT_ANNOTATION] = account.into();
        }
        let mut objects = vec![service];
        let mut annotations = json!({SERVICE_ACCOUNT_ANNOTATION: account});
        if self.sidecar {
            annotations[SIDECAR_PORT_ANNOTATION] = SIDECAR_PORT.to_string().into();
        }
        // Invalid addresses are reported when the EndpointSlice is read.
        let is_ipv6 = |address: &&String| address.parse::<IpAddr>().is_ok_and(|address| address.is_ipv6());
        let (v6, v4): (Vec<&String>, Vec<&String>) = addresses.into_iter().partition(is_ipv6);
        for (family, addresses) in [("IPv4", v4), ("IPv6", v6)] {
            if addresses.is_empty() {
                continue;
            }
            let mut metadata = metadata(&format!("{name}-{}", family.to_ascii_lowercase()));
            metadata["labels"] = json!({"kubernetes.io/service-name": name.as_str()});
            metadata["annotations"] = annotations.clone();
            let endpoints: Vec<Value> = addresses.iter().map(|address| json!({"addresses": [address]})).collect();
            objects.push(json!({
                "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "metadata": metadata, "addressType": family,
                "ports": ports, "endpoints": endpoints
            }));
        }
        let stated = [
            (SHARE_ANNOTATION, self.share),
            (PRIORITY_ANNOTATION, self.priority),
            (ExportedOptions::STANDBY_AFTER, self.standby_after),
            (ExportedOptions::KEEP_STANDBY_CONNECTIONS, self.keep_standby_connections.map(Value::from)),
            (CLUSTER_NAME_ANNOTATION, self.cluster_name.map(Value::from)),
            (EXPORT_TO_ANNOTATION, self.export_to),
        ];
        let stated: Map<_, _> =
            stated.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?))).collect();
        if self.export {
            let mut metadata = metadata(name.as_str());
            metadata["annotations"] = stated.into();
            objects.push(
                json!({"apiVersion": "multicluster.x-k8s.io/v1beta1", "kind": "ServiceExport", "metadata": metadata}),
            );
        } else if !stated.is_empty() {
            return Err(FieldError::about(
                "export",
                "`share`, `priority`, `standby_after`, `keep_standby_connections`, `cluster_name` and `export_to` need \
                 an export: remove `export: false`",
            ));
        }
        Ok(objects)
    }
}

/// Whether an instance is meant as an address, even if that is mistyped.
fn is_address(instance: &str) -> bool {
    instance.parse::<IpAddr>().is_ok() || instance.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.')
}

/// Validates host names, and joins them for the annotation.
fn host_list(hosts: &[&String], has_sidecar: bool) -> Result<String, FieldError> {
    let names = host_names("instances", hosts.iter().map(|host| host.as_str()))?;
    if has_sidecar {
        let reason = "instances with a host name have no sidecar: list their addresses, or remove `sidecar`";
        return Err(FieldError::about("sidecar", reason));
    }
    Ok(Vec::from_iter(names.iter().map(|name| name.as_str())).join(","))
}

fn deserialize_keeping_null<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<Option<Value>, D::Error> {
    Value::deserialize(deserializer).map(Some)
}
