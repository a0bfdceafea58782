//! Requests that leave the mesh: to the application beside a sidecar, and to instances without one.
//!
//! They use HTTP/1.1 over pooled connections, or HTTP/2 with prior knowledge. Another HTTP/2 connection is opened when
//! the others are at the application's stream limit, so that long streams do not block new ones. No pings are sent:
//! applications may take as long as they want.
//!
//! A port's name is a hint. An application that answers in the other version gets the request again in that one, and
//! gRPC-Web as gRPC. One that speaks gRPC-Web itself gets it as it is.

mod forms;

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use forms::{check_response, http1_form, http2_form};
use h2::ext::Protocol;
use http::header::{AUTHORIZATION, WWW_AUTHENTICATE};
use http::{Request, Response, StatusCode, Version};
use isthmus_decision::failure::Delivery;
use isthmus_decision::retry::RetrySafety;
use isthmus_model::rules::traffic::{Keepalive, TrafficPolicy};

use super::istio::IstioClient;
use super::over_tls::TlsClient;
use super::pool::{CONNECTIONS_PER_ADDRESS, ConnectionPool, ConnectionReuse, FRESH_MAX, Http1, IDLE_MAX, Returning};
use super::private::{PrivateUpstream, logs_connection_in};
use super::progress::WatchedRequest;
use super::streams;
use crate::http::absolute_form::is_tunnel;
use crate::http::grpc_web::{self, GrpcWebTranslation};
use crate::http::h1::client::{Http1ClientConnection, Http1RequestError};
use crate::http::h2::client::{Sender, ServerKind};
use crate::http::replay::Replay;
use crate::http::server::DownstreamProtocol as Content;
use crate::http::{Body, upgrade};
use crate::net::ports::PortsExhausted;
use crate::net::socket::{BoxedStream, connect_with_keepalive};
use crate::net::tcp::TcpStream;
use crate::upstream::session::SessionSendError;
use crate::workers;

/// The connect timeout for an application. It exceeds a second because the kernel retransmits a SYN after one when a
/// burst overflows the application's backlog, which is often short. Istio waits 10 s; here the next instance is tried
/// instead.
pub const CONNECT_WITHIN: Duration = Duration::from_millis(2_500);

/// The maximum number of retries of a request that an HTTP/2 application did not process: it refused the stream, or
/// sent a GOAWAY, as many do after a number of requests. A GOAWAY hits all waiting requests at once, and the next
/// connection may reach its limit before the last of them gets a stream.
pub const REFUSED_RETRIES_MAX: usize = 8;

/// Why the application gave no response.
#[derive(Debug, thiserror::Error)]
pub enum AppError {
    /// Connecting failed.
    #[error("cannot connect to the application at {0}: {1}; check that it runs and listens there")]
    Connect(SocketAddr, io::Error),
    /// This proxy has no port for a connection.
    #[error(transparent)]
    NoLocalPort(PortsExhausted),
    /// The address already has [`CONNECTIONS_PER_ADDRESS`] connections.
    #[error("the application at {0} has {CONNECTIONS_PER_ADDRESS} connections already")]
    TooManyConnections(SocketAddr),
    /// The application answered HTTP/2 with text, and the body cannot be sent again.
    #[error("the application at {0} does not speak HTTP/2: name its port http")]
    Http1Only(SocketAddr),
    /// The connection failed.
    #[error("the application at {0} did not answer: {1}")]
    Exchange(SocketAddr, SessionSendError),
    /// The application's response is invalid. Holds the status for the client, and the reason.
    #[error("the application at {0} {2}")]
    Response(SocketAddr, StatusCode, String),
}

impl AppError {
    fn of_connect(address: SocketAddr, error: io::Error) -> Self {
        PortsExhausted::find_in(&error).map_or(Self::Connect(address, error), Self::NoLocalPort)
    }

