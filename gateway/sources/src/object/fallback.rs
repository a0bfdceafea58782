//! The stand-ins for objects that restrict access and cannot be read. Each closes what its object selects, as far as
//! the manifest shows that, until the object is valid for the first time.

use std::hash::{DefaultHasher, Hash, Hasher};

use isthmus_model::name::Label;
use serde_json::Value;

use super::kinds::{group_kind_versions, is_typo};
use super::{
    BackendTlsRecord, DEFAULT_NAMESPACE, DestinationRecord, ExportRecord, FieldError, LimitRecord, Object, ObjectKey,
    ObjectKind, PeerAuthenticationRecord, PluginRecord, PolicyRecord, PolicySelector, ProcessorRecord, ReadOptions,
    SidecarRecord, TokenRecord, authorization_policy, check_name,
};

/// The kinds that restrict access.
const RESTRICTING: [ObjectKind; 8] = [
    ObjectKind::Sidecar,
    ObjectKind::AuthorizationPolicy,
    ObjectKind::PeerAuthentication,
    ObjectKind::RequestAuthentication,
    ObjectKind::WasmPlugin,
    ObjectKind::BackendTlsPolicy,
    ObjectKind::ExtensionPolicy,
    ObjectKind::BackendTrafficPolicy,
];

impl ObjectKind {
    /// Whether objects of this kind restrict access.
    pub(super) fn restricts(self) -> bool {
        RESTRICTING.contains(&self)
    }
}

/// Refuses a manifest with a wrongly indented field. Other kinds get a warning, but a policy would lose its rules.
pub(super) fn check_places(manifest: &Value) -> Result<(), FieldError> {
    let is_misplaced = |field: &&str| !["apiVersion", "kind", "metadata", "spec", "status"].contains(field);
    let outer = manifest.as_object().into_iter().flatten().map(|(field, _)| field.as_str()).find(is_misplaced);
    match outer.or_else(|| manifest["metadata"].get("spec").map(|_| "spec")) {
        Some(field) => Err(FieldError::about(field, format!("field {field} is out of place: check its indentation"))),
        None => Ok(()),
    }
}

/// Returns the stand-in for an invalid object. An access policy then denies every caller of its workloads, a TLS policy
/// fails every call to its Services, and routes that require an external processor or a rate limit respond with an
/// error.
pub(crate) fn of(key: &ObjectKey, manifest: &Value, options: &ReadOptions) -> Option<Object> {
    let target = || PolicySelector::of_unreadable(manifest, &key.namespace, options);
    match key.kind {
        ObjectKind::AuthorizationPolicy if authorization_policy::only_logs(manifest) => None,
        ObjectKind::AuthorizationPolicy => Some(Object::AuthorizationPolicy(PolicyRecord::fail_closed(target()))),
        ObjectKind::PeerAuthentication => {
            Some(Object::PeerAuthentication(PeerAuthenticationRecord::closed(target().pods.unwrap_or_default())))
        }
        ObjectKind::RequestAuthentication => Some(Object::RequestAuthentication(TokenRecord::fail_closed(target()))),
        ObjectKind::WasmPlugin if manifest["spec"]["failStrategy"] == "FAIL_OPEN" => None,
        ObjectKind::WasmPlugin => Some(Object::WasmPlugin(PluginRecord::fail_closed(target()))),
        ObjectKind::BackendTlsPolicy => Some(Object::BackendTlsPolicy(BackendTlsRecord::closed(manifest))),
        ObjectKind::ExtensionPolicy => {
            ProcessorRecord::closed(manifest, &key.namespace, options).map(Object::ExtensionPolicy)
        }
        ObjectKind::BackendTrafficPolicy => {
            LimitRecord::closed(manifest, &key.namespace, options).map(Object::BackendTrafficPolicy)
        }
        ObjectKind::DestinationRule => {
            DestinationRecord::closed(manifest, &key.namespace).map(Box::new).map(Object::DestinationRule)
        }
        ObjectKind::Sidecar => {
            SidecarRecord::closed(manifest, target().pods.unwrap_or_default().match_labels).map(Object::Sidecar)
        }
        ObjectKind::ServiceExport => ExportRecord::fallback(manifest).map(Object::ServiceExport),
        _ => None,
    }
}

/// Returns the key for a manifest that seems to restrict access, although its kind, name or syntax is wrong. `place`
/// gives a name to one that has none. `None` if even its namespace is unknown.
pub(crate) fn key(manifest: &Value, place: impl Hash) -> Option<ObjectKey> {
    let written = manifest["kind"].as_str()?;
    let version = manifest["apiVersion"].as_str().unwrap_or_default();
    let kind = RESTRICTING.into_iter().find(|kind| is_typo(written, group_kind_versions(*kind).1))?;
    // Linkerd has an AuthorizationPolicy too.
    if version.contains("linkerd") {
        return None;
    }
    let metadata = &manifest["metadata"];
    let namespace = metadata["namespace"].as_str().unwrap_or(DEFAULT_NAMESPACE);
    let namespace: Label = namespace.trim().to_ascii_lowercase().parse().ok()?;
    let name = metadata["name"].as_str().filter(|name| check_name(kind, name).is_ok()).map(str::to_owned);
    let made_up = || {
        let mut hasher = DefaultHasher::new();
        (place, manifest.to_string()).hash(&mut hasher);
        format!("unreadable-{:016x}", hasher.finish())
    };
    Some(ObjectKey { kind, namespace, name: name.unwrap_or_else(made_up) })
}
