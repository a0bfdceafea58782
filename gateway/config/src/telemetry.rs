//! The sections `access_log`, `tracing` and `prometheus`. `Telemetry` objects override the first two.

use std::fmt;

use http::Uri;
use isthmus_model::rules::telemetry::{AccessLogFormat, Collector, LogFilter, PerSide, SHARE_MAX, TelemetrySettings};
use isthmus_settings::section::ConfigSection;
use serde::{Serialize, Serializer};

use super::GatewayConfig;
use super::display::{listed, quoted};
use super::read::boolean;

/// The access logs of the gateway and of its cluster's sidecars.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct AccessLogConfig {
    /// The filter for requests.
    pub requests: LogFilter,
    /// The format of the lines.
    pub format: AccessLogFormat,
    /// Whether logged paths include the query string.
    pub query: bool,
    /// Request headers that `isthmus tap` can show.
    pub tap_headers: Vec<String>,
}

/// The export of spans from the gateway and its cluster's sidecars.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct TracingConfig {
    /// The collector: `host:port`.
    pub endpoint: String,
    /// The collector's protocol.
    pub protocol: OtlpProtocol,
    /// The share of traces that are sampled, in millionths.
    #[serde(serialize_with = "percent")]
    pub sample: u32,
}

/// A way to send spans.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum OtlpProtocol {
    /// OTLP by gRPC (port 4317).
    Grpc,
    /// OTLP by HTTP (port 4318).
    Http,
}

/// A Prometheus server that scrapes the data planes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Prometheus {
    /// Its base URL, which may have a path prefix.
    #[serde(serialize_with = "uri")]
    pub url: Uri,
}

fn uri<S: Serializer>(uri: &Uri, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(uri)
}

/// The most names in `tap_headers`.
const HEADERS_MAX: usize = 32;
/// Headers with credentials.
const SECRET: [&str; 3] = ["authorization", "cookie", "proxy-authorization"];
/// The share of traces if none is given, as in Istio: 1 %.
const SAMPLE_DEFAULT: u32 = SHARE_MAX / 100;

fn percent<S: Serializer>(share: &u32, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(&format_args!("{}%", f64::from(*share) / 1e4))
}

impl GatewayConfig {
    /// Returns the log and trace settings for data planes.
    #[must_use]
    pub fn telemetry(&self) -> TelemetrySettings {
        let AccessLogConfig { requests, format, query, .. } = &self.access_log;
        let tracing = self.tracing.as_ref().and_then(|TracingConfig { endpoint, protocol, sample }| {
            let (host, port) = endpoint.rsplit_once(':')?;
            let host = host.trim_matches(['[', ']']).to_owned();
            let collector = Collector { host, port: port.parse().ok()?, is_grpc: *protocol == OtlpProtocol::Grpc };
            Some(isthmus_model::rules::telemetry::Tracing::new(collector, *sample))
        });
        let logged = PerSide::both(requests.clone());
        TelemetrySettings { logged, format: *format, with_query: *query, tracing, ..TelemetrySettings::default() }
    }
}

pub(super) fn read_prometheus(top: &mut ConfigSection<'_>) -> Option<Prometheus> {
    top.optional_section("prometheus", read_server)
}

fn read_server(section: &mut ConfigSection<'_>) -> Option<Prometheus> {
    let url = section.required("url", |text| match text.parse::<Uri>() {
        Ok(uri)
            if matches!(uri.scheme_str(), Some("http" | "https"))
                && uri.authority().is_some_and(|authority| !authority.as_str().contains('@'))
                && uri.query().is_none() =>
        {
            Ok(uri)
        }
        _ => Err(format!("{text:?} is not a server URL: write one like http://prometheus.monitoring.svc:9090")),
    });
    Some(Prometheus { url: url? })
}

