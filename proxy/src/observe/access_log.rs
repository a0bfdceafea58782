//! The access log: a line on standard output for each finished request or connection that the settings select.
//!
//! A dedicated thread writes the lines, because a full pipe must not hold up requests. It writes once a second, or
//! sooner when the buffer is a quarter full. Lines that do not fit into the buffer are dropped and counted.

pub(super) mod line;

use std::cell::RefCell;
use std::io::Write;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use isthmus_model::rules::telemetry::{AccessLogFormat, LogFilter, TelemetrySettings};
use line::request_of;
use parking_lot::{Condvar, Mutex, MutexGuard};
use prometheus_client::metrics::counter::Counter;
use tokio::time::Instant;

use super::pairs::ReporterSide;
use super::telemetry::{CompletedCall, Details};

/// The most bytes of lines that may wait to be written.
const BUFFER_MAX: usize = 256 * 1024;
/// The interval between writes, unless many lines arrive.
const WRITE_INTERVAL: Duration = Duration::from_secs(1);
/// The number of idle intervals after which the thread exits.
const IDLE_WRITES_MAX: u32 = 60;
/// The thread's stack size, in bytes. The thread only writes.
const STACK_LEN: usize = 64 * 1024;
/// The most lines per second under the default filter, which logs only failures.
const ERRORS_PER_SECOND: u32 = 10;
/// The time limit for writing the last lines when the process ends.
const FLUSH_WITHIN: Duration = Duration::from_secs(1);

/// The log. Clones share it.
#[derive(Clone, Debug, Default)]
pub(super) struct AccessLog(Arc<LogBuffer>);

#[derive(Debug, Default)]
struct LogBuffer {
    lines: Mutex<PendingLines>,
    /// Notified when the thread has something to do at once, and when it has written.
    changed: Condvar,
    dropped: Counter,
}

#[derive(Debug, Default)]
struct PendingLines {
    waiting: Vec<u8>,
    is_thread_running: bool,
    /// Whether the process is exiting.
    is_last: bool,
    /// The count of failed requests in the current second.
    failures: Option<FailureWindow>,
}

#[derive(Debug)]
struct FailureWindow {
    begun: Instant,
    count: u32,
    format: AccessLogFormat,
}

thread_local! {
    /// The buffer in which a line is formatted before the lock is taken, so that threads do not wait for each other's
    /// formatting.
    static LINE: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}

impl AccessLog {
    /// Creates a log that counts its dropped lines in `dropped`.
    pub(super) fn new(dropped: Counter) -> Self {
        Self(Arc::new(LogBuffer { dropped, ..LogBuffer::default() }))
    }

    /// Queues a line, if the settings select the request or an `AUDIT` policy matches it.
    pub(super) fn log_call(&self, settings: &TelemetrySettings, details: &Details, ended: &CompletedCall<'_>) {
        let logged = &settings.logged;
        let filter = if ended.pair.key.reporter == ReporterSide::Source { &logged.client } else { &logged.server };
        let is_audited = details.audited.is_some();
        if !is_audited && !filter.takes(ended.has_failed(), || request_of(details, ended)) {
            return;
        }
        let is_limited = *filter == LogFilter::Errors && !is_audited;
        if is_limited && !self.0.lines.lock().try_admit_error(settings.format) {
            return;
        }
        LINE.with_borrow_mut(|text| {
            text.clear();
            line::write(text, settings, details, ended);
            self.add(text);
        });
    }

    fn add(&self, line: &[u8]) {
        let mut lines = self.0.lines.lock();
        if lines.waiting.len() >= BUFFER_MAX {
            self.0.dropped.inc();
            return;
        }
        lines.waiting.extend_from_slice(line);
        if lines.waiting.len() >= BUFFER_MAX / 4 {
            self.0.changed.notify_one();
        }
        self.start_thread(lines);
    }

    fn start_thread(&self, mut lines: MutexGuard<'_, PendingLines>) {
        if lines.is_thread_running {
            return;
        }
        let log = self.clone();
        let writing = thread::Builder::new().name("access-log".to_owned()).stack_size(STACK_LEN);
        // If the thread cannot be spawned, the next line tries again.
        lines.is_thread_running = writing.spawn(move || log.write(&mut std::io::stdout())).is_ok();
    }

