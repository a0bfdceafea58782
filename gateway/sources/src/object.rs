//! The supported objects, each validated separately and reduced to the fields that the catalog needs.
//!
//! Every error within a single object is found here, before the object replaces its previous version, so an invalid
//! object never displaces its last valid state. The catalog reports errors between objects, such as an export without
//! its service.

mod advice;
pub(crate) mod authorization_policy;
pub(crate) mod backend_tls;
pub(crate) mod destination_rule;
pub(crate) mod endpoint_slice;
pub(crate) mod extension_policy;
pub(crate) mod fallback;
pub(crate) mod health;
pub(crate) mod http_route;
mod instance_hosts;
mod istio;
pub(crate) mod istio_gateway;
mod istio_sidecar;
mod kinds;
mod manifest;
mod namespace;
mod options;
pub(crate) mod peer_authentication;
pub(crate) mod rate_limit;
pub(crate) mod reference_grant;
pub(crate) mod request_authentication;
mod route_targets;
pub(crate) mod service;
pub(crate) mod service_entry;
mod service_export;
pub(crate) mod short_form;
mod sidecar;
mod subject;
mod target;
pub(crate) mod telemetry;
pub(crate) mod virtual_service;
pub(crate) mod wasm_plugin;
mod workload_entry;

use std::fmt;

use isthmus_model::name::{Label, NamespacedName};
use isthmus_model::rules::http::HttpRoute;
use isthmus_model::rules::ingress::IngressGateway;
use isthmus_model::rules::plugin::PullSecret;
use isthmus_model::rules::{RouteKind, RouteName};
use isthmus_model::service::selection::Labels;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::problem::{ProblemCause, ProblemSeverity};

pub(crate) use authorization_policy::PolicyRecord;
pub(crate) use backend_tls::BackendTlsRecord;
pub(crate) use destination_rule::{DestinationRecord, RuleHost, SubsetRecord};
pub(crate) use endpoint_slice::{EndpointReadiness, SliceEndpoint, SliceRecord};
pub use endpoint_slice::{SERVICE_ACCOUNT_ANNOTATION, SIDECAR_PORT_ANNOTATION};
pub(crate) use extension_policy::ProcessorRecord;
pub(crate) use istio_sidecar::IstioSidecar;
pub use istio_sidecar::{EXCLUDED_PORTS, INCLUDED_PORTS, ISTIO_TLS_LABEL};
#[cfg(test)]
pub(crate) use kinds::CATALOG_KINDS;
pub(crate) use kinds::group_kind_versions;
use manifest::typed;

pub(crate) use manifest::{Manifest, drop_nulls};
pub(crate) use namespace::ExportMode;
pub use options::{Aliases, OWN_LISTENERS_MAX, OwnListeners, ReadOptions};
pub(crate) use peer_authentication::{MtlsModeSpec, PeerAuthenticationRecord};
pub(crate) use rate_limit::LimitRecord;
pub(crate) use reference_grant::GrantRecord;
pub(crate) use request_authentication::TokenRecord;
pub(crate) use route_targets::RouteTargets;
pub(crate) use service::ServiceRecord;
pub(crate) use service_entry::EntryRecord;
pub(crate) use service_export::ExportRecord;
pub(crate) use sidecar::SidecarRecord;
pub(crate) use subject::{ManifestClass, classify_manifest};
pub(crate) use target::{LabelSelector, PolicySelector, Waypoint};
pub(crate) use telemetry::TelemetryRecord;
pub(crate) use wasm_plugin::PluginRecord;

/// The maximum length of an object name (an RFC 1123 subdomain).
pub(crate) const OBJECT_NAME_LEN_MAX: usize = 253;
/// The namespace of an object that names none, as with `kubectl apply`.
pub(crate) const DEFAULT_NAMESPACE: &str = "default";

