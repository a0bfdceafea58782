//! Watches whether the instances in front of which this data plane stands complete calls, and reports that to callers.
//!
//! Only services that may have a standby are watched. A cancelled request shows no completion, so a few of those that
//! callers abandon stay open as witnesses. The rules are in [`isthmus_decision::progress`].

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderName, HeaderValue, Response};
use http_body::Body as _;
use http_body_util::BodyExt;
use isthmus_decision::outcome::{AttemptOutcome, HealthOutcome};
use isthmus_decision::progress::{CallProfile, ProgressRecord, ProgressReport, is_witness};
use parking_lot::{Mutex, RwLock};
use tokio::time::{Instant, timeout};
use tokio_util::task::AbortOnDropHandle;

use crate::http::Body;
use crate::idle_time::IdleTime;
use crate::observe::flow::grpc_status;
use crate::upstream::balance::outcome::head_outcome;

/// The host of a request for a report, whose path is the service's port. It begins like that of a dry run, so no data
/// plane passes the request to its application.
pub(crate) const PROGRESS_HOST: &str = "probe.isthmus.progress";
/// The report in the response: the numbers of a [`ProgressReport`] in its order, with times in milliseconds.
const PROGRESS: HeaderName = HeaderName::from_static("x-isthmus-progress");
/// The most witnesses at one instance. Ten cover a queue of 1,500 requests, and each success begins a new series.
const WITNESSES_MAX: usize = 32;
/// The longest time for which a witness stays open after its caller has left. It outlasts most long polls.
const WITNESS_TTL: Duration = Duration::from_secs(120);
/// How long an instance's record is kept without calls. Its history should outlast a quiet hour.
const IDLE_RECORD_TTL: Duration = Duration::from_secs(3_600);

/// Writes a report into a response to another data plane.
pub(crate) fn write_report(headers: &mut HeaderMap, report: ProgressReport) {
    let millis = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
    let ProgressReport { since_call, since_write, lateness, usual_kinds, is_partial } = report;
    let numbers = [millis(since_call), millis(since_write), millis(lateness), usual_kinds, is_partial.into()];
    let text = numbers.map(|number| number.to_string()).join(" ");
    headers.insert(PROGRESS, HeaderValue::try_from(text).expect("digits and spaces are a field value"));
}

/// Reads the report of a response. A later version may append further numbers.
pub(crate) fn read_report(headers: &HeaderMap) -> Option<ProgressReport> {
    let mut numbers = headers.get(PROGRESS)?.to_str().ok()?.split(' ');
    let mut next = || numbers.next()?.parse::<u64>().ok();
    Some(ProgressReport {
        since_call: Duration::from_millis(next()?),
        since_write: Duration::from_millis(next()?),
        lateness: Duration::from_millis(next()?),
        usual_kinds: next()?,
        is_partial: next()? != 0,
    })
}

/// The records of the watched instances, by their applications' addresses.
#[derive(Debug, Default)]
pub(crate) struct ProgressTable(RwLock<BTreeMap<SocketAddr, Arc<InstanceProgress>>>);

impl ProgressTable {
    /// Returns the record of the instance at `address`, and creates it if needed.
    pub(crate) fn for_instance(&self, address: SocketAddr) -> Arc<InstanceProgress> {
        let known = self.0.read().get(&address).cloned();
        let instance = known.unwrap_or_else(|| self.0.write().entry(address).or_default().clone());
        instance.idle.mark_used();
        instance
    }

    /// Returns the report for the instances at `addresses` together.
    pub(crate) fn report(&self, addresses: &[SocketAddr], is_partial: bool) -> ProgressReport {
        let table = self.0.read();
        let instances = addresses.iter().filter_map(|address| table.get(address));
        let reports = instances.map(|one| one.state.lock().record.report(is_partial, one.began.elapsed()));
        reports.reduce(ProgressReport::merge).unwrap_or(ProgressReport::EMPTY)
    }

    /// Removes the records that have expired.
    pub(crate) fn remove_unused(&self, now: Instant) {
        self.0.write().retain(|_, one| one.idle.measure(Arc::strong_count(one) > 1, now) < IDLE_RECORD_TTL);
    }
}

/// The record of one instance.
#[derive(Debug)]
pub(crate) struct InstanceProgress {
    /// The origin of the record's times.
    began: Instant,
    idle: IdleTime,
    state: Mutex<ProgressState>,
}

