//! The service that a call is for.

use std::fmt;
use std::sync::{Arc, Weak};

use http::HeaderValue;
use isthmus_model::name::ServiceName;
use isthmus_model::service::ServicePort;
use isthmus_model::view::{Extent, Service, View};
use parking_lot::Mutex;

use crate::observe::pairs::CalledDestination;

/// A service and one of its ports.
#[derive(Clone, Debug)]
pub(crate) struct ServiceDestination {
    /// The service, with only the instances that the called name or address selects.
    pub(crate) service: Arc<Service>,
    pub(crate) port: ServicePort,
    pub(crate) extent: Extent,
    /// The external host that this service represents, as named in its ServiceEntry.
    pub(crate) external: Option<Arc<str>>,
    /// Whether a dry run has restricted the service to one cluster, so that it must not be refreshed from the view.
    pub(crate) is_pinned: bool,
    /// The other services whose rules for data residency apply to the call, because a route has led it here.
    pub(crate) routed_services: Option<Arc<[ServiceName]>>,
}

impl ServiceDestination {
    /// Returns the name under which calls are counted.
    pub(crate) fn called(&self) -> CalledDestination {
        match &self.external {
            Some(host) => CalledDestination::External(host.clone()),
            None => CalledDestination::Service(self.service.name.clone()),
        }
    }

    /// Restricts the destination to `extent`.
    pub(crate) fn for_extent(self, extent: Extent) -> Self {
        let service = self.service.for_extent(extent);
        let port = if service.contested_ports.is_empty() { None } else { service.port_for_caller(self.port.port) };
        Self { port: port.unwrap_or(self.port), service, extent, ..self }
    }

    /// Restricts a rule's backend to the local cluster if its service is not exported, or if `called` shows a call to a
    /// ClusterIP.
    pub(crate) fn restrict_if_local(self, called: Extent) -> Self {
        if self.service.is_local_backend(called) { self.for_extent(Extent::Cluster) } else { self }
    }

    /// Returns the destination from the current view if it has changed, since reading a request or an attempt may take
    /// a while. Returns `None` for a removed destination, and for a specific instance of another cluster: that instance
    /// is called by host name, and its address may have been reassigned.
    pub(crate) fn refreshed(&self, view: &View) -> Option<Self> {
        if self.is_pinned
            || self.external.is_some()
            || (self.service.instance.is_some() && !self.service.remotes.is_empty())
        {
            return None;
        }
        let present = view.services.get(&self.service.name)?;
        let present = match &self.service.subset {
            Some(subset) => present.subsets.get(subset)?,
            None => present,
        };
        let present = present.for_extent(self.extent);
        if Arc::ptr_eq(&present, &self.service) {
            return None;
        }
        Some(Self { port: present.port_for_caller(self.port.port)?, service: present, ..self.clone() })
    }
}

/// Writes the name that users know: the service's, or the external host's.
impl fmt::Display for ServiceDestination {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.external {
            Some(host) => f.write_str(host),
            None => self.service.name.fmt(f),
        }
    }
}

/// A cache of the service that a connection called last. Most connections call only one, so its name is parsed and
/// looked up once per view.
#[derive(Default)]
pub(crate) struct LastDestination(Mutex<Option<(Weak<View>, HeaderValue, ServiceDestination)>>);

impl LastDestination {
    pub(crate) fn get(&self, view: &Arc<View>, host: &HeaderValue) -> Option<ServiceDestination> {
        let last = self.0.lock();
        let known = last.as_ref().filter(|(of, named, _)| Weak::as_ptr(of) == Arc::as_ptr(view) && named == host);
        known.map(|(.., destination)| destination.clone())
    }

    pub(crate) fn set(&self, view: &Arc<View>, host: &HeaderValue, destination: &ServiceDestination) {
        // Copied, because the value is a slice of the connection's buffer and would keep all of it alive.
        let Ok(host) = HeaderValue::from_bytes(host.as_bytes()) else { return };
        let last = Some((Arc::downgrade(view), host, destination.clone()));
        *self.0.lock() = last;
    }
}
