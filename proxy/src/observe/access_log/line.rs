//! One line of the access log, in Istio's formats.

use std::cell::RefCell;
use std::net::{IpAddr, SocketAddr};
use std::time::SystemTime;

use http::header::{HOST, USER_AGENT};
use http::{HeaderMap, HeaderName, HeaderValue, Version};
use isthmus_model::rules::authorization::Audited;
use isthmus_model::rules::telemetry::{AccessLogFormat, GRPC_STATUSES, LoggedRequest, TelemetrySettings};
use time::OffsetDateTime;

use crate::observe::flow::NONE;
use crate::observe::pairs::{PairEnd, PairKey, ReporterSide};
use crate::observe::telemetry::{CompletedCall, Details};

/// The typical length of a line, in bytes.
const LINE_LEN_USUAL: usize = 1_024;
/// The longest client-supplied text in a line.
const TEXT_LEN_MAX: usize = 2_048;

/// The request headers that are logged.
static SHOWN: [HeaderName; 4] =
    [HeaderName::from_static("x-forwarded-for"), USER_AGENT, HeaderName::from_static("x-request-id"), HOST];

thread_local! {
    static LAST: RefCell<LineCache> = const { RefCell::new(LineCache { second: 0, start: *START, upstream: None, client: None }) };
}

/// Formatted parts of this thread's last line. Most lines have the same second and addresses as the one before.
struct LineCache {
    /// Seconds since the Unix epoch.
    second: i64,
    start: [u8; START.len()],
    upstream: Option<(SocketAddr, String)>,
    client: Option<(IpAddr, String)>,
}

/// The beginning of a JSON line.
const START: &[u8; 39] = b"{\"start_time\":\"1970-01-01T00:00:00.000Z";
/// The offset of the time in [`START`].
const TIME: usize = 15;

/// Writes a request's line in the configured format.
pub(super) fn write(text: &mut Vec<u8>, settings: &TelemetrySettings, details: &Details, ended: &CompletedCall<'_>) {
    let mut line = LineFormatter { text, details, ended, with_query: settings.with_query };
    if settings.format == AccessLogFormat::Json { line.json(&[]) } else { line.text() }
}

/// Returns the attributes of a finished request that log filters evaluate. Connections have no method and no path.
pub(in crate::observe) fn request_of<'a>(details: &'a Details, ended: &CompletedCall<'_>) -> LoggedRequest<'a> {
    let (method, path) = if ended.is_connection() { ("", "") } else { (details.method.as_str(), details.uri.path()) };
    LoggedRequest {
        code: ended.outcome.code,
        grpc_status: ended.outcome.grpc_status,
        milliseconds: ended.milliseconds(),
        method,
        host: details.headers.get(HOST).and_then(|value| value.to_str().ok()).unwrap_or_default(),
        path,
        is_mutual_tls: ended.pair.key.is_mutual_tls(),
    }
}

/// Returns a request's line in JSON, without the query string, and with the additional request headers `headers`.
pub(in crate::observe) fn json_line(details: &Details, ended: &CompletedCall<'_>, headers: &[HeaderName]) -> Vec<u8> {
    let mut text = Vec::with_capacity(LINE_LEN_USUAL);
    LineFormatter { text: &mut text, details, ended, with_query: false }.json(headers);
    text
}

/// Returns the JSON fields that all lines of one pair and port share.
fn of_pair(key: &PairKey, port: u16) -> Box<str> {
    let reporter = if key.reporter == ReporterSide::Source { "source" } else { "destination" };
    let mut text = format!(
        ",\"connection_termination_details\":null,\"upstream_transport_failure_reason\":null,\"upstream_service_time\":null,\
         \"upstream_local_address\":null,\"downstream_local_address\":null,\"requested_server_name\":null,\
         \"upstream_cluster\":\"{}\",\"reporter\":\"{reporter}\"",
        key.service.upstream_cluster(key.reporter == ReporterSide::Source, port)
    );
    for (side, PairEnd { cluster, names, .. }) in [("source", &key.source), ("destination", &key.destination)] {
        let workload = names.as_ref().and_then(|names| names.parts().next()).unwrap_or("unknown");
        let cluster = cluster.as_ref().map_or("unknown", |cluster| cluster.as_str());
        text += &format!(",\"{side}_workload\":\"{workload}\",\"{side}_cluster\":\"{cluster}\"");
    }
    text.into()
}

