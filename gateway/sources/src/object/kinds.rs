//! Classifies manifests by `apiVersion` and `kind`.

use super::ObjectKind;

/// The most missing, wrong, transposed or extra letters in a misspelt kind.
const TYPOS_MAX: usize = 2;

/// The classification of a kind.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Class {
    Catalog(ObjectKind),
    /// A list, with the `kind` of its items if they omit it.
    List(Option<String>),
    Unused,
    /// A catalog kind in an unsupported version, with the `apiVersion` to use instead.
    WrongVersion(ObjectKind, &'static str),
    /// A probable typo for a catalog kind, with the correct spelling.
    Misspelt(ObjectKind, &'static str),
    /// An unknown kind of a group that is read, or a probable typo for a built-in kind.
    Unknown,
    /// A kind of other software.
    Foreign,
}

/// The kinds of the catalog: group, kind, supported versions with the newest last, and the `apiVersion` to recommend.
pub(crate) const CATALOG_KINDS: &[(&str, &str, &[&str], &str, ObjectKind)] = &[
    ("", "Service", &["v1"], "v1", ObjectKind::Service),
    ("", "Namespace", &["v1"], "v1", ObjectKind::Namespace),
    ("", "Endpoints", &["v1"], "v1", ObjectKind::Endpoints),
    ("discovery.k8s.io", "EndpointSlice", &["v1"], "discovery.k8s.io/v1", ObjectKind::EndpointSlice),
    (
        "multicluster.x-k8s.io",
        "ServiceExport",
        &["v1alpha1", "v1beta1"],
        "multicluster.x-k8s.io/v1beta1",
        ObjectKind::ServiceExport,
    ),
    ("gateway.networking.k8s.io", "GRPCRoute", &["v1"], "gateway.networking.k8s.io/v1", ObjectKind::GrpcRoute),
    (
        "gateway.networking.k8s.io",
        "HTTPRoute",
        &["v1beta1", "v1"],
        "gateway.networking.k8s.io/v1",
        ObjectKind::HttpRoute,
    ),
    (
        "gateway.networking.k8s.io",
        "TLSRoute",
        &["v1alpha2", "v1alpha3", "v1"],
        "gateway.networking.k8s.io/v1",
        ObjectKind::TlsRoute,
    ),
    (
        "gateway.networking.k8s.io",
        "TCPRoute",
        &["v1alpha2", "v1"],
        "gateway.networking.k8s.io/v1",
        ObjectKind::TcpRoute,
    ),
    (
        "gateway.networking.k8s.io",
        "ReferenceGrant",
        &["v1beta1", "v1"],
        "gateway.networking.k8s.io/v1beta1",
        ObjectKind::ReferenceGrant,
    ),
    (
        "networking.istio.io",
        "VirtualService",
        &["v1alpha3", "v1beta1", "v1"],
        "networking.istio.io/v1",
        ObjectKind::VirtualService,
    ),
    (
        "networking.istio.io",
        "DestinationRule",
        &["v1alpha3", "v1beta1", "v1"],
        "networking.istio.io/v1",
        ObjectKind::DestinationRule,
    ),
    (
        "networking.istio.io",
        "Gateway",
        &["v1alpha3", "v1beta1", "v1"],
        "networking.istio.io/v1",
        ObjectKind::IstioGateway,
    ),
    (
        "gateway.envoyproxy.io",
        "BackendTrafficPolicy",
        &["v1alpha1"],
        "gateway.envoyproxy.io/v1alpha1",
        ObjectKind::BackendTrafficPolicy,
    ),
    (
        "gateway.envoyproxy.io",
        "EnvoyExtensionPolicy",
        &["v1alpha1"],
        "gateway.envoyproxy.io/v1alpha1",
        ObjectKind::ExtensionPolicy,
    ),
    (
        "gateway.networking.k8s.io",
        "BackendTLSPolicy",
        &["v1alpha3", "v1"],
        "gateway.networking.k8s.io/v1",
        ObjectKind::BackendTlsPolicy,
    ),
    ("", "ConfigMap", &["v1"], "v1", ObjectKind::ConfigMap),
    ("", "Secret", &["v1"], "v1", ObjectKind::Secret),
    (
        "networking.istio.io",
        "ServiceEntry",
        &["v1alpha3", "v1beta1", "v1"],
        "networking.istio.io/v1",
        ObjectKind::ServiceEntry,
    ),
    ("networking.istio.io", "Sidecar", &["v1alpha3", "v1beta1", "v1"], "networking.istio.io/v1", ObjectKind::Sidecar),
    (
        "networking.istio.io",
        "WorkloadEntry",
        &["v1alpha3", "v1beta1", "v1"],
        "networking.istio.io/v1",
        ObjectKind::WorkloadEntry,
    ),
    (
        "security.istio.io",
        "AuthorizationPolicy",
        &["v1beta1", "v1"],
        "security.istio.io/v1",
        ObjectKind::AuthorizationPolicy,
    ),
    (
        "security.istio.io",
        "PeerAuthentication",
        &["v1beta1", "v1"],
        "security.istio.io/v1",
        ObjectKind::PeerAuthentication,
    ),
    (
        "security.istio.io",
        "RequestAuthentication",
        &["v1beta1", "v1"],
        "security.istio.io/v1",
        ObjectKind::RequestAuthentication,
    ),
    ("telemetry.istio.io", "Telemetry", &["v1alpha1", "v1"], "telemetry.istio.io/v1", ObjectKind::Telemetry),
    ("extensions.istio.io", "WasmPlugin", &["v1alpha1"], "extensions.istio.io/v1alpha1", ObjectKind::WasmPlugin),
];

/// Kinds that deploy applications and do not affect reachability. They are listed individually rather than by group, so
/// that a misspelt kind is still detected.
const UNUSED_KINDS: &[(&str, &[&str])] = &[
    (
        "",
        &[
            "Event",
            "LimitRange",
            "Node",
            "PersistentVolume",
            "PersistentVolumeClaim",
            "Pod",
            "PodTemplate",
            "ReplicationController",
            "ResourceQuota",
            "ServiceAccount",
        ],
    ),
    ("apps", &["ControllerRevision", "DaemonSet", "Deployment", "ReplicaSet", "StatefulSet"]),
    ("batch", &["CronJob", "Job"]),
    ("autoscaling", &["HorizontalPodAutoscaler"]),
    ("policy", &["PodDisruptionBudget"]),
    ("networking.k8s.io", &["Ingress", "IngressClass", "NetworkPolicy"]),
    ("rbac.authorization.k8s.io", &["ClusterRole", "ClusterRoleBinding", "Role", "RoleBinding"]),
    ("storage.k8s.io", &["StorageClass"]),
    ("scheduling.k8s.io", &["PriorityClass"]),
    ("coordination.k8s.io", &["Lease"]),
    ("apiextensions.k8s.io", &["CustomResourceDefinition"]),
    // Created by MCS controllers from exports, never by hand; dumps of a cluster's objects contain it.
    ("multicluster.x-k8s.io", &["ServiceImport"]),
];

/// Looks a kind up. `api_version` is `version` or `group/version`.
pub(super) fn classify(api_version: &str, kind: &str) -> Class {
    let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
    if (group, version, kind) == ("", "v1", "List") {
        return Class::List(None);
    }
    if let Some((.., versions, newest, known)) = CATALOG_KINDS.iter().find(|(g, k, ..)| (*g, *k) == (group, kind)) {
        return if versions.contains(&version) { Class::Catalog(*known) } else { Class::WrongVersion(*known, newest) };
    }
    if UNUSED_KINDS.iter().any(|(g, kinds)| *g == group && kinds.contains(&kind)) {
        return Class::Unused;
    }
    // A typed list such as `ServiceList`, which the API server returns for all objects of a kind.
    if let Some(item) = kind.strip_suffix("List").filter(|item| !item.is_empty()) {
        match classify(api_version, item) {
            Class::Catalog(_) => return Class::List(Some(item.to_owned())),
            Class::Unused => return Class::Unused,
            _ => {}
        }
    }
    let is_near = |known: &str| {
        let are_istios = group.ends_with("istio.io") && known.ends_with("istio.io");
        !known.is_empty()
            && (group.is_empty() || are_istios || strsim::damerau_levenshtein(group, known) <= TYPOS_MAX + 1)
    };
    if let Some((.., newest, known)) = CATALOG_KINDS.iter().find(|(g, k, ..)| *k == kind && is_near(g)) {
        return Class::WrongVersion(*known, newest);
    }
    let typo = CATALOG_KINDS.iter().find(|(g, known, ..)| *g == group && is_typo(kind, known));
    let is_read = CATALOG_KINDS.iter().any(|(known, ..)| *known == group);
    let is_built_in =
        UNUSED_KINDS.iter().any(|(g, kinds)| *g == group && kinds.iter().any(|known| is_typo(kind, known)));
    let other = if is_read || is_built_in { Class::Unknown } else { Class::Foreign };
    typo.map_or(other, |(_, name, .., known)| Class::Misspelt(*known, name))
}

/// Returns the group, name and versions of a kind, the latest version last.
pub(crate) fn group_kind_versions(kind: ObjectKind) -> (&'static str, &'static str, &'static [&'static str]) {
    let known = CATALOG_KINDS.iter().find(|(.., known)| *known == kind);
    known.map(|(group, name, versions, ..)| (*group, *name, *versions)).expect("every kind is listed")
}

