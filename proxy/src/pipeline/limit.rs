//! Counts a request for the rate limits of its rule.

use std::time::SystemTime;

use http::Request;
use isthmus_model::rules::http::RateLimit;
use tokio::time::Instant;

use super::context::{Connection, Error, original_client_ip};
use super::route::MatchedHead;
use crate::http::RequestBody;

/// Counts a request against the limits that apply to it.
///
/// # Errors
/// When any limit is reached. The request is then not charged to any limit.
pub(super) fn check_rate_limits(
    connection: &Connection,
    limits: &[RateLimit],
    request: &Request<RequestBody>,
    head: &MatchedHead<'_>,
) -> Result<(), Error> {
    let limiter = connection.plane.limiter();
    let client = original_client_ip(connection, request.headers());
    let key = |limit: &RateLimit| {
        let is_within = || client.is_some_and(|client| limit.networks.iter().all(|network| network.contains(&client)));
        let applies = limit.of.matches(head) && (limit.networks.is_empty() || is_within());
        applies.then(|| limiter.key(limit, request.headers(), client)).flatten()
    };
    let keys = limits.iter().filter_map(|limit| Some((key(limit)?, limit)));
    let (shared, own): (Vec<_>, Vec<_>) = keys.partition(|(_, limit)| limit.federated);
    let federated = connection.plane.federated_limits();
    federated.take(&shared, SystemTime::now()).map_err(Error::rate_limited)?;
    limiter.take(&own, Instant::now()).map_err(|waits| {
        federated.refund(&shared);
        Error::rate_limited(waits)
    })
}
