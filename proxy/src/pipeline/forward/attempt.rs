//! One attempt at one upstream, and the classification of its failure for retries and outlier detection.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use http::{Response, StatusCode, uri};
use isthmus_decision::balancer::RequestRank;
use isthmus_decision::failure::FailedStep;
use isthmus_decision::failure::{AttemptFailure, Delivery};
use isthmus_decision::plan::{Upstream, UpstreamKey};
use isthmus_decision::retry::RetrySafety;
use isthmus_model::view::{Service, Site};
use tokio::time::{Instant as Deadline, timeout_at};

use super::UpstreamRequest;
use super::admit::ProtectedCall;
use super::direct::DirectVerdict;
use super::watch::PendingAttempt;
use crate::data_plane::DataPlane;
use crate::http::absolute_form::strip_response;
use crate::http::fields::{DeliveryStatus, take_delivery_status, take_denial, take_peer};
use crate::http::spelling::HeaderCase;
use crate::http::upgrade::from_http2;
use crate::http::{Body, reply};
use crate::observe::pairs::{CallProtocol, CalledDestination, Pair};
use crate::pipeline::authorize::{DirectCall, DirectWatch};
use crate::pipeline::context::{Error, ServiceDestination, is_dry_run};
use crate::upstream::application::{AppError, ApplicationPool, PoolSettings, Reuse};
use crate::upstream::balance::Pick;
use crate::upstream::balance::attempts::SessionFailure;
use crate::upstream::balance::circuit_breaker::ResourceKind;
use crate::upstream::balance::outcome::no_local_port;
use crate::upstream::session::{Lease, SessionLiveness, SessionTarget};
use crate::upstream::stall::StallSignal;

/// One attempt at one upstream.
pub(super) struct Attempt<'a> {
    pub(super) plane: &'a DataPlane,
    pub(super) destination: &'a ServiceDestination,
    pub(super) authority: &'a uri::Authority,
    pub(super) site: &'a Arc<Site>,
    pub(super) outgoing: &'a UpstreamRequest<'a>,
    /// The protocol in metrics; `None` if the attempt is not counted.
    pub(super) protocol: Option<CallProtocol>,
    /// Reports a stall of the dial, or of the session that carries a safe request.
    pub(super) stall_signal: &'a StallSignal,
}

/// The state of an attempt that outlasts a resend on another session.
pub(super) struct AttemptState {
    pub(super) pick: Pick,
    /// The workload pair that the attempt is counted in, once another data plane has responded.
    pub(super) pair: Option<Arc<Pair>>,
    /// The session that carried the request last, if any did.
    pub(super) session: Option<Arc<SessionLiveness>>,
    /// The end of the request's timeout or of the attempt's own, whichever is earlier.
    deadline: Option<Deadline>,
}

impl AttemptState {
    /// Begins an attempt, and marks the request as not sent.
    pub(super) fn begin(pick: Pick, outgoing: &UpstreamRequest<'_>) -> Self {
        outgoing.is_sent.store(false, Ordering::Relaxed);
        if let Some(call) = &outgoing.watched_upload {
            call.set_cluster(pick.key().cluster());
        }
        let own_deadline = outgoing.attempt_timeout.map(|timeout| Deadline::now() + timeout);
        let deadline = outgoing.deadline.into_iter().chain(own_deadline).min();
        Self { pick, pair: None, session: None, deadline }
    }
}

