//! The settings of a gateway that decide how objects are read.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use isthmus_model::authorization::external::ExternalAuthorizer;
use isthmus_model::locality::Locality;
use isthmus_model::name::{Label, TrustDomain};
use isthmus_model::tenancy::TrustedNamespaces;

use super::FieldError;

/// The settings that decide how objects are read, and which ones are refused.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReadOptions {
    /// Whether endpoints may be on loopback addresses, as in a cluster on one machine. In other clusters, a manifest could point callers at
    /// ports of their own machines.
    pub allow_loopback: bool,
    /// The gateway's own addresses. Endpoints there are refused, because the gateway would call itself.
    pub own: OwnListeners,
    /// The own cluster's trust domain, which access policies may call `cluster.local`.
    pub trust_domain: Option<TrustDomain>,
    /// The name by which routes know the gateways that take requests from outside, if they do.
    pub ingress: Option<String>,
    /// Whether the objects of a Kubernetes API say which gateways there are. Then routes are attached to these.
    pub has_gateways: bool,
    /// Ports of services whose bytes are not looked at when the Service does not say what they are.
    pub opaque_ports: BTreeSet<u16>,
    /// The own cluster's locality, if it is known.
    pub locality: Option<Locality>,
    /// Services that can decide about requests, by the name that policies have for them.
    pub providers: BTreeMap<String, Arc<ExternalAuthorizer>>,
    /// Namespaces whose objects may concern clients of others.
    pub trusted: TrustedNamespaces,
}

/// The addresses on which a gateway listens.
pub type OwnListeners = [Option<SocketAddr>; OWN_LISTENERS_MAX];
/// A gateway's listeners are seven, and one more is where others are told to find it.
pub const OWN_LISTENERS_MAX: usize = 8;

impl ReadOptions {
    /// Checks whether an object of `namespace` may say something about a gateway that has the requests of all namespaces.
    ///
    /// # Errors
    /// If it may not.
    pub(super) fn check_shared_gateway(&self, namespace: &Label, (kind, name): (&str, &str)) -> Result<(), FieldError> {
        if self.trusted.contains(namespace) {
            return Ok(());
        }
        let reason = format!(
            "targetRefs: {kind} {name} has the requests of all namespaces: write the object in isthmus-system, or list {namespace} in \
             `trusted_namespaces` of gateway.yaml"
        );
        Err(FieldError::about(name, reason))
    }
}