/// Whether `kind` is probably a typo for `known`.
pub(super) fn is_typo(kind: &str, known: &str) -> bool {
    kind != "UDPRoute" && strsim::damerau_levenshtein(&kind.to_lowercase(), &known.to_lowercase()) <= TYPOS_MAX
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kinds_are_classified_by_group_and_version() {
        for (api_version, kind, class) in [
            ("v1", "Service", Class::Catalog(ObjectKind::Service)),
            ("discovery.k8s.io/v1", "EndpointSlice", Class::Catalog(ObjectKind::EndpointSlice)),
            (
                "discovery.k8s.io/v1beta1",
                "EndpointSlice",
                Class::WrongVersion(ObjectKind::EndpointSlice, "discovery.k8s.io/v1"),
            ),
            ("multicluster.x-k8s.io/v1alpha1", "ServiceExport", Class::Catalog(ObjectKind::ServiceExport)),
            ("multicluster.x-k8s.io/v1beta1", "ServiceExport", Class::Catalog(ObjectKind::ServiceExport)),
            ("v1", "List", Class::List(None)),
            ("v1", "ServiceList", Class::List(Some("Service".to_owned()))),
            ("discovery.k8s.io/v1", "EndpointSliceList", Class::List(Some("EndpointSlice".to_owned()))),
            ("v1", "PodList", Class::Unused),
            ("apps/v1", "Deployment", Class::Unused),
            ("serving.knative.dev/v1", "Service", Class::Foreign),
            ("apps/v1", "Deploymnet", Class::Unknown),
            ("v1", "Servce", Class::Misspelt(ObjectKind::Service, "Service")),
            ("v1", "service", Class::Misspelt(ObjectKind::Service, "Service")),
            (
                "multicluster.x-k8s.io/v1beta1",
                "ServiceExprot",
                Class::Misspelt(ObjectKind::ServiceExport, "ServiceExport"),
            ),
            ("gateway.networking.k8s.io/v1", "HTTPRoute", Class::Catalog(ObjectKind::HttpRoute)),
            ("gateway.networking.k8s.io/v1", "GRPCRoute", Class::Catalog(ObjectKind::GrpcRoute)),
            ("gateway.networking.k8s.io/v1", "Gateway", Class::Unknown),
            ("gateway.networking.k8s.io/v1alpha2", "TCPRoute", Class::Catalog(ObjectKind::TcpRoute)),
            ("gateway.networking.k8s.io/v1alpha3", "TLSRoute", Class::Catalog(ObjectKind::TlsRoute)),
            ("gateway.networking.k8s.io/v1alpha2", "UDPRoute", Class::Unknown),
            ("gateway.networking.k8s.io/v1", "ListenerSet", Class::Unknown),
            ("networking.istio.io/v1", "EnvoyFilter", Class::Unknown),
            ("networking.istio.io/v1", "ServiceEntri", Class::Misspelt(ObjectKind::ServiceEntry, "ServiceEntry")),
        ] {
            assert_eq!(classify(api_version, kind), class, "{api_version} {kind}");
        }
    }
}
