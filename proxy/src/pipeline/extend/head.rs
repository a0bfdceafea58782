//! Headers as plug-ins get them, and the changes that they make.

use bytes::{BufMut, Bytes, BytesMut};
use http::header::{CONTENT_LENGTH, HOST};
use http::uri::PathAndQuery;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, StatusCode, response};
use isthmus_model::rules::http::{Scheme, valid};
use isthmus_wire::plugin::{Change, Kind};

use crate::http::RequestBody;
use crate::http::upgrade::original_method;
use crate::pipeline::changes::{final_status, with_path_and_query};

type HeaderPair<'a> = (&'a [u8], &'a [u8]);

/// Serializes header pairs as in Proxy-Wasm: the count, the lengths of all names and values, and then the names and
/// values, each followed by a zero byte.
fn encode_pairs<'a, I: Iterator<Item = HeaderPair<'a>>>(pairs: impl Fn() -> I) -> Bytes {
    let number = |length: usize| u32::try_from(length).unwrap_or(u32::MAX);
    let (count, length) =
        pairs().fold((0, 4), |(count, length), (name, value)| (count + 1, length + name.len() + value.len() + 10));
    let mut written = BytesMut::with_capacity(length);
    written.put_u32_le(count);
    for (name, value) in pairs() {
        written.put_u32_le(number(name.len()));
        written.put_u32_le(number(value.len()));
    }
    for text in pairs().flat_map(|(name, value)| [name, value]) {
        written.put_slice(text);
        written.put_u8(0);
    }
    written.freeze()
}

fn pairs_without_host(headers: &HeaderMap) -> impl Iterator<Item = HeaderPair<'_>> {
    headers.iter().filter(|(name, _)| **name != HOST).map(|(name, value)| (name.as_str().as_bytes(), value.as_bytes()))
}

pub(super) fn encode_request_headers(request: &Request<RequestBody>, scheme: Scheme) -> Bytes {
    let path = request.uri().path_and_query().map_or("/", PathAndQuery::as_str);
    let host = request.headers().get(HOST).map(HeaderValue::as_bytes).unwrap_or_default();
    let target: [HeaderPair<'_>; 4] = [
        (b":method", original_method(request).as_str().as_bytes()),
        (b":path", path.as_bytes()),
        (b":authority", host),
        (b":scheme", scheme.text().as_bytes()),
    ];
    encode_pairs(|| target.into_iter().chain(pairs_without_host(request.headers())))
}

pub(super) fn of_response(response: &response::Parts) -> Bytes {
    let status: HeaderPair<'_> = (b":status", response.status.as_str().as_bytes());
    encode_pairs(|| [status].into_iter().chain(pairs_without_host(&response.headers)))
}

pub(super) fn of_trailers(trailers: &HeaderMap) -> Bytes {
    encode_pairs(|| pairs_without_host(trailers))
}

/// Parses header pairs in the format of [`encode_pairs()`].
pub(super) fn decode_pairs(encoded: &[u8]) -> impl Iterator<Item = HeaderPair<'_>> {
    let number = |index: usize| {
        let bytes = encoded.get(4 * index..4 * index + 4).and_then(|bytes| bytes.try_into().ok());
        bytes.map_or(0, |bytes| u32::from_le_bytes(bytes) as usize)
    };
    // Each pair takes ten bytes at least.
    let count = number(0).min(encoded.len() / 10);
    let mut position = 4 + 8 * count;
    (0..count).map_while(move |pair| {
        let mut text = |length: usize| {
            let text = encoded.get(position..position.checked_add(length)?)?;
            position += length + 1;
            Some(text)
        };
        Some((text(number(1 + 2 * pair))?, text(number(2 + 2 * pair))?))
    })
}

/// Parses a header, if it is valid and plug-ins may write it.
fn writable_field(name: &[u8], value: &[u8]) -> Option<(HeaderName, HeaderValue)> {
    let name = valid::writable(std::str::from_utf8(name).ok()?).ok()?;
    Some((name.parse().ok()?, HeaderValue::from_bytes(value).ok()?))
}

/// Adds the headers of a plug-in's own message. `Content-Length` is skipped: the data plane knows the body's length.
pub(super) fn add_headers(headers: &mut HeaderMap, encoded: &[u8]) {
    for (name, value) in decode_pairs(encoded).filter_map(|(name, value)| writable_field(name, value)) {
        append_header(headers, name, value);
    }
}

/// Appends a header, unless the map is full.
fn append_header(headers: &mut HeaderMap, name: HeaderName, value: HeaderValue) {
    let _ = headers.try_append(name, value);
}

/// A plug-in's header changes. The headers that data planes vouch for cannot be changed.
pub(super) struct PluginMutations {
    changes: Vec<Change>,
    /// Whether `Content-Length` is still right for the body.
    pub(super) keeps_length: bool,
}

impl PluginMutations {
    pub(super) fn read(changes: Vec<Change>, is_resized: bool) -> Self {
        let is_written = changes.iter().any(|change| *change.name == *CONTENT_LENGTH.as_str().as_bytes());
        let keeps_length = !is_resized && !is_written;
        Self { changes, keeps_length }
    }