impl GatewayConfig {
    /// Writes the fields `dashboard`, `access_log`, `tracing` and `prometheus`.
    pub(super) fn write_telemetry(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "dashboard: {}\n{}", self.dashboard, self.access_log)?;
        if let Some(tracing) = &self.tracing {
            write!(f, "{tracing}")?;
        }
        if let Some(Prometheus { url }) = &self.prometheus {
            writeln!(f, "prometheus:\n  url: {}", quoted(&url.to_string()))?;
        }
        Ok(())
    }
}

/// Formats the section as in the file.
impl fmt::Display for AccessLogConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { requests, format, query, tap_headers } = self;
        let format = if *format == AccessLogFormat::Json { "json" } else { "text" };
        writeln!(f, "access_log:\n  requests: {}\n  format: {format}", quoted(&requests.to_string()))?;
        writeln!(f, "  query: {query}\n  tap_headers: {}", listed(tap_headers))
    }
}

/// Formats the section as in the file.
impl fmt::Display for TracingConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let protocol = if self.protocol == OtlpProtocol::Grpc { "grpc" } else { "http" };
        writeln!(f, "tracing:\n  endpoint: {}\n  protocol: {protocol}", quoted(&self.endpoint))?;
        writeln!(f, "  sample: {}%", f64::from(self.sample) / 1e4)
    }
}

pub(super) fn read_tracing(top: &mut ConfigSection<'_>) -> Option<TracingConfig> {
    top.optional_section("tracing", read_collector)
}

fn read_collector(section: &mut ConfigSection<'_>) -> Option<TracingConfig> {
    let endpoint = section.required("endpoint", |text| match text.parse::<http::uri::Authority>() {
        Ok(authority)
            if authority.port_u16().is_some_and(|port| port > 0)
                && !authority.host().is_empty()
                && !text.contains('@') =>
        {
            Ok(text.to_owned())
        }
        _ => Err(format!(
            "{text:?} is not a collector address: write HOST:PORT, for example otel-collector.observability.svc.cluster.local:4317"
        )),
    });
    let protocol = section.scalar("protocol", |text| match text {
        "grpc" => Ok(OtlpProtocol::Grpc),
        "http" => Ok(OtlpProtocol::Http),
        _ => Err("write grpc or http"),
    });
    let sample = section.scalar("sample", |text| {
        let percent = text.strip_suffix('%').and_then(|number| number.trim().parse::<f64>().ok());
        let percent =
            percent.filter(|percent| (0.0..=100.0).contains(percent)).ok_or("write a share from 0% to 100%")?;
        #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "it is between 0 and a million")]
        Ok::<_, &str>((percent * 1e4).round() as u32)
    });
    Some(TracingConfig {
        endpoint: endpoint?,
        protocol: protocol.map_or(OtlpProtocol::Grpc, |protocol| protocol.value),
        sample: sample.map_or(SAMPLE_DEFAULT, |sample| sample.value),
    })
}

pub(super) fn read(section: &mut ConfigSection<'_>) -> AccessLogConfig {
    let requests = section.scalar("requests", |text| match text {
        // YAML parses an unquoted `off` as `false`.
        "false" => Ok(LogFilter::Off),
        text => text.parse().map_err(|error| format!("write errors, all, off or an expression: {error}")),
    });
    let format = section.scalar("format", str::parse);
    let query = section.scalar("query", boolean);
    let headers = section.list("tap_headers", HEADERS_MAX, |text| match text.parse::<http::HeaderName>() {
        Ok(name) if SECRET.contains(&name.as_str()) => Err("it has credentials, and is never shown"),
        Ok(name) => Ok(name.to_string()),
        Err(_) => Err("write the name of a header"),
    });
    AccessLogConfig {
        requests: requests.map(|requests| requests.value).unwrap_or_default(),
        format: format.map(|format| format.value).unwrap_or_default(),
        query: query.is_some_and(|query| query.value),
        tap_headers: headers.into_iter().flatten().map(|header| header.value).collect(),
    }
}
