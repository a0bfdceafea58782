//! Passes a request through its instance's [overload protection](crate::upstream::admission), and records the
//! instance's [progress](crate::upstream::progress).

use std::net::{IpAddr, SocketAddr};

use http::header::{CONTENT_LENGTH, USER_AGENT};
use http::{Response, StatusCode};
use isthmus_decision::balancer::RequestRank;
use isthmus_decision::call_kind::{CallKind, request_profile};
use isthmus_decision::outcome::{AttemptOutcome, HealthOutcome};
use isthmus_decision::overload::{Arrival, ClientKey, Criticality, Ending};
use isthmus_decision::retry::RetrySafety;
use isthmus_model::service::selection::Selection;
use isthmus_model::view::Service;

use super::UpstreamRequest;
use crate::data_plane::DataPlane;
use crate::http::Body;
use crate::http::replay::Replay;
use crate::observe::flow::grpc_status;
use crate::pipeline::context::{Connection, ConnectionScope, Exchange, PeerSession, is_grpc};
use crate::upstream::admission::{Entry, Permit};
use crate::upstream::application::AppError;
use crate::upstream::progress::WatchedRequest;

/// The paths of gRPC's health protocol.
const GRPC_HEALTH_PATHS: [&str; 2] = ["/grpc.health.v1.Health/Check", "/grpc.health.v1.Health/Watch"];
/// The beginnings of the `User-Agent` of health checks: the kubelet's and a gateway's, and those of load balancers.
const HEALTH_CHECKERS: [&str; 5] =
    ["kube-probe/", "ELB-HealthChecker/", "GoogleHC/", "Envoy/HC", "Consul Health Check"];
/// gRPC's DEADLINE_EXCEEDED.
const DEADLINE_EXCEEDED: u8 = 4;
/// The window of a session, as a multiple of that of a client's HTTP/2 connection.
const SESSION_WINDOW_RATIO: u64 = 64;
/// Makes a client's mirrors another client, because their timeout is not the client's.
const MIRROR_KEY: u64 = 1 << 63;

/// The refusal of a request by its instance's limit.
#[derive(Debug, thiserror::Error)]
#[error("the instance at {address} is overloaded, and has not seen this request: add instances, or send fewer calls")]
pub(super) struct Overloaded {
    address: SocketAddr,
    has_waited: bool,
}

/// The way by which a request has reached the data plane in front of its instance.
#[derive(Clone, Copy)]
enum Origin<'a> {
    /// A session of another data plane, from this address.
    Session(&'a PeerSession, Option<IpAddr>),
    /// The application's own port.
    ApplicationPort,
    /// This data plane's own callers.
    Outbound,
}

/// A call to an instance of `service`, as overload protection sees it.
#[derive(Clone, Copy)]
pub(super) struct ProtectedCall<'a> {
    service: &'a Service,
    origin: Origin<'a>,
    /// The address of a client without a sidecar.
    client: Option<IpAddr>,
    /// The rank that the caller's data plane has stated.
    rank: RequestRank,
    /// Whether this data plane must not offer the request to another instance.
    is_sticky: bool,
}

impl<'a> ProtectedCall<'a> {
    /// Describes a call on the landing side.
    pub(super) fn inbound(service: &'a Service, connection: &'a Connection, exchange: &Exchange) -> Self {
        let address = connection.peer.remote_address();
        let ConnectionScope::Session(session, _) = &connection.scope else {
            return Self {
                service,
                origin: Origin::ApplicationPort,
                client: address,
                rank: RequestRank::default(),
                is_sticky: true,
            };
        };
        let has_affinity = session.selection.as_ref().and_then(Selection::clients).is_some();
        Self {
            service,
            origin: Origin::Session(session, address),
            client: exchange.client_address,
            rank: exchange.rank.unwrap_or_default(),
            is_sticky: has_affinity || exchange.is_private,
        }
    }