#[derive(Debug, Default)]
struct ProgressState {
    record: ProgressRecord,
    witnesses: Vec<Witness>,
}

/// An abandoned request that is still open at the instance. A drop cancels it.
#[derive(Debug)]
struct Witness {
    call: CallProfile,
    sent_at: Instant,
    task: AbortOnDropHandle<()>,
}

impl Default for InstanceProgress {
    fn default() -> Self {
        Self { began: Instant::now(), idle: IdleTime::default(), state: Mutex::default() }
    }
}

impl InstanceProgress {
    /// Records the timely success of a call that was sent at `sent_at`.
    pub(crate) fn record_success(&self, call: CallProfile, sent_at: Instant) {
        let mut state = self.state.lock();
        state.record.record_success(call, self.began.elapsed());
        state.cancel_overtaken(call, sent_at);
    }

    fn record_late_success(&self, call: CallProfile, sent_at: Instant) {
        let mut state = self.state.lock();
        state.record.record_late_success(call, sent_at.elapsed(), self.began.elapsed());
        state.cancel_overtaken(call, sent_at);
    }
}

impl ProgressState {
    /// Cancels the witnesses that have nothing left to show, because a later call has succeeded.
    fn cancel_overtaken(&mut self, call: CallProfile, sent_at: Instant) {
        self.witnesses.retain(|witness| witness.sent_at >= sent_at || !call.vouches_for(witness.call));
    }
}

/// The wait for the response to a request that was sent. It yields `None` if the exchange fails.
type AwaitedResponse = BoxFuture<'static, Option<Response<Body>>>;

/// An exchange with the application, which yields its result and the connection `T`.
type ApplicationExchange<E, T> = BoxFuture<'static, (Result<Response<Body>, E>, T)>;

/// A request to a watched instance.
pub(crate) struct WatchedRequest {
    instance: Arc<InstanceProgress>,
    call: CallProfile,
    sent_at: Instant,
    /// The exchange with the application, if its caller has left during it.
    orphan: Mutex<Option<AwaitedResponse>>,
}

impl WatchedRequest {
    pub(crate) fn new(instance: Arc<InstanceProgress>, call: CallProfile) -> Self {
        Self { instance, call, sent_at: Instant::now(), orphan: Mutex::default() }
    }

    /// Awaits `exchange`. If this future is dropped, the exchange stays open until this request is dropped too, or
    /// becomes a witness.
    pub(super) async fn await_response<E: 'static, T: Send + 'static>(
        &self,
        exchange: ApplicationExchange<E, T>,
    ) -> (Result<Response<Body>, E>, T) {
        let mut guard = ExchangeGuard { request: self, exchange: Some(exchange) };
        let ended = guard.exchange.as_mut().expect("it was just set").await;
        guard.exchange = None;
        ended
    }

    /// Records the head of the response.
    pub(crate) fn record_response(&self, response: &Response<Body>) {
        if is_success(head_outcome(response)) {
            self.instance.record_success(self.call, self.sent_at);
        }
    }

    /// Records that the caller has given up after sending the whole request. Cancels it, unless it is a witness.
    pub(crate) fn abandon(self) {
        let Self { instance, call, sent_at, orphan } = self;
        let Some(response) = orphan.into_inner() else { return };

        let mut state = instance.state.lock();
        let number = state.record.record_abandoned(call, sent_at.elapsed(), instance.began.elapsed());
        state.witnesses.retain(|witness| !witness.task.is_finished());
        if !is_witness(number) || state.witnesses.len() >= WITNESSES_MAX {
            return;
        }

        let observed = instance.clone();
        let task = tokio::spawn(async move {
            if timeout(WITNESS_TTL, succeeds(response)).await == Ok(true) {
                observed.record_late_success(call, sent_at);
            }
        });
        state.witnesses.push(Witness { call, sent_at, task: AbortOnDropHandle::new(task) });
    }
}

/// Leaves an unfinished exchange to its request when dropped.
struct ExchangeGuard<'a, E: 'static, T: Send + 'static> {
    request: &'a WatchedRequest,
    exchange: Option<ApplicationExchange<E, T>>,
}

impl<E: 'static, T: Send + 'static> Drop for ExchangeGuard<'_, E, T> {
    fn drop(&mut self) {
        let Some(exchange) = self.exchange.take() else { return };
        *self.request.orphan.lock() = Some(Box::pin(async move {
            let (result, connection) = exchange.await;
            Some(result.ok()?.map(|body| body.hold_until_end(connection)))
        }));
    }
}

