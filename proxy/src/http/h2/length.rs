//! Carries the length of a large message in a field that `h2` does not check.
//!
//! `h2` resets a stream that ends before its `Content-Length`, as one does that [moves](super::successor). So between
//! data planes that can move streams, the field has another name, and the body's reader checks the length.

use http::header::CONTENT_LENGTH;
use http::{HeaderMap, HeaderName, HeaderValue};

use super::flow::LONG_STREAM_BYTES;
use super::window::Inflow;

const RENAMED_LENGTH: HeaderName = HeaderName::from_static("x-isthmus-length");

/// How a message with a body declares its length on a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum BodyLength {
    Unknown,
    /// In `Content-Length`, so its stream cannot move.
    Plain,
    Renamed(u64),
}

impl BodyLength {
    /// Prepares the `headers` of a message that is sent on the connection of `inflow`.
    pub(super) fn send(headers: &mut HeaderMap, inflow: &Inflow) -> Self {
        let Some(declared) = headers.get(CONTENT_LENGTH) else { return Self::Unknown };
        let length = inflow.transfers().and_then(|_| parse(declared));
        let Some(length) = length.filter(|length| *length >= LONG_STREAM_BYTES) else { return Self::Plain };
        rename(headers, &CONTENT_LENGTH, &RENAMED_LENGTH);
        Self::Renamed(length)
    }

    /// Restores the `headers` of a message that has arrived on the connection of `inflow`.
    pub(super) fn receive(headers: &mut HeaderMap, inflow: &Inflow) -> Self {
        if headers.contains_key(CONTENT_LENGTH) {
            return Self::Plain;
        }
        let Some(length) = inflow.transfers().and_then(|_| parse(headers.get(RENAMED_LENGTH)?)) else {
            return Self::Unknown;
        };
        rename(headers, &RENAMED_LENGTH, &CONTENT_LENGTH);
        Self::Renamed(length)
    }
}

/// Accepts only digits (RFC 9110 §8.6).
fn parse(value: &HeaderValue) -> Option<u64> {
    value.to_str().ok().filter(|text| !text.starts_with('+'))?.parse().ok()
}

/// Renames the first field `from`, and drops further ones. The map is rebuilt, because a removal changes its order.
fn rename(headers: &mut HeaderMap, from: &HeaderName, to: &HeaderName) {
    let mut renamed = HeaderMap::with_capacity(headers.keys_len());
    for (name, value) in &*headers {
        if name == from {
            renamed.entry(to).or_insert_with(|| value.clone());
        } else if name != to {
            renamed.append(name, value.clone());
        }
    }
    *headers = renamed;
}
