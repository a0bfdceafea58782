//! Calls to external hosts: those of the ServiceEntries that apply to the client.
//!
//! Requests are forwarded without the mesh's caller headers; other protocols use CONNECT, whose bytes pass unparsed. A
//! host with routes or a traffic policy is turned into a [`Service`] whose instances are its addresses, so that
//! timeouts, retries and outlier detection are those of all requests. Loopback, link-local and reserved addresses are
//! left out, whether they come from DNS or from a ServiceEntry.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use http::StatusCode;
use isthmus_model::name::spiffe::WorkloadName;
use isthmus_model::name::{Label, ServiceName};
use isthmus_model::rules::external::{
    ADDRESSES_MAX, ExternalHost, ExternalHosts, ExternalPort, Permission, is_external,
};
use isthmus_model::rules::traffic::{TcpSettings, TrafficPolicy};
use isthmus_model::service::{AppProtocol, Endpoint, ServicePort};
use isthmus_model::view::{Extent, Service};

use super::context::{Error, ServiceDestination};
use crate::data_plane::DataPlane;
use crate::http::head::Authority;
use crate::upstream::application::ApplicationPool;

/// The maximum number of addresses that a call without a traffic policy tries.
const ADDRESSES_TRIED_MAX: usize = 4;

/// A call to an external host that may be made.
#[derive(Clone)]
pub(crate) struct ExternalCall {
    pub(crate) host: String,
    pub(crate) entry: Arc<ExternalHost>,
    pub(crate) port: ExternalPort,
    /// The address that the client connected to, if the call may go there.
    pub(crate) original: Option<IpAddr>,
}

impl ExternalCall {
    /// Looks up `authority` among the permitted external hosts.
    pub(crate) fn by_authority(hosts: &ExternalHosts, Authority { host, port }: Authority) -> Result<Self, Error> {
        match hosts.permits(&host, port) {
            Permission::Granted(port, entry) => Ok(Self { host, entry, port, original: None }),
            Permission::OtherPorts(ports) => {
                let allowed: Vec<String> = ports.iter().map(u16::to_string).collect();
                let allowed = allowed.join(", ");
                Err(Error::denied(format!(
                    "{host:?} may be called from here, but not on port {port}; a ServiceEntry allows {allowed}"
                )))
            }
            Permission::Refused => Err(host_denied_error(&host)),
        }
    }

    /// Finds the entry that has the address and port of `original`, as a virtual address or as an endpoint.
    pub(crate) fn by_original_address(hosts: &ExternalHosts, original: SocketAddr) -> Option<Self> {
        let ip = original.ip();
        let there = hosts
            .entries()
            .filter_map(|(_, entry)| Some((entry, entry.port(original.port()).filter(|_| entry.is_at(ip))?)));
        // If TLS is originated for a host at this address, no other entry may let plaintext pass.
        let (entry, port) = there.min_by_key(|(_, port)| port.tls.is_none())?;
        Some(Self::by_address(entry, port, ip))
    }

    /// Returns the call of an entry by one of its addresses, without a name.
    pub(crate) fn by_address(entry: &Arc<ExternalHost>, port: &ExternalPort, address: IpAddr) -> Self {
        let host =
            entry.hosts.iter().find_map(|host| host.exact_name()).map_or_else(|| address.to_string(), str::to_owned);
        Self { host, entry: entry.clone(), port: port.clone(), original: Some(address) }
    }

    /// Returns the host as its ServiceEntry names it.
    pub(crate) fn name(&self) -> Arc<str> {
        let hosts = &self.entry.hosts;
        let named = hosts
            .iter()
            .filter(|pattern| pattern.matches(&self.host))
            .min_by_key(|pattern| pattern.exact_name().is_none());
        named.or(hosts.first()).map(ToString::to_string).unwrap_or_default().into()
    }

    /// Returns the TLS connector, if this proxy originates TLS to the host.
    pub(crate) fn tls_connector(&self, plane: &DataPlane) -> Result<Option<ApplicationPool>, Error> {
        let tls = self.port.tls.as_ref().map(|tls| plane.tls_applications().pool_for_host(tls, &self.host));
        tls.transpose().map_err(|error| Error::new(StatusCode::BAD_GATEWAY, error.to_string()))
    }

    /// The settings of connections to the host.
    pub(crate) fn tcp_settings(&self) -> TcpSettings {
        self.port.traffic.as_ref().map(|traffic| traffic.tcp).unwrap_or_default()
    }

    /// Returns the protocol in which the host gets requests.
    pub(super) fn protocol(&self) -> AppProtocol {
        if self.port.protocol.is_http() { self.port.protocol } else { AppProtocol::Detect }
    }

