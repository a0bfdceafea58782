//! Session affinity: keeps the requests and connections of one client on one instance (consistent hashing).

use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::IpAddr;

use http::header::SET_COOKIE;
use http::{HeaderValue, Request, Response};
use isthmus_model::rules::traffic::Affinity;
use isthmus_model::service::affinity::portable_hash;
use isthmus_model::view::Service;

use super::authenticate::{cookie_values, parameter_values};
use crate::http::{Body, RequestBody};
use crate::upstream::balance::Balancer;

/// The client of a request.
pub(super) struct AffinityKey {
    /// The hash key that identifies the client.
    pub(super) key: u64,
    /// The cookie to set, if the client has none.
    cookie: Option<Box<HeaderValue>>,
}

impl AffinityKey {
    /// Returns `None` if the request lacks the value that identifies clients. `address` is the client's, or `None`
    /// for the local workload.
    pub(super) fn from_request(
        affinity: &Affinity,
        request: &Request<RequestBody>,
        service: &Service,
        address: Option<IpAddr>,
        balancer: &Balancer,
    ) -> Option<Self> {
        let known = |value: &[u8]| Self { key: value_key(service, value), cookie: None };
        match affinity {
            Affinity::Header(name) => request.headers().get(name).map(|value| known(value.as_bytes())),
            Affinity::Query(name) => parameter_values(request.uri(), name).next().map(|value| known(value.as_bytes())),
            Affinity::Address => Some(Self { key: address_key(service, address, balancer), cookie: None }),
            Affinity::Cookie { name, given } => {
                if let Some(value) = cookie_values(request.headers(), name).next() {
                    return Some(known(value.as_bytes()));
                }
                let (path, time) = given.as_ref()?;
                let value = format!("{:016x}", balancer.random());
                let age = if time.is_zero() { String::new() } else { format!("; Max-Age={}", time.as_secs()) };
                let path = if path.is_empty() { String::new() } else { format!("; Path={path}") };
                let cookie = HeaderValue::try_from(format!("{name}={value}{age}{path}; HttpOnly").into_bytes()).ok();
                Some(Self { key: value_key(service, value.as_bytes()), cookie: cookie.map(Box::new) })
            }
        }
    }

    /// Adds `Set-Cookie` to the response, if the client needs a cookie.
    pub(super) fn set_cookie(self, response: &mut Response<Body>) {
        if let Some(cookie) = self.cookie {
            response.headers_mut().append(SET_COOKIE, *cookie);
        }
    }
}

/// Returns the key of a TCP connection, if the traffic policy hashes the client's address.
pub(super) fn connection_key(
    service: &Service,
    port: u16,
    address: Option<IpAddr>,
    balancer: &Balancer,
) -> Option<u64> {
    matches!(service.traffic_policy(port).affinity, Some(Affinity::Address))
        .then(|| address_key(service, address, balancer))
}

fn value_key(service: &Service, value: &[u8]) -> u64 {
    if service.portable_affinity.is_some() { portable_hash(value) } else { hash_key(value) }
}

fn address_key(service: &Service, address: Option<IpAddr>, balancer: &Balancer) -> u64 {
    if service.portable_affinity.is_some() {
        return balancer.portable_client_key(address);
    }
    hash_key(address.ok_or(balancer.own_client()))
}

/// Hashes a value, with the same result in all data planes of a release.
fn hash_key(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}
