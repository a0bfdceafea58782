//! Calls to external hosts: those of the ServiceEntries that apply to the client.
//!
//! Requests are forwarded without the mesh's caller headers; other protocols use CONNECT, whose bytes pass unparsed. A
//! host is turned into a [`Service`] whose instances are its addresses, so that balancing, timeouts, retries and outlier
//! detection are those of all calls. Loopback, link-local and reserved addresses are left out, whether they come from
//! DNS or from a ServiceEntry.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use http::StatusCode;
use isthmus_model::name::spiffe::WorkloadName;
use isthmus_model::name::{Label, ServiceName};
use isthmus_model::rules::external::{
    ADDRESSES_MAX, ExternalHost, ExternalHosts, ExternalPort, Permission, is_external,
};
use isthmus_model::rules::traffic::TrafficPolicy;
use isthmus_model::service::{AppProtocol, ConcurrencyLimit, EffectiveOptions, Endpoint, LocalOptions, ServicePort};
use isthmus_model::view::{Extent, Service};

use super::context::{Error, ServiceDestination};
use crate::data_plane::DataPlane;
use crate::http::head::Authority;
use crate::upstream::application::ApplicationPool;

/// A call to an external host that may be made.
#[derive(Clone)]
pub(crate) struct ExternalCall {
    pub(crate) host: String,
    pub(crate) entry: Arc<ExternalHost>,
    pub(crate) port: ExternalPort,
    /// The address that the client connected to, if the call may go there.
    pub(crate) original: Option<IpAddr>,
    /// Whether the client has named no host, so that `original` is all that it has asked for.
    pub(crate) is_by_address: bool,
}

impl ExternalCall {
    /// Looks up `authority` among the permitted external hosts.
    pub(crate) fn by_authority(hosts: &ExternalHosts, Authority { host, port }: Authority) -> Result<Self, Error> {
        match hosts.permits(&host, port) {
            Permission::Granted(port, entry) => Ok(Self { host, entry, port, original: None, is_by_address: false }),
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
        Self { host, entry: entry.clone(), port: port.clone(), original: Some(address), is_by_address: true }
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

    /// Returns the protocol in which the host gets requests.
    fn protocol(&self) -> AppProtocol {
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

    /// The address that the client has chosen itself. It may depend on that server, as the clients of Cassandra do.
    pub(super) fn chosen_address(&self) -> Option<IpAddr> {
        self.original.filter(|_| self.is_by_address)
    }

    /// Returns the call of only the endpoint that the client has chosen, if there is one.
    pub(super) fn for_chosen_endpoint(&self) -> Option<Self> {
        let chosen = self.chosen_address()?;
        let endpoint = self.entry.endpoints.iter().find(|endpoint| endpoint.address.parse() == Ok(chosen))?;
        let entry = ExternalHost { endpoints: vec![endpoint.clone()], ..ExternalHost::clone(&self.entry) };
        Some(Self { entry: Arc::new(entry), ..self.clone() })
    }

    /// Returns the addresses that the call may go to. Never empty.
    async fn resolve_addresses(&self, plane: &DataPlane) -> Result<BTreeSet<SocketAddr>, Error> {
        let Self { entry, port, host, .. } = self;
        let resolver = plane.dns_resolver();
        let kept = self.original.filter(|_| entry.keeps_address).map(|address| address.to_string());
        let (servers, targets): (Vec<&str>, Vec<u16>) = if entry.endpoints.is_empty() {
            (vec![kept.as_ref().unwrap_or(host)], vec![port.target])
        } else {
            entry.endpoints.iter().map(|one| (one.address.as_str(), one.target(port))).unzip()
        };

        let is_resolved = entry.endpoints.is_empty() && kept.is_none();
        let chosen = self.chosen_address().filter(|chosen| is_resolved && !entry.is_at(*chosen));
        let mut addresses = Vec::new();
        // The application may have an earlier answer than this proxy.
        if let Some(chosen) = chosen
            && resolver.has_address(host, chosen).await == Ok(true)
        {
            addresses.push(SocketAddr::new(chosen, port.target));
        }
        let mut reason = "all of its addresses are loopback or reserved, or belong to a metadata service".to_owned();
        let answers = resolver.resolve(&servers, chosen.is_some_and(|chosen| chosen.is_ipv6())).await;
        for (answer, target) in answers.into_iter().zip(targets) {
            match answer {
                Ok(found) => addresses.extend(found.into_iter().map(|address| SocketAddr::new(address, target))),
                Err(error) => reason = error.to_string(),
            }
        }

        addresses.retain(|address| is_external(address.ip(), entry.allow_loopback));
        if addresses.is_empty() {
            let message = format!("{host:?} has no address that may be called: {reason}");
            return Err(Error::new(StatusCode::BAD_GATEWAY, message));
        }
        Ok(addresses.into_iter().take(ADDRESSES_MAX).collect())
    }

    /// Returns the host, or one of its subsets, as a service.
    pub(super) async fn as_service(
        &self,
        plane: &DataPlane,
        subset: Option<&Label>,
    ) -> Result<ServiceDestination, Error> {
        let narrowed = self.clone().for_subset(subset)?;
        let own = &narrowed.port;
        let addresses = narrowed.resolve_addresses(plane).await?;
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
        // Overload protection is for the mesh's own instances. A ServiceEntry has no way to turn it off.
        let local = LocalOptions { concurrency_limit: ConcurrencyLimit::Off, ..LocalOptions::default() };
        let service = Service {
            options: EffectiveOptions { local, ..EffectiveOptions::default() },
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
        Ok(ServiceDestination {
            service,
            port,
            extent: Extent::Clusterset,
            external: Some(external),
            is_pinned: false,
            routed_services: None,
        })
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