impl Attempt<'_> {
    pub(super) async fn run(self, mut state: AttemptState) -> (AttemptState, Result<Response<Body>, AttemptError>) {
        let result = {
            let mut waiting = PendingAttempt::new(&mut state, self.outgoing, self.destination.port.port);
            let result = self.send_with_timeout(&mut waiting).await;
            waiting.mark_finished();
            result
        };
        (state, result)
    }

    async fn send_with_timeout(&self, waiting: &mut PendingAttempt<'_>) -> Result<Response<Body>, AttemptError> {
        let sent = match waiting.state.deadline {
            Some(deadline) => {
                let sent = Box::pin(timeout_at(deadline, self.send(waiting))).await;
                sent.unwrap_or_else(|_| {
                    let is_unconfirmed = waiting.is_timeout_unconfirmed(&self.destination.service);
                    Err(self.outgoing.timeout_error(is_unconfirmed).into())
                })
            }
            None => self.send(waiting).await,
        };
        let mut response = sent?;
        if self.outgoing.body.is_upload() {
            waiting.state.pick.ignore_latency();
        }
        if let Some(private) = self.outgoing.private {
            private.set_destination(waiting.state.pick.key().clone());
        }
        strip_response(&mut response);
        Ok(response)
    }

    async fn send(&self, waiting: &mut PendingAttempt<'_>) -> Result<Response<Body>, AttemptError> {
        let UpstreamRequest { is_http2, body, .. } = self.outgoing;
        if let (Upstream::Local(endpoint), UpstreamKey::Local(address)) =
            (waiting.state.pick.destination(), waiting.state.pick.key())
            && endpoint.sidecar_port.is_none()
        {
            let address = *address;
            let Self { plane, destination, outgoing, .. } = self;
            let ingress = outgoing.ingress.as_ref();
            let client = outgoing.client_address;
            let direct = DirectCall { destination, endpoint, ingress, client, request: Some(outgoing.head) };
            let istio = self.istio_pool(&direct, &mut waiting.state.pair).map_err(AttemptError::Refused)?;
            let watch = DirectWatch::begin(plane, &direct);
            let mut authorized = None;
            if let Some(policies) = direct.policies(plane) {
                match Box::pin(outgoing.authorize_direct(plane, &direct, &watch, policies))
                    .await
                    .map_err(AttemptError::Refused)?
                {
                    DirectVerdict::Admitted(request) => authorized = Some(request),
                    DirectVerdict::Answered(response) => return Ok(*response),
                }
            }
            let head = authorized.as_ref().and_then(|authorized| authorized.head.as_ref());
            let request =
                || outgoing.build_request_with(head.unwrap_or(outgoing.head)).map(|body| watch.watch_upload(body));
            if is_dry_run(outgoing.head) {
                let connected = istio.as_ref().unwrap_or_else(|| plane.application_pool()).try_connect(address).await;
                return connected
                    .map(|()| reply::empty(StatusCode::OK))
                    .map_err(|error| error.into_attempt_error(false));
            }
            let policy = destination.service.traffic_policy(destination.port.port);
            let over_tls = outgoing.tls_pool(plane, policy.tls.as_ref()).map_err(AttemptError::Refused)?.or(istio);
            let applications = over_tls.as_ref().unwrap_or_else(|| plane.application_pool());
            let call =
                ProtectedCall::outbound(&destination.service, outgoing.client_address, waiting.state.pick.rank());
            let admitted = call.admit(plane, address, outgoing).await.map_err(AttemptFailure::busy)?;
            let reuse = outgoing.reuse_conditions(PoolSettings::from_policy(policy), false);
            let reuse = Reuse { watched: admitted.watched(), ..reuse };
            let sent = tokio::select! {
                biased;
                sent = applications.send(address, *is_http2, reuse, body, &request) => sent,
                error = watch.forbidden() => return Err(AttemptError::Refused(error)),
            };
            if let Some(error) = watch.ending_error() {
                return Err(AttemptError::Refused(error));
            }
            admitted.finish(&sent);
            let mut response = sent.map_err(|error| error.into_attempt_error(*is_http2))?;
            if let Some(authorized) = authorized {
                authorized.finish_response(&mut response);
            }
            return Ok(watch.watch_response(response));
        }
        self.send_over_session(waiting).await
    }

    /// Returns the connections for `call` if its instance has a sidecar of Istio, and sets `pair` to its workload.
    fn istio_pool(
        &self,
        call: &DirectCall<'_>,
        pair: &mut Option<Arc<Pair>>,
    ) -> Result<Option<ApplicationPool>, Error> {
        let Self { plane, destination, .. } = self;
        let Some(pool) = call.istio_pool(plane)? else { return Ok(None) };
        *pair = self.protocol.map(|protocol| {
            let instance = plane.observer().istio_instance_end(&call.endpoint.workload);
            plane.observer().outbound_pair(
                protocol,
                CalledDestination::Service(destination.service.name.clone()),
                instance,
            )
        });
        Ok(Some(pool))
    }

    async fn send_over_session(&self, waiting: &mut PendingAttempt<'_>) -> Result<Response<Body>, AttemptError> {
        let Self { plane, destination, authority, site, outgoing, protocol, stall_signal } = self;
        let body = &outgoing.body;
        let pick = &waiting.state.pick;
        let sessions = plane.sessions();
        let service = &destination.service.name;
        let pending = pick.try_acquire(ResourceKind::Pending).map_err(AttemptFailure::no_capacity)?;
        let callee = SessionTarget { destination: pick.destination(), key: pick.key(), service, site };
        let lease = match outgoing.private {
            Some(private) => Box::pin(sessions.lease_private(private, callee, stall_signal)).await?,
            None => sessions.lease_stream(callee, stall_signal).await?,
        };
        let failed = |error| {
            let is_session_over = lease.may_try_another(&error);
            AttemptFailure { is_session_over, ..AttemptFailure::from(error) }
        };
        if outgoing.needs_settings() {
            Box::pin(lease.wait_for_settings(stall_signal)).await.map_err(failed)?;
            if lease.may_have_large_windows() {
                body.expect_grown_window();
            }
        }
        let is_write = outgoing.retry_safety() != RetrySafety::Safe;
        if (is_write || outgoing.needs_settings()) && lease.liveness().is_unconfirmed() {
            // A client's NTLM or Negotiate login is bound to its private session, so its requests must not switch
            // sessions.
            Box::pin(lease.confirm_alive(outgoing.private.is_none().then_some(stall_signal))).await.map_err(failed)?;
        }
        if is_write {
            lease.record_write();
        }
        drop(pending);
        waiting.record_sent(&lease);
        let rank = stated_rank(&waiting.state.pick, &destination.service);
        let request =
            outgoing.to_peer(authority, destination.port.protocol, rank, lease.describe_own(plane.observer()));
        let request = request.map_err(|error| AttemptError::Refused(Error::bad_request(error)))?;
        // A stalled write is not repeated, but it starts the time after which a standby opens.
        let is_watched =
            outgoing.retry_safety().may_repeat(Delivery::Unknown) || destination.service.steering.is_some();
        let sent = lease.send(request, is_watched.then_some(stall_signal)).await;
        let mut response = sent.map_err(failed)?;
        let description = take_peer(response.headers_mut());
        let counted = protocol.map(|protocol| lease.workload_pair(plane.observer(), description, protocol, service));
        waiting.state.pair = counted;
        check_delivery(&mut response, &lease, AttemptFailure::busy)?;
        take_denial(&mut response);
        HeaderCase::take(response.headers_mut()).map(|spelling| response.extensions_mut().insert(spelling));
        if outgoing.asks_for_protocol() {
            from_http2(&mut response);
        }
        Ok(response.map(|body| outgoing.body.attach_guards(body, (), lease)))
    }
}

