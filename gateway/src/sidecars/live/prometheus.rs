//! Calls of the last days, read from a Prometheus server with fixed queries only.

use std::collections::BTreeMap;
use std::time::{SystemTime, UNIX_EPOCH};

use http::Uri;
use isthmus_api::Part;
use isthmus_model::name::ServiceName;
use serde::Deserialize;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::rustls::pki_types::ServerName;

use super::STEPS;
use crate::io::fetch::{ANSWER_WITHIN, GetError, connector, get_over};

/// The time ranges that a chart can cover, in hours.
pub const RANGES: [u32; 4] = [1, 6, 24, 7 * 24];
/// The shortest `rate()` window, in seconds. Prometheus usually scrapes once a minute, and a rate needs two samples.
const RATE_OVER_MIN: u64 = 150;
/// The largest response, in bytes. A response has [`STEPS`] numbers for each cluster.
const ANSWER_LEN_MAX: usize = 4 << 20;

/// The error of a Prometheus query.
#[derive(Debug, thiserror::Error)]
pub enum QueryError {
    /// The URL has no host, or one that is not a valid TLS server name.
    #[error("it is neither an address of HTTP nor of HTTPS")]
    Address,
    /// The connection failed.
    #[error(transparent)]
    Io(#[from] std::io::Error),
    /// The query timed out.
    #[error("no answer within {ANSWER_WITHIN:?}")]
    Timeout,
    /// The HTTP request failed.
    #[error("{0}")]
    Get(String),
    /// The response is not a Prometheus query result.
    #[error("the answer is not that of Prometheus")]
    Content,
}

impl From<GetError> for QueryError {
    fn from(error: GetError) -> Self {
        Self::Get(error.to_string())
    }
}

#[derive(Deserialize)]
struct PrometheusResponse {
    data: PrometheusData,
}

#[derive(Deserialize)]
struct PrometheusData {
    result: Vec<PrometheusSeries>,
}

#[derive(Deserialize)]
struct PrometheusSeries {
    metric: BTreeMap<String, String>,
    values: Vec<(f64, String)>,
}

/// Returns the calls to a service in the last `hours`, by the cluster that responded, in [`STEPS`] steps.
///
/// # Errors
/// [`QueryError`].
pub async fn calls_by_cluster(server: &Uri, service: &ServiceName, hours: u32) -> Result<Vec<Part>, QueryError> {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    let (all, failed) = tokio::try_join!(
        query(server, service, "", now, hours),
        query(server, service, ",response_code=~\"0|5..\"", now, hours)
    )?;
    let per_second = |rates: &[f64]| rates.iter().sum::<f64>() / as_number(STEPS as u64);
    let step = as_number(step(hours));
    let part = |(name, rates): (String, Vec<f64>)| Part {
        per_second: per_second(&rates),
        failed_per_second: failed.get(&name).map_or(0.0, |rates| per_second(rates)),
        #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "a float saturates")]
        history: rates.iter().map(|rate| (rate * step).round() as u32).collect(),
        name,
        ..Part::default()
    };
    let mut parts: Vec<Part> = all.into_iter().map(part).collect();
    parts.sort_by(|one, other| other.per_second.total_cmp(&one.per_second));
    Ok(parts)
}

#[expect(clippy::cast_precision_loss, reason = "these are seconds of some days")]
fn as_number(seconds: u64) -> f64 {
    seconds as f64
}

/// Returns the length of one step, in seconds.
fn step(hours: u32) -> u64 {
    u64::from(hours) * 3600 / STEPS as u64
}

/// Returns the calls per second in each step, by cluster. `which` has further label matchers, each after a comma.
async fn query(
    server: &Uri,
    service: &ServiceName,
    which: &str,
    now: u64,
    hours: u32,
) -> Result<BTreeMap<String, Vec<f64>>, QueryError> {
    let step = step(hours);
    let ServiceName { namespace, name } = service;
    let over = step.max(RATE_OVER_MIN);
    let query = format!(
        "sum by (destination_cluster) (rate(istio_requests_total{{reporter=\"source\",\
         destination_service=\"{name}.{namespace}.svc.cluster.local\"{which}}}[{over}s]))"
    );
    let encoded: String = query.bytes().map(|byte| format!("%{byte:02X}")).collect();
    let start = now - step * (STEPS as u64 - 1);
    let target = format!("/api/v1/query_range?start={start}&end={now}&step={step}&query={encoded}");
    let text = timeout(ANSWER_WITHIN, get(server, &target)).await.unwrap_or(Err(QueryError::Timeout))?;
    let answer: PrometheusResponse = serde_json::from_str(&text).map_err(|_| QueryError::Content)?;
    let rates = |PrometheusSeries { mut metric, values }: PrometheusSeries| {
        let mut rates = vec![0.0; STEPS];
        for (at, rate) in values {
            let place = (at - as_number(start)) / as_number(step);
            #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "a float saturates")]
            let place = rates.get_mut(place.round() as usize);
            // A value that is not finite, such as NaN, counts as no calls.
            if let (Some(place), Some(rate)) = (place, rate.parse::<f64>().ok().filter(|rate| rate.is_finite())) {
                *place = rate;
            }
        }
        (metric.remove("destination_cluster").unwrap_or_default(), rates)
    };
    Ok(answer.data.result.into_iter().map(rates).collect())
}

async fn get(server: &Uri, target: &str) -> Result<String, QueryError> {
    let scheme = server.scheme_str();
    let authority = server.authority().ok_or(QueryError::Address)?;
    let host = authority.host().trim_start_matches('[').trim_end_matches(']');
    let is_secure = scheme == Some("https");
    let port = authority.port_u16().unwrap_or(if is_secure { 443 } else { 80 });
    let stream = TcpStream::connect((host, port)).await?;
    let target = format!("{}{target}", server.path().trim_end_matches('/'));
    if !is_secure {
        return Ok(get_over(stream, authority, &target, ANSWER_LEN_MAX).await?);
    }
    let name = ServerName::try_from(host.to_owned()).map_err(|_| QueryError::Address)?;
    let stream = connector().connect(name, stream).await?;
    Ok(get_over(stream, authority, &target, ANSWER_LEN_MAX).await?)
}
