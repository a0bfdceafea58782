//! BackendTLSPolicy (`gateway.networking.k8s.io`), which configures TLS to instances without a sidecar, and ConfigMaps
//! with CA certificates.

use isthmus_model::name::Label;
use isthmus_model::rules::http::{PARENTS_MAX, valid};
use isthmus_model::rules::server_tls::{NAMES_MAX, ROOTS_BYTES_MAX, ServerTls};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{FieldError, ObjectKind, check_name, label};
use crate::problem::ProblemCause;

/// The manifest.
pub(crate) type Manifest = super::Manifest<Spec>;

/// The most ConfigMaps that one policy may name.
const AUTHORITIES_MAX: usize = 8;
/// The ConfigMap key that holds the certificates.
const ENTRY: &str = "ca.crt";

#[derive(Deserialize, Serialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct Spec {
    target_refs: Vec<LocalObjectRef>,
    validation: Validation,
    options: Option<Value>,
}

#[derive(Deserialize, Serialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct LocalObjectRef {
    group: String,
    kind: String,
    name: String,
    section_name: Option<String>,
}

#[derive(Deserialize, Serialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Validation {
    #[serde(default)]
    ca_certificate_refs: Vec<LocalObjectRef>,
    #[serde(rename = "wellKnownCACertificates")]
    well_known_ca_certificates: Option<String>,
    hostname: String,
    #[serde(default)]
    subject_alt_names: Vec<AltName>,
}

#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
struct AltName {
    r#type: String,
    hostname: Option<String>,
    uri: Option<String>,
}

/// A BackendTLSPolicy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct BackendTlsRecord {
    /// The Services in the policy's namespace, each with a port name; `None` for all ports.
    pub(crate) targets: Vec<(Label, Option<Label>)>,
    /// The TLS settings, without the CA certificates from ConfigMaps.
    pub(crate) tls: ServerTls,
    /// The names of the ConfigMaps with CA certificates. If empty, the system's roots are used.
    pub(crate) authorities: Vec<String>,
    /// The creation time, in seconds since the Unix epoch.
    pub(crate) created: i64,
}

/// Reads a BackendTLSPolicy.
///
/// # Errors
/// If a setting is invalid or unsupported. Ignoring it would send requests to servers that were not verified as the
/// policy requires.
pub(crate) fn convert(manifest: Manifest, warnings: &mut Vec<FieldError>) -> Result<BackendTlsRecord, FieldError> {
    let created = manifest.created();
    let Spec { target_refs, validation, options } = manifest.spec;
    let Validation { ca_certificate_refs, well_known_ca_certificates, hostname, subject_alt_names } = validation;
    if options.is_some() {
        warnings.push(FieldError::about("options", "options have no effect here"));
    }
    for (field, count, max) in [
        ("targetRefs", target_refs.len(), PARENTS_MAX),
        ("caCertificateRefs", ca_certificate_refs.len(), AUTHORITIES_MAX),
        ("subjectAltNames", subject_alt_names.len(), NAMES_MAX),
    ] {
        if count > max {
            return Err(FieldError::about(field, format!("{field}: {max} at most are possible")));
        }
    }
    let targets = target_refs.into_iter().map(|LocalObjectRef { group, kind, name, section_name }| {
        if (group.as_str(), kind.as_str()) != ("", "Service") {
            return Err(FieldError::about(kind, "targetRefs: name Services"));
        }
        let port = section_name.map(|port| label("targetRefs.sectionName", &port)).transpose()?;
        Ok((label("targetRefs.name", &name)?, port))
    });
    let targets = targets.collect::<Result<_, _>>()?;
    let authorities = ca_certificate_refs.into_iter().map(|LocalObjectRef { group, kind, name, .. }| {
        if (group.as_str(), kind.as_str()) != ("", "ConfigMap") {
            return Err(FieldError::about(kind, "caCertificateRefs: kind must be ConfigMap")
                .with_cause(ProblemCause::AuthorityKind));
        }
        check_name(ObjectKind::ConfigMap, &name).map(|()| name)
    });
    let authorities: Vec<String> = authorities.collect::<Result<_, _>>()?;
    match well_known_ca_certificates.as_deref() {
        None if !authorities.is_empty() => {}
        Some("System") if authorities.is_empty() => {}
        _ => {
            let reason = "validation: use either caCertificateRefs or wellKnownCACertificates: System";
            return Err(FieldError::about("validation", reason));
        }
    }
    let names = subject_alt_names.into_iter().map(|name| match (name.r#type.as_str(), name.hostname) {
        ("Hostname", Some(host)) => Ok(host),
        (other, _) => Err(FieldError::about(other, "subjectAltNames: only those of the type Hostname are supported")),
    });
    let names = names.collect::<Result<Vec<_>, _>>()?;
    for name in names.iter().chain([&hostname]) {
        valid::host(name).map_err(|error| FieldError::about(name, format!("validation: {name:?}: {error}")))?;
    }
    let tls = ServerTls { server_name: Some(hostname), names, roots: None };
    Ok(BackendTlsRecord { targets, tls, authorities, created })
}

