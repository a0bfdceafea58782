//! Encodes spans for OTLP, with Istio's names and tags, and the attributes of OpenTelemetry's conventions for HTTP and
//! gRPC.

use std::net::{IpAddr, SocketAddr};
use std::time::SystemTime;

use bytes::Bytes;
use http::header::{HOST, USER_AGENT};
use http::{HeaderMap, Uri, Version};
use isthmus_model::rules::telemetry::{GRPC_SERVER_ERRORS, GRPC_STATUSES, Tag};
use isthmus_wire::otlp::any_value::Value;
use isthmus_wire::otlp::{AnyValue, KeyValue, Span, SpanKind, Status, StatusCode};
use prost::Message;

use super::super::pairs::CalledDestination;
use super::{SpanId, Trace};

/// The longest client-supplied text in an attribute.
const TEXT_LEN_MAX: usize = 1_024;

/// A span that has ended.
pub(crate) struct Finished<'a> {
    pub(crate) trace: &'a Trace,
    pub(crate) span: SpanId,
    pub(crate) is_client: bool,
    pub(crate) began: SystemTime,
    pub(crate) ended: SystemTime,
    pub(crate) service: &'a CalledDestination,
    pub(crate) port: u16,
    /// Envoy's response flag.
    pub(crate) flag: &'a str,
    pub(crate) method: &'a str,
    pub(crate) uri: &'a Uri,
    pub(crate) headers: &'a HeaderMap,
    /// The client's HTTP version, in server spans.
    pub(crate) version: Option<Version>,
    /// The HTTP status; 0 without a response.
    pub(crate) code: u16,
    pub(crate) grpc_status: Option<u8>,
    /// Why the request failed.
    pub(crate) reason: Option<&'a str>,
    pub(crate) upstream: Option<SocketAddr>,
    pub(crate) client: Option<IpAddr>,
    /// The number of earlier attempts.
    pub(crate) resent: u8,
}

impl Finished<'_> {
    pub(crate) fn encode(&self, tags: &[Tag]) -> Bytes {
        let nanos = |time: SystemTime| {
            let since = time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
            u64::try_from(since.as_nanos()).unwrap_or(u64::MAX)
        };
        let is_failure = self.is_failure();
        let mut attributes = self.attributes(is_failure);
        attributes.extend(self.tags_of_istio());
        attributes.extend(tags.iter().map(|Tag { name, header, value }| {
            let from_header = header.as_ref().and_then(|header| self.text(header));
            text_of(name, from_header.unwrap_or(value))
        }));
        let span = Span {
            trace_id: self.trace.id.to_be_bytes().to_vec(),
            span_id: self.span.to_be_bytes().to_vec(),
            parent_span_id: self.trace.parent.map(|parent| parent.to_be_bytes().to_vec()).unwrap_or_default(),
            // Kiali finds the spans of a service by the beginning of their name.
            name: self.service.host().map_or_else(|| self.method.to_owned(), |host| format!("{host}:{}/*", self.port)),
            kind: if self.is_client { SpanKind::Client } else { SpanKind::Server }.into(),
            start_time_unix_nano: nanos(self.began),
            end_time_unix_nano: nanos(self.ended),
            attributes,
            status: is_failure.then(|| Status {
                message: self.reason.unwrap_or_default().to_owned(),
                code: StatusCode::Error.into(),
            }),
            flags: 1,
        };
        span.encode_to_vec().into()
    }

    /// Whether the span has the status `Error`. A client's error does not fail a server span.
    fn is_failure(&self) -> bool {
        match self.grpc_status {
            Some(status) if self.is_client => status != 0,
            Some(status) => GRPC_SERVER_ERRORS.contains(&status),
            None => self.code == 0 || self.code >= if self.is_client { 400 } else { 500 },
        }
    }

    fn text(&self, header: &str) -> Option<&str> {
        self.headers.get(header).and_then(|value| value.to_str().ok())
    }

    /// `package.Service/Method`.
    fn grpc_method(&self) -> &str {
        self.uri.path().trim_start_matches('/')
    }

    /// Returns the tags that Kiali reads, and that users of Istio search for. As in Envoy, all are text.
    fn tags_of_istio(&self) -> impl Iterator<Item = KeyValue> {
        let url = format!("http://{}{}", self.text(HOST.as_str()).unwrap_or_default(), self.uri.path());
        let always = [
            text_of("component", "proxy"),
            text_of("http.method", self.method),
            text_of("http.url", &url),
            text_of("http.status_code", &self.code.to_string()),
            text_of("response_flags", self.flag),
            text_of("upstream_cluster", &self.service.upstream_cluster(self.is_client, self.port)),
        ];
        let id = self.text("x-request-id").map(|id| text_of("guid:x-request-id", id));
        always
            .into_iter()
            .chain(id)
            .chain(self.grpc_status.map(|status| text_of("grpc.status_code", &status.to_string())))
    }

    fn attributes(&self, is_failure: bool) -> Vec<KeyValue> {
        let host = self.text(HOST.as_str()).unwrap_or_default();
        let (name, port) =
            host.rsplit_once(':').and_then(|(name, port)| Some((name, port.parse().ok()?))).unwrap_or((host, 80));
        let version = self.version.map(|version| match version {
            Version::HTTP_10 => "1.0",
            Version::HTTP_2 => "2",
            _ => "1.1",
        });
        let mut attributes = vec![
            text_of("http.request.method", self.method),
            text_of("server.address", name),
            number("server.port", port),
        ];
        attributes.extend(version.map(|version| text_of("network.protocol.version", version)));
        if self.is_client {
            attributes.push(text_of("url.full", &format!("http://{host}{}", self.uri.path())));
            if self.resent > 0 {
                attributes.push(number("http.request.resend_count", self.resent.into()));
            }
        } else {
            attributes.extend([text_of("url.path", self.uri.path()), text_of("url.scheme", "http")]);
            let client = self.client.map(|client| client.to_string());
            attributes.extend(client.iter().map(|client| text_of("client.address", client)));
            attributes.extend(client.iter().map(|client| text_of("network.peer.address", client)));
            attributes.extend(self.text(USER_AGENT.as_str()).map(|agent| text_of("user_agent.original", agent)));
        }
        if let Some(upstream) = self.upstream.filter(|_| self.is_client) {
            attributes.push(text_of("network.peer.address", &upstream.ip().to_string()));
            attributes.push(number("network.peer.port", upstream.port().into()));
        }
        if self.code > 0 {
            attributes.push(number("http.response.status_code", self.code.into()));
        }
        let grpc_status = self.grpc_status.and_then(|status| GRPC_STATUSES.get(usize::from(status)));
        if let Some(status) = grpc_status {
            attributes.push(text_of("rpc.system.name", "grpc"));
            attributes.push(text_of("rpc.method", self.grpc_method()));
            attributes.push(text_of("rpc.response.status_code", status));
        }
        if is_failure {
            let code = self.code.to_string();
            let kind = if self.code > 0 { &code } else { "no_response" };
            attributes.push(text_of("error.type", grpc_status.unwrap_or(&kind)));
        }
        attributes
    }
}

