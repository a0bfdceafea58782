//! `extensionProviders`: external authorization services, written as in Istio's MeshConfig.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use isthmus_model::name::ServiceName;
use isthmus_model::rules::http::authorizer::{
    BODY_MAX, BodyCheck, CheckProtocol, ExternalAuthorizer, HEADERS_MAX, HttpCheck, TIMEOUT_MAX,
};
use isthmus_model::rules::http::{HeaderField, valid};
use isthmus_model::rules::pattern::Pattern;
use isthmus_settings::section::ConfigSection;
use serde::{Serialize, Serializer};
use serde_json::{Map, Value, json};

use super::duration;
use super::read::{boolean, within};

/// The most providers in one cluster.
const PROVIDERS_MAX: usize = 64;
/// The default timeout. Requests wait for it, so it is shorter than Istio's ten minutes.
const TIMEOUT_DEFAULT: Duration = Duration::from_secs(1);
const TIMEOUT_MIN: Duration = Duration::from_millis(1);
/// The suffixes of a cluster's service names, longest first.
const SUFFIXES: [&str; 3] = [".svc.cluster.local", ".svc.clusterset.local", ".svc"];

/// External authorization services, by the name that policies use.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ExtensionProviders(pub BTreeMap<String, Arc<ExternalAuthorizer>>);

pub(super) fn read(top: &mut ConfigSection<'_>) -> ExtensionProviders {
    let mut providers = BTreeMap::new();
    for provider in top.sections("extensionProviders", PROVIDERS_MAX, read_provider).into_iter().flatten() {
        let (line, name, authorizer) = provider;
        if providers.insert(name.clone(), Arc::new(authorizer)).is_some() {
            top.report(line, format!("`extensionProviders`: {name:?} is there twice: keep one"));
        }
    }
    ExtensionProviders(providers)
}

fn read_provider(section: &mut ConfigSection<'_>) -> Option<(u64, String, ExternalAuthorizer)> {
    let name = section.required("name", |text| match text {
        "" => Err("the name is empty"),
        name => Ok(name.to_owned()),
    });
    let has = ["envoyExtAuthzHttp", "envoyExtAuthzGrpc"].map(|kind| section.has(kind));
    let http = section.optional_section("envoyExtAuthzHttp", |section| read_authorizer(section, true));
    let grpc = section.optional_section("envoyExtAuthzGrpc", |section| read_authorizer(section, false));
    if has[0] == has[1] {
        let message = "`extensionProviders`: a provider has either envoyExtAuthzHttp or envoyExtAuthzGrpc";
        section.report(section.line(), message.to_owned());
    }
    Some((section.line(), name?, http.or(grpc)?))
}

fn read_authorizer(section: &mut ConfigSection<'_>, is_http: bool) -> Option<ExternalAuthorizer> {
    let service = section.required("service", service);
    let port = section.required("port", |text| match text.parse() {
        Ok(port) if port > 0 => Ok(port),
        _ => Err("it is not a port number"),
    });
    let timeout = section.scalar("timeout", within(TIMEOUT_MIN, TIMEOUT_MAX));
    let fail_open = section.scalar("failOpen", boolean);
    let status = section.scalar("statusOnError", |text| match text.parse() {
        Ok(status) if (400..600).contains(&status) => Ok(status),
        _ => Err("the HTTP status must be 400 to 599"),
    });
    let body = section.optional_section("includeRequestBodyInCheck", read_body_check);
    Some(ExternalAuthorizer {
        body,
        protocol: if is_http { CheckProtocol::Http(read_http_check(section)) } else { CheckProtocol::Grpc },
        service: service?,
        port: port?,
        timeout: timeout.map_or(TIMEOUT_DEFAULT, |timeout| timeout.value),
        fail_open: fail_open.is_some_and(|fail_open| fail_open.value),
        status_on_error: status.map_or(403, |status| status.value),
    })
}

fn read_body_check(section: &mut ConfigSection<'_>) -> Option<BodyCheck> {
    let max_len = section.required("maxRequestBytes", |text| match text.parse() {
        Ok(len @ 1..=BODY_MAX) => Ok(len),
        _ => Err(format!("use 1 to {BODY_MAX}")),
    });
    let mut is_set = |name| section.scalar(name, boolean).is_some_and(|is_set| is_set.value);
    let allow_partial = is_set("allowPartialMessage");
    let as_bytes = is_set("packAsBytes");
    Some(BodyCheck { max_len: max_len?, allow_partial, as_bytes })
}