    pub(super) fn apply(&self, headers: &mut HeaderMap) {
        if !self.keeps_length {
            headers.remove(CONTENT_LENGTH);
        }
        for change in &self.changes {
            let Some((name, value)) = writable_field(&change.name, &change.value) else { continue };
            match change.kind() {
                Kind::Add => append_header(headers, name, value),
                Kind::Set => {
                    headers.remove(&name);
                    append_header(headers, name, value);
                }
                Kind::Remove => drop(headers.remove(name)),
            }
        }
    }

    /// Returns whether the request's target, method or host changed.
    pub(super) fn apply_to_request(&self, request: &mut Request<RequestBody>) -> bool {
        let mut is_other = false;
        for Change { name, value, .. } in self.changes.iter().filter(|change| change.kind() != Kind::Remove) {
            is_other |= match &**name {
                b":path" => set_path(request, value),
                b":method" => set_method(request, value),
                b":authority" | b"host" => set_host(request, value),
                _ => false,
            };
        }
        self.apply(request.headers_mut());
        is_other
    }

    pub(super) fn apply_to_response(&self, response: &mut response::Parts) {
        let codes = self.changes.iter().filter(|change| *change.name == *b":status");
        let statuses = codes.filter_map(|code| final_status(std::str::from_utf8(&code.value).ok()?.parse().ok()?));
        if let Some(status) = statuses.last().filter(|_| response.status != StatusCode::SWITCHING_PROTOCOLS) {
            response.status = status;
        }
        self.apply(&mut response.headers);
    }
}

/// Sets the path and query. Returns whether the value changed, as the following setters do.
fn set_path(request: &mut Request<RequestBody>, path: &Bytes) -> bool {
    if request.uri().path_and_query().is_some_and(|known| *known.as_str().as_bytes() == **path) {
        return false;
    }
    let path = PathAndQuery::from_maybe_shared(path.clone()).ok();
    let target = path.and_then(|path| with_path_and_query(path, request.uri().clone()).ok());
    target.map(|target| *request.uri_mut() = target).is_some()
}

/// Sets the method. Upgrade and CONNECT requests keep theirs.
fn set_method(request: &mut Request<RequestBody>, method: &[u8]) -> bool {
    let method = Method::from_bytes(method).ok().filter(|method| method != original_method(request));
    let method = method.filter(|method| ![method, request.method()].contains(&&Method::CONNECT));
    method.map(|method| *request.method_mut() = method).is_some()
}

fn set_host(request: &mut Request<RequestBody>, host: &[u8]) -> bool {
    let host = HeaderValue::from_bytes(host).ok().filter(|host| request.headers().get(HOST) != Some(host));
    host.map(|host| request.headers_mut().insert(HOST, host)).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn change(kind: Kind, name: &'static str, value: &'static str) -> Change {
        let [name, value] = [name, value].map(|text| Bytes::from_static(text.as_bytes()));
        Change { kind: kind.into(), name, value }
    }

    #[test]
    fn header_pairs_round_trip() {
        let pairs: [HeaderPair<'_>; 2] = [(b":path", b"/a"), (b"x-empty", b"")];
        let written = encode_pairs(|| pairs.into_iter());
        assert_eq!(decode_pairs(&written).collect::<Vec<_>>(), pairs);
        for end in 0..written.len() {
            assert!(decode_pairs(&written[..end]).count() < 2 || end == written.len() - 1, "{end}");
        }
        assert_eq!(decode_pairs(&[255; 40]).count(), 0);
    }

    #[test]
    fn plugin_cannot_change_protected_headers() {
        let mut request = Request::new(RequestBody::empty());
        request.headers_mut().insert("x-forwarded-client-cert", HeaderValue::from_static("URI=spiffe://a"));
        let changes = PluginMutations::read(
            vec![
                change(Kind::Set, "x-forwarded-client-cert", "URI=spiffe://b"),
                change(Kind::Remove, "x-forwarded-client-cert", ""),
                change(Kind::Set, "x-isthmus-client", "10.0.0.1"),
                change(Kind::Set, "transfer-encoding", "chunked"),
                change(Kind::Add, "x-user", "a"),
                change(Kind::Add, "x-user", "b"),
            ],
            false,
        );
        assert!(!changes.apply_to_request(&mut request) && changes.keeps_length);
        assert_eq!(
            (request.headers().len(), &request.headers()["x-forwarded-client-cert"]),
            (3, &HeaderValue::from_static("URI=spiffe://a"))
        );
        let changes = PluginMutations::read(
            vec![change(Kind::Set, ":path", "/b?c"), change(Kind::Remove, "content-length", "")],
            false,
        );
        assert!(changes.apply_to_request(&mut request) && !changes.keeps_length);
        assert_eq!(request.uri(), "/b?c");
        let same = [(":path", "/b?c"), (":method", "GET"), (":method", "CONNECT")];
        let same = PluginMutations::read(same.map(|(name, value)| change(Kind::Set, name, value)).to_vec(), false);
        assert!(!same.apply_to_request(&mut request) && request.method() == Method::GET);
    }

    #[test]
    fn plugin_cannot_set_an_informational_or_invalid_status() {
        for (code, expected) in [("404", 404), ("100", 200), ("99999", 200)] {
            let (mut response, ()) = http::Response::new(()).into_parts();
            PluginMutations::read(vec![change(Kind::Set, ":status", code)], false).apply_to_response(&mut response);
            assert_eq!(response.status, expected);
        }
    }
}
