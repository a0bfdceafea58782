//! Taps: they show operators the workload's inbound requests, as access log lines without query strings.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use http::HeaderName;
use isthmus_model::name::spiffe::SpiffeId;
use isthmus_model::rules::telemetry::LogFilter;
use isthmus_wire::observe::{self, Tapped};
use parking_lot::{Mutex, RwLock};
use tokio::time::Instant;

use super::access_log::line::{json_line, request_of};
use super::pairs::PairEnd;
use super::telemetry::{CompletedCall, Details};

/// The most concurrent taps.
const TAPS_MAX: usize = 8;
/// The most records per second, for all taps together.
const RECORDS_PER_SECOND: u32 = 100;
/// The most bytes of records that may wait to be reported. They share a message with other data, and a gateway accepts
/// messages of 1 MiB.
const WAITING_BYTES_MAX: usize = 256 * 1024;

/// The taps of one data plane.
#[derive(Debug, Default)]
pub(crate) struct Taps {
    /// Whether there is a tap, so that most requests need no lock.
    is_on: AtomicBool,
    taps: RwLock<Arc<[Arc<Tap>]>>,
    /// The start of the current second, and the number of records in it.
    second: Mutex<Option<(Instant, u32)>>,
    /// The total bytes of the records that wait to be reported.
    waiting: AtomicUsize,
}

#[derive(Debug)]
struct Tap {
    id: u64,
    filter: LogFilter,
    source: String,
    headers: Vec<HeaderName>,
    seen: Mutex<TapBuffer>,
}

#[derive(Debug, Default)]
struct TapBuffer {
    records: Vec<Vec<u8>>,
    requests: u32,
}

impl Taps {
    fn taps(&self) -> Arc<[Arc<Tap>]> {
        self.taps.read().clone()
    }

    /// Whether there is a tap.
    pub(crate) fn is_on(&self) -> bool {
        self.is_on.load(Ordering::Relaxed)
    }

    /// Replaces the set of taps. A tap is skipped if this version cannot parse its filter.
    pub(crate) fn follow(&self, taps: observe::Taps) {
        let known = self.taps();
        let read = |tap: observe::Tap| {
            if let Some(same) = known.iter().find(|known| known.id == tap.id) {
                return Some(same.clone());
            }
            let headers = tap.headers.iter().filter_map(|name| name.parse().ok()).collect();
            let filter = tap.filter.parse().ok()?;
            let source = tap.source;
            Some(Arc::new(Tap { id: tap.id, filter, source, headers, seen: Mutex::default() }))
        };
        let taps: Arc<[_]> = taps.taps.into_iter().take(TAPS_MAX).filter_map(read).collect();
        self.is_on.store(!taps.is_empty(), Ordering::Relaxed);
        *self.taps.write() = taps;
    }

    /// Takes the records since the last call, with an entry for each tap.
    pub(crate) fn take(&self) -> Vec<Tapped> {
        let taken = |tap: &Arc<Tap>| {
            let TapBuffer { records, requests } = std::mem::take(&mut *tap.seen.lock());
            self.waiting.fetch_sub(records.iter().map(Vec::len).sum(), Ordering::Relaxed);
            Tapped { id: tap.id, records, seen: requests }
        };
        self.taps().iter().map(taken).collect()
    }

    /// Adds a finished request to each tap whose filter it matches.
    pub(super) fn record_call(&self, details: &Details, ended: &CompletedCall<'_>) {
        for tap in &*self.taps() {
            if !is_from(&tap.source, &ended.pair.key.source) {
                continue;
            }
            let is_wanted = tap.filter.takes(ended.has_failed(), || request_of(details, ended)) && self.has_room();
            // The record is formatted before the lock is taken, so that threads do not wait for each other's
            // formatting.
            let record = is_wanted.then(|| json_line(details, ended, &tap.headers));
            let mut seen = tap.seen.lock();
            seen.requests = seen.requests.saturating_add(1);
            if let Some(record) = record
                && self.waiting.load(Ordering::Relaxed) + record.len() <= WAITING_BYTES_MAX
            {
                self.waiting.fetch_add(record.len(), Ordering::Relaxed);
                seen.records.push(record);
            }
        }
    }

    /// Counts a record against the rate limit, and returns whether it is within the limit.
    fn has_room(&self) -> bool {
        let mut second = self.second.lock();
        let now = Instant::now();
        let current = second.filter(|(began, _)| now.duration_since(*began) < Duration::from_secs(1));
        let (began, count) = current.unwrap_or((now, 0));
        *second = Some((began, count.saturating_add(1)));
        count < RECORDS_PER_SECOND
    }
}

/// Whether a caller matches `namespace/name`.
fn is_from(wanted: &str, caller: &PairEnd) -> bool {
    let Some((namespace, name)) = wanted.split_once('/') else { return wanted.is_empty() };
    let Some(workload) = caller.id.as_ref().and_then(SpiffeId::as_workload) else { return false };
    let mut names = caller.names.iter().flat_map(|names| names.parts().take(2));
    workload.namespace.as_str() == namespace
        && (workload.service_account.as_str() == name || names.any(|known| known == name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn caller_filter_matches_service_account_workload_or_app() {
        let id = "spiffe://us-east.acme.mesh/ns/shop/sa/web".parse().ok();
        let caller = PairEnd { id, names: "front-7/front/v1".parse().ok(), cluster: None };
        for (wanted, expected) in [
            ("", true),
            ("shop/web", true),
            ("shop/front-7", true),
            ("shop/front", true),
            ("shop/v1", false),
            ("bank/web", false),
        ] {
            assert_eq!(is_from(wanted, &caller), expected, "{wanted}");
        }
        assert!(!is_from("shop/web", &PairEnd::default()));
    }

    #[test]
    fn a_tap_keeps_its_counts_when_other_taps_change() {
        let tap = |id, filter: &str| observe::Tap { id, filter: filter.to_owned(), ..observe::Tap::default() };
        let taps = Taps::default();
        taps.follow(observe::Taps { taps: vec![tap(1, "all"), tap(2, "a later language")] });
        taps.taps()[0].seen.lock().requests = 7;
        taps.follow(observe::Taps { taps: vec![tap(3, "errors"), tap(1, "all")] });
        let counts: Vec<_> = taps.take().iter().map(|tapped| (tapped.id, tapped.seen)).collect();
        assert_eq!(counts, [(3, 0), (1, 7)]);
        taps.follow(observe::Taps::default());
        assert!(!taps.is_on() && taps.take().is_empty());
    }
}