    /// Returns the request's delivery state. Only an orderly close is sure to come from the application. A reset may
    /// come from a firewall, unless the application is this sidecar's own (`is_own_app`).
    pub(crate) fn delivery_state(&self, is_own_app: bool) -> Delivery {
        let cause = match self {
            Self::Exchange(_, SessionSendError::Broken(cause)) => cause,
            Self::Response(..) => return Delivery::Ended,
            Self::TooManyConnections(_) => return Delivery::NoCapacity,
            Self::NoLocalPort(_) => return Delivery::NoLocalPort,
            Self::Connect(..) | Self::Http1Only(_) | Self::Exchange(..) => return Delivery::NotDelivered,
        };
        let is_end = |error: &io::Error| match error.kind() {
            // Many servers close their connection without a TLS `close_notify`.
            io::ErrorKind::UnexpectedEof => true,
            // `h2` reports both an orderly end and a failed write as a broken pipe.
            kind => is_own_app && matches!(kind, io::ErrorKind::ConnectionReset | io::ErrorKind::BrokenPipe),
        };
        let has_ended = match (cause.downcast_ref(), cause.downcast_ref::<h2::Error>()) {
            (Some(Http1RequestError::Closed), _) => true,
            (Some(Http1RequestError::Io(error)), _) => is_end(error),
            (_, error) => error.is_some_and(|error| error.is_remote() || error.get_io().is_some_and(is_end)),
        };
        if has_ended { Delivery::Ended } else { Delivery::Unknown }
    }
}

/// An application's reaction to HTTP/1.
enum Http1Outcome {
    Answered(Response<Body>),
    /// It refused a request of gRPC-Web, and may take gRPC.
    Refused(Response<Body>),
    Http2Only,
}

/// A service's settings for the connections that carry its requests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct PoolSettings {
    /// How long an idle HTTP/1 connection is kept, if a rule says so.
    idle_timeout: Option<Duration>,
    pub(crate) keepalive: Keepalive,
}

impl PoolSettings {
    pub(crate) fn from_policy(policy: &TrafficPolicy) -> Self {
        Self { idle_timeout: policy.idle_timeout, keepalive: policy.tcp.keepalive }
    }
}

/// The conditions under which a request reuses an HTTP/1 connection.
#[derive(Clone, Copy, Default)]
pub(crate) struct Reuse<'a> {
    /// The client's own connection, which replaces the pool.
    pub(crate) private: Option<&'a PrivateUpstream>,
    pub(crate) pooling: PoolSettings,
    /// Whether the request may be sent again if the application closes the connection at that moment.
    pub(crate) is_repeatable: bool,
    /// Whether a route's retry policy counts the attempts, so that the pool must not retry on its own.
    pub(crate) has_route_retries: bool,
    /// Whether the application is this sidecar's own.
    pub(crate) is_own_app: bool,
    /// Set if the exchange may have to outlive its caller.
    pub(crate) watched: Option<&'a WatchedRequest>,
}

/// The properties of an HTTP/1 request that decide what follows its exchange.
struct Http1Traits {
    /// The requested upgrade, with whether that is a CONNECT.
    protocol: Option<(Protocol, bool)>,
    logs_in: bool,
    is_web: bool,
    safety: RetrySafety,
}

/// Returns the HTTP/1 form of a request, and its properties.
fn prepare_http1(request: Request<Body>) -> (Http1Traits, Request<Body>) {
    let protocol = request.extensions().get::<Protocol>().cloned().map(|protocol| (protocol, is_tunnel(&request)));
    let logs_in = logs_connection_in(request.headers(), AUTHORIZATION);
    let is_web = grpc_web::is_grpc_web(request.headers());
    let request = http1_form(request);
    (Http1Traits { protocol, logs_in, is_web, safety: RetrySafety::from_method(request.method()) }, request)
}

/// A pool of connections to applications: the process's plaintext ones, or those with one TLS configuration and server
/// name. Clones share it.
#[derive(Clone, Default)]
pub struct ApplicationPool(Arc<ConnectionPool>, Option<Arc<PoolTls>>);

/// The TLS of a pool's connections.
pub(super) enum PoolTls {
    /// The application's own.
    Tls(TlsClient),
    /// Mutual TLS, which ends at the application's sidecar of Istio.
    Istio(IstioClient),
}