/// The kinds of objects that make up a catalog, in the order in which the catalog needs them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
pub enum ObjectKind {
    /// `v1` Service.
    Service,
    /// `v1` Endpoints, for Services without an EndpointSlice.
    Endpoints,
    /// `discovery.k8s.io/v1` EndpointSlice.
    EndpointSlice,
    /// `networking.istio.io` WorkloadEntry.
    WorkloadEntry,
    /// `multicluster.x-k8s.io` ServiceExport (KEP-1645).
    ServiceExport,
    /// `v1` Namespace with a waypoint, in a directory of manifests.
    Namespace,
    /// `gateway.networking.k8s.io` GRPCRoute.
    GrpcRoute,
    /// `gateway.networking.k8s.io` HTTPRoute.
    HttpRoute,
    /// `gateway.networking.k8s.io` TLSRoute.
    TlsRoute,
    /// `gateway.networking.k8s.io` TCPRoute.
    TcpRoute,
    /// `networking.istio.io` VirtualService.
    VirtualService,
    /// `networking.istio.io` DestinationRule.
    DestinationRule,
    /// `networking.istio.io` Gateway.
    IstioGateway,
    /// `gateway.envoyproxy.io` BackendTrafficPolicy.
    BackendTrafficPolicy,
    /// `gateway.envoyproxy.io` EnvoyExtensionPolicy.
    ExtensionPolicy,
    /// `gateway.networking.k8s.io` BackendTLSPolicy.
    BackendTlsPolicy,
    /// `v1` ConfigMap with certificate authorities.
    ConfigMap,
    /// `v1` Secret with logins for image registries.
    Secret,
    /// `gateway.networking.k8s.io` ReferenceGrant.
    ReferenceGrant,
    /// `networking.istio.io` ServiceEntry.
    ServiceEntry,
    /// `networking.istio.io` Sidecar.
    Sidecar,
    /// `security.istio.io` AuthorizationPolicy.
    AuthorizationPolicy,
    /// `security.istio.io` PeerAuthentication.
    PeerAuthentication,
    /// `security.istio.io` RequestAuthentication.
    RequestAuthentication,
    /// `telemetry.istio.io` Telemetry.
    Telemetry,
    /// `extensions.istio.io` WasmPlugin.
    WasmPlugin,
}

impl ObjectKind {
    /// Whether this kind is part of one service, rather than a route or policy. These kinds come first in the enum, so
    /// the last object in key order shows whether there are any routes or policies.
    pub(crate) fn is_of_service(self) -> bool {
        self <= Self::ServiceExport
    }

    /// Whether this kind restricts traffic, so that dropping such an object could allow calls that should be refused.
    pub(crate) fn is_policy(self) -> bool {
        matches!(
            self,
            Self::AuthorizationPolicy
                | Self::PeerAuthentication
                | Self::RequestAuthentication
                | Self::WasmPlugin
                | Self::Sidecar
                | Self::BackendTrafficPolicy
                | Self::ExtensionPolicy
                | Self::BackendTlsPolicy
        )
    }
}

/// The identity of an object.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
pub struct ObjectKey {
    /// The object's kind.
    pub kind: ObjectKind,
    /// The object's namespace.
    pub namespace: Label,
    /// The object's name: an RFC 1123 subdomain.
    pub name: String,
}

impl ObjectKey {
    /// Returns the key of the object from which a route was read. An object for several listeners becomes several
    /// routes, whose names end with `#` and a number.
    #[must_use]
    pub fn of_route(RouteName { kind, name }: &RouteName) -> Self {
        let kind = match kind {
            RouteKind::Grpc => ObjectKind::GrpcRoute,
            RouteKind::Http => ObjectKind::HttpRoute,
            RouteKind::Tls => ObjectKind::TlsRoute,
            RouteKind::Tcp => ObjectKind::TcpRoute,
            RouteKind::Virtual => ObjectKind::VirtualService,
        };
        let object = name.name.split('#').next().unwrap_or_default();
        Self { kind, namespace: name.namespace.clone(), name: object.to_owned() }
    }

    /// Returns the namespace and name.
    pub(crate) fn namespaced(&self) -> NamespacedName {
        NamespacedName { namespace: self.namespace.clone(), name: self.name.clone() }
    }
}

impl ObjectKind {
    /// Returns the route kind, if this kind is a route.
    pub(crate) fn route(self) -> Option<RouteKind> {
        match self {
            Self::GrpcRoute => Some(RouteKind::Grpc),
            Self::HttpRoute => Some(RouteKind::Http),
            Self::TlsRoute => Some(RouteKind::Tls),
            Self::TcpRoute => Some(RouteKind::Tcp),
            Self::VirtualService => Some(RouteKind::Virtual),
            _ => None,
        }
    }
}

impl fmt::Display for ObjectKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} {}/{}", self.kind, self.namespace, self.name)
    }
}

