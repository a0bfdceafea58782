//! Watches the active site for a call that has failed over to a standby.
//!
//! The site is back while the standby is closed to new calls, and a session to the site answers. Both are needed: the
//! standby may have opened by this proxy's own decision, which the view does not show and which expires without calls.

use std::future::{pending, ready};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use http::header::HOST;
use http::{HeaderValue, Request, StatusCode};
use isthmus_decision::failback::open_calls::{ACTIVE_SITE_STABLE_AFTER, FAILBACK_DEADLINE, is_uncallable_site_back};
use isthmus_decision::plan::Upstream;
use isthmus_decision::plan::standby::{SkipNotice, SkipReason, paths_to_instances};
use isthmus_model::name::ClusterName;
use isthmus_model::service::StandbyConnections;
use isthmus_model::view::Service;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

use super::{CHECK_INTERVAL, OutboundCall, TurnTracker};
use crate::http::RequestBody;
use crate::http::replay::Replay;
use crate::pipeline::context::{IsDryRun, RequestPeer, ServiceDestination};
use crate::pipeline::forward::OwnRequest;
use crate::upstream::session::{RequiredAnswer, SessionTarget};
use crate::upstream::stall::StallSignal;

/// The silence after which the active site counts as lost again: the default delay of a standby. It is also the
/// interval of dry runs.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// The most paths that one check probes. The first one that answers ends the check.
const PROBED_PATHS_MAX: usize = 16;

/// The place at which a failback may cut a call before [`FAILBACK_DEADLINE`].
pub(super) enum CutPoint {
    /// Any place, for a stream.
    Anywhere,
    /// A pause after the server's bytes, for a TCP connection.
    InPause(TurnTracker),
    /// None, for a body of declared length, which ends by itself.
    AtDeadline,
}

impl CutPoint {
    /// Waits for such a place. The call has been due to end since `due_at`.
    async fn reached(&self, due_at: Instant) {
        match self {
            Self::Anywhere => {}
            Self::InPause(turns) => turns.wait_for_pause(due_at).await,
            Self::AtDeadline => pending().await,
        }
    }
}

impl OutboundCall {
    /// Waits until the call, which is in `cluster`, has to end in favour of a site that it has skipped.
    pub(super) async fn wait_for_failback(&self, cluster: Option<&ClusterName>, cut_point: &CutPoint) {
        if self.priorities.is_none() {
            return pending().await;
        }
        let mut changes = self.plane.watch_access();
        loop {
            while !self.report_if_at_standby(cluster) {
                if changes.changed().await.is_err() {
                    return pending().await;
                }
            }
            let reporting = async {
                sleep(CHECK_INTERVAL).await;
                while self.report_if_at_standby(cluster) {
                    sleep(CHECK_INTERVAL).await;
                }
            };
            tokio::select! {
                biased;
                () = reporting => {}
                () = Box::pin(self.wait_for_stable_site(cluster, cut_point)) => return,
            }
        }
    }

    /// Returns the called service in the current view, with the clusters to which a local name may fail over.
    fn current_service(&self) -> Option<Arc<Service>> {
        let view = self.plane.view();
        let whole = view.services.get(&self.service)?;
        let part = self.subset.as_ref().map_or(Some(whole), |subset| whole.subsets.get(subset))?;
        let service = part.for_extent(self.extent);
        Some(service.alternatives.clone().unwrap_or(service))
    }