impl ApplicationPool {
    pub(super) fn with_security(security: PoolTls) -> Self {
        Self(Arc::default(), Some(Arc::new(security)))
    }

    /// Whether the TLS ends at the application itself.
    pub(crate) fn is_over_tls(&self) -> bool {
        matches!(self.1.as_deref(), Some(PoolTls::Tls(_)))
    }

    /// Closes the connections once their requests have ended.
    pub(super) fn close(&self) {
        self.0.close();
    }

    /// Checks that `address` accepts a connection, and closes it again.
    ///
    /// # Errors
    /// If connecting fails, or the address has too many connections.
    pub(crate) async fn try_connect(&self, address: SocketAddr) -> Result<(), AppError> {
        let _slot = self.0.try_reserve_slot(address).ok_or(AppError::TooManyConnections(address))?;
        self.connect(address, Keepalive::DEFAULT, Content::Http1).await.map(drop)
    }

    async fn connect(
        &self,
        address: SocketAddr,
        keepalive: Keepalive,
        content: Content,
    ) -> Result<BoxedStream, AppError> {
        let failed = |error| AppError::of_connect(address, error);
        let stream = connect_with_keepalive(address, keepalive, CONNECT_WITHIN).await.map_err(failed)?;
        self.start_tls(stream, content).await.map_err(failed)
    }

    /// Begins TLS on `stream`, if the pool's applications speak it.
    pub(crate) async fn start_tls(&self, stream: TcpStream, content: Content) -> io::Result<BoxedStream> {
        match self.1.as_deref() {
            None => Ok(Box::new(stream)),
            Some(PoolTls::Tls(tls)) => Box::pin(tls.start_tls(stream, content == Content::Http2)).await,
            Some(PoolTls::Istio(istio)) => Box::pin(istio.start_tls(stream, content)).await,
        }
    }

    /// Sends the request that `attempt` builds around `body`; it must have a `Host`. Upgrades use the data plane's
    /// internal form ([`upgrade`]), in the request and in the response.
    ///
    /// # Errors
    /// See [`AppError`].
    pub(crate) async fn send(
        &self,
        address: SocketAddr,
        http2: bool,
        reuse: Reuse<'_>,
        body: &Replay,
        attempt: &(dyn Fn() -> Request<Body> + Sync),
    ) -> Result<Response<Body>, AppError> {
        if http2 {
            match Box::pin(self.send_http2(address, reuse, body, attempt)).await {
                Err(AppError::Http1Only(_)) if body.is_intact() => {}
                done => return done,
            }
        }
        match self.send_http1(address, reuse, body, attempt).await? {
            Http1Outcome::Answered(response) => {
                if http2 {
                    self.0.set_only_version(address, Version::HTTP_11);
                }
                Ok(response)
            }
            Http1Outcome::Refused(response) => {
                if !body.is_intact() {
                    return Ok(response);
                }
                // A server without HTTP/2 may just close the connection. In that case, return its HTTP/1 response.
                let translated = Box::pin(self.send_translated(address, reuse, body, attempt)).await;
                translated.or_else(|error| {
                    if error.delivery_state(true) == Delivery::Unknown { Err(error) } else { Ok(response) }
                })
            }
            Http1Outcome::Http2Only => Box::pin(self.send_translated(address, reuse, body, attempt))
                .await
                .inspect(|_| self.0.set_only_version(address, Version::HTTP_2)),
        }
    }

    /// Sends a request as HTTP/2 that the application did not take as HTTP/1.
    async fn send_translated(
        &self,
        address: SocketAddr,
        reuse: Reuse<'_>,
        body: &Replay,
        attempt: &(dyn Fn() -> Request<Body> + Sync),
    ) -> Result<Response<Body>, AppError> {
        if !body.is_intact() {
            return Err(AppError::Exchange(address, SessionSendError::Broken(Http1RequestError::Http2.into())));
        }
        let Some(translation) = GrpcWebTranslation::of(attempt().headers()) else {
            return self.send_http2(address, reuse, body, attempt).await;
        };
        let sent = self.send_http2(address, reuse, body, &|| translation.request(attempt())).await;
        sent.map(|response| translation.response(response))
    }