    /// Writes lines as they arrive, until the log has been idle for a while.
    fn write(&self, out: &mut dyn Write) {
        let mut lines = self.0.lines.lock();
        let mut idle = 0;
        let mut writing = Vec::new();
        while idle < IDLE_WRITES_MAX {
            if !lines.is_last {
                self.0.changed.wait_for(&mut lines, WRITE_INTERVAL);
            }
            lines.end_second();
            std::mem::swap(&mut writing, &mut lines.waiting);
            if writing.is_empty() {
                idle += 1;
                if lines.is_last {
                    break;
                }
                continue;
            }
            drop(lines);
            idle = 0;
            // Errors are ignored: standard output may be closed.
            let _ = out.write_all(&writing).and_then(|()| out.flush());
            writing.clear();
            lines = self.0.lines.lock();
        }
        lines.is_thread_running = false;
        self.0.changed.notify_all();
    }

    /// Flushes the log before the process exits, waiting at most [`FLUSH_WITHIN`].
    pub(super) fn finish(&self) {
        let mut lines = self.0.lines.lock();
        lines.is_last = true;
        self.0.changed.notify_all();
        self.0.changed.wait_while_for(&mut lines, |lines| lines.is_thread_running, FLUSH_WITHIN);
    }
}

impl PendingLines {
    /// Counts a failed request, and returns whether it is within [`ERRORS_PER_SECOND`].
    fn try_admit_error(&mut self, format: AccessLogFormat) -> bool {
        self.end_second();
        let failures = self.failures.get_or_insert_with(|| FailureWindow { begun: Instant::now(), count: 0, format });
        failures.count = failures.count.saturating_add(1);
        failures.count <= ERRORS_PER_SECOND
    }

    /// Logs how many failed requests got no line in the last second, once that second is over.
    fn end_second(&mut self) {
        let is_over = |failures: &mut FailureWindow| failures.begun.elapsed() >= Duration::from_secs(1);
        let Some(FailureWindow { count, format, .. }) = self.failures.take_if(is_over) else { return };
        let left_out = count.saturating_sub(ERRORS_PER_SECOND);
        if left_out > 0 && self.waiting.len() < BUFFER_MAX {
            let _ = match format {
                AccessLogFormat::Json => writeln!(self.waiting, "{{\"failed_requests_left_out\":{left_out}}}"),
                AccessLogFormat::Text => writeln!(self.waiting, "# {left_out} failed requests are left out"),
            };
        }
    }
}

#[cfg(test)]
mod tests {
    use http::{HeaderName, Method, Version};
    use isthmus_model::name::NamespacedName;
    use isthmus_model::rules::telemetry::PerSide;

    use super::super::flow::NONE;
    use super::super::pairs::{CallProtocol, CalledDestination, Pair, PairEnd, PairKey, PairOutcome, Pairs};
    use super::super::telemetry::TelemetrySinks;
    use super::*;

    fn details() -> Details {
        let fields = [("host", "reviews:9080"), ("user-agent", "a\"b\\c\td")];
        let headers = fields.map(|(name, value)| (HeaderName::from_static(name), value.parse().expect("valid")));
        Details {
            telemetry: TelemetrySinks::default(),
            method: Method::GET,
            uri: "/api/v1?token=secret".parse().expect("valid"),
            headers: headers.into_iter().collect(),
            version: Version::HTTP_11,
            client: Some([10, 0, 0, 9].into()),
            upstream: Some(([10, 0, 0, 7], 15006).into()),
            port: 9080,
            attempts: 2,
            route: None,
            reason: None,
            audited: None,
            trace: None,
        }
    }

    fn log() -> AccessLog {
        let log = AccessLog::default();
        // The tests read the lines themselves.
        log.0.lines.lock().is_thread_running = true;
        log
    }

