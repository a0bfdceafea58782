//! Upstream connections that belong to one client.
//!
//! NTLM and Negotiate (RFC 4559) authenticate a connection, not a request. A connection on which either appeared is
//! never used for another client. It carries the later requests of its own client, and closes with the client's
//! connection.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use http::header::AUTHORIZATION;
use http::{HeaderMap, HeaderName, Request, Version};
use isthmus_decision::plan::UpstreamKey;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::OwnedMutexGuard;

use super::pool::Http1;
use crate::upstream::session::PrivateSession;

/// Authentication schemes whose login holds for the connection.
const SCHEMES: [&str; 2] = ["ntlm", "negotiate"];

/// Whether a message is part of a login that holds for its connection. `field` is `Authorization` for requests and
/// `WWW-Authenticate` for responses.
pub(crate) fn logs_connection_in(headers: &HeaderMap, field: HeaderName) -> bool {
    // Only a response may list several schemes in one field, so a request's token is not searched.
    let schemes_max = if field == AUTHORIZATION { 1 } else { usize::MAX };
    let values = headers.get_all(field).iter();
    let mut challenges = values.flat_map(|value| value.as_bytes().splitn(schemes_max, |byte| *byte == b','));
    challenges.any(|challenge| {
        let scheme = challenge.trim_ascii_start().split(u8::is_ascii_whitespace).next().unwrap_or_default();
        SCHEMES.iter().any(|known| known.as_bytes().eq_ignore_ascii_case(scheme))
    })
}

/// The upstream connection of one client's connection, if that needs its own. Clones share it.
#[derive(Clone, Default)]
pub(crate) struct PrivateUpstream(Arc<PrivateUpstreamState>);

#[derive(Default)]
struct PrivateUpstreamState {
    /// Whether a login has appeared on the client's connection.
    is_needed: AtomicBool,
    /// The destination of the last request.
    destination: Mutex<Option<UpstreamKey>>,
    /// The connection to an application, locked during each exchange.
    application: Arc<tokio::sync::Mutex<Option<(SocketAddr, Http1)>>>,
    /// The session to another data plane.
    session: Mutex<Option<PrivateSession>>,
}

/// The lock on the connection to an application, held for one exchange. Dropping it admits the client's next request.
pub(super) type Occupied = OwnedMutexGuard<Option<(SocketAddr, Http1)>>;

impl PrivateUpstream {
    /// Whether `request` must use the private upstream: from the first login on, every request of the client's
    /// connection does. HTTP/2 has no such logins, because its requests share a connection.
    pub(crate) fn is_needed<B>(&self, request: &Request<B>) -> bool {
        if request.version() >= Version::HTTP_2 {
            return false;
        }
        let is_needed =
            self.0.is_needed.load(Ordering::Relaxed) || logs_connection_in(request.headers(), AUTHORIZATION);
        self.0.is_needed.store(is_needed, Ordering::Relaxed);
        is_needed
    }

    /// The destination at which the client is logged in.
    pub(crate) fn destination(&self) -> Option<UpstreamKey> {
        self.0.destination.lock().clone()
    }

    pub(crate) fn set_destination(&self, key: UpstreamKey) {
        *self.0.destination.lock() = Some(key);
    }

    /// The session to another data plane that carries this client's requests only.
    pub(crate) fn lock_session(&self) -> MutexGuard<'_, Option<PrivateSession>> {
        self.0.session.lock()
    }

    /// Locks the connection to the application, once the previous exchange is over.
    pub(super) async fn lock_application(&self) -> Occupied {
        self.0.application.clone().lock_owned().await
    }
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;
    use http::header::WWW_AUTHENTICATE;

    use super::*;

    #[test]
    fn only_ntlm_and_negotiate_are_connection_based_authentication() {
        for (value, expected) in [
            ("NTLM TlRMTVNTUAAB", true),
            ("negotiate", true),
            ("Basic realm=\"a\", Negotiate", true),
            ("Basic bnRsbQ==", false),
            ("Bearer ntlm", false),
            ("", false),
        ] {
            let headers = HeaderMap::from_iter([(WWW_AUTHENTICATE, HeaderValue::from_static(value))]);
            assert_eq!(logs_connection_in(&headers, WWW_AUTHENTICATE), expected, "{value}");
        }
    }
}
