//! Identifies the object of a manifest, before its other fields are read.

use serde::Deserialize;
use serde_json::Value;

use super::{DEFAULT_NAMESPACE, FieldError, ObjectKey, ObjectKind, advice, backend_tls, check_name, kinds, label};
use crate::catalog::USE_WAYPOINT;

/// The classification of a manifest.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ManifestClass {
    /// One of the kinds of the catalog.
    Known(ObjectKey),
    /// A list of manifests. The items of a typed list such as `ServiceList` omit their `kind`, which is given here.
    List(Option<String>),
    /// A built-in Kubernetes kind that does not affect reachability.
    Unused,
    /// An object of other software, with its kind.
    Foreign(String),
    /// An unsupported kind.
    Unknown(FieldError),
    /// An object of the catalog whose `apiVersion` or `kind` is wrong.
    Broken(ObjectKey, FieldError),
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct ManifestHeader {
    api_version: String,
    kind: String,
    metadata: Option<HeaderMetadata>,
}

#[derive(Deserialize, Default)]
struct HeaderMetadata {
    name: Option<String>,
    namespace: Option<String>,
}

/// Classifies a manifest by `apiVersion`, `kind` and `metadata` alone.
///
/// # Errors
/// When these are missing or malformed.
pub(crate) fn classify_manifest(manifest: &Value) -> Result<ManifestClass, FieldError> {
    if !manifest.is_object() {
        return Err(FieldError::new(
            "this is not a Kubernetes object: expected a mapping with apiVersion, kind and metadata",
        ));
    }
    let header = ManifestHeader::deserialize(manifest)
        .map_err(|error| FieldError::new(format!("this is not a Kubernetes object: {error}")))?;
    let metadata = header.metadata.unwrap_or_default();
    let kind = match kinds::classify(&header.api_version, &header.kind) {
        // ConfigMaps without CA certificates configure applications.
        kinds::Class::Catalog(ObjectKind::ConfigMap) if backend_tls::authorities(manifest).is_none() => {
            return Ok(ManifestClass::Unused);
        }
        kinds::Class::Catalog(ObjectKind::Secret) if super::wasm_plugin::logins(manifest).is_none() => {
            return Ok(ManifestClass::Unused);
        }
        kinds::Class::Catalog(ObjectKind::Namespace)
            if [USE_WAYPOINT, super::namespace::EXPORT_LABEL]
                .iter()
                .all(|name| manifest["metadata"]["labels"][name].is_null()) =>
        {
            return Ok(ManifestClass::Unused);
        }
        kinds::Class::Catalog(kind) => kind,
        kinds::Class::List(item) => return Ok(ManifestClass::List(item)),
        kinds::Class::Unused => return Ok(ManifestClass::Unused),
        kinds::Class::WrongVersion(kind, expected) => {
            let reason = format!("{} {} is not supported: use apiVersion {expected}", header.api_version, header.kind);
            return classify_broken(kind, metadata, FieldError::about(header.api_version, reason));
        }
        kinds::Class::Misspelt(kind, meant) => {
            let reason = format!("{} has no kind {}: do you mean {meant}?", header.api_version, header.kind);
            return classify_broken(kind, metadata, FieldError::about(header.kind, reason));
        }
        class @ (kinds::Class::Unknown | kinds::Class::Foreign) => {
            let ManifestHeader { api_version, kind, .. } = header;
            let advice = advice::of(&api_version, &kind, manifest);
            // Few kinds need no name. If the manifest has no other fields either, it is the start of a truncated file.
            let is_whole = manifest.as_object().is_some_and(|fields| {
                fields.keys().any(|field| !["apiVersion", "kind", "metadata"].contains(&field.as_str()))
            });
            let Some(name) = metadata.name.or_else(|| is_whole.then(|| "the object".to_owned())) else {
                let reason = format!(
                    "kind {kind} ({api_version}) is not supported and metadata.name is missing: is the file whole?"
                );
                return Err(FieldError::about(kind, reason));
            };
            if class == kinds::Class::Foreign && advice.is_none() {
                return Ok(ManifestClass::Foreign(kind));
            }
            let reason = format!(
                "kind {kind} ({api_version}) is not supported: {name} is not used; {}",
                advice.as_deref().unwrap_or("check the spelling of kind and apiVersion")
            );
            return Ok(ManifestClass::Unknown(FieldError::about(kind, reason)));
        }
    };
    object_key(kind, metadata).map(ManifestClass::Known)
}

/// Classifies an object whose `apiVersion` or `kind` is wrong, and identifies it by its name.
fn classify_broken(kind: ObjectKind, metadata: HeaderMetadata, error: FieldError) -> Result<ManifestClass, FieldError> {
    match object_key(kind, metadata) {
        Ok(key) => Ok(ManifestClass::Broken(key, error)),
        Err(_) => Err(error),
    }
}

fn object_key(kind: ObjectKind, metadata: HeaderMetadata) -> Result<ObjectKey, FieldError> {
    let name = metadata.name.ok_or_else(|| FieldError::about("metadata", "metadata.name is missing"))?;
    let namespace = metadata.namespace.as_deref().unwrap_or(DEFAULT_NAMESPACE);
    let namespace = if kind == ObjectKind::Namespace { &name } else { namespace };
    let namespace = label("metadata.namespace", namespace)?;
    check_name(kind, &name)?;
    Ok(ObjectKey { kind, namespace, name })
}