/// Returns the rank for the called data plane, unless that would assume the same: the header costs both sides time. The
/// last release assumes otherwise if the service has a standby, or if the call leaves a cluster that exports it.
fn stated_rank(pick: &Pick, service: &Service) -> Option<RequestRank> {
    let is_whole_import = service.federated
        && !service.exported_here
        && service.subset.is_none()
        && service.alias.is_none()
        && service.instance.is_none();
    let is_assumed = pick.rank() == RequestRank::default()
        && service.steering.is_none()
        && !service.options.may_have_standby
        && (pick.key().cluster().is_none() || is_whole_import);
    (!is_assumed).then_some(pick.rank())
}

/// The reason why an attempt got no response.
pub(in crate::pipeline) enum AttemptError {
    Failed(AttemptFailure),
    /// The upstream refused the request, and any other upstream would too.
    Refused(Error),
}

impl<T: Into<AttemptFailure>> From<T> for AttemptError {
    fn from(failure: T) -> Self {
        Self::Failed(failure.into())
    }
}

impl SessionFailure for AttemptError {
    fn is_session_over(&self) -> bool {
        matches!(self, Self::Failed(failure) if failure.is_session_over)
    }
}

/// Returns an error with the reported delivery status if the destination's data plane, and not the application,
/// generated `response`. `when_busy` makes the failure for a destination that has no room.
pub(in crate::pipeline) fn check_delivery<B>(
    response: &mut Response<B>,
    lease: &Lease,
    when_busy: fn(String) -> AttemptFailure,
) -> Result<(), AttemptError> {
    let Some((delivery, reason)) = take_delivery_status(response.headers_mut()) else { return Ok(()) };
    Err(match delivery {
        DeliveryStatus::Denied | DeliveryStatus::InPlace => {
            AttemptError::Refused(Error::new(response.status(), reason))
        }
        DeliveryStatus::SessionOver => {
            lease.retire();
            AttemptFailure { is_session_over: true, ..AttemptFailure::not_delivered(FailedStep::Identity, reason) }
                .into()
        }
        DeliveryStatus::NotSent => AttemptFailure::not_delivered(FailedStep::Instance, reason).into(),
        DeliveryStatus::Busy => when_busy(reason).into(),
        DeliveryStatus::Broken => AttemptFailure::no_response(Delivery::Unknown, reason).into(),
        DeliveryStatus::Closed => AttemptFailure::no_response(Delivery::Ended, reason).into(),
    })
}

impl AppError {
    fn into_attempt_error(self, is_http2: bool) -> AttemptError {
        AttemptError::Failed(match (&self, self.delivery_state(false)) {
            (Self::Response(_, status, _), _) => return AttemptError::Refused(Error::new(*status, self.to_string())),
            (Self::NoLocalPort(exhausted), _) => no_local_port(*exhausted),
            (_, delivery) if delivery.may_be_delivered() => AttemptFailure::no_response(delivery, self),
            (_, Delivery::NoCapacity) => AttemptFailure::no_capacity(self),
            // With HTTP/2, the request was already retried a few times.
            (Self::Exchange(..), _) if is_http2 => AttemptFailure {
                delivery: Delivery::NoCapacity,
                ..AttemptFailure::not_delivered(FailedStep::Instance, self)
            },
            _ => AttemptFailure::not_delivered(FailedStep::Instance, self),
        })
    }
}
