//! Adapts a request to the attributes that access policies match on.

use std::borrow::Cow;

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
        let fields: Vec<_> = fields.map(|field| String::from_utf8_lossy(field.as_bytes())).collect();
        // HTTP/2 clients may split cookies (RFC 9113 §8.2.3).
        if name == "cookie" && fields.len() > 1 { vec![fields.join("; ").into()] } else { fields }
    }

    fn token(&self) -> Option<&VerifiedJwt> {
        self.exchange.token.as_deref()
    }
}