/// A validated object, reduced to the fields that the catalog needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Object {
    Service(ServiceRecord),
    Endpoints(Vec<SliceRecord>),
    EndpointSlice(SliceRecord),
    WorkloadEntry(SliceRecord),
    ServiceExport(ExportRecord),
    /// The labels of a namespace.
    Namespace(Labels),
    /// A route of any kind.
    HttpRoute(HttpRoute),
    /// Boxed to keep the enum small.
    DestinationRule(Box<DestinationRecord>),
    IstioGateway(IngressGateway),
    BackendTrafficPolicy(LimitRecord),
    ExtensionPolicy(ProcessorRecord),
    BackendTlsPolicy(BackendTlsRecord),
    /// CA certificates in PEM.
    ConfigMap(String),
    Secret(PullSecret),
    ReferenceGrant(GrantRecord),
    ServiceEntry(EntryRecord),
    Sidecar(SidecarRecord),
    AuthorizationPolicy(PolicyRecord),
    PeerAuthentication(PeerAuthenticationRecord),
    RequestAuthentication(TokenRecord),
    Telemetry(TelemetryRecord),
    WasmPlugin(PluginRecord),
}

/// An error or warning about an object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct FieldError {
    /// The message: the problem and what to check.
    pub(crate) reason: String,
    /// The text in the manifest that the message refers to, used to find the line.
    pub(crate) about: Option<String>,
    /// The names and indices that lead to a field of the wrong type, used to find the line. Otherwise empty.
    pub(crate) path: Vec<String>,
    /// The machine-readable cause, for errors that callers must distinguish.
    pub(crate) cause: Option<ProblemCause>,
}

impl FieldError {
    pub(crate) fn new(reason: impl Into<String>) -> Self {
        Self { reason: reason.into(), about: None, path: Vec::new(), cause: None }
    }

    pub(crate) fn with_cause(self, cause: ProblemCause) -> Self {
        Self { cause: Some(cause), ..self }
    }

    /// Returns the severity of a remark about an object that stays in use.
    pub(crate) fn severity(&self) -> ProblemSeverity {
        if self.cause == Some(ProblemCause::Closed) { ProblemSeverity::Error } else { ProblemSeverity::Warning }
    }

    pub(crate) fn about(about: impl Into<String>, reason: impl Into<String>) -> Self {
        Self { about: Some(about.into()), ..Self::new(reason) }
    }
}

/// Validates an object's name. Service names must be DNS labels; other names may be subdomains.
pub(crate) fn check_name(kind: ObjectKind, name: &str) -> Result<(), FieldError> {
    match kind {
        ObjectKind::Service | ObjectKind::Endpoints | ObjectKind::ServiceExport => {
            label("metadata.name", name).map(|_| ())
        }
        _ if is_subdomain(name) => Ok(()),
        _ => Err(FieldError::about(
            name,
            format!(
                "metadata.name: {name:?} is not an RFC 1123 subdomain: use up to {OBJECT_NAME_LEN_MAX} of a-z, 0-9, '-' and '.', with a \
                 letter or digit at both ends and beside each dot"
            ),
        )),
    }
}

/// Whether Kubernetes accepts the name for most kinds. Unlike DNS, Kubernetes limits the length of the whole name but
/// not of the parts between dots (`IsDNS1123Subdomain` in k8s.io/apimachinery).
fn is_subdomain(name: &str) -> bool {
    let is_alphanumeric = |byte: Option<&u8>| byte.is_some_and(|b| b.is_ascii_lowercase() || b.is_ascii_digit());
    let is_part = |part: &str| {
        let bytes = part.as_bytes();
        is_alphanumeric(bytes.first())
            && is_alphanumeric(bytes.last())
            && bytes.iter().all(|b| is_alphanumeric(Some(b)) || *b == b'-')
    };
    name.len() <= OBJECT_NAME_LEN_MAX && name.split('.').all(is_part)
}

fn label(field: &str, text: &str) -> Result<Label, FieldError> {
    text.parse().map_err(|error| FieldError::about(text, format!("{field}: {error}")))
}