fn is_success(outcome: AttemptOutcome) -> bool {
    outcome.health_outcome() == HealthOutcome::Healthy
}

/// Returns whether a witness succeeds. A gRPC call may send its headers, and then fail without a message.
async fn succeeds(response: AwaitedResponse) -> bool {
    let Some(response) = response.await else { return false };
    if !is_success(head_outcome(&response)) {
        return false;
    }
    let content_type = response.headers().get(CONTENT_TYPE).map(HeaderValue::as_bytes).unwrap_or_default();
    if !content_type.starts_with(b"application/grpc") || response.body().is_end_stream() {
        return true;
    }

    match response.into_body().frame().await {
        Some(Ok(frame)) => frame.trailers_ref().is_none_or(|trailers| grpc_status(trailers) == Some(0)),
        Some(Err(_)) | None => false,
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use futures_util::FutureExt;
    use http::StatusCode;
    use tokio::sync::oneshot;
    use tokio::time::sleep;

    use super::*;
    use crate::http::reply;

    const WRITE: CallProfile = CallProfile { kind: 1, is_write: true };
    const SECOND: Duration = Duration::from_secs(1);

    /// The application's end of an exchange, which is closed when the request is cancelled.
    type Responder = oneshot::Sender<StatusCode>;

    /// Sends twelve writes, one a second, and gives each up at once.
    async fn abandon_writes(instance: &Arc<InstanceProgress>) -> Vec<Responder> {
        let mut responders = Vec::new();
        for _ in 0..12 {
            let (responder, status) = oneshot::channel();
            let exchange = status.map(|status| (Ok::<_, Infallible>(reply::empty(status.expect("a status"))), ()));
            let request = WatchedRequest::new(instance.clone(), WRITE);
            assert!(request.await_response(exchange.boxed()).now_or_never().is_none());
            request.abandon();
            responders.push(responder);
            sleep(SECOND).await;
        }
        responders
    }

    /// Returns the numbers of the requests that are still open, from 1.
    async fn still_open(responders: &[Responder]) -> Vec<usize> {
        sleep(SECOND).await;
        (1..).zip(responders).filter(|(_, responder)| !responder.is_closed()).map(|(number, _)| number).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn abandoned_requests_are_cancelled_except_witnesses_that_are_still_needed() {
        let instance = Arc::new(InstanceProgress::default());
        let began = Instant::now();
        let responders = abandon_writes(&instance).await;
        assert_eq!(still_open(&responders).await, [3, 6, 12]);

        instance.record_success(CallProfile { is_write: false, ..WRITE }, Instant::now());
        assert_eq!(still_open(&responders).await, [3, 6, 12], "a read says nothing about writes");
        instance.record_success(WRITE, began + 8 * SECOND);
        assert_eq!(still_open(&responders).await, [12]);
        sleep(WITNESS_TTL).await;
        assert!(still_open(&responders).await.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn late_answer_is_progress_unless_it_is_an_error() {
        for (status, is_progress) in [(200, true), (429, false), (500, false)] {
            let table = ProgressTable::default();
            let address = SocketAddr::from(([127, 0, 0, 1], 80));
            let mut responders = abandon_writes(&table.for_instance(address)).await;
            responders.remove(2).send(StatusCode::from_u16(status).expect("valid")).expect("it is a witness");
            sleep(SECOND).await;

            let report = table.report(&[address], false);
            assert_eq!(report.since_write < 2 * SECOND && report.lateness >= 10 * SECOND, is_progress, "{status}");
        }
    }

    #[test]
    fn report_survives_its_header_and_a_bad_one_is_none() {
        let [since_call, since_write, lateness] = [5, 70_000, 1_200].map(Duration::from_millis);
        let report = ProgressReport { since_call, since_write, lateness, usual_kinds: u64::MAX, is_partial: true };
        let mut headers = HeaderMap::new();
        write_report(&mut headers, report);
        assert_eq!(read_report(&headers), Some(report));

        for (text, is_valid) in [("1 2 3 4 0 6", true), ("1 2 3 4", false), ("1 2 -3 4 0", false), ("", false)] {
            headers.insert(PROGRESS, HeaderValue::from_static(text));
            assert_eq!(read_report(&headers).is_some(), is_valid, "{text}");
        }
    }
}