    fn skipped_sites<'a>(&self, service: &'a Service, cluster: Option<&ClusterName>) -> Vec<Option<&'a ClusterName>> {
        self.priorities.as_ref().map(|then| then.skipped_sites(service, self.port, cluster)).unwrap_or_default()
    }

    /// Tells the gateway if the call is at a standby, and returns whether it is. The notice keeps the gateway watching
    /// the skipped site. It makes an event only if that site reports an instance: else the view shows the failover.
    fn report_if_at_standby(&self, cluster: Option<&ClusterName>) -> bool {
        let Some(service) = self.current_service() else { return false };
        let skipped = self.skipped_sites(&service, cluster);
        for site in &skipped {
            let has_instance = !paths_to_instances(&service, self.port, *site).is_empty();
            let failover = has_instance.then(|| (cluster.cloned(), SkipReason::OpenCall));
            let notice = SkipNotice { service: self.service.clone(), skipped: site.cloned(), failover };
            self.plane.metrics().skip_notices.add(notice);
            if has_instance {
                break;
            }
        }
        !skipped.is_empty()
    }

    async fn wait_for_stable_site(&self, cluster: Option<&ClusterName>, cut_point: &CutPoint) {
        let mut back_since = None;
        loop {
            let is_back = self.is_site_back(cluster).await;
            let now = Instant::now();
            back_since = is_back.then(|| back_since.unwrap_or(now));

            let next_check_at = now + CHECK_INTERVAL;
            if let Some(since) = back_since.filter(|since| now - *since >= ACTIVE_SITE_STABLE_AFTER) {
                let reached = cut_point.reached(since + ACTIVE_SITE_STABLE_AFTER);
                if now - since >= FAILBACK_DEADLINE || timeout_at(next_check_at, reached).await.is_ok() {
                    return;
                }
            }
            sleep_until(next_check_at).await;
        }
    }

    /// Whether a site that the call has skipped takes the new calls instead of `cluster`. False if the service keeps
    /// its connections.
    async fn is_site_back(&self, cluster: Option<&ClusterName>) -> bool {
        let ends_calls = |service: &Arc<Service>| service.options.standby_connections == Some(StandbyConnections::End);
        let Some(service) = self.current_service().filter(ends_calls) else { return false };
        let traffic = self.plane.balancer().port_balancer(&service, self.port);
        let mut sites = self.skipped_sites(&service, cluster);
        if is_uncallable_site_back(&self.plane.view(), &service, cluster, &sites) {
            return true;
        }

        let is_open = |site: Option<&ClusterName>| {
            traffic.decide(|state, now| state.is_cluster_open(&service, self.port, site, now))
        };

        // No session shows that an application accepts connections again, and there may be no new call to find out.
        let refusing =
            sites.iter().copied().find(|site| traffic.decide(|state, _| state.is_cluster_refusing(self.port, *site)));
        if let Some(site) = refusing.filter(|_| is_open(cluster)) {
            let deadline = Instant::now() + PROBE_TIMEOUT;
            let status = Box::pin(self.dry_run(&service, site, deadline)).await;
            if status.is_success() {
                traffic.decide(|state, now| state.end_outage(self.port, site, now));
                return false;
            }
            // A policy may deny the dry run, which says nothing about the application.
            if status.is_server_error() {
                traffic.decide(|state, now| state.prolong_outages(self.port, now));
            }
            sleep_until(deadline).await;
            return false;
        }
        if is_open(cluster) {
            return false;
        }

        sites.retain(|site| is_open(*site));
        // A site that is skipped for its failures is open too, for trial calls. The one that takes the calls is last.
        let paths = sites.iter().rev().flat_map(|site| paths_to_instances(&service, self.port, *site));
        let paths: Vec<Upstream> = paths.take(PROBED_PATHS_MAX).collect();
        let probes: FuturesUnordered<_> = paths.iter().map(|path| self.is_alive(path)).collect();
        timeout(PROBE_TIMEOUT, probes.any(ready)).await.unwrap_or(false)
    }

    /// Whether the session to `destination` answers. One recent answer serves all calls that ask.
    async fn is_alive(&self, destination: &Upstream) -> bool {
        let key = destination.key(self.port);
        let site = self.plane.view().site.clone();
        let callee = SessionTarget { destination, key: &key, service: &self.service, site: &site };
        let required = RequiredAnswer::FromSession { since: Instant::now() - CHECK_INTERVAL };
        !destination.has_session() || self.plane.sessions().is_alive(callee, required, &StallSignal::default()).await
    }

    /// Returns the status of a dry run to an application in `site`. That sends it no request.
    async fn dry_run(&self, service: &Service, site: Option<&ClusterName>, deadline: Instant) -> StatusCode {
        let own = self.plane.view().site.cluster.clone();
        let Some(port) = service.port_for_caller(self.port) else { return StatusCode::NOT_FOUND };
        let destination = ServiceDestination {
            service: Arc::new(service.only_in_cluster(site.unwrap_or(&own), &own)),
            port,
            extent: self.extent,
            external: None,
            is_pinned: true,
            routed_services: None,
        };

        let mut head = Request::new(RequestBody::empty());
        let host = HeaderValue::try_from(format!("{}:{}", self.service.host(), self.port));
        head.headers_mut().insert(HOST, host.expect("an authority is visible ASCII"));
        head.extensions_mut().insert(IsDryRun);
        let body = Replay::Whole(Bytes::new(), None);
        let request = OwnRequest { head, body, is_http2: false, client: None, ingress: None, deadline };
        let response = request.send_to(&self.plane, &destination, &mut RequestPeer::default()).await;
        response.map_or_else(|error| error.status, |response| response.status())
    }
}
