//! Trace propagation headers: W3C Trace Context, and both forms of B3.

use std::num::NonZero;

use http::{HeaderMap, HeaderName, HeaderValue};

use super::SpanId;

const TRACE_PARENT: HeaderName = HeaderName::from_static("traceparent");
const B3: HeaderName = HeaderName::from_static("b3");
const B3_TRACE: HeaderName = HeaderName::from_static("x-b3-traceid");
const B3_SPAN: HeaderName = HeaderName::from_static("x-b3-spanid");
const B3_PARENT: HeaderName = HeaderName::from_static("x-b3-parentspanid");
const B3_SAMPLED: HeaderName = HeaderName::from_static("x-b3-sampled");
const B3_FLAGS: HeaderName = HeaderName::from_static("x-b3-flags");

/// A request's trace context.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct TraceContext {
    pub(super) trace: Option<u128>,
    pub(super) span: Option<SpanId>,
    /// `None`: the sender made no sampling decision.
    pub(super) is_sampled: Option<bool>,
    pub(super) formats: Formats,
    /// Whether the request has a valid `traceparent`, without which `tracestate` means nothing.
    pub(super) has_w3c: bool,
}

/// The B3 formats that a request arrived with. They are rewritten along with `traceparent`, which is always written.
/// Otherwise tools that read different formats would see different parent spans.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Formats {
    single: bool,
    multiple: bool,
}

impl TraceContext {
    /// Reads the first format present: W3C's, a single `b3`, or several `x-b3-*`. A malformed one counts as absent.
    pub(super) fn read(headers: &HeaderMap) -> Self {
        let text = |name: &HeaderName| headers.get(name).and_then(|value| value.to_str().ok());
        let single = text(&B3);
        let several = text(&B3_TRACE).or(text(&B3_SAMPLED)).or(text(&B3_FLAGS));
        let formats = Formats { single: single.is_some(), multiple: several.is_some() };
        let parents = headers.get_all(TRACE_PARENT).iter().count();
        let parent = text(&TRACE_PARENT).filter(|_| parents == 1).and_then(parse_trace_parent);
        let has_w3c = parent.is_some();
        let context = parent.or_else(|| single.and_then(parse_b3)).unwrap_or_else(|| {
            let ids = text(&B3_TRACE).and_then(trace_id).zip(text(&B3_SPAN).and_then(span_id));
            let is_debug = text(&B3_FLAGS) == Some("1");
            let is_sampled = if is_debug { Some(true) } else { text(&B3_SAMPLED).and_then(sampling) };
            Self { trace: ids.map(|(trace, _)| trace), span: ids.map(|(_, span)| span), is_sampled, ..Self::default() }
        });
        Self { formats, has_w3c, ..context }
    }
}

impl Formats {
    /// Writes the trace context into `traceparent` and these B3 formats.
    pub(super) fn write(self, headers: &mut HeaderMap, trace: u128, span: SpanId, is_sampled: bool) {
        let sampled = u8::from(is_sampled);
        let mut set = |name: HeaderName, text: String| {
            headers.insert(name, HeaderValue::try_from(text).expect("hexadecimal digits and hyphens"));
        };
        set(TRACE_PARENT, format!("00-{trace:032x}-{span:016x}-{sampled:02x}"));
        if self.single {
            set(B3, format!("{trace:032x}-{span:016x}-{sampled}"));
        }
        if self.multiple {
            set(B3_TRACE, format!("{trace:032x}"));
            set(B3_SPAN, format!("{span:016x}"));
            set(B3_SAMPLED, sampled.to_string());
            headers.remove(B3_PARENT);
            headers.remove(B3_FLAGS);
        }
    }
}

/// Parses exactly `LEN` lower-case hexadecimal digits. Zero is invalid.
fn hex<const LEN: usize>(text: &str) -> Option<u128> {
    let is_digit = |byte: u8| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
    let number = (text.len() == LEN && text.bytes().all(is_digit)).then(|| u128::from_str_radix(text, 16).ok())??;
    NonZero::new(number).map(NonZero::get)
}

/// Parses `traceparent` (W3C Trace Context §3.2). Later versions may have further fields.
fn parse_trace_parent(text: &str) -> Option<TraceContext> {
    let mut fields = text.trim().split('-');
    let version = fields.next().filter(|version| version.len() == 2 && *version != "ff")?;
    let trace = hex::<32>(fields.next()?)?;
    let span = hex::<16>(fields.next()?)?;
    let flags = fields.next().filter(|flags| flags.len() == 2)?;
    if version == "00" && fields.next().is_some() {
        return None;
    }
    let is_sampled = Some(u8::from_str_radix(flags, 16).ok()? & 1 == 1);
    Some(TraceContext { trace: Some(trace), span: span.try_into().ok(), is_sampled, ..TraceContext::default() })
}

