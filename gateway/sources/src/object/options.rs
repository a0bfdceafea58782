//! The settings of a gateway that decide how objects are read.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use isthmus_model::name::locality::Locality;
use isthmus_model::name::{Label, TrustDomain};
use isthmus_model::rules::http::authorizer::ExternalAuthorizer;
use isthmus_model::rules::tenancy::TrustedNamespaces;
use serde::Serialize;

use super::FieldError;
use crate::kube::IngressSharing;

/// The settings that decide how objects are read, and which ones are rejected.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReadOptions {
    /// Whether endpoints may be on loopback addresses, as in a cluster on one machine. In other clusters, a manifest
    /// could point callers at ports of their own machines.
    pub allow_loopback: bool,
    /// The gateway's own addresses. Endpoints on these are rejected, because the gateway would call itself.
    pub own: OwnListeners,
    /// The local cluster's trust domain, which access policies may call `cluster.local`.
    pub trust_domain: Option<TrustDomain>,
    /// Whether `trust_domain` is a placeholder because files are checked without a gateway. Any other trust domain is
    /// then accepted.
    pub is_federation_unknown: bool,
    /// The name by which routes refer to the ingress, if one is configured.
    pub ingress: Option<String>,
    /// Whether Gateway objects in the Kubernetes API define the gateways. If so, routes are attached to them.
    pub has_gateways: bool,
    /// The addresses at which these are served, if the operator has chosen.
    pub ingress_services: Option<IngressSharing>,
    /// The service ports that are treated as opaque TCP, without protocol detection, unless the Service declares a
    /// protocol.
    pub opaque_ports: BTreeSet<u16>,
    /// The local cluster's locality, if it is known.
    pub locality: Option<Locality>,
    /// The external authorizers, by the provider name that policies use.
    pub providers: BTreeMap<String, Arc<ExternalAuthorizer>>,
    /// The namespaces whose objects may affect clients in other namespaces.
    pub trusted: TrustedNamespaces,
    /// Whether data planes have certificates from istiod, and so call Istio's sidecars over mutual TLS.
    pub has_istio: bool,
    /// The names by which objects written for Istio refer to this cluster.
    pub aliases: Aliases,
}

/// Further names of a cluster's trust domain and ingress.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Aliases {
    /// Trust domains that policies use in place of `cluster.local`.
    #[serde(rename = "trustDomainAliases")]
    pub trust_domains: Vec<String>,
    /// Labels that the ingress has beside those of Istio's own, each as `name=value`.
    pub ingress_labels: Vec<String>,
    /// The namespaces, beside the root namespaces, whose objects can select the ingress by its labels.
    pub ingress_namespaces: Vec<Label>,
}

/// The values by which the labels of Istio's ingress name it: `istio`, `app`, `app.kubernetes.io/name` and others.
const INGRESS_NAMES: [&str; 5] =
    ["ingressgateway", "ingress", "istio-ingressgateway", "istio-ingress", "IngressGateways"];

impl Aliases {
    /// Whether a selector with these labels selects the ingress.
    pub(super) fn select_ingress(&self, labels: &BTreeMap<String, String>) -> bool {
        let is_set = |name: &str, value: &str| self.ingress_labels.contains(&format!("{name}={value}"));
        let names_it =
            |(name, value): (&String, &String)| INGRESS_NAMES.contains(&value.as_str()) || is_set(name, value);
        // Istio's other components have these too, so they select nothing by themselves.
        let is_common = |(name, value): (&String, &String)| {
            let common = [
                ("release", "istio"),
                ("chart", "gateways"),
                ("heritage", "Tiller"),
                ("istio.io/rev", "default"),
                ("sidecar.istio.io/inject", "false"),
                ("sidecar.istio.io/inject", "true"),
                ("istio.io/dataplane-mode", "none"),
            ];
            common.contains(&(name, value))
        };
        // The label of all examples is enough, whatever else a chart gave the pods.
        labels.get("istio").is_some_and(|name| name == "ingressgateway")
            || labels.iter().any(names_it) && labels.iter().all(|label| names_it(label) || is_common(label))
    }
}

/// The addresses on which a gateway listens.
pub type OwnListeners = [Option<SocketAddr>; OWN_LISTENERS_MAX];
/// The most addresses of a gateway: seven listeners, plus its first advertised address.
pub const OWN_LISTENERS_MAX: usize = 8;

impl ReadOptions {
    /// Checks whether an object of `namespace` may target a gateway that serves all namespaces.
    ///
    /// # Errors
    /// If the namespace is not trusted.
    pub(super) fn check_shared_gateway(&self, namespace: &Label, kind: &str, name: &str) -> Result<(), FieldError> {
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