/// Returns the beginning of a line for `second`, counted from the Unix epoch.
fn start(second: i64) -> [u8; START.len()] {
    let began = OffsetDateTime::from_unix_timestamp(second).unwrap_or(OffsetDateTime::UNIX_EPOCH);
    let (year, month, day) = began.to_calendar_date();
    let (hour, minute, second) = began.to_hms();
    let mut text = *START;
    let time = &mut text[TIME..];
    write_number(&mut time[..4], year.unsigned_abs());
    for (first, number) in [(5, u8::from(month)), (8, day), (11, hour), (14, minute), (17, second)] {
        write_number(&mut time[first..first + 2], number.into());
    }
    text
}

fn grpc_status_name(status: u8) -> &'static str {
    GRPC_STATUSES.get(usize::from(status)).copied().unwrap_or("UNKNOWN")
}

fn write_number(digits: &mut [u8], mut number: u32) {
    for digit in digits.iter_mut().rev() {
        *digit = b'0' + u8::try_from(number % 10).unwrap_or_default();
        number /= 10;
    }
}

/// Returns the values of the logged headers. One pass over all headers is cheaper than hashing four names.
fn shown(headers: &HeaderMap) -> [Option<&[u8]>; 4] {
    let mut shown = [None; 4];
    for (name, value) in headers {
        if let Some(place) = SHOWN.iter().position(|shown| shown == name) {
            shown[place].get_or_insert(value.as_bytes());
        }
    }
    shown
}

/// A writer of one line. It appends few, large pieces and avoids `format!`, which would take longer than all of a
/// request's metrics.
struct LineFormatter<'a> {
    text: &'a mut Vec<u8>,
    details: &'a Details,
    ended: &'a CompletedCall<'a>,
    with_query: bool,
}