    /// Returns the call of one subset of the host, with the subset's endpoints and settings.
    pub(crate) fn for_subset(self, subset: Option<&Label>) -> Result<Self, Error> {
        let Some(name) = subset else { return Ok(self) };
        let missing = || Error::new(StatusCode::INTERNAL_SERVER_ERROR, format!("{} has no subset {name}", self.host));
        let subset = self.entry.subsets.get(name).ok_or_else(missing)?;
        let port = subset.port(self.port.number).unwrap_or(&self.port).clone();
        let entry = Arc::new(ExternalHost { endpoints: subset.endpoints.clone(), ..ExternalHost::clone(&self.entry) });
        Ok(Self { entry, port, ..self })
    }

    /// Returns the first few addresses to connect to, best first. Never empty.
    pub(crate) async fn resolve_addresses(&self, plane: &DataPlane) -> Result<Vec<SocketAddr>, Error> {
        let mut addresses = self.all_addresses(plane).await?;
        // A client that chose one of them keeps it.
        addresses.sort_by_key(|address| Some(address.ip()) != self.original);
        addresses.truncate(ADDRESSES_TRIED_MAX);
        Ok(addresses)
    }

    async fn all_addresses(&self, plane: &DataPlane) -> Result<Vec<SocketAddr>, Error> {
        let Self { entry: servers, port, .. } = self;
        let mut names: Vec<_> = servers.endpoints.iter().map(|one| (one.address.clone(), one.target(port))).collect();
        if names.is_empty() {
            let kept = self.original.filter(|_| self.entry.keeps_address);
            names.push((kept.map_or_else(|| self.host.clone(), |address| address.to_string()), port.target));
        }
        let mut addresses = Vec::new();
        let mut reason = "all of its addresses are loopback or reserved, or belong to a metadata service".to_owned();
        for (name, target) in names {
            match plane.dns_resolver().look_up(&name).await {
                Ok(found) => addresses.extend(found.iter().map(|address| SocketAddr::new(*address, target))),
                Err(error) => reason = error.to_string(),
            }
        }
        addresses.retain(|address| is_external(address.ip(), self.entry.allow_loopback));
        addresses.truncate(ADDRESSES_MAX);
        if addresses.is_empty() {
            return Err(Error::new(
                StatusCode::BAD_GATEWAY,
                format!("{:?} has no address that may be called: {reason}", self.host),
            ));
        }
        Ok(addresses)
    }

    /// Returns the host, or one of its subsets, as a service.
    pub(super) async fn as_service(
        &self,
        plane: &DataPlane,
        subset: Option<&Label>,
    ) -> Result<ServiceDestination, Error> {
        let narrowed = self.clone().for_subset(subset)?;
        let own = &narrowed.port;
        let mut addresses = narrowed.all_addresses(plane).await?;
        addresses.sort_unstable();
        addresses.dedup();
        let external = self.name();
        let port = ServicePort { name: None, port: own.number, protocol: self.protocol() };
        let name = service_name(&external, port.port);
        let endpoint = |address: &SocketAddr| Endpoint {
            address: address.ip(),
            ports: BTreeMap::from([(port.port, address.port())]),
            sidecar_port: None,
            workload: WorkloadName { namespace: name.namespace.clone(), service_account: name.name.clone() },
            ready: true,
            silent: Default::default(),
            secondary: false,
            unconfirmed: false,
            istio_ports: Default::default(),
            place: None,
            labels: None,
        };
        let service = Service {
            ports: vec![port.clone()],
            endpoints: addresses.iter().map(endpoint).collect(),
            traffic: Arc::new(TrafficPolicy {
                tls: own.tls.clone(),
                ..own.traffic.as_deref().cloned().unwrap_or_default()
            }),
            subset: subset.cloned(),
            ..Service::new(name.clone())
        };
        let service = plane.external_services().intern_service(&self.host, service);
        Ok(ServiceDestination { service, port, extent: Extent::Clusterset, external: Some(external), is_pinned: false })
    }
}

/// Returns the name under which a host's balancer and metrics are kept. It is that of the ServiceEntry's host, and not
/// the one that was called, so that clients cannot create any number of them below a wildcard.
fn service_name(host: &str, port: u16) -> ServiceName {
    let mut hasher = DefaultHasher::new();
    (host, port).hash(&mut hasher);
    let readable: String = host.trim_start_matches("*.").replace('.', "-").chars().take(50).collect();
    format!("isthmus-external/{readable}-{:08x}", hasher.finish() >> 32).parse().expect("a host consists of labels")
}

pub(super) fn host_denied_error(host: &str) -> Error {
    Error::denied(format!(
        "{host:?} is neither a federation service (*.svc.clusterset.local) nor an allowed external host"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metadata_services_and_public_names_are_refused_unless_they_are_listed() {
        for host in ["169.254.169.254", "[fd00:ec2::254]", "[fe80::1]", "metadata.google.internal", "example.com"] {
            let call =
                ExternalCall::by_authority(&ExternalHosts::default(), Authority { host: host.to_owned(), port: 80 });
            assert!(call.is_err_and(|error| error.status == StatusCode::FORBIDDEN), "{host}");
        }
    }
}
