//! Writes message heads.

use bytes::{Bytes, BytesMut};
use http::header::HOST;
use http::request::Parts;
use http::{Extensions, HeaderMap, HeaderValue, Method, StatusCode};

use crate::http::absolute_form::AbsoluteForm;
use crate::http::spelling::HeaderCase;

/// A response's reason phrase, if it is not the canonical one.
#[derive(Clone)]
pub(super) struct ReasonPhrase(pub(super) Bytes);

/// Writes the fields and the empty line after them.
pub(super) fn write_fields(headers: &HeaderMap, extensions: &Extensions, out: &mut BytesMut) {
    let mut spelled = HeaderCase::of(extensions);
    for (name, value) in headers {
        out.extend_from_slice(spelled(name));
        out.extend_from_slice(b": ");
        out.extend_from_slice(value.as_bytes());
        out.extend_from_slice(b"\r\n");
    }
    out.extend_from_slice(b"\r\n");
}

/// Writes a status line.
pub(super) fn write_status(status: StatusCode, extensions: &Extensions, out: &mut BytesMut) {
    out.extend_from_slice(b"HTTP/1.1 ");
    out.extend_from_slice(status.as_str().as_bytes());
    out.extend_from_slice(b" ");
    match extensions.get() {
        Some(ReasonPhrase(reason)) => out.extend_from_slice(reason),
        None => out.extend_from_slice(status.canonical_reason().unwrap_or_default().as_bytes()),
    }
    out.extend_from_slice(b"\r\n");
}

/// Writes a request line.
pub(super) fn write_request_line(Parts { method, uri: target, headers, extensions, .. }: &Parts, out: &mut BytesMut) {
    out.extend_from_slice(method.as_str().as_bytes());
    out.extend_from_slice(b" ");
    let host = || headers.get(HOST).map_or(&[][..], HeaderValue::as_bytes);
    if method == Method::CONNECT {
        out.extend_from_slice(host());
        return out.extend_from_slice(b" HTTP/1.1\r\n");
    }
    if let Some(AbsoluteForm(scheme)) = extensions.get() {
        [scheme.as_str().as_bytes(), b"://", host()].iter().for_each(|part| out.extend_from_slice(part));
    }
    let target = target.path_and_query().map_or("/", |target| target.as_str());
    // An absolute target may have no path (RFC 9112 §3.2.1).
    if target.starts_with('?') {
        out.extend_from_slice(b"/");
    }
    out.extend_from_slice(target.as_bytes());
    out.extend_from_slice(b" HTTP/1.1\r\n");
}