    async fn send_http2(
        &self,
        address: SocketAddr,
        reuse: Reuse<'_>,
        body: &Replay,
        attempt: &(dyn Fn() -> Request<Body> + Sync),
    ) -> Result<Response<Body>, AppError> {
        for _ in 0..REFUSED_RETRIES_MAX {
            match self.try_http2(address, reuse, body, attempt()).await {
                Err(AppError::Exchange(_, SessionSendError::NotSent(error))) if body.is_intact() => {
                    tracing::debug!(%address, %error, "the application refused an HTTP/2 stream; retrying");
                }
                done => return done,
            }
        }
        self.try_http2(address, reuse, body, attempt()).await
    }

    async fn send_http1(
        &self,
        address: SocketAddr,
        reuse: Reuse<'_>,
        body: &Replay,
        attempt: &(dyn Fn() -> Request<Body> + Sync),
    ) -> Result<Http1Outcome, AppError> {
        let idle_max = reuse.pooling.idle_timeout.unwrap_or(IDLE_MAX);
        let mut occupied = match reuse.private {
            Some(private) => Some(private.lock_application().await),
            None => None,
        };
        let mut kept = match &mut occupied {
            Some(occupied) => self.private_connection(occupied.take(), address),
            None => self.0.take_idle(address, if reuse.is_repeatable { idle_max } else { idle_max.min(FRESH_MAX) }),
        };
        let (used, Http1Traits { protocol, logs_in, is_web, .. }, response) = loop {
            let is_kept = kept.is_some();
            let mut used = match kept.take() {
                Some(kept) => kept,
                None if self.0.speaks_only(address, Version::HTTP_2) => return Ok(Http1Outcome::Http2Only),
                None => Box::pin(self.open_http1(address, reuse.pooling.keepalive)).await?,
            };
            let (traits, request) = prepare_http1(attempt());
            let sent = if let Some(watched) = reuse.watched {
                let exchange = Box::pin(async move { (used.connection.send(request).await, used) });
                let (sent, returned) = watched.await_response(exchange).await;
                used = returned;
                sent
            } else {
                used.connection.send(request).await
            };
            match sent {
                Ok(response) => break (used, traits, response),
                Err(Http1RequestError::Http2) if !is_kept => return Ok(Http1Outcome::Http2Only),
                Err(error) => {
                    // The application may have closed the connection while the request was in flight.
                    let was_stale = is_kept && matches!(error, Http1RequestError::Closed | Http1RequestError::Io(_));
                    let error = AppError::Exchange(address, SessionSendError::Broken(error.into()));
                    let may_resend =
                        traits.safety.may_repeat(error.delivery_state(reuse.is_own_app)) && !reuse.has_route_retries;
                    if !(was_stale && may_resend && body.is_intact()) {
                        return Err(error);
                    }
                }
            }
        };
        // Close the connection after an invalid response: the application may still be reading the request.
        let response = check_response(address, protocol.as_ref(), response).inspect_err(|_| used.connection.close())?;
        let next = match occupied {
            Some(occupied) => ConnectionReuse::Private(occupied),
            None if logs_in || logs_connection_in(response.headers(), WWW_AUTHENTICATE) => ConnectionReuse::Close,
            None => ConnectionReuse::Shared(self.0.clone(), idle_max),
        };
        let returning = Returning::new(address, used, next);
        let outcome =
            if is_web && grpc_web::may_be_refusal(&response) { Http1Outcome::Refused } else { Http1Outcome::Answered };
        Ok(outcome(response.map(|answer| body.attach_guards(answer, (), returning))))
    }

    /// Distinguishes this pool from those for other servers, which may have the same address.
    fn pool_id(&self) -> usize {
        Arc::as_ptr(&self.0).addr()
    }

    /// Returns a client's private connection, if it belongs to this pool, leads to `address` and is still open.
    fn private_connection(&self, last: Option<(SocketAddr, Http1)>, address: SocketAddr) -> Option<Http1> {
        let is_meant = |(to, known): &(SocketAddr, Http1)| *to == address && known.pool == self.pool_id();
        let (_, last) = last.filter(is_meant)?;
        last.connection.is_ready().then_some(last)
    }

