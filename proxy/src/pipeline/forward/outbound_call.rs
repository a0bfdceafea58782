//! Ends an open connection or stream on the caller's side, if the way that it took must not be used any more: its route
//! has come under data residency, or it has failed over to a standby and the active site is back.
//!
//! The client sees a lost connection, and not a denial, because a new call will find another destination. Rules about
//! the called service and its cluster alone end whole [sessions](crate::upstream::session) instead.
//!
//! Only calls that a route has led elsewhere, or whose service has priorities, are watched. They have no timer while
//! they are where they belong.

mod failback;
mod pause;

use std::future::{pending, poll_fn};
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::Poll;
use std::time::Duration;

use failback::CutPoint;
use futures_util::future::BoxFuture;
use http::Response;
use http_body::{Body as _, SizeHint};
use isthmus_decision::comparison::Group;
use isthmus_decision::failback::open_calls::OpeningPriorities;
use isthmus_model::access::reauthorization::{RoutedDestination, crossed_border};
use isthmus_model::name::{ClusterName, Label, ServiceName};
use isthmus_model::view::Extent;
use parking_lot::Mutex;
pub(in crate::pipeline) use pause::{TrackedClient, TurnTracker};
use tokio::sync::Notify;
use tokio::time::sleep;

use crate::data_plane::DataPlane;
use crate::http::replay::REPLAYED_MAX;
use crate::http::upgrade::is_accepted;
use crate::http::{Body, RequestBody};
use crate::on_wake::OnWake;
use crate::pipeline::context::{Error, ServiceDestination};

/// The time before a call's first check, which most calls do not reach, and between its checks at a standby.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The reason why the caller's proxy ends a call.
#[derive(Debug, thiserror::Error)]
enum OutboundEnd {
    #[error("the data_residency rule {0} excludes the call's destination")]
    Residency(Label),
    #[error("the call had failed over to a standby, and the active site is back")]
    Failback,
}

/// A call that may have to end. It names its service instead of holding it, so that it keeps no old version in memory.
pub(in crate::pipeline) struct OutboundCall {
    plane: DataPlane,
    service: ServiceName,
    subset: Option<Label>,
    extent: Extent,
    port: u16,
    is_external: bool,
    /// See [`ServiceDestination::routed_services`].
    routed_services: Option<Arc<[ServiceName]>>,
    /// `None` if the call cannot be at a standby.
    priorities: Option<OpeningPriorities>,
    /// The cluster of the latest attempt, and the signal that it has changed.
    cluster: Mutex<Option<Group>>,
    moved: Notify,
    /// The reason, once the call has to end. Its upload and its response each notice that by themselves.
    ended_by: OnceLock<OutboundEnd>,
}

impl OutboundCall {
    /// Records a call to `destination`. `None` if nothing here could end it.
    pub(in crate::pipeline) fn new(plane: &DataPlane, destination: &ServiceDestination) -> Option<Arc<Self>> {
        let ServiceDestination { service, port, extent, external, routed_services, .. } = destination;
        let priorities = OpeningPriorities::of(service);
        if priorities.is_none() && routed_services.is_none() {
            return None;
        }
        Some(Arc::new(Self {
            plane: plane.clone(),
            service: service.name.clone(),
            subset: service.subset.clone(),
            extent: *extent,
            port: port.port,
            is_external: external.is_some(),
            routed_services: routed_services.clone(),
            priorities,
            cluster: Mutex::default(),
            moved: Notify::new(),
            ended_by: OnceLock::new(),
        }))
    }

    /// Records the cluster that gets the call: `None` for the local one, or an external host.
    pub(in crate::pipeline) fn set_cluster(&self, cluster: Option<&ClusterName>) {
        let next = Some(cluster.cloned());
        let mut known = self.cluster.lock();
        if *known != next {
            *known = next;
            self.moved.notify_waiters();
        }
    }

    /// Makes a request's `body` fail when the call has to end. Returns the call, unless it needs no watch so far.
    pub(super) fn watch_upload(
        plane: &DataPlane,
        destination: &ServiceDestination,
        body: &mut RequestBody,
    ) -> Option<Arc<Self>> {
        let cut_point = cut_point_of(&body.size_hint())?;
        let call = Self::new(plane, destination)?;
        body.break_when(call.clone().into_abort(cut_point));
        Some(call)
    }

