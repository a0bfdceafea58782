//! `/metrics/merged` serves the sidecar's metrics followed by the application's, because Prometheus annotations can
//! name only one port of a pod.

use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, header};
use http_body_util::{BodyExt, Limited};
use serde::Serialize;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

use crate::app_health::get;
use crate::metrics::exposition::{MetricsText, OPENMETRICS};

/// The path on the status port.
pub const MERGED_PATH: &str = "/metrics/merged";
/// The maximum size of the application's metrics response, in bytes. The sidecar buffers it in memory.
const METRICS_LEN_MAX: usize = 16 << 20;
/// The maximum number of concurrent scrapes, enough for a pair of Prometheus servers. Further scrapes wait.
const SCRAPES_MAX: usize = 2;
/// The timeout for scraping the application. Prometheus waits 10 s, and should still get the sidecar's metrics.
const SCRAPE_TIMEOUT: Duration = Duration::from_secs(8);
const PROMETHEUS_TEXT: &str = "text/plain";

/// The endpoint of the application's metrics.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ApplicationMetrics {
    /// The port on which the application serves its metrics.
    pub port: u16,
    /// The path.
    pub path: String,
}

/// Fetches the application's metrics.
pub(crate) struct Scraper {
    address: SocketAddr,
    path: String,
    permits: Arc<Semaphore>,
}

/// A connection's scrape permit. It is held until the connection ends, because a slow reader keeps the response in
/// memory.
pub(super) type ScrapePermit = OnceLock<OwnedSemaphorePermit>;

/// The result of one scrape.
pub(super) struct ScrapeResult {
    /// The application's metrics, or `None` if the scrape failed.
    text: Option<Bytes>,
    is_openmetrics: bool,
}

impl Scraper {
    pub(crate) fn new(application: IpAddr, ApplicationMetrics { port, path }: ApplicationMetrics) -> Self {
        Self { address: SocketAddr::new(application, port), path, permits: Semaphore::new(SCRAPES_MAX).into() }
    }

    /// Scrapes the application. Requests OpenMetrics if `request_headers` accept it, and never a binary format.
    pub(super) async fn scrape(&self, request_headers: &HeaderMap, scrape_permit: &ScrapePermit) -> ScrapeResult {
        let mut accepted = request_headers.get_all(header::ACCEPT).iter().filter_map(|accept| accept.to_str().ok());
        let accept = match accepted.any(|accept| accept.contains(OPENMETRICS)) {
            true => format!("{OPENMETRICS};version=1.0.0,{PROMETHEUS_TEXT};version=0.0.4;q=0.5"),
            false => format!("{PROMETHEUS_TEXT};version=0.0.4"),
        };
        let scraped = timeout(SCRAPE_TIMEOUT, self.fetch(accept, scrape_permit))
            .await
            .map_err(|error| error.to_string())
            .flatten();
        scraped.unwrap_or_else(|error| {
            tracing::debug!(error, address = %self.address, "cannot scrape the application's metrics");
            ScrapeResult { text: None, is_openmetrics: false }
        })
    }

    async fn fetch(&self, accept: String, scrape_permit: &ScrapePermit) -> Result<ScrapeResult, String> {
        let permit = self.permits.clone().acquire_owned().await.map_err(|error| error.to_string())?;
        scrape_permit.get_or_init(|| permit);
        let answer = get(self.address, &self.path, &[("accept", &accept)]).await;
        let (head, body) = answer.map_err(|error| error.to_string())?.into_parts();
        if !head.status.is_success() {
            return Err(head.status.to_string());
        }
        let kind = head.headers.get(header::CONTENT_TYPE).and_then(|kind| kind.to_str().ok()).unwrap_or_default();
        let body = Limited::new(body, METRICS_LEN_MAX).collect().await.map_err(|error| error.to_string())?;
        let text = body.to_bytes();
        str::from_utf8(&text).map_err(|error| error.to_string())?;
        Ok(ScrapeResult { text: Some(text), is_openmetrics: kind.starts_with(OPENMETRICS) })
    }
}

impl ScrapeResult {
    /// The header fields that ask for the sidecar's metrics in the application's format.
    pub(super) fn accept_headers(&self) -> HeaderMap {
        let format = if self.is_openmetrics { OPENMETRICS } else { PROMETHEUS_TEXT };
        HeaderMap::from_iter([(header::ACCEPT, HeaderValue::from_static(format))])
    }

    /// Appends the application's metrics to the sidecar's.
    pub(super) fn append_to(&self, own: MetricsText) -> MetricsText {
        let name = "isthmus_application_metrics_up";
        let is_up = u8::from(self.text.is_some());
        let gauge =
            format!("# HELP {name} Whether the application gave its metrics\n# TYPE {name} gauge\n{name} {is_up}\n");
        let text = self.text.clone().unwrap_or_default();
        let end = if text.is_empty() || text.ends_with(b"\n") { "" } else { "\n" };
        own.ending_with([gauge.into(), text, end.into()])
    }
}
