//! TLS to instances without a sidecar and to external hosts.

use std::sync::Arc;

use isthmus_model::rules::http::valid;
use isthmus_model::rules::server_tls::{NAMES_MAX, ServerTls};
use serde_json::Value;

use super::super::FieldError;
use super::manifest::TlsSpec;

/// The values of `caCertificates` that mean the system's certificate authorities.
const SYSTEM_ROOTS: [&str; 3] = ["system", "/etc/ssl/certs/ca-certificates.crt", "/etc/pki/tls/certs/ca-bundle.crt"];
/// The fields that only the mode `MUTUAL` uses, which is closed anyway.
const CLIENT_FILES: [&str; 2] = ["clientCertificate", "privateKey"];

/// Reads the TLS settings; `None` means plaintext. Unsupported settings fail closed, so that traffic meant to be
/// encrypted is never sent in plaintext.
pub(super) fn read(spec: TlsSpec, warnings: &mut Vec<FieldError>) -> Option<Arc<ServerTls>> {
    let TlsSpec { mode, sni, subject_alt_names, ca_certificates, credential_name, insecure_skip_verify, others } = spec;
    // Templates write unused fields as empty values.
    for (field, _) in others.iter().filter(|(_, value)| !value.is_null() && **value != "") {
        if !CLIENT_FILES.contains(&field.as_str()) {
            return Some(closed(field, warnings));
        }
        warnings.push(FieldError::about(field, format!("tls.{field} has no effect here")));
    }
    let mode = mode.unwrap_or_default();
    match mode.as_str() {
        "" | "ISTIO_MUTUAL" => return None,
        "DISABLE" => {
            let reason = "tls.mode DISABLE has no effect: sidecars always use mutual TLS";
            warnings.push(FieldError::about(mode, reason));
            return None;
        }
        _ => {}
    }
    let names = sni.iter().chain(&subject_alt_names);
    let unsupported = [
        ("mode", mode != "SIMPLE"),
        ("caCertificates", ca_certificates.is_some_and(|file| !SYSTEM_ROOTS.iter().any(|known| file == *known))),
        ("credentialName", credential_name.is_some()),
        ("insecureSkipVerify", insecure_skip_verify == Some(Value::Bool(true))),
        (
            "subjectAltNames",
            subject_alt_names.len() > NAMES_MAX || names.into_iter().any(|name| valid::host(name).is_err()),
        ),
    ];
    let Some((field, _)) = unsupported.into_iter().find(|(_, is_there)| *is_there) else {
        return Some(Arc::new(ServerTls { server_name: sni, names: subject_alt_names, roots: None }));
    };
    Some(closed(field, warnings))
}

/// Reports `field`, and returns settings under which no request is sent.
fn closed(field: &str, warnings: &mut Vec<FieldError>) -> Arc<ServerTls> {
    let reason = format!(
        "tls.{field} is not supported: instances without a sidecar and external hosts get no requests; use SIMPLE with names \
         of hosts, or a BackendTLSPolicy"
    );
    warnings.push(FieldError::about(field, reason));
    Arc::new(ServerTls::closed())
}