impl LineFormatter<'_> {
    fn add(&mut self, text: &str) {
        self.text.extend_from_slice(text.as_bytes());
    }

    fn number(&mut self, number: u64) {
        self.add(itoa::Buffer::new().format(number));
    }

    /// Writes the line in Istio's JSON format. Keys without a value are included, because parsers may expect them.
    fn json(&mut self, headers: &[HeaderName]) {
        let Details { client, upstream, audited, trace, port, .. } = self.details;
        self.start(0);
        self.request();
        self.response();
        for (value, [with, without]) in shown(&self.details.headers).into_iter().zip([
            [",\"x_forwarded_for\":\"", ",\"x_forwarded_for\":null"],
            [",\"user_agent\":\"", ",\"user_agent\":null"],
            [",\"request_id\":\"", ",\"request_id\":null"],
            [",\"authority\":\"", ",\"authority\":null"],
        ]) {
            let Some(value) = value else {
                self.add(without);
                continue;
            };
            self.add(with);
            self.escaped(value);
            self.add("\"");
        }
        LAST.with_borrow_mut(|last| {
            self.address(upstream, &mut last.upstream, [",\"upstream_host\":\"", ",\"upstream_host\":null"]);
            let remote = [",\"downstream_remote_address\":\"", ",\"downstream_remote_address\":null"];
            self.address(client, &mut last.client, remote);
        });
        let pair = self.ended.pair;
        let (known, of_known) = pair.line.get_or_init(|| (*port, of_pair(&pair.key, *port)));
        if known == port {
            self.add(of_known)
        } else {
            self.add(&of_pair(&pair.key, *port))
        }
        match &self.details.route {
            Some(route) => {
                self.add(",\"route_name\":");
                self.quoted(Some(route.as_bytes()));
            }
            None => self.add(",\"route_name\":null"),
        }
        if let Some(Audited { policy, would_deny }) = audited {
            self.add(if *would_deny { ",\"dry_run_denied_by\":" } else { ",\"audit_policy\":" });
            self.quoted(Some(policy.to_string().as_bytes()));
        }
        if let Some(trace) = trace {
            self.add(",\"trace_id\":");
            self.quoted(Some(trace.text().as_bytes()));
        }
        for name in headers {
            self.add(&format!(",\"header.{name}\":"));
            self.quoted(self.details.headers.get(name).map(HeaderValue::as_bytes));
        }
        self.add("}\n");
    }

    /// Writes the request's fields in JSON.
    fn request(&mut self) {
        if self.ended.is_connection() {
            return self.add("\",\"method\":null,\"path\":null,\"protocol\":null,\"response_code\":");
        }
        self.add("\",\"method\":\"");
        self.add(self.details.method.as_str());
        self.add("\",\"path\":\"");
        self.path();
        self.add(match self.details.version {
            Version::HTTP_10 => "\",\"protocol\":\"HTTP/1.0\",\"response_code\":",
            Version::HTTP_2 => "\",\"protocol\":\"HTTP/2\",\"response_code\":",
            _ => "\",\"protocol\":\"HTTP/1.1\",\"response_code\":",
        });
    }

    /// Writes the outcome's fields in JSON.
    fn response(&mut self) {
        let Details { attempts, reason, .. } = self.details;
        let CompletedCall { outcome, lengths, .. } = self.ended;
        self.number(outcome.code.into());
        if let Some(status) = outcome.grpc_status {
            self.add(",\"grpc_status\":\"");
            self.add(grpc_status_name(status));
            self.add("\",\"grpc_status_number\":");
            self.number(status.into());
        }
        if outcome.flag == NONE && reason.is_none() && *attempts > 0 {
            // The common case.
            self.add(",\"response_flags\":\"-\",\"response_code_details\":\"via_upstream\",\"bytes_received\":");
        } else {
            self.add(",\"response_flags\":\"");
            self.add(outcome.flag);
            self.add("\",\"response_code_details\":\"");
            match reason {
                Some(reason) => self.escaped(reason.as_bytes()),
                None => self.add(self.origin()),
            }
            self.add("\",\"bytes_received\":");
        }
        self.number(lengths[0]);
        self.add(",\"bytes_sent\":");
        self.number(lengths[1]);
        self.add(",\"duration\":");
        self.number(self.ended.milliseconds());
        self.add(",\"attempts\":");
        self.number((*attempts).into());
    }

    /// Writes the line in Istio's default format.
    fn text(&mut self) {
        let Details { client, upstream, reason, port, .. } = self.details;
        let CompletedCall { outcome, lengths, .. } = self.ended;
        self.add("[");
        self.start(TIME);
        if self.ended.is_connection() {
            self.add("] \"- - -\" ");
        } else {
            self.add("] \"");
            self.add(self.details.method.as_str());
            self.add(" ");
            self.path();
            self.add(match self.details.version {
                Version::HTTP_10 => " HTTP/1.0\" ",
                Version::HTTP_2 => " HTTP/2\" ",
                _ => " HTTP/1.1\" ",
            });
        }
        self.number(outcome.code.into());
        self.add(" ");
        self.add(outcome.flag);
        self.add(" ");
        let reason = reason.as_deref().unwrap_or(self.origin());
        // The reason becomes one word, like Envoy's response code details.
        self.text.extend(reason.bytes().map(|byte| if byte.is_ascii_alphanumeric() { byte } else { b'_' }));
        // Parsers count the fields, so the status goes into the details, where Envoy too has parameters in braces.
        if let Some(status) = outcome.grpc_status {
            self.add("{grpc_status=");
            self.add(grpc_status_name(status));
            self.add("}");
        }
        self.add(" - \"-\"");
        for number in [lengths[0], lengths[1], self.ended.milliseconds()] {
            self.add(" ");
            self.number(number);
        }
        self.add(" -");
        for value in shown(&self.details.headers) {
            self.add(" \"");
            self.escaped(value.unwrap_or(b"-"));
            self.add("\"");
        }
        LAST.with_borrow_mut(|last| self.address(upstream, &mut last.upstream, [" \"", " \"-\""]));
        self.add(" ");
        let key = &self.ended.pair.key;
        self.add(&key.service.upstream_cluster(key.reporter == ReporterSide::Source, *port));
        self.add(" - - ");
        self.add(&client.map_or_else(|| "-".to_owned(), |client| client.to_string()));
        self.add(" - ");
        self.add(self.details.route.as_deref().unwrap_or("-"));
        self.add("\n");
    }

    /// Returns the response's origin, in Envoy's terms.
    fn origin(&self) -> &'static str {
        if self.details.attempts > 0 { "via_upstream" } else { "direct_response" }
    }

    /// Writes the beginning of the line from offset `from`, with the time in RFC 3339 with milliseconds.
    fn start(&mut self, from: usize) {
        let began = SystemTime::now().checked_sub(self.ended.took).unwrap_or(SystemTime::UNIX_EPOCH);
        let began = began.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        LAST.with_borrow_mut(|last| {
            let now = began.as_secs().cast_signed();
            if last.second != now {
                last.second = now;
                last.start = start(now);
            }
            write_number(&mut last.start[TIME + 20..TIME + 23], began.subsec_millis());
            self.text.extend_from_slice(&last.start[from..]);
        });
    }

    fn path(&mut self) {
        let uri = &self.details.uri;
        self.escaped(uri.path().as_bytes());
        if let Some(query) = uri.query().filter(|_| self.with_query) {
            self.add("?");
            self.escaped(query.as_bytes());
        }
    }

    fn quoted(&mut self, value: Option<&[u8]>) {
        match value {
            Some(value) => {
                self.add("\"");
                self.escaped(value);
                self.add("\"");
            }
            None => self.add("null"),
        }
    }

    /// Writes `with` and the address, or `without` if there is none. `last` caches the previous address and its text.
    fn address<A: Copy + PartialEq + ToString>(
        &mut self,
        address: &Option<A>,
        last: &mut Option<(A, String)>,
        [with, without]: [&str; 2],
    ) {
        let Some(address) = *address else { return self.add(without) };
        last.take_if(|(known, _)| *known != address);
        let (_, text) = last.get_or_insert_with(|| (address, address.to_string()));
        self.add(with);
        self.add(text);
        self.add("\"");
    }

    /// Writes a text escaped for use between quotes, in both formats.
    fn escaped(&mut self, text: &[u8]) {
        let is_plain = |byte: u8| matches!(byte, b' '..=b'~') & (byte != b'"') & (byte != b'\\');
        // The fold has no early exit, so that the compiler can compare many bytes at once.
        if text.len() <= TEXT_LEN_MAX && text.iter().fold(true, |so_far, byte| so_far & is_plain(*byte)) {
            return self.text.extend_from_slice(text);
        }
        for c in String::from_utf8_lossy(text).chars().take(TEXT_LEN_MAX) {
            match c {
                '"' => self.add("\\\""),
                '\\' => self.add("\\\\"),
                // U+2028 and U+2029 are escaped too, because they end a line for some readers.
                c if c.is_control() || matches!(c, '\u{2028}' | '\u{2029}') => {
                    self.add(&format!("\\u{:04x}", u32::from(c)));
                }
                c => self.add(c.encode_utf8(&mut [0; 4])),
            }
        }
    }
}