    async fn open_http1(&self, address: SocketAddr, keepalive: Keepalive) -> Result<Http1, AppError> {
        let slot = self.0.try_reserve_slot(address).ok_or(AppError::TooManyConnections(address))?;
        let connection = Http1ClientConnection::new(self.connect(address, keepalive, Content::Http1).await?);
        Ok(Http1 { connection, pool: self.pool_id(), _slot: slot })
    }

    async fn try_http2(
        &self,
        address: SocketAddr,
        reuse: Reuse<'_>,
        body: &Replay,
        request: Request<Body>,
    ) -> Result<Response<Body>, AppError> {
        let asked = upgrade::is_upgrade(&request);
        let request = http2_form(request, self.is_over_tls());
        let (sender, mut place) = match self.0.reserve_stream(address) {
            Some(shared) => shared,
            None if self.0.speaks_only(address, Version::HTTP_11) => return Err(AppError::Http1Only(address)),
            None => self.open_http2(address, reuse.pooling.keepalive).await?,
        };
        let sent = match sender.send(request) {
            Ok(exchange) if let Some(watched) = reuse.watched => {
                let (sent, returned) = watched.await_response(Box::pin(async move { (exchange.await, place) })).await;
                place = returned;
                sent
            }
            Ok(exchange) => exchange.await,
            Err(error) => Err(error),
        };
        let mut response = sent.map_err(|error| {
            if error.is_text() { AppError::Http1Only(address) } else { AppError::Exchange(address, error.into()) }
        })?;
        if asked {
            upgrade::from_http2(&mut response);
        }
        Ok(response.map(|answer| body.attach_guards(answer, (), place)))
    }

    async fn open_http2(
        &self,
        address: SocketAddr,
        keepalive: Keepalive,
    ) -> Result<(Sender, streams::StreamGuard), AppError> {
        let slot = self.0.try_reserve_slot(address).ok_or(AppError::TooManyConnections(address))?;
        let stream = self.connect(address, keepalive, Content::Http2).await?;
        let streams_max = self.0.streams_max(address);
        let opened = Sender::open(stream, ServerKind::Application, |builder| {
            builder.initial_max_send_streams(streams_max);
        });
        let (sender, connection) = opened.await.map_err(|error| AppError::Connect(address, io::Error::other(error)))?;
        workers::spawn(async move {
            if let Err(error) = connection.run().await {
                tracing::debug!(%address, %error, "connection to the application ended");
            }
            drop(slot);
        });
        Ok(self.0.add_http2(address, sender))
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use http::Method;
    use http::header::HOST;
    use http_body_util::BodyExt;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    /// Answers one request on each connection, and closes it when the next one comes.
    async fn curt() -> SocketAddr {
        let listener = TcpListener::bind(("127.0.0.1", 0)).await.expect("bound");
        let address = listener.local_addr().expect("bound");
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                tokio::spawn(async move {
                    let mut request = [0; 1_024];
                    let _ = stream.read(&mut request).await;
                    let _ = stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n").await;
                    let _ = stream.read(&mut request).await;
                });
            }
        });
        address
    }

    #[tokio::test]
    async fn a_connection_closed_on_reuse_fails_only_unrepeatable_requests() {
        let pool = ApplicationPool::default();
        let address = curt().await;
        let body = Replay::Whole(Bytes::new(), None);
        for (method, is_answered) in [(Method::GET, true), (Method::GET, true), (Method::POST, false)] {
            let request = || {
                let request = Request::builder().method(method.clone()).uri("/").header(HOST, "a");
                request.body(Body::whole(Bytes::new())).expect("a request")
            };
            let answered = pool.send(address, false, Reuse::default(), &body, &request).await;
            assert_eq!(answered.is_ok(), is_answered, "{method}");
            if let Ok(response) = answered {
                response.into_body().collect().await.expect("a body");
            }
        }
    }
}
