//! Resolves a request's authority, or its connection's address, to a service's port or an external host.

use std::net::SocketAddr;
use std::sync::Arc;

use http::StatusCode;
use http::header::HOST;
use isthmus_model::name::ServiceName;
use isthmus_model::rules::http::Scheme;
use isthmus_model::service::headless::InstanceName;
use isthmus_model::view::Lookup;
use isthmus_model::view::{Extent, View};

use super::context::{Connection, ConnectionScope, Error, Exchange, ListenerRole, ServiceDestination};
use super::external::{ExternalCall, host_denied_error};
use crate::data_plane::DataPlane;
use crate::http::head::Authority;

/// A request's destination.
pub(super) enum RequestDestination {
    Service(ServiceDestination),
    External(Box<ExternalCall>),
    /// The address that a redirected connection was for, if no rule applies, and the host's name if an entry lists it.
    Original(SocketAddr, Option<Arc<str>>),
}

impl RequestDestination {
    /// The port that is called.
    pub(super) fn port(&self) -> u16 {
        match self {
            Self::Service(called) => called.port.port,
            Self::External(external) => external.port.number,
            Self::Original(address, _) => address.port(),
        }
    }
}

/// Resolves a request on the caller's side. If the connection's address is a service's, it takes precedence over
/// `Host`, because applications that are proxies forward their clients' `Host`.
pub(super) async fn resolve(connection: &Connection, exchange: &Exchange) -> Result<RequestDestination, Error> {
    let plane = &connection.plane;
    if let ConnectionScope::Port(name, port, extent) = &connection.scope {
        if exchange.is_connect {
            check_connect(name, *port, exchange)?;
        }
        connection.listener.outbound_policy().check_service(plane, name, *port)?;
        if let Some(Authority { host, port }) = connection.named_instance.as_deref() {
            return destination_of_host(plane, plane.find_host(host, *port).await, host, *port)
                .map(RequestDestination::Service);
        }
        let found = destination_from_lookup(plane, plane.find_service(name, *port).await, &|| name.host(), *port)?;
        return Ok(RequestDestination::Service(found.for_extent(*extent)));
    }
    let view = plane.view();
    let host = exchange.request.headers().get(HOST).filter(|_| !exchange.is_connect);
    if let Some(known) = host.and_then(|host| connection.last_destination.get(&view, host)) {
        return Ok(RequestDestination::Service(known));
    }
    let authority = exchange.authority(Scheme::Http)?;
    if let ConnectionScope::Redirected(original) = &connection.scope
        && !connection.listener.is_restricted(&view)
    {
        return Ok(match resolve_redirected(&view, Some(authority), *original, false) {
            Ok(call) if call.entry.has_rules(&call.port) => RequestDestination::External(Box::new(call)),
            call => RequestDestination::Original(*original, call.ok().map(|call| call.name())),
        });
    }
    let found = plane.find_host(&authority.host, authority.port).await;
    if matches!(found, Lookup::NotOurs) {
        return resolve_external(connection, authority, exchange.is_connect)
            .map(|call| RequestDestination::External(Box::new(call)));
    }
    let found = destination_of_host(plane, found, &authority.host, authority.port)?;
    connection.listener.outbound_policy().check_service(plane, &found.service.name, found.port.port)?;
    // The result is cached only if the view has not changed meanwhile.
    if let Some(host) = host.filter(|_| Arc::ptr_eq(&view, &plane.view())) {
        connection.last_destination.set(&view, host, &found);
    }
    Ok(RequestDestination::Service(found))
}

/// Resolves a request for a host that is not a service.
fn resolve_external(connection: &Connection, authority: Authority, is_connect: bool) -> Result<ExternalCall, Error> {
    let Connection { plane, listener, scope, .. } = connection;
    let call = match scope {
        ConnectionScope::Redirected(original) => resolve_redirected(&plane.view(), Some(authority), *original, true)?,
        _ => ExternalCall::by_authority(&plane.view().outside, authority)?,
    };
    let ExternalCall { host, port, entry, .. } = &call;
    // A sidecar's workload calls hosts directly, and needs no CONNECT for ports that are not HTTP.
    if !is_connect && !port.protocol.is_http() && !matches!(listener.role, ListenerRole::Outbound { .. }) {
        return Err(Error::denied(format!(
            "port {} of {host:?} takes no plaintext requests: use CONNECT",
            port.number
        )));
    }
    listener.outbound_policy().check_egress(plane, entry.namespace.as_ref(), || vec![host.clone()], port.number)?;
    Ok(call)
}

