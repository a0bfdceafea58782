//! The active health checks that services configure.

use std::net::SocketAddr;
use std::ops::Not;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{AppProtocol, Endpoint, LocalService};
use crate::name::ServiceName;
use crate::name::host::HostName;

/// The active health check that a gateway runs against a service's instances.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HealthCheck {
    /// The request.
    #[serde(flatten)]
    pub protocol: HealthProtocol,
    /// The service port to check. Defaults to the first port that suits the request.
    pub port: Option<u16>,
    /// The interval between two checks.
    pub every: Duration,
    /// The number of consecutive successes after which a failed instance gets requests again.
    pub healthy: u32,
    /// The number of consecutive failures after which an instance is unhealthy.
    pub unhealthy: u32,
}

/// The request of a health check. Without `path` and `grpc`, a connection is enough.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct HealthProtocol {
    /// The path of a GET request.
    pub path: Option<String>,
    /// The service name in gRPC's health protocol; empty for the whole server.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub grpc: Option<String>,
    /// Whether the connection has TLS.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub has_tls: bool,
    /// The name in `Host` and in the TLS handshake. Defaults to the instance's host name, or else its address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<HostName>,
}

impl HealthProtocol {
    /// Whether a port of this protocol is likely to answer the request.
    fn suits(&self, protocol: AppProtocol) -> bool {
        match self {
            Self { grpc: Some(_), .. } => protocol == AppProtocol::Http2,
            Self { has_tls: true, .. } => !protocol.is_http(),
            Self { path: Some(_), .. } => protocol != AppProtocol::Tcp,
            Self { .. } => true,
        }
    }
}

/// Identifies the health check of one instance within one service. A result holds only for this key.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct CheckKey {
    /// The service.
    pub service: ServiceName,
    /// The instance's address, with the port of the check.
    pub address: SocketAddr,
    /// The request.
    pub protocol: HealthProtocol,
}

impl LocalService {
    /// Returns the service port of the health check, if the service has one.
    #[must_use]
    pub fn health_check_port(&self) -> Option<u16> {
        let HealthCheck { protocol, port, .. } = self.health.as_deref()?;
        let suitable = || self.ports.iter().find(|port| protocol.suits(port.protocol));
        port.or_else(|| Some(suitable().or(self.ports.first())?.port))
    }

    /// Returns the health check of `endpoint` in this `service`. `None` if the service has no check, or the endpoint
    /// lacks its port.
    #[must_use]
    pub fn health_check_key(&self, service: &ServiceName, endpoint: &Endpoint) -> Option<CheckKey> {
        let address = SocketAddr::new(endpoint.address, *endpoint.ports.get(&self.health_check_port()?)?);
        let mut protocol = self.health.as_ref()?.protocol.clone();
        if protocol != HealthProtocol::default() {
            protocol.host = protocol.host.or_else(|| self.resolved.get(&endpoint.address).cloned());
        }
        Some(CheckKey { service: service.clone(), address, protocol })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::service::ServicePort;

    fn check(protocol: HealthProtocol) -> HealthCheck {
        HealthCheck { protocol, port: None, every: Duration::from_secs(2), healthy: 2, unhealthy: 3 }
    }

    #[test]
    fn saved_check_keeps_the_format_of_version_0_4_0() {
        let saved = json!({"path": "/a", "port": null, "every": {"secs": 2, "nanos": 0}, "healthy": 2, "unhealthy": 3});
        let expected = check(HealthProtocol { path: Some("/a".to_owned()), ..HealthProtocol::default() });
        assert_eq!(serde_json::to_value(&expected).expect("JSON"), saved);
        assert_eq!(serde_json::from_str::<HealthCheck>(&saved.to_string()).expect("a check"), expected);
    }

    #[test]
    fn default_port_suits_the_request() {
        let ports = [(80, AppProtocol::Http), (443, AppProtocol::Tcp), (9090, AppProtocol::Http2)];
        let ports = ports.map(|(port, protocol)| ServicePort { name: None, port, protocol }).to_vec();
        let get = HealthProtocol { path: Some("/".to_owned()), ..HealthProtocol::default() };
        let grpc = HealthProtocol { grpc: Some(String::new()), ..HealthProtocol::default() };
        for (protocol, expected) in [(get.clone(), 80), (HealthProtocol { has_tls: true, ..get }, 443), (grpc, 9090)] {
            let health = Some(check(protocol).into());
            let service = LocalService { ports: ports.clone(), health, ..LocalService::default() };
            assert_eq!(service.health_check_port(), Some(expected));
        }
    }
}