impl BackendTlsRecord {
    /// Returns the fallback for an invalid policy, under which nothing is sent to its Services in plaintext.
    pub(crate) fn closed(manifest: &Value) -> Self {
        let references = manifest["spec"]["targetRefs"].as_array().into_iter().flatten();
        let services = references.filter(|target| target["kind"] == "Service" && target["group"] == "");
        let targets = services.filter_map(|target| {
            let port = target["sectionName"].as_str().and_then(|port| port.parse().ok());
            Some((target["name"].as_str()?.parse().ok()?, port))
        });
        let targets = targets.take(PARENTS_MAX).collect();
        Self { targets, tls: ServerTls::closed(), authorities: Vec::new(), created: i64::MAX }
    }
}

/// Returns the CA certificates in a ConfigMap, in PEM, if it has any that a policy can use.
pub(crate) fn authorities(manifest: &Value) -> Option<&str> {
    manifest["data"][ENTRY].as_str().filter(|text| text.len() <= ROOTS_BYTES_MAX && text.contains("BEGIN CERTIFICATE"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn read(validation: &Value, kind: &str) -> Result<BackendTlsRecord, String> {
        let spec = json!({"targetRefs": [{"group": "", "kind": kind, "name": "auth"}], "validation": validation});
        let manifest = json!({"apiVersion": "", "kind": "", "metadata": {}, "spec": spec});
        let manifest = super::super::typed(&manifest, &mut Vec::new()).map_err(|error| error.reason)?;
        convert(manifest, &mut Vec::new()).map_err(|error| error.reason)
    }

    #[test]
    fn ca_certificates_come_from_the_system_or_from_config_maps() {
        let system = read(&json!({"hostname": "auth.example.com", "wellKnownCACertificates": "System"}), "Service");
        assert!(system.expect("valid").authorities.is_empty());
        let authority = json!({"group": "", "kind": "ConfigMap", "name": "auth"});
        let named = json!({"hostname": "auth.example.com", "caCertificateRefs": [authority]});
        assert_eq!(read(&named, "Service").expect("valid").authorities, ["auth"]);
    }

    #[test]
    fn config_map_without_a_certificate_yields_no_ca() {
        let with = |text| authorities(&json!({"data": {ENTRY: text}})).is_some();
        assert_eq!(["", "none", "-----BEGIN CERTIFICATE-----"].map(with), [false, false, true]);
    }

    #[test]
    fn unsupported_settings_are_rejected_with_a_reason() {
        let system = |name: &Value| json!({"hostname": "a.example", "wellKnownCACertificates": "System", "subjectAltNames": [name]});
        for (validation, kind, reason) in [
            (json!({"hostname": "a.example"}), "Service", "use either"),
            (json!({"hostname": "*.example", "wellKnownCACertificates": "System"}), "Service", "not a host name"),
            (json!({"hostname": "a.example", "wellKnownCACertificates": "System"}), "Gateway", "name Services"),
            (system(&json!({"type": "URI", "uri": "spiffe://a/b"})), "Service", "only those of the type Hostname"),
        ] {
            let refused = read(&validation, kind);
            assert!(refused.as_ref().is_err_and(|error| error.contains(reason)), "{validation}: {refused:?}");
        }
    }
}