    fn pair() -> Arc<Pair> {
        let source = PairEnd { names: "web-1/web/v1".parse().ok(), ..PairEnd::default() };
        let service = CalledDestination::Service("shop/reviews".parse().expect("valid"));
        Pairs::new(9).get(PairKey {
            reporter: ReporterSide::Source,
            protocol: CallProtocol::Http,
            source,
            destination: PairEnd::default(),
            service,
        })
    }

    fn note(log: &AccessLog, settings: &TelemetrySettings, details: &Details, code: u16, flag: &'static str) {
        let pair = pair();
        let outcome = PairOutcome { code, grpc_status: None, flag };
        let ended = CompletedCall { pair: &pair, outcome, took: Duration::from_millis(12), lengths: [5, 70] };
        log.log_call(settings, details, &ended);
    }

    fn taken(log: &AccessLog) -> Vec<String> {
        let text = String::from_utf8(std::mem::take(&mut log.0.lines.lock().waiting)).expect("text");
        text.lines().map(str::to_owned).collect()
    }

    #[test]
    fn a_line_is_json_with_the_keys_of_istio_and_no_query() {
        let log = log();
        let settings = TelemetrySettings { logged: PerSide::both(LogFilter::All), ..TelemetrySettings::default() };
        let policy = NamespacedName { namespace: "shop".parse().expect("valid"), name: "watch".to_owned() };
        let audited = Some(isthmus_model::rules::authorization::Audited { policy, would_deny: false });
        note(&log, &settings, &Details { audited, ..details() }, 200, NONE);
        let lines = taken(&log);
        let line: serde_json::Value = serde_json::from_str(&lines[0]).expect("JSON");
        for (key, value) in [
            ("path", "/api/v1".into()),
            ("protocol", "HTTP/1.1".into()),
            ("response_code", 200.into()),
            ("duration", 12.into()),
            ("bytes_sent", 70.into()),
            ("user_agent", "a\"b\\c\td".into()),
            ("authority", "reviews:9080".into()),
            ("request_id", serde_json::Value::Null),
            ("upstream_host", "10.0.0.7:15006".into()),
            ("upstream_cluster", "outbound|9080||reviews.shop.svc.cluster.local".into()),
            ("source_workload", "web-1".into()),
            ("destination_workload", "unknown".into()),
            ("audit_policy", "shop/watch".into()),
        ] {
            assert_eq!(line[key], value, "{key}");
        }
        let start = line["start_time"].as_str().expect("a text");
        assert!(start.len() == 24 && start.starts_with("20") && start.ends_with('Z'), "{start}");
    }

    #[test]
    fn the_text_format_is_istios() {
        let logged = PerSide { client: "response.code >= 500".parse().expect("valid"), server: LogFilter::Off };
        let log = log();
        let settings = TelemetrySettings {
            logged,
            format: AccessLogFormat::Text,
            with_query: true,
            ..TelemetrySettings::default()
        };
        let failed = Details { reason: Some("no instance".into()), ..details() };
        note(&log, &settings, &failed, 404, NONE);
        note(&log, &settings, &failed, 503, "UH");
        let lines = taken(&log);
        assert_eq!(lines.len(), 1);
        assert_eq!(
            lines[0][25..],
            *"] \"GET /api/v1?token=secret HTTP/1.1\" 503 UH no_instance - \"-\" 5 70 12 - \"-\" \"a\\\"b\\\\c\\u0009d\" \"-\" \
              \"reviews:9080\" \"10.0.0.7:15006\" outbound|9080||reviews.shop.svc.cluster.local - - 10.0.0.9 - -"
        );
    }

