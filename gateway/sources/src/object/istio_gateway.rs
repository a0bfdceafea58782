//! Gateway (`networking.istio.io`): the hosts of the ingress.
//!
//! Each host of a server becomes a listener at the address that gateways share.

use std::collections::BTreeMap;

use isthmus_model::name::{Label, NamespacedName};
use isthmus_model::rules::RouteKind;
use isthmus_model::rules::ingress::{
    CaBundleRef, ClientMode, ClientValidation, IngressGateway, IngressListener, ListenerProtocol, StatusReason,
};
use isthmus_model::view::ISTIO_PORT_OFFSET;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::health::health_path;
use super::{FieldError, ReadOptions};
use crate::kube::gateways::close_listener;
use crate::problem::ProblemCause;

/// The manifest.
pub(crate) type Manifest = super::Manifest<Spec>;

/// The most servers per Gateway, and the most hosts per server.
const SERVERS_MAX: usize = 64;
/// The most `credentialNames`, as in Istio.
const SECRETS_MAX: usize = 2;
/// The fields of Istio's TLS settings that have no effect, with spaces between them.
const UNUSED_TLS_FIELDS: &str =
    "caCertificates cipherSuites insecureSkipVerify maxProtocolVersion privateKey serverCertificate tlsCertificates";
const NO_SECRET: &str = "tls: name a Secret in credentialName";
const UNCHECKED: &str = "tls: subjectAltNames, verifyCertificateHash, verifyCertificateSpki and caCrl cannot be checked, so a \
                         server that asks for certificates admits nobody: leave them out";

#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Spec {
    /// The labels of the pods that serve the Gateway.
    #[serde(default)]
    selector: BTreeMap<String, String>,
    #[serde(default)]
    servers: Vec<ServerSpec>,
}

#[derive(Deserialize, Serialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct ServerSpec {
    port: PortSpec,
    #[serde(default)]
    hosts: Vec<String>,
    tls: Option<TlsSpec>,
    name: Option<String>,
    bind: Option<Value>,
    default_endpoint: Option<Value>,
}

#[derive(Deserialize, Serialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct PortSpec {
    number: u16,
    protocol: String,
    name: Option<String>,
    target_port: Option<Value>,
}

#[derive(Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
struct TlsSpec {
    https_redirect: bool,
    mode: Option<String>,
    credential_name: Option<String>,
    credential_names: Vec<String>,
    ca_cert_credential_name: Option<String>,
    min_protocol_version: Option<String>,
    /// Further conditions on clients' certificates, which are not checked.
    subject_alt_names: Vec<Value>,
    verify_certificate_hash: Vec<Value>,
    verify_certificate_spki: Vec<Value>,
    ca_crl: Option<Value>,
    /// The [`UNUSED_TLS_FIELDS`], and unknown ones.
    #[serde(flatten)]
    others: BTreeMap<String, Value>,
}

/// Reads a Gateway. Servers that are not served are reported.
///
/// # Errors
/// If there are too many servers or hosts.
pub(crate) fn convert(
    manifest: Manifest,
    namespace: &Label,
    options: &ReadOptions,
    warnings: &mut Vec<FieldError>,
) -> Result<IngressGateway, FieldError> {
    let since = manifest.created();
    let health_path = health_path(manifest.annotations(), warnings);
    let Spec { selector, servers } = manifest.spec;
    let others = selector.iter().next_back().filter(|_| !options.aliases.select_ingress(&selector));
    if servers.len() > SERVERS_MAX || servers.iter().any(|server| server.hosts.len() > SERVERS_MAX) {
        let reason = format!("servers: {SERVERS_MAX} servers with {SERVERS_MAX} hosts each are possible");
        return Err(FieldError::about("servers", reason));
    }
    let mut listeners = Vec::new();
    // Sidecars follow the rules of an egress gateway (`virtual_service/egress.rs`).
    let is_egress = others.is_some() && selector.values().any(|value| value.contains("egress"));
    for server in servers.iter().filter(|_| !is_egress) {
        if server.bind.is_some() {
            warnings.push(FieldError::about("bind", "bind has no effect here: the ingress listens on all addresses"));
        }
        let unknown = server.tls.as_ref().and_then(|tls| tls.report_other_fields(warnings));
        for host in &server.hosts {
            let mut listener = listener(server, host, namespace);
            if let Some((label, value)) = others {
                let reason = format!(
                    "the selector {label}: {value} chooses another gateway: use istio: ingressgateway, or `ingress_labels` of gateway.yaml"
                );
                listener.protocol = Err(StatusReason::new("UnsupportedValue", reason));
            }
            let needs_more = listener.clients.is_some()
                || matches!(listener.protocol, Ok(ListenerProtocol::Tcp | ListenerProtocol::Tls));
            if needs_more && !options.has_gateways {
                let reason = "the ingress of gateway.yaml has no ports for TCP, and checks no certificates of clients";
                listener.protocol = Err(StatusReason::new("UnsupportedValue", reason.to_owned()));
            }
            let closed = server
                .tls
                .as_ref()
                .filter(|_| listener.protocol.as_ref().is_ok_and(|served| served.is_terminated()))
                .and_then(TlsSpec::closed);
            if let Some(reason) = listener.protocol.as_ref().err().map(|refusal| refusal.message.as_str()).or(closed) {
                warnings.push(FieldError::about(&server.port.protocol, format!("servers: {reason}")));
            }
            if let Some(reason) = &unknown {
                close_listener(&mut listener, reason.clone());
            }
            listeners.push(listener);
        }
    }
    Ok(IngressGateway { since, listeners, health_path, ..IngressGateway::default() })
}