/// Finds the entry for a connection that was redirected from `original`: by the host that the client names, or else by
/// that address. A restricted workload reaches the address that it chose only if the entry has it: it could name a
/// listed host and connect to any other.
pub(crate) fn resolve_redirected(
    view: &View,
    named: Option<Authority>,
    original: SocketAddr,
    is_restricted: bool,
) -> Result<ExternalCall, Error> {
    let unlisted = || Error::denied(format!("no ServiceEntry lists a host at {original}"));
    let named = named.map(|authority| Authority { port: original.port(), ..authority });
    let found = named.ok_or_else(unlisted).and_then(|authority| ExternalCall::by_authority(&view.outside, authority));
    match found {
        Ok(call) => {
            let may_stay = !is_restricted || call.entry.is_at(original.ip());
            Ok(ExternalCall { original: may_stay.then_some(original.ip()), ..call })
        }
        Err(error) => ExternalCall::by_original_address(&view.outside, original).ok_or(error),
    }
}

/// Refuses a CONNECT for another service or port: a service's address does not lead to the rest of the federation.
fn check_connect(name: &ServiceName, port: u16, exchange: &Exchange) -> Result<(), Error> {
    let authority = exchange.authority(Scheme::Http)?;
    let is_other = ServiceName::from_host(&authority.host).is_some_and(|named| named != *name);
    if is_other || authority.port != port {
        let reason =
            format!("this address is {name} port {port}: {} port {} is elsewhere", authority.host, authority.port);
        return Err(Error::new(StatusCode::MISDIRECTED_REQUEST, reason));
    }
    Ok(())
}

/// Converts the lookup result for `host` to a destination. A call to the cluster-local name of an unexported service is
/// restricted to the local cluster.
pub(crate) fn destination_of_host(
    plane: &DataPlane,
    found: Lookup,
    host: &str,
    port: u16,
) -> Result<ServiceDestination, Error> {
    let found = destination_from_lookup(plane, found, &|| host.to_owned(), port)?;
    let stays =
        found.service.is_private && found.extent == Extent::Clusterset && ServiceName::from_host(host).is_none();
    Ok(if stays { found.for_extent(Extent::Cluster) } else { found })
}

/// Converts the result of a lookup to a destination or an error. `host` is called only for error messages.
pub(crate) fn destination_from_lookup(
    plane: &DataPlane,
    found: Lookup,
    host: &dyn Fn() -> String,
    port: u16,
) -> Result<ServiceDestination, Error> {
    let not_found = |reason| Err(Error::new(StatusCode::NOT_FOUND, reason));
    match found {
        Lookup::Service(service, port) => {
            let extent = service.instance.map(Extent::Instance).or(service.alias).unwrap_or(Extent::Clusterset);
            Ok(ServiceDestination { service, port, extent, external: None, is_pinned: false, routed_services: None })
        }
        Lookup::NoSuchPort(service) => {
            let others = service.offered_ports().filter(|known| known.port != port);
            let ports: Vec<String> = others.map(|port| port.port.to_string()).collect();
            not_found(format!("{} has no port {port}; it has {}", service.name, ports.join(", ")))
        }
        Lookup::NotFound => not_found(unknown_host_reason(&plane.view(), &host())),
        Lookup::NotOurs => Err(host_denied_error(&host())),
        Lookup::NotRequested(_) => {
            let reason = plane.failure_reason("this cluster's gateway does not answer; check the gateway");
            Err(Error::unavailable(format!("{:?} has not been used here before, and {reason}", host())))
        }
    }
}

/// Returns the error message for a federation host name that resolves to no service.
fn unknown_host_reason(view: &View, host: &str) -> String {
    let (name, cluster) = match ServiceName::from_host_in(host) {
        Some((name, cluster)) => (Some(name), Some(cluster)),
        None => (ServiceName::from_host(host), None),
    };
    let named = InstanceName::from_host(host).map(|instance| (instance.service, instance.cluster));
    let named = named.or_else(|| name.clone().zip(cluster.clone()));
    if let Some(confinement) = named.and_then(|(service, cluster)| view.exclusion_of(&service, &cluster)) {
        return format!("{host:?} may not be called from here: {confinement}");
    }
    match (name, cluster) {
        (Some(name), _) if view.unimported.contains_key(&name) => {
            format!(
                "{host:?} is exported, but this cluster lacks its namespace: run kubectl create namespace {}",
                name.namespace
            )
        }
        (Some(name), Some(cluster)) => {
            format!(
                "{cluster} does not export {name} with a name of its own: its export needs isthmus.dev/cluster-name"
            )
        }
        _ => format!("no cluster exports {host:?}; check `isthmus service list`"),
    }
}