    /// Describes a call of this data plane's own clients to an instance without a sidecar.
    pub(super) fn outbound(service: &'a Service, client: Option<IpAddr>, rank: RequestRank) -> Self {
        Self { service, origin: Origin::Outbound, client, rank, is_sticky: true }
    }

    /// Whether a gateway may offer the request to another of its instances after a `refusal`. A request that has waited
    /// goes back to its caller, whose budget decides.
    pub(super) fn may_move_after(&self, refusal: &Overloaded) -> bool {
        !self.is_sticky && !refusal.has_waited
    }

    /// Waits until the instance at `address` may get the request. The guard is to be held until the response begins.
    pub(super) async fn admit<'r>(
        &self,
        plane: &DataPlane,
        address: SocketAddr,
        outgoing: &'r UpstreamRequest<'r>,
    ) -> Result<AdmittedRequest<'r>, Overloaded> {
        let name = &self.service.name;
        // Answered health checks would hide from the limiter that the instance answers nothing else.
        let limit = self.service.options.local.concurrency_limit;
        let limiter = plane.limiters().for_instance(address, limit).filter(|_| !self.is_health_check(outgoing));
        let refine = |arrival| self.refine(arrival, plane, outgoing);
        let entry = limiter.map_or(Entry::Bypassed, |limiter| limiter.enter(name, self.arrival(outgoing), refine));

        let permit = match entry {
            Entry::Admitted(permit) => Some(permit),
            Entry::Bypassed => None,
            Entry::Queued(mut queued) => Some(queued.wait().await.ok_or(Overloaded { address, has_waited: true })?),
            Entry::Refused => return Err(Overloaded { address, has_waited: false }),
        };
        Ok(AdmittedRequest { permit, watched: self.watch(plane, address, outgoing), outgoing })
    }

    /// Begins to watch a request whose completion may keep a standby closed.
    fn watch(
        &self,
        plane: &DataPlane,
        address: SocketAddr,
        outgoing: &UpstreamRequest<'_>,
    ) -> Option<Box<WatchedRequest>> {
        if !self.service.options.may_have_standby || self.is_health_check(outgoing) {
            return None;
        }
        let is_write = outgoing.retry_safety() != RetrySafety::Safe;
        let call = request_profile(outgoing.head.method(), outgoing.head.uri(), is_write)?;
        Some(Box::new(WatchedRequest::new(plane.balancer().instances.for_instance(address), call)))
    }

    /// Returns the properties that a limiter needs at rest.
    fn arrival(&self, outgoing: &UpstreamRequest<'_>) -> Arrival {
        let RequestRank { criticality, was_refused } = self.rank;
        let workload = if let Origin::Session(session, _) = self.origin { session.client_key } else { 0 };
        let mirror = if criticality == Criticality::Mirror { MIRROR_KEY } else { 0 };
        Arrival {
            criticality,
            kind: CallKind::from_call(0, Some((outgoing.head.method(), outgoing.head.uri()))).number(),
            client: ClientKey(workload ^ mirror ^ self.client.map_or(0, address_key)),
            was_refused,
            ..Arrival::default()
        }
    }

    /// Adds the properties that a limiter needs while it has a limit. `None` if the request bypasses the limit.
    fn refine(&self, arrival: Arrival, plane: &DataPlane, outgoing: &UpstreamRequest<'_>) -> Option<Arrival> {
        let view = plane.view();
        let caller = match self.origin {
            Origin::Session(session, _) => &session.peer.id().trust_domain.cluster,
            Origin::ApplicationPort | Origin::Outbound => &view.site.cluster,
        };
        if *caller == view.site.cluster && self.is_from_own_instance() {
            return None;
        }

        // With HTTP/1, a body that waits hinders no other request.
        let has_small_window = outgoing.is_http2 && !matches!(self.origin, Origin::Session(..));
        Some(Arrival {
            body_len: body_len(outgoing).map(|len| if has_small_window { len } else { len / SESSION_WINDOW_RATIO }),
            ..arrival
        })
    }

    /// Whether the request is a health check. Only a client of the application's own port is believed its `User-Agent`,
    /// because any client of an ingress could send it.
    fn is_health_check(&self, outgoing: &UpstreamRequest<'_>) -> bool {
        let is_from_checker = || {
            let agent = outgoing.head.headers().get(USER_AGENT).map(http::HeaderValue::as_bytes).unwrap_or_default();
            HEALTH_CHECKERS.iter().any(|checker| agent.starts_with(checker.as_bytes()))
        };
        GRPC_HEALTH_PATHS.contains(&outgoing.head.uri().path())
            || (matches!(self.origin, Origin::ApplicationPort) && is_from_checker())
    }

    /// Whether an instance of the service makes the call. Its own request holds a slot meanwhile, so such calls could
    /// wait for each other. Loopback addresses are shared by all programs of a machine, and prove nothing.
    fn is_from_own_instance(&self) -> bool {
        if let Some(client) = self.client {
            return !client.is_loopback() && !self.service.endpoints_at(client).is_empty();
        }
        let Origin::Session(session, Some(address)) = self.origin else { return false };
        let workload = session.peer.id().as_workload();
        self.service.endpoints_at(address).iter().any(|endpoint| Some(&endpoint.workload) == workload)
    }
}