/// Parses `b3`: `TRACE-SPAN[-SAMPLED[-PARENT]]`, or the sampling decision alone.
fn parse_b3(text: &str) -> Option<TraceContext> {
    let Some((trace, rest)) = text.split_once('-') else {
        return Some(TraceContext { is_sampled: Some(sampling(text)?), ..TraceContext::default() });
    };
    let mut fields = rest.split('-');
    let span = span_id(fields.next()?)?;
    let is_sampled = fields.next().and_then(sampling);
    Some(TraceContext { trace: Some(trace_id(trace)?), span: Some(span), is_sampled, ..TraceContext::default() })
}

/// Parses a trace ID. A 64-bit ID is the lower half of a 128-bit one.
fn trace_id(text: &str) -> Option<u128> {
    hex::<32>(text).or_else(|| hex::<16>(text))
}

fn span_id(text: &str) -> Option<SpanId> {
    hex::<16>(text)?.try_into().ok()
}

/// Parses a sampling decision. `d` means debug, and `true` comes from earlier versions of B3.
fn sampling(text: &str) -> Option<bool> {
    match text {
        "1" | "d" | "true" => Some(true),
        "0" | "false" => Some(false),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TRACE: &str = "0af7651916cd43dd8448eb211c80319c";
    const SPAN: &str = "b7ad6b7169203331";

    fn read(fields: &[(&'static str, &str)]) -> (Option<u128>, Option<SpanId>, Option<bool>) {
        let fields = fields.iter().map(|(name, value)| (name.parse().expect("valid"), value.parse().expect("valid")));
        let TraceContext { trace, span, is_sampled, .. } = TraceContext::read(&fields.collect());
        (trace, span, is_sampled)
    }

    #[test]
    fn w3c_and_b3_headers_are_parsed() {
        let known = (u128::from_str_radix(TRACE, 16).ok(), u64::from_str_radix(SPAN, 16).ok());
        let half = u128::from_str_radix(&TRACE[16..], 16).ok();
        for (fields, expected) in [
            (vec![("traceparent", format!("00-{TRACE}-{SPAN}-01"))], (known.0, known.1, Some(true))),
            (vec![("traceparent", format!("cc-{TRACE}-{SPAN}-02-more"))], (known.0, known.1, Some(false))),
            (vec![("traceparent", format!("00-{TRACE}-{SPAN}-01-more"))], (None, None, None)),
            (vec![("traceparent", format!("00-{}-{SPAN}-01", "0".repeat(32)))], (None, None, None)),
            (vec![("traceparent", format!("00-{}-{SPAN}-01", TRACE.to_uppercase()))], (None, None, None)),
            (vec![("b3", format!("{TRACE}-{SPAN}-1-{SPAN}"))], (known.0, known.1, Some(true))),
            (vec![("b3", format!("{}-{SPAN}", &TRACE[16..]))], (half, known.1, None)),
            (vec![("b3", "0".to_owned())], (None, None, Some(false))),
            (vec![("b3", "nonsense".to_owned())], (None, None, None)),
            (
                vec![
                    ("x-b3-traceid", TRACE.to_owned()),
                    ("x-b3-spanid", SPAN.to_owned()),
                    ("x-b3-sampled", "1".to_owned()),
                ],
                (known.0, known.1, Some(true)),
            ),
            (vec![("x-b3-flags", "1".to_owned())], (None, None, Some(true))),
        ] {
            let fields: Vec<_> = fields.iter().map(|(name, value)| (*name, value.as_str())).collect();
            assert_eq!(read(&fields), expected, "{fields:?}");
        }
    }

    #[test]
    fn context_is_propagated_in_every_received_format() {
        let fields = [("b3", "0"), ("x-b3-traceid", "x"), ("x-b3-parentspanid", SPAN)];
        let fields = fields.map(|(name, value)| (HeaderName::from_static(name), value.parse().expect("valid")));
        let mut headers: HeaderMap = fields.into_iter().collect();
        TraceContext::read(&headers).formats.write(&mut headers, 10, 11, true);
        let trace = format!("{:032x}", 10);
        let span = format!("{:016x}", 11);
        assert_eq!(headers["traceparent"], format!("00-{trace}-{span}-01"));
        assert_eq!(headers["b3"], format!("{trace}-{span}-1"));
        assert!(headers["x-b3-traceid"] == trace && headers["x-b3-spanid"] == span && headers["x-b3-sampled"] == "1");
        assert!(!headers.contains_key("x-b3-parentspanid"));
    }
}
