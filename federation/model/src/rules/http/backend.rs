//! The destinations of a rule's requests.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{HeaderChange, HostPattern};
use crate::name::{Label, ServiceName};

/// A placeholder for the port that the client called, or for the backend's port if it has only one.
pub const CALLED_PORT: u16 = 0;

/// A service that requests are forwarded to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RouteBackend {
    /// The service's name.
    pub service: ServiceName,
    /// The external host that gets the requests instead: a name, or a wildcard for the host that was called. `service`
    /// then has the route's namespace and a name that no service has.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub external: Option<Arc<str>>,
    /// Its port, or [`CALLED_PORT`].
    pub port: u16,
    /// A subset of its instances; `None` means all.
    #[serde(default)]
    pub subset: Option<Label>,
    /// The weight. Its fraction of the sum of weights is the backend's share of requests.
    pub weight: u32,
    /// Header changes for this backend, in addition to the rule's.
    pub headers: Option<Arc<BackendHeaders>>,
}

/// Header changes for one backend.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackendHeaders {
    /// Changes to request headers.
    pub request: HeaderChange,
    /// Changes to response headers.
    pub response: HeaderChange,
}

impl RouteBackend {
    /// Creates a backend without a subset or header changes.
    #[must_use]
    pub fn new(service: ServiceName, port: u16, weight: u32) -> Self {
        Self { service, external: None, port, subset: None, weight, headers: None }
    }

    /// Creates a backend for an external host, of a route in `namespace`.
    ///
    /// # Panics
    /// Never: the name is valid.
    #[must_use]
    pub fn external(host: &HostPattern, namespace: &Label, port: u16, weight: u32) -> Self {
        let name = "isthmus-external-host".parse().expect("the name is valid");
        let service = ServiceName { namespace: namespace.clone(), name };
        Self { external: Some(host.to_string().into()), ..Self::new(service, port, weight) }
    }

    /// Returns the name of the service or the external host.
    #[must_use]
    pub fn name(&self) -> String {
        self.external.as_deref().map_or_else(|| self.service.to_string(), str::to_owned)
    }

    /// Returns the placeholder for an invalid backend. No such service exists, so its share of requests gets status
    /// 500.
    ///
    /// # Panics
    /// Never: the name is valid.
    #[must_use]
    pub fn invalid(weight: u32) -> Self {
        let service = "isthmus-system/invalid-backend".parse().expect("the name is valid");
        Self::new(service, 1, weight)
    }
}