fn address_key(address: IpAddr) -> u64 {
    match address {
        IpAddr::V4(address) => address.to_bits().into(),
        IpAddr::V6(address) => (address.to_bits() >> 64) as u64 ^ address.to_bits() as u64,
    }
}

fn body_len(outgoing: &UpstreamRequest<'_>) -> Option<u64> {
    match &outgoing.body {
        Replay::Whole(bytes, _) => Some(bytes.len() as u64),
        Replay::Streamed(_) => outgoing.head.headers().get(CONTENT_LENGTH)?.to_str().ok()?.parse().ok(),
    }
}

/// A request that its instance may get. A drop before [`finish`](Self::finish) means that the caller has given up.
pub(super) struct AdmittedRequest<'a> {
    permit: Option<Permit>,
    watched: Option<Box<WatchedRequest>>,
    outgoing: &'a UpstreamRequest<'a>,
}

impl AdmittedRequest<'_> {
    pub(super) fn watched(&self) -> Option<&WatchedRequest> {
        self.watched.as_deref()
    }

    /// Releases the request's slot with the result of sending it.
    pub(super) fn finish(mut self, result: &Result<Response<Body>, AppError>) {
        if let Some(watched) = self.watched.take()
            && let Ok(response) = result
        {
            watched.record_response(response);
        }
        if let Some(mut permit) = self.permit.take() {
            permit.ending = result.as_ref().map_or(Ending::Inconclusive, |response| self.ending(response));
        }
    }

    fn ending(&self, response: &Response<Body>) -> Ending {
        if response.status().is_server_error() {
            return Ending::Inconclusive;
        }
        // A response of gRPC without a body has its status in the headers.
        let headers = self.outgoing.head.headers();
        let may_have_status = response.status() == StatusCode::OK && self.outgoing.is_http2 && is_grpc(headers);
        match may_have_status.then(|| grpc_status(response.headers())).flatten() {
            // The server's timer for the caller's deadline may fire before the caller's own.
            Some(DEADLINE_EXCEEDED) if headers.contains_key("grpc-timeout") => Ending::Abandoned,
            Some(code) if matches!(AttemptOutcome::Grpc(code).health_outcome(), HealthOutcome::Failed(_)) => {
                Ending::Inconclusive
            }
            _ => Ending::Answered,
        }
    }
}

impl Drop for AdmittedRequest<'_> {
    fn drop(&mut self) {
        let body = &self.outgoing.body;
        let is_finished = self.permit.is_none() && self.watched.is_none();
        if is_finished || body.upload().is_open() || body.has_client_failed() || self.outgoing.is_detached() {
            return;
        }

        if let Some(permit) = &mut self.permit {
            permit.ending = Ending::Abandoned;
        }
        if let Some(watched) = self.watched.take() {
            watched.abandon();
        }
    }
}