    #[test]
    fn default_log_has_grpc_server_errors_with_their_status_and_route() {
        let log = log();
        let pair = pair();
        let details = Details { route: Some("shop/reviews#0".into()), ..details() };
        let logged = |format, status| {
            let outcome = PairOutcome { code: 200, grpc_status: Some(status), flag: NONE };
            let ended = CompletedCall { pair: &pair, outcome, took: Duration::ZERO, lengths: [0, 0] };
            log.log_call(&TelemetrySettings { format, ..TelemetrySettings::default() }, &details, &ended);
            taken(&log).concat()
        };
        assert_eq!([0, 5].map(|status| logged(AccessLogFormat::Json, status)), ["", ""]);
        let line: serde_json::Value = serde_json::from_str(&logged(AccessLogFormat::Json, 13)).expect("JSON");
        assert!(line["grpc_status"] == "INTERNAL" && line["grpc_status_number"] == 13, "{line}");
        assert_eq!(line["route_name"], "shop/reviews#0");
        let text = logged(AccessLogFormat::Text, 13);
        assert!(
            text.contains(" 200 - via_upstream{grpc_status=INTERNAL} - ") && text.ends_with(" - shop/reviews#0"),
            "{text}"
        );
    }

    #[test]
    fn tcp_connections_are_logged_with_byte_counts_and_no_path() {
        let log = log();
        let settings = TelemetrySettings { logged: PerSide::both(LogFilter::All), ..TelemetrySettings::default() };
        let upstream = Some(([10, 0, 0, 7], 15006).into());
        let details = Details::of_connection(TelemetrySinks::default(), Some([10, 0, 0, 9].into()), upstream, 5432);
        let service = CalledDestination::Service("shop/db".parse().expect("valid"));
        let pair = Pairs::new(9).get(PairKey {
            reporter: ReporterSide::Source,
            protocol: CallProtocol::Tcp,
            source: PairEnd::default(),
            destination: PairEnd::default(),
            service,
        });
        let outcome = PairOutcome { code: 0, grpc_status: None, flag: NONE };
        let ended = CompletedCall { pair: &pair, outcome, took: Duration::from_secs(3), lengths: [5, 70] };
        log.log_call(&TelemetrySettings::default(), &details, &ended);
        assert!(taken(&log).is_empty(), "it did not fail");
        log.log_call(&settings, &details, &ended);
        let line: serde_json::Value = serde_json::from_str(&taken(&log)[0]).expect("JSON");
        let keys = ["method", "path", "bytes_received", "bytes_sent", "downstream_remote_address", "upstream_cluster"];
        let cluster = "outbound|5432||db.shop.svc.cluster.local";
        let expected = serde_json::json!([null, null, 5, 70, "10.0.0.9", cluster]);
        assert_eq!(serde_json::Value::from(keys.map(|key| line[key].clone()).to_vec()), expected);
        log.log_call(&TelemetrySettings { format: AccessLogFormat::Text, ..settings }, &details, &ended);
        assert!(taken(&log)[0][25..].starts_with("] \"- - -\" 0 - via_upstream - \"-\" 5 70 3000 "));
    }

    #[test]
    fn default_settings_log_only_failures_and_at_most_ten_per_second() {
        let log = log();
        let settings = TelemetrySettings::default();
        let details = details();
        note(&log, &settings, &details, 200, NONE);
        note(&log, &settings, &details, 404, NONE);
        assert!(taken(&log).is_empty());
        (0..50).for_each(|_| note(&log, &settings, &details, 503, "UF"));
        assert_eq!(taken(&log).len(), 10);
        let begun = Instant::now().checked_sub(Duration::from_secs(2)).expect("later");
        log.0.lines.lock().failures.as_mut().expect("they are counted").begun = begun;
        note(&log, &settings, &details, 200, "DC");
        let lines = taken(&log);
        assert!(lines.len() == 2 && lines[0] == "{\"failed_requests_left_out\":40}", "{lines:?}");
    }

    #[test]
    fn stalled_log_reader_causes_dropped_lines_and_memory_stays_bounded() {
        let log = log();
        let settings = TelemetrySettings { logged: PerSide::both(LogFilter::All), ..TelemetrySettings::default() };
        let details = details();
        (0..2_000).for_each(|_| note(&log, &settings, &details, 200, NONE));
        assert!(log.0.lines.lock().waiting.len() < BUFFER_MAX + 4_096 && log.0.dropped.get() > 100);
        let mut out = Vec::new();
        log.0.lines.lock().is_last = true;
        log.write(&mut out);
        assert!(out.len() >= BUFFER_MAX && !log.0.lines.lock().is_thread_running);
    }
}