fn read_http_check(section: &mut ConfigSection<'_>) -> HttpCheck {
    let mut patterns = |name: &'static str| -> Vec<Pattern> {
        let read = |text: &str| Pattern::of_texts(&text.to_ascii_lowercase());
        let found = section.list(name, HEADERS_MAX, read).unwrap_or_default();
        found.into_iter().map(|pattern| pattern.value).collect()
    };
    let from_request = patterns("includeRequestHeadersInCheck");
    let to_application = patterns("headersToUpstreamOnAllow");
    let to_refused = patterns("headersToDownstreamOnDeny");
    let to_admitted = patterns("headersToDownstreamOnAllow");
    let path_prefix = section.scalar("pathPrefix", |text| valid::path(text).map(|()| text.to_owned()));
    let value = |text: &str| valid::value(text).map(|()| text.to_owned());
    let added = section
        .section("includeAdditionalHeadersInCheck", |section| section.entries(HEADERS_MAX, valid::writable, value));
    HttpCheck {
        path_prefix: path_prefix.map(|prefix| prefix.value).unwrap_or_default(),
        from_request,
        added: added.into_iter().map(|(name, value)| HeaderField { name, value }).collect(),
        to_application,
        to_refused,
        to_admitted,
    }
}

/// Reads a service's name as MeshConfig has it: `checker.auth.svc.cluster.local`, or `auth/checker`.
fn service(text: &str) -> Result<ServiceName, String> {
    let named = || {
        let name = SUFFIXES.iter().find_map(|suffix| text.strip_suffix(suffix)).unwrap_or(text);
        let (name, namespace) = name.split_once('.')?;
        Some(ServiceName { namespace: namespace.parse().ok()?, name: name.parse().ok()? })
    };
    let error = || format!("{text:?} is not the name of a service: write it as checker.auth.svc.cluster.local");
    text.parse().ok().or_else(named).ok_or_else(error)
}

impl Serialize for ExtensionProviders {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.0.iter().map(|(name, authorizer)| written(name, authorizer)))
    }
}

/// Serializes a provider in the file's format.
fn written(name: &str, authorizer: &ExternalAuthorizer) -> Value {
    let ExternalAuthorizer { service, port, protocol, timeout, fail_open, status_on_error, body } = authorizer;
    let mut fields = Map::from_iter([
        ("service".to_owned(), json!(format!("{}.{}.svc.cluster.local", service.name, service.namespace))),
        ("port".to_owned(), json!(port)),
        ("timeout".to_owned(), json!(duration::format(*timeout))),
        ("failOpen".to_owned(), json!(fail_open)),
        ("statusOnError".to_owned(), json!(status_on_error)),
    ]);
    if let Some(BodyCheck { max_len, allow_partial, as_bytes }) = body {
        let check =
            json!({ "maxRequestBytes": max_len, "allowPartialMessage": allow_partial, "packAsBytes": as_bytes });
        fields.insert("includeRequestBodyInCheck".to_owned(), check);
    }
    let kind = match protocol {
        CheckProtocol::Grpc => "envoyExtAuthzGrpc",
        CheckProtocol::Http(check) => {
            let texts = |patterns: &[Pattern]| patterns.iter().map(ToString::to_string).collect::<Vec<_>>();
            let lists = [
                ("includeRequestHeadersInCheck", texts(&check.from_request)),
                ("headersToUpstreamOnAllow", texts(&check.to_application)),
                ("headersToDownstreamOnDeny", texts(&check.to_refused)),
                ("headersToDownstreamOnAllow", texts(&check.to_admitted)),
            ];
            fields.extend(lists.map(|(name, list)| (name.to_owned(), json!(list))));
            let added = check.added.iter().map(|field| (field.name.clone(), json!(field.value)));
            fields.insert("includeAdditionalHeadersInCheck".to_owned(), Value::Object(added.collect()));
            if !check.path_prefix.is_empty() {
                fields.insert("pathPrefix".to_owned(), json!(check.path_prefix));
            }
            "envoyExtAuthzHttp"
        }
    };
    json!({ "name": name, kind: fields })
}
