//! Interim (1xx) responses (RFC 9110 §15.2): `100 Continue`, and hints for the client.

use std::future::Future;
use std::mem::take;
use std::pin::Pin;
use std::sync::Arc;
use std::task::Context;
use std::time::Duration;

use http::header::EXPECT;
use http::{HeaderMap, HeaderValue, Response, StatusCode};
use parking_lot::{Mutex, MutexGuard};
use tokio::time::{Instant, Sleep, sleep};

use super::fields::strip;

/// The per-request rate limit for interim (1xx) responses, as time per KiB. Interim responses have no flow control, and
/// would pile up for a client that reads slowly.
const COST_PER_KIB: Duration = Duration::from_millis(20);
/// The burst allowance of the rate limit: 100 small responses.
const BURST: Duration = Duration::from_secs(2);
/// How long a request's body waits for `100 Continue`, which some servers never send. curl uses the same timeout.
const CONTINUE_TIMEOUT: Duration = Duration::from_secs(1);

/// The interim responses to one request. They are passed on by the task that waits for its response. That task also
/// says here whether the request is [detached](super::detached).
#[derive(Clone, Default)]
pub(crate) struct Interims(Arc<Mutex<InterimQueue>>);

#[derive(Default)]
struct InterimQueue {
    waiting: Vec<Response<()>>,
    /// The rate limiter's state: each queued response advances this time by its cost.
    budget_spent_until: Option<Instant>,
    detached_until: Option<Instant>,
}

impl Interims {
    fn lock(&self) -> MutexGuard<'_, InterimQueue> {
        self.0.lock()
    }

    /// Queues a server's interim response, or drops it if the rate limit is exceeded.
    fn add(&self, mut response: Response<()>) {
        strip(response.headers_mut());
        let bytes: usize = response.headers().iter().map(|(name, value)| name.as_str().len() + value.len()).sum();
        let mut passing = self.lock();
        let now = Instant::now();
        let used_until = passing.budget_spent_until.map_or(now, |until| until.max(now));
        if used_until < now + BURST {
            passing.budget_spent_until =
                Some(used_until + COST_PER_KIB * u32::try_from(bytes / 1024 + 1).unwrap_or(u32::MAX));
            passing.waiting.push(response);
        }
    }

    /// Queues `100 Continue` for the client.
    pub(super) fn invite(&self) {
        let mut response = Response::new(());
        *response.status_mut() = StatusCode::CONTINUE;
        self.lock().waiting.push(response);
    }

    /// Marks the request as detached. It is cancelled at `until`.
    pub(super) fn detach(&self, until: Instant) {
        self.lock().detached_until = Some(until);
    }

    /// Returns the deadline of a detached request.
    pub(crate) fn detached_until(&self) -> Option<Instant> {
        self.lock().detached_until
    }

    /// Takes the queued responses.
    pub(super) fn take(&self) -> Vec<Response<()>> {
        take(&mut self.lock().waiting)
    }
}

/// Whether a client waits for `100 Continue` before it sends a request's body (RFC 9110 §10.1.1).
pub(super) fn expects(headers: &HeaderMap) -> bool {
    headers.get(EXPECT).is_some_and(|expected| expected.as_bytes().eq_ignore_ascii_case(b"100-continue"))
}

/// Holds back a request's body until the server sends `100 Continue`. The body of a refused request is not sent at all.
pub(super) struct Hold(Option<Pin<Box<Sleep>>>);

impl Hold {
    /// `is_needed`: the request's client waits for `100 Continue` too.
    pub(super) fn new(headers: &mut HeaderMap, is_needed: bool) -> Self {
        Self(is_needed.then(|| {
            headers.insert(EXPECT, HeaderValue::from_static("100-continue"));
            Box::pin(sleep(CONTINUE_TIMEOUT))
        }))
    }

    /// Whether the body may be sent.
    pub(super) fn is_over(&mut self, cx: &mut Context<'_>) -> bool {
        self.0.take_if(|waited| waited.as_mut().poll(cx).is_ready());
        self.0.is_none()
    }

    /// Whether the body is still held back.
    pub(super) fn is_on(&self) -> bool {
        self.0.is_some()
    }

    /// Ends the hold on `100 Continue`, and forwards other interim responses.
    pub(super) fn hear(&mut self, response: Response<()>, interims: Option<&Interims>) {
        match response.status() {
            StatusCode::CONTINUE => self.0 = None,
            // 101 has no meaning in HTTP/2.
            StatusCode::SWITCHING_PROTOCOLS => {}
            _ => {
                if let Some(interims) = interims {
                    interims.add(response);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn interim_responses_are_rate_limited_without_a_total_cap() {
        let interims = Interims::default();
        for expected in [100, 50, 50, 50] {
            (0..1_000).for_each(|_| interims.add(Response::new(())));
            assert_eq!(interims.take().len(), expected);
            sleep(Duration::from_secs(1)).await;
        }
    }
}
