//! Adapts a request to the attributes that access policies match on.

use std::borrow::Cow;
use std::sync::Arc;

use http::HeaderValue;
use isthmus_model::rules::authentication::VerifiedJwt;
use isthmus_model::rules::authorization::HttpRequest;
use isthmus_model::rules::http::Scheme;

use crate::http::head::Authority;
use crate::http::upgrade::original_method;
use crate::pipeline::context::Exchange;

/// A request under evaluation by access policies.
pub(super) struct JudgedRequest<'a> {
    pub(super) exchange: &'a Exchange,
    pub(super) scheme: Scheme,
}

impl HttpRequest for JudgedRequest<'_> {
    fn method(&self) -> &str {
        original_method(&self.exchange.request).as_str()
    }

    fn path(&self) -> &str {
        self.exchange.request.uri().path()
    }

    fn host(&self) -> Option<(String, u16)> {
        self.exchange.authority(self.scheme).ok().map(|Authority { host, port }| (host, port))
    }

    fn header(&self, name: &str) -> Vec<Cow<'_, str>> {
        let fields = self.exchange.request.headers().get_all(name).into_iter();
        header_values(name, fields.map(HeaderValue::as_bytes))
    }

    fn token(&self) -> Option<&VerifiedJwt> {
        self.exchange.token.as_deref()
    }
}

/// A copy of a request's attributes, for policies that arrive after the request was changed and sent.
pub(super) struct RequestSnapshot {
    /// Lines with the method, the path, and each `name:value`. A `HeaderMap` would take several allocations, and keep
    /// the connection's read buffer alive.
    lines: Vec<u8>,
    scheme: Scheme,
    token: Option<Arc<VerifiedJwt>>,
}

impl RequestSnapshot {
    pub(super) fn of(request: &JudgedRequest<'_>) -> Self {
        let headers = request.exchange.request.headers();
        let start = [request.method(), request.path()];
        let start_len: usize = start.iter().map(|text| text.len() + 1).sum();
        let headers_len: usize = headers.iter().map(|(name, value)| name.as_str().len() + value.len() + 2).sum();

        let mut lines = Vec::with_capacity(start_len + headers_len);
        for text in start {
            lines.extend_from_slice(text.as_bytes());
            lines.push(b'\n');
        }
        for (name, value) in headers {
            lines.extend_from_slice(name.as_ref());
            lines.push(b':');
            lines.extend_from_slice(value.as_bytes());
            lines.push(b'\n');
        }
        Self { lines, scheme: request.scheme, token: request.exchange.token.clone() }
    }

    /// Returns the lines. The `http` crate admits no line feed in any of them.
    fn lines(&self) -> impl Iterator<Item = &[u8]> {
        self.lines.split(|byte| *byte == b'\n')
    }

    fn text_of_line(&self, number: usize) -> &str {
        self.lines().nth(number).and_then(|line| str::from_utf8(line).ok()).unwrap_or_default()
    }

    fn fields(&self, name: &str) -> impl Iterator<Item = &[u8]> {
        self.lines().skip(2).filter_map(move |line| line.strip_prefix(name.as_bytes())?.strip_prefix(b":"))
    }
}

impl HttpRequest for RequestSnapshot {
    fn method(&self) -> &str {
        self.text_of_line(0)
    }

    fn path(&self) -> &str {
        self.text_of_line(1)
    }

    fn host(&self) -> Option<(String, u16)> {
        let host = str::from_utf8(self.fields("host").next()?).ok()?;
        Authority::parse(host, Some(self.scheme.default_port())).ok().map(|Authority { host, port }| (host, port))
    }

    fn header(&self, name: &str) -> Vec<Cow<'_, str>> {
        header_values(name, self.fields(name))
    }

    fn token(&self) -> Option<&VerifiedJwt> {
        self.token.as_deref()
    }
}

fn header_values<'a>(name: &str, fields: impl Iterator<Item = &'a [u8]>) -> Vec<Cow<'a, str>> {
    let fields: Vec<_> = fields.map(String::from_utf8_lossy).collect();
    // HTTP/2 clients may split cookies (RFC 9113 §8.2.3).
    if name == "cookie" && fields.len() > 1 { vec![fields.join("; ").into()] } else { fields }
}

#[cfg(test)]
mod tests {
    use http::Request;

    use super::*;
    use crate::http::RequestBody;

    #[test]
    fn snapshot_has_the_attributes_of_its_request() {
        let request = Request::post("/a:b/c?secret")
            .header("host", "Reviews:81")
            .header("cookie", "a=1")
            .header("cookie", "b=2")
            .header("x-role", "")
            .header("x-role-hint", &b"caf\xe9: x"[..]);
        let exchange = Exchange::new(request.body(RequestBody::empty()).expect("a request"));
        let request = JudgedRequest { exchange: &exchange, scheme: Scheme::Http };
        let snapshot = RequestSnapshot::of(&request);

        assert_eq!((snapshot.method(), snapshot.path()), ("POST", "/a:b/c"));
        assert_eq!(snapshot.host(), Some(("reviews".to_owned(), 81)));
        for name in ["cookie", "x-role", "x-role-hint", "x", "/a"] {
            assert_eq!(snapshot.header(name), request.header(name), "{name}");
        }
    }
}
