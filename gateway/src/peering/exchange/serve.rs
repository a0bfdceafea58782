//! The sending side of the health stream.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use isthmus_federation::raft::status::Role;
use isthmus_federation::timers::QUIET_HEARTBEAT;
use isthmus_federation::{Handle, caller};
use isthmus_model::LAST_RELEASE;
use isthmus_model::health::{ProtocolReport, ReachabilityReport};
use isthmus_model::name::spiffe::Principal;
use isthmus_model::name::{ClusterName, Label};
use isthmus_model::registry::Epoch;
use isthmus_model::registry::node::NodeId;
use isthmus_model::value::map::OrdMap;
use isthmus_wire::health::{self, summary};
use isthmus_wire::links::{self, WatchingGateway};
use isthmus_wire::peer::{Filler, HealthRequest, HealthUpdate, RegistryEpoch, health_server};
use isthmus_wire::quota;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status};

use super::report::{OwnReport, with_common_fields};
use crate::peering::paths::PathTable;
use crate::peering::timers::{FAST_HEARTBEAT, QUIET_HEARTBEAT_MIN};
use crate::sidecars::SidecarSources;
use crate::sidecars::quotas::Quotas;

/// The most updates queued for a slow peer. Further changes are merged while the queue is full.
const QUEUED_UPDATES_MAX: usize = 4;

/// Reports this cluster's capacity, and this gateway's links, to other gateways.
#[derive(Clone)]
pub(crate) struct HealthService {
    /// `None` in tests, which have no federation.
    pub(crate) replica: Option<Handle>,
    pub(crate) cluster: ClusterName,
    pub(crate) report: watch::Receiver<Arc<OwnReport>>,
    pub(crate) quotas: Quotas,
    pub(crate) paths: PathTable,
    /// The sidecars' source addresses, reported only to the gateways of this cluster.
    pub(crate) sources: SidecarSources,
    pub(crate) shutdown: CancellationToken,
}

/// The state last sent to one watcher, from which the next delta is computed.
#[derive(Default)]
struct WatcherState {
    request: Option<HealthRequest>,
    report: Arc<OwnReport>,
    links: Option<(Arc<ReachabilityReport>, WatchingGateway)>,
    sources: Option<Arc<BTreeSet<IpAddr>>>,
    has_usage: bool,
    protocols: OrdMap<NodeId, ProtocolReport>,
}

impl HealthService {
    fn admit(&self, request: &Request<HealthRequest>) -> Result<(ClusterName, Label), Status> {
        let caller = caller::calling_gateway(request)?;
        if request.get_ref().interest.is_none() {
            return Err(Status::unimplemented(format!("this gateway is too old: upgrade it to {LAST_RELEASE} first")));
        }
        if let Some(replica) = &self.replica {
            replica.check_founding(request.get_ref().founded_at, &caller)?;
        }
        match &caller.id().principal {
            Principal::Gateway(gateway) => Ok((caller.cluster().clone(), gateway.clone())),
            Principal::Workload(_) => Err(Status::permission_denied("only gateways may request health reports")),
        }
    }

    /// Returns the other gateways' protocol versions, if this gateway votes.
    fn protocol_reports(&self) -> Option<OrdMap<NodeId, ProtocolReport>> {
        let replica = self.replica.as_ref()?;
        let is_voter = replica.status().borrow().role != Role::Learner;
        is_voter.then(|| replica.peer_protocols().reports())
    }

    fn registry_epoch(&self) -> Option<RegistryEpoch> {
        let Epoch { restored_at, revision } = self.replica.as_ref()?.registry().borrow().epoch();
        Some(RegistryEpoch { restored_at: restored_at.0, revision })
    }

    /// Returns the next update, if the state has changed or a heartbeat `is_due`. Changes to sidecar addresses and
    /// round-trip times trigger no update, so that they are batched into one message.
    fn next_update(
        &mut self,
        sent: &mut WatcherState,
        (request, is_sibling): (HealthRequest, bool),
        links: Arc<ReachabilityReport>,
        is_due: bool,
    ) -> Option<HealthUpdate> {
        let report = self.report.borrow_and_update().clone();
        let watcher = WatchingGateway {
            node: request.node,
            is_sibling,
            is_client: request.interest.is_some_and(|its| its.is_hub),
        };
        let before = sent.links.as_ref().map(|(links, watcher)| (&**links, *watcher));
        let changed = links::encode_changes(before, &links, watcher);
        let is_relinked =
            changed.is_some() && before.is_none_or(|(known, _)| !links::eq_ignoring_round_trips(known, &links));
        let is_tuned = sent.request != Some(request);
        let limits = if request.is_quiet { Vec::new() } else { self.quotas.local_usage(is_tuned) };
        let is_news =
            is_tuned || is_relinked || !Arc::ptr_eq(&report, &sent.report) || limits.is_empty() == sent.has_usage;
        if !is_news && !is_due {
            return None;
        }
        let sources = is_sibling.then(|| self.sources.all());
        let is_new = |sources: &&Arc<_>| sent.sources.as_ref().is_none_or(|known| !Arc::ptr_eq(known, sources));
        let protocols = self.protocol_reports().unwrap_or_default();
        let update = HealthUpdate {
            protocol_reports: health::changed_protocol_reports(&sent.protocols, &protocols),
            registry: sent.request.is_none().then(|| self.registry_epoch()).flatten(),
            stale: report.stale,
            limits: quota::encode(&limits),
            links: changed,
            sidecar_sources: sources.as_ref().filter(is_new).map(|sources| links::encode_sources(sources)),
            summary: summary::diff_field(sent.report.summary.as_ref(), report.summary.as_ref()),
            ..with_common_fields(
                health::delta_update(&sent.report.offered, &report.offered).unwrap_or_else(health::heartbeat),
                &report,
            )
        };
        *sent = WatcherState {
            request: Some(request),
            report,
            links: Some((links, watcher)),
            sources,
            has_usage: !limits.is_empty(),
            protocols,
        };
        Some(update)
    }

