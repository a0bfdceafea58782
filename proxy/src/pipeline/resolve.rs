//! Resolves a request's authority, or its connection's address, to a service's port or an external host.

use std::sync::{Arc, Mutex, PoisonError, Weak};

use http::header::HOST;
use http::{HeaderValue, StatusCode};
use isthmus_model::catalog::ServicePort;
use isthmus_model::locality::plan::Lookup;
use isthmus_model::name::ServiceName;
use isthmus_model::rules::http::Scheme;
use isthmus_model::view::{Extent, Service, View};

use super::external::ExternalDestination;
use super::read::Exchange;
use super::respond::Error;
use super::{Connection, Scope};
use crate::data_plane::DataPlane;

/// A request's destination.
pub(super) enum Destination {
    Service(ServiceDestination),
    External(ExternalDestination),
}

impl Destination {
    /// The port that is called.
    pub(super) fn port(&self) -> u16 {
        match self {
            Self::Service(called) => called.port.port,
            Self::External(external) => external.addresses.first().map_or(0, std::net::SocketAddr::port),
        }
    }
}

/// A service and one of its ports.
#[derive(Clone, Debug)]
pub(crate) struct ServiceDestination {
    /// The service, restricted to the call's extent.
    pub(crate) service: Arc<Service>,
    pub(crate) port: ServicePort,
    pub(crate) extent: Extent,
}

impl ServiceDestination {
    /// Restricts the destination to `extent`.
    pub(crate) fn within(self, extent: Extent) -> Self {
        Self { service: self.service.within(extent), extent, ..self }
    }

    /// Restricts a rule's backend to the own cluster, if it means only local instances for a call of extent `called`.
    pub(super) fn kept_within(self, called: Extent) -> Self {
        if self.service.is_local_backend(called) { self.within(Extent::Cluster) } else { self }
    }

    /// Returns the destination from the current view if it has changed, since reading a request may take a while. A
    /// destination that is gone stays as it was.
    pub(super) fn refreshed(&self, view: &View) -> Option<Self> {
        let present = view.services.get(&self.service.name)?;
        let present = match &self.service.subset {
            Some(subset) => present.subsets.get(subset)?,
            None => present,
        };
        let present = present.within(self.extent);
        if Arc::ptr_eq(&present, &self.service) {
            return None;
        }
        Some(Self { port: present.port(self.port.port)?.clone(), service: present, extent: self.extent })
    }
}

/// A cache of the service that a connection called last. Most connections call only one, so its name is parsed and
/// looked up once per view.
#[derive(Default)]
pub(crate) struct LastDestination(Mutex<Option<(Weak<View>, HeaderValue, ServiceDestination)>>);

impl LastDestination {
    fn get(&self, view: &Arc<View>, host: &HeaderValue) -> Option<ServiceDestination> {
        let last = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let known = last.as_ref().filter(|(of, named, _)| Weak::as_ptr(of) == Arc::as_ptr(view) && named == host);
        known.map(|(.., destination)| destination.clone())
    }

    fn set(&self, view: &Arc<View>, host: &HeaderValue, destination: &ServiceDestination) {
        // Copied, because the value is a slice of the connection's buffer and would keep all of it alive.
        let Ok(host) = HeaderValue::from_bytes(host.as_bytes()) else { return };
        let last = Some((Arc::downgrade(view), host, destination.clone()));
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = last;
    }
}

/// Resolves a request on the caller's side. If the connection's address is a service's, it takes precedence over
/// `Host`, because applications that are proxies forward their clients' `Host`.
pub(super) async fn resolve(connection: &Connection, exchange: &Exchange) -> Result<Destination, Error> {
    let plane = &connection.plane;
    if let Scope::Port(name, port, extent) = &connection.scope {
        if exchange.is_connect {
            check_connect(name, *port, exchange)?;
        }
        let found = service(plane, plane.find_service(name, *port).await, &|| name.host(), *port)?;
        return Ok(Destination::Service(found.within(*extent)));
    }
    let view = plane.view();
    let host = exchange.request.headers().get(HOST).filter(|_| !exchange.is_connect);
    if let Some(known) = host.and_then(|host| connection.last.get(&view, host)) {
        return Ok(Destination::Service(known));
    }
    let authority = exchange.authority(Scheme::Http)?;
    let found = plane.find_host(&authority.host, authority.port).await;
    if let (Lookup::NotOurs, Some(external)) = (&found, &connection.listener.external.as_ref()) {
        let resolving = Box::pin(external.resolve(&plane.view(), authority, exchange.is_connect)).await;
        return resolving.map(Destination::External);
    }
    let found = service(plane, found, &|| authority.host.clone(), authority.port)?;
    // The result is cached only if the view has not changed meanwhile.
    if let Some(host) = host.filter(|_| Arc::ptr_eq(&view, &plane.view())) {
        connection.last.set(&view, host, &found);
    }
    Ok(Destination::Service(found))
}

/// Refuses a CONNECT for another service or port: a service's address is not a forward proxy.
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

/// Converts the result of a lookup to a destination or an error. `host` is called only for error messages.
pub(crate) fn service(
    plane: &DataPlane,
    found: Lookup,
    host: &dyn Fn() -> String,
    port: u16,
) -> Result<ServiceDestination, Error> {
    let not_found = |reason| Err(Error::new(StatusCode::NOT_FOUND, reason));
    match found {
        Lookup::Service(service, port) => {
            let extent = service.instance.map_or(Extent::Clusterset, Extent::Instance);
            Ok(ServiceDestination { service, port, extent })
        }
        Lookup::NoSuchPort(service) => {
            let others = service.offered_ports().filter(|known| known.port != port);
            let ports: Vec<String> = others.map(|port| port.port.to_string()).collect();
            not_found(format!("{} has no port {port}; it has {}", service.name, ports.join(", ")))
        }
        Lookup::NotFound => not_found(format!("no cluster exports {:?}; check `isthmus service list`", host())),
        Lookup::NotOurs => Err(not_ours(&host())),
        Lookup::NotRequested(_) => {
            let reason = plane.failure_reason("this cluster's gateway does not answer; check the gateway");
            Err(Error::unavailable(format!("{:?} has not been used here before, and {reason}", host())))
        }
    }
}

pub(super) fn not_ours(host: &str) -> Error {
    Error::denied(format!(
        "{host:?} is neither a federation service, whose names end in .svc.clusterset.local, nor a host that may be called from here"
    ))
}