/// Validates a manifest of a known kind. Non-fatal problems go to `warnings`.
///
/// # Errors
/// If the object is invalid.
pub(crate) fn check(
    key: &ObjectKey,
    manifest: &Value,
    rules: &ReadOptions,
    warnings: &mut Vec<FieldError>,
) -> Result<Object, FieldError> {
    use ObjectKind::*;

    if key.kind.restricts() {
        fallback::check_places(manifest)?;
    }
    let own = &key.namespace;
    match key.kind {
        Namespace => {
            let labels = Labels::deserialize(&manifest["metadata"]["labels"]).unwrap_or_default();
            warnings.extend(ExportMode::from_labels(&labels).err());
            Ok(Object::Namespace(labels))
        }
        Service => service::convert(&typed(&service::with_quoted_limit(manifest), warnings)?, rules, warnings)
            .map(Object::Service),
        Endpoints => {
            endpoint_slice::convert_endpoints(&typed(manifest, warnings)?, rules, warnings).map(Object::Endpoints)
        }
        EndpointSlice => {
            endpoint_slice::convert(&typed(manifest, warnings)?, rules, warnings).map(Object::EndpointSlice)
        }
        ServiceExport => service_export::convert(typed(manifest, warnings)?, warnings).map(Object::ServiceExport),
        GrpcRoute => http_route::read_with_closed_rules(key, manifest, warnings, |manifest, warnings| {
            http_route::grpc::convert(typed(manifest, warnings)?, &key.namespaced(), rules, warnings)
        })
        .map(Object::HttpRoute),
        HttpRoute => http_route::read_with_closed_rules(key, manifest, warnings, |manifest, warnings| {
            http_route::convert(typed(manifest, warnings)?, &key.namespaced(), rules, warnings)
        })
        .map(Object::HttpRoute),
        TlsRoute | TcpRoute => {
            http_route::connections::convert(typed(manifest, warnings)?, key, rules, warnings).map(Object::HttpRoute)
        }
        VirtualService => virtual_service::convert(typed(manifest, warnings)?, &key.namespaced(), rules, warnings)
            .map(Object::HttpRoute),
        DestinationRule => destination_rule::convert(typed(manifest, warnings)?, own, rules, warnings)
            .map(Box::new)
            .map(Object::DestinationRule),
        IstioGateway => {
            istio_gateway::convert(typed(manifest, warnings)?, own, rules, warnings).map(Object::IstioGateway)
        }
        BackendTrafficPolicy => rate_limit::convert(typed(manifest, warnings)?, &key.namespaced(), rules, warnings)
            .map(Object::BackendTrafficPolicy),
        ExtensionPolicy => {
            extension_policy::convert(typed(manifest, warnings)?, own, rules).map(Object::ExtensionPolicy)
        }
        BackendTlsPolicy => backend_tls::convert(typed(manifest, warnings)?, warnings).map(Object::BackendTlsPolicy),
        Sidecar => sidecar::convert(typed(manifest, warnings)?, warnings).map(Object::Sidecar),
        WorkloadEntry => {
            workload_entry::convert(&typed(manifest, warnings)?, rules, warnings).map(Object::WorkloadEntry)
        }
        ConfigMap => Ok(Object::ConfigMap(backend_tls::authorities(manifest).unwrap_or_default().to_owned())),
        Secret => wasm_plugin::logins(manifest)
            .map(Object::Secret)
            .ok_or_else(|| FieldError::new("the Secret has no readable .dockerconfigjson")),
        ReferenceGrant => reference_grant::convert(typed(manifest, warnings)?).map(Object::ReferenceGrant),
        ServiceEntry => {
            service_entry::convert(typed(manifest, warnings)?, own, rules, warnings).map(Object::ServiceEntry)
        }
        AuthorizationPolicy => authorization_policy::convert(typed(manifest, warnings)?, own, rules, warnings)
            .map(Object::AuthorizationPolicy),
        PeerAuthentication => {
            peer_authentication::convert(typed(manifest, warnings)?, warnings).map(Object::PeerAuthentication)
        }
        RequestAuthentication => request_authentication::convert(typed(manifest, warnings)?, own, rules, warnings)
            .map(Object::RequestAuthentication),
        Telemetry => telemetry::convert(typed(manifest, warnings)?, own, rules, warnings).map(Object::Telemetry),
        WasmPlugin => wasm_plugin::convert(typed(manifest, warnings)?, own, rules, warnings).map(Object::WasmPlugin),
    }
}

#[cfg(test)]
mod tests;