impl TlsSpec {
    /// Reports the fields that are not followed. Returns the reason to close the server, if one of them is unknown.
    fn report_other_fields(&self, warnings: &mut Vec<FieldError>) -> Option<String> {
        for field in self.others.keys() {
            if !UNUSED_TLS_FIELDS.split(' ').any(|known| known == field) {
                let reason = format!("servers: field tls.{field} is not known, so the server admits nobody");
                warnings.push(FieldError::about(field, &reason).with_cause(ProblemCause::Closed));
                return Some(reason);
            }
            warnings.push(FieldError::about(field, format!("servers: tls.{field} has no effect here")));
        }
        None
    }

    /// Returns the protocol of a server that names `protocol`, and the clients that it admits if it asks for
    /// certificates.
    fn served(&self, protocol: &str) -> Result<(ListenerProtocol, Option<ClientMode>), String> {
        let terminated = match protocol.to_ascii_uppercase().as_str() {
            "HTTP" | "HTTP2" | "GRPC" | "GRPC-WEB" => return Ok((ListenerProtocol::Http, None)),
            "TCP" | "MONGO" | "MYSQL" | "REDIS" if self.mode.is_none() => return Ok((ListenerProtocol::Tcp, None)),
            "HTTPS" => ListenerProtocol::Https,
            "TLS" | "TCP" | "MONGO" | "MYSQL" | "REDIS" => ListenerProtocol::Tls,
            other => return Err(format!("protocol {other} is not served: use HTTP, HTTPS, TLS or TCP")),
        };
        let clients = match self.mode.as_deref().unwrap_or("none") {
            "PASSTHROUGH" => return Ok((ListenerProtocol::Passthrough, None)),
            "SIMPLE" => None,
            "MUTUAL" => Some(ClientMode::Valid),
            "OPTIONAL_MUTUAL" => Some(ClientMode::ValidOrNone),
            mode => {
                return Err(format!(
                    "tls.mode {mode} is not served: use SIMPLE, MUTUAL, OPTIONAL_MUTUAL or PASSTHROUGH"
                ));
            }
        };
        match self.secrets().next() {
            None if clients.is_none() => Err(NO_SECRET.to_owned()),
            _ => Ok((terminated, clients)),
        }
    }

    /// Returns the reason why a server that asks for certificates admits no client. It keeps its hosts, so that their
    /// clients do not get in through a server for a wildcard.
    fn closed(&self) -> Option<&'static str> {
        let lists = [&self.subject_alt_names, &self.verify_certificate_hash, &self.verify_certificate_spki];
        let is_unchecked = self.ca_crl.is_some() || lists.iter().any(|list| !list.is_empty());
        self.secrets().next().map_or(Some(NO_SECRET), |_| is_unchecked.then_some(UNCHECKED))
    }

    fn secrets(&self) -> impl Iterator<Item = &String> {
        self.credential_name.iter().chain(self.credential_names.iter().take(SECRETS_MAX))
    }

    /// Returns the objects with the clients' authorities.
    fn client_ca_refs(&self, own: &Label) -> Vec<CaBundleRef> {
        if self.closed().is_some() {
            return Vec::new();
        }
        let named = |name: &str| NamespacedName { namespace: own.clone(), name: name.to_owned() };
        let Some(name) = &self.ca_cert_credential_name else {
            return self.secrets().take(1).map(|name| CaBundleRef::BesideSecret(named(name))).collect();
        };
        vec![match name.strip_prefix(&format!("configmap://{own}/")) {
            Some(map) => CaBundleRef::ConfigMap(named(map)),
            None => CaBundleRef::Secret(named(name)),
        }]
    }
}

fn listener(server: &ServerSpec, host: &str, own: &Label) -> IngressListener {
    let plain = TlsSpec::default();
    let tls = server.tls.as_ref().unwrap_or(&plain);
    let (namespace, host) = host.split_once('/').unwrap_or(("*", host));
    let only = match namespace {
        "*" => Ok(None),
        "." => Ok(Some(own.clone())),
        other => other.parse().map(Some),
    };
    let parsed = (host != "*").then(|| host.parse()).transpose();
    let served = match server.port.number {
        _ if parsed.is_err() => Err(format!("{host:?} is not a valid host name")),
        _ if only.is_err() => Err(format!("{namespace:?} is not a valid namespace name")),
        0 => Err("port.number: 0 is not a port".to_owned()),
        _ => tls.served(&server.port.protocol),
    };
    let mode = served.as_ref().ok().and_then(|(_, mode)| *mode);
    let protocol =
        served.map(|(protocol, _)| protocol).map_err(|message| StatusReason::new("UnsupportedValue", message));
    let port = match (server.port.number, &protocol) {
        (8080, Ok(ListenerProtocol::Http)) | (8443, Ok(ListenerProtocol::Https | ListenerProtocol::Passthrough)) => {
            server.port.number - ISTIO_PORT_OFFSET
        }
        (port, _) => port,
    };
    let secrets = tls.secrets().filter(|_| protocol.as_ref().is_ok_and(|protocol| protocol.is_terminated()));
    let name = format!("{}/{host}", server.port.name.as_deref().unwrap_or(&server.port.protocol));
    IngressListener {
        host: parsed.ok().flatten(),
        kinds: vec![RouteKind::Virtual],
        namespaces: only.ok().flatten().map(|only| [only].into()),
        secrets: secrets.map(|name| NamespacedName { namespace: own.clone(), name: name.clone() }).collect(),
        clients: mode.map(|mode| ClientValidation { authorities: tls.client_ca_refs(own), mode }),
        is_tls13_only: tls.min_protocol_version.as_deref() == Some("TLSV1_3"),
        redirects: tls.https_redirect,
        ..IngressListener::new(name, port, protocol)
    }
}