    /// Makes the body of a `response` from `cluster` fail when the call has to end. `upload` is the call, if its
    /// request's body is watched. A response that accepts an upgrade carries the call to [`Self::abort_of_upgrade`].
    pub(super) fn watch_response(
        plane: &DataPlane,
        destination: &ServiceDestination,
        upload: Option<&Arc<Self>>,
        cluster: Option<&ClusterName>,
        mut response: Response<Body>,
    ) -> Response<Body> {
        let cut_point = cut_point_of(&response.body().size_hint());
        let is_upgraded = is_accepted(&response);
        let new_call = || if cut_point.is_some() || is_upgraded { Self::new(plane, destination) } else { None };
        let Some(call) = upload.cloned().or_else(new_call) else { return response };

        let view = plane.view();
        call.set_cluster(cluster.filter(|cluster| **cluster != view.site.cluster));
        if is_upgraded {
            response.extensions_mut().insert(call);
            return response;
        }
        match cut_point {
            Some(cut_point) => response.map(|body| body.until_broken(call.into_abort(cut_point))),
            None => response,
        }
    }

    /// Returns a future that completes when the upgraded connection of `response` has to end.
    pub(in crate::pipeline) fn abort_of_upgrade(response: &mut Response<Body>) -> Option<BoxFuture<'static, ()>> {
        response.extensions_mut().remove::<Arc<Self>>().map(|call| call.into_abort(CutPoint::Anywhere))
    }

    /// Returns a future that completes when a TCP connection has to end, and the tracker that its client must feed.
    pub(in crate::pipeline) fn watch_connection(self: Arc<Self>) -> (BoxFuture<'static, ()>, Option<TurnTracker>) {
        let turns = self.priorities.as_ref().map(|_| TurnTracker::default());
        let cut_point = turns.clone().map_or(CutPoint::Anywhere, CutPoint::InPause);
        (self.into_abort(cut_point), turns)
    }

    /// Returns the error for the client, if this proxy has ended the upload. That looks like the client's fault.
    pub(super) fn ending_error(&self) -> Option<Error> {
        self.ended_by.get().map(|end| Error::unavailable(end.to_string()))
    }

    fn into_abort(self: Arc<Self>, cut_point: CutPoint) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let mut ending = OnWake::new(async {
                sleep(CHECK_INTERVAL).await;
                let end = Box::pin(self.wait_for_end(&cut_point)).await;
                self.ended_by.get_or_init(|| self.report(end));
            });
            // If the upload has ended first, the response must fail in the same way, and not by the server's reset.
            poll_fn(|cx| if self.ended_by.get().is_some() { Poll::Ready(()) } else { Pin::new(&mut ending).poll(cx) })
                .await;
        })
    }

    async fn wait_for_end(&self, cut_point: &CutPoint) -> OutboundEnd {
        loop {
            let moved = self.moved.notified();
            let cluster = self.cluster.lock().clone();
            let Some(cluster) = cluster else {
                moved.await;
                continue;
            };
            tokio::select! {
                biased;
                () = moved => {}
                rule = self.wait_for_border(cluster.as_ref()) => return OutboundEnd::Residency(rule),
                () = self.wait_for_failback(cluster.as_ref(), cut_point) => return OutboundEnd::Failback,
            }
        }
    }

    /// Waits until a rule for data residency forbids the call's route to lead to `cluster`, and returns its name. There
    /// is no grace period: the rules come from one file, and not one by one.
    async fn wait_for_border(&self, cluster: Option<&ClusterName>) -> Label {
        let destination = match cluster {
            Some(cluster) => Some(RoutedDestination::Cluster(cluster)),
            None => self.is_external.then_some(RoutedDestination::ExternalHost),
        };
        let Some((services, destination)) = self.routed_services.as_deref().zip(destination) else {
            return pending().await;
        };

        let mut changes = self.plane.watch_access();
        loop {
            let rule = crossed_border(&self.plane.view(), services, destination).cloned();
            if let Some(rule) = rule {
                return rule;
            }
            if changes.changed().await.is_err() {
                return pending().await;
            }
        }
    }

    fn report(&self, end: OutboundEnd) -> OutboundEnd {
        let service = &self.service;
        match end {
            OutboundEnd::Residency(_) => {
                self.plane.metrics().forbidden_calls_ended.inc();
                tracing::info!(%service, reason = %end, "ended an open call that is no longer allowed");
            }
            OutboundEnd::Failback => {
                tracing::info!(%service, "ended an open call at a standby: the active site is back")
            }
        }
        end
    }
}

/// Returns where a failback may cut a body of this `size`. `None` for a body that is too short to be a stream.
fn cut_point_of(size: &SizeHint) -> Option<CutPoint> {
    match size.exact() {
        Some(length) => (length > REPLAYED_MAX).then_some(CutPoint::AtDeadline),
        None => Some(CutPoint::Anywhere),
    }
}