/// An attribute whose value is text.
pub(crate) fn text_of(key: &str, value: &str) -> KeyValue {
    let value = value.chars().take(TEXT_LEN_MAX).collect();
    KeyValue { key: key.to_owned(), value: Some(AnyValue { value: Some(Value::StringValue(value)) }) }
}

fn number(key: &str, value: i64) -> KeyValue {
    KeyValue { key: key.to_owned(), value: Some(AnyValue { value: Some(Value::IntValue(value)) }) }
}

#[cfg(test)]
mod tests {
    use super::super::context::Formats;
    use super::*;

    #[test]
    fn span_has_semantic_convention_attributes_and_omits_the_query() {
        let trace = Trace { id: 1, parent: Some(2), span: 3, began: SystemTime::now(), formats: Formats::default() };
        let headers = [("host", "reviews:9080"), ("x-user", "ada")];
        let headers = headers.map(|(name, value)| (name.parse().expect("valid"), value.parse().expect("valid")));
        let uri = "/api?token=secret".parse().expect("valid");
        let headers = headers.into_iter().collect();
        let finished = Finished {
            trace: &trace,
            span: 4,
            is_client: true,
            began: trace.began,
            ended: trace.began,
            service: &CalledDestination::Service("shop/reviews".parse().expect("valid")),
            port: 9080,
            flag: "UH",
            method: "GET",
            uri: &uri,
            headers: &headers,
            version: None,
            code: 503,
            grpc_status: None,
            reason: Some("no instance"),
            upstream: None,
            client: None,
            resent: 1,
        };
        let tag = |header: &str, value: &str| Tag {
            name: value.to_owned(),
            header: Some(header.to_owned()),
            value: value.to_owned(),
        };
        let span = Span::decode(finished.encode(&[tag("x-user", "user"), tag("x-other", "other")])).expect("a span");
        assert_eq!((span.parent_span_id, span.kind), (2_u64.to_be_bytes().to_vec(), 3));
        assert_eq!(span.name, "reviews.shop.svc.cluster.local:9080/*");
        assert!(span.status.is_some_and(|status| status.message == "no instance"));
        let text = |key: &str| {
            let found = span.attributes.iter().find(|attribute| attribute.key == key);
            found.and_then(|attribute| attribute.value.clone()?.value)
        };
        for (key, value) in [
            ("url.full", "http://reviews:9080/api"),
            ("server.address", "reviews"),
            ("error.type", "503"),
            ("http.url", "http://reviews:9080/api"),
            ("http.status_code", "503"),
            ("response_flags", "UH"),
            ("upstream_cluster", "outbound|9080||reviews.shop.svc.cluster.local"),
            ("user", "ada"),
            ("other", "other"),
        ] {
            assert_eq!(text(key), Some(Value::StringValue(value.to_owned())), "{key}");
        }
        assert_eq!(text("server.port"), Some(Value::IntValue(9080)));
        assert_eq!(text("http.request.resend_count"), Some(Value::IntValue(1)));
    }
}