    /// Returns the interval that the watcher has asked for, unless this gateway's NAT needs a shorter one.
    fn quiet_heartbeat(&self, request: HealthRequest) -> Duration {
        if self.paths.report().has_forgetful_nat {
            return QUIET_HEARTBEAT_MIN;
        }
        let requested = Duration::from_millis(request.interest.unwrap_or_default().quiet_heartbeat_ms.into());
        requested.clamp(QUIET_HEARTBEAT_MIN, QUIET_HEARTBEAT)
    }

    async fn send_updates(
        mut self,
        mut terms: watch::Receiver<HealthRequest>,
        is_sibling: bool,
        updates: mpsc::Sender<Result<HealthUpdate, Status>>,
    ) {
        let mut sent = WatcherState::default();
        let mut due_at = Instant::now();
        let mut links = self.paths.watch_reachability();
        loop {
            let request = *terms.borrow_and_update();
            let current = links.borrow_and_update().clone();
            if let Some(update) = self.next_update(&mut sent, (request, is_sibling), current, due_at <= Instant::now())
            {
                let is_quiet = request.is_quiet && !sent.has_usage;
                due_at = Instant::now() + if is_quiet { self.quiet_heartbeat(request) } else { FAST_HEARTBEAT };
                if updates.send(Ok(update)).await.is_err() {
                    return;
                }
            }
            tokio::select! {
                () = self.shutdown.cancelled() => return,
                () = updates.closed() => return,
                () = sleep_until(due_at) => {}
                changed = self.report.changed() => if changed.is_err() { return },
                Ok(()) = links.changed() => {}
                Ok(()) = terms.changed() => {}
            }
        }
    }
}

#[tonic::async_trait]
impl health_server::Health for HealthService {
    type WatchStream = ReceiverStream<Result<HealthUpdate, Status>>;

    async fn watch(&self, request: Request<HealthRequest>) -> Result<Response<Self::WatchStream>, Status> {
        let name = self.admit(&request)?;
        let is_sibling = name.0 == self.cluster;
        let watching = self.paths.watchers().register(name, request.into_inner());
        let (updates, stream) = mpsc::channel(QUEUED_UPDATES_MAX);
        let sending = self.clone().send_updates(watching.watch_request(), is_sibling, updates);
        tokio::spawn(async move {
            sending.await;
            drop(watching);
        });
        Ok(Response::new(ReceiverStream::new(stream)))
    }

    async fn tune(&self, request: Request<HealthRequest>) -> Result<Response<Filler>, Status> {
        let is_open = self.paths.watchers().update_request(&self.admit(&request)?, request.into_inner());
        is_open
            .then(|| Response::new(Filler::default()))
            .ok_or_else(|| Status::not_found("the caller has no health stream"))
    }
}

#[cfg(test)]
mod tests {
    use isthmus_identity::LiveIdentity;
    use isthmus_model::health::ReplicaFreshness;
    use isthmus_model::value::time::UnixMillis;
    use isthmus_model::view::{Coverage, Site, View};
    use isthmus_wire::peer::Interest;

    use super::*;
    use crate::peering::exchange::HealthReporter;

    fn site() -> Site {
        let locality = "eu-west/z1".parse().expect("valid");
        Site { federation: "acme.mesh".parse().expect("valid"), cluster: "eu-west".parse().expect("valid"), locality }
    }

    #[tokio::test(start_paused = true)]
    async fn quorum_loss_is_reported_immediately_even_with_slow_heartbeats() {
        let interest = Some(Interest { quiet_heartbeat_ms: u32::MAX, ..Interest::default() });
        for (is_quiet, heartbeat) in [(false, FAST_HEARTBEAT), (true, QUIET_HEARTBEAT)] {
            let began = Instant::now();
            assert_quorum_loss_is_reported(HealthRequest { node: 2, is_quiet, founded_at: None, interest }).await;
            assert!((heartbeat..=heartbeat + heartbeat / 10).contains(&began.elapsed()), "{:?}", began.elapsed());
        }
    }

    async fn assert_quorum_loss_is_reported(request: HealthRequest) {
        let agreed = |stale_since| {
            let agreement = ReplicaFreshness { leader: None, stale_since };
            Arc::new(View { agreement, ..View::empty(site(), Coverage::Complete) })
        };
        let (view, watched) = watch::channel(agreed(None));
        let (updates, mut receiver) = mpsc::channel(QUEUED_UPDATES_MAX);
        let quotas = Quotas::new(watch::Sender::default().subscribe());
        let report = HealthReporter {
            view: watched,
            identity: LiveIdentity::new(),
            quotas: quotas.clone(),
            live: Default::default(),
            watchers: Default::default(),
        }
        .start();
        let service = HealthService {
            replica: None,
            cluster: site().cluster,
            report,
            quotas,
            paths: PathTable::default(),
            sources: SidecarSources::default(),
            shutdown: CancellationToken::new(),
        };
        tokio::spawn(service.send_updates(watch::channel(request).1, false, updates));
        let mut next = async || receiver.recv().await.expect("an update").expect("no error").stale;
        assert!(!next().await, "the first word");
        view.send_replace(agreed(Some(UnixMillis(1))));
        assert!(next().await, "the change");
        assert!(next().await, "the heartbeat");
        view.send_replace(agreed(None));
        assert!(!next().await, "it is back");
    }
}
