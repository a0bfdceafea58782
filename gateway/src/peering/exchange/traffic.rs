//! On-demand queries between gateways about calls and sidecars.
//!
//! A gateway learns only of calls that start or end in its cluster. Gateways of the same cluster, or of an
//! administering one, learn of all. A compromised cluster must not get a map of the others, and can report only its own
//! calls.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::net::IpAddr;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use isthmus_api::Proxy;
use isthmus_decision::comparison::MovedTraffic;
use isthmus_decision::overload::OverloadReport;
use isthmus_federation::raft::types::PeerAddress;
use isthmus_federation::{Handle, caller};
use isthmus_model::access::membership::may_call;
use isthmus_model::health::{PeerTable, Reach};
use isthmus_model::name::spiffe::WorkloadName;
use isthmus_model::name::{ClusterName, Label, ServiceName};
use isthmus_model::registry::Registry;
use isthmus_model::registry::node::{NodeId, NodeRecord};
use isthmus_model::rules::telemetry::{Edge, LogFilter};
use isthmus_model::view::View;
use isthmus_wire::comparison::{decode_move, encode_move};
use isthmus_wire::observe::diagnosis_client::DiagnosisClient;
use isthmus_wire::observe::traffic_client::TrafficClient;
use isthmus_wire::observe::traffic_server::Traffic;
use isthmus_wire::observe::{
    AttachedSidecars, Document, DryRun, DryRunResult, Durations, History, LogRequest, Logging, MoveList, MovesRequest,
    OverloadList, OverloadsRequest, RecentCalls, RecentRequest, SidecarsRequest, Tap, TryRequest, WatchRequest,
    Watched,
};
use isthmus_wire::overload;
use isthmus_wire::telemetry::{CALLS_PER_GATEWAY_MAX, decode_calls, decode_counts, encode_calls, encode_counts};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::watch;
use tokio::time::timeout;
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

use crate::sidecars::live::{Live, Lookback, Observed, STEPS};
use crate::sidecars::{SidecarTracker, own_proxies};

/// The timeout of one gateway's answer, so that a slow gateway does not delay the others.
const ANSWER_WITHIN: Duration = Duration::from_millis(1_500);
/// The largest answer of one gateway, in bytes.
const ANSWER_BYTES_MAX: usize = 16 << 20;
/// The most entries that are kept of all answers together.
const CALLS_MAX: usize = 50_000;

/// Up to this many gateways, all are queried for their calls. Above it, only gateways that report having calls are
/// queried; that report can lag by ten seconds.
const QUERY_ALL_GATEWAYS_MAX: usize = 16;

/// Answers other gateways' queries about calls and sidecars.
pub struct TrafficService {
    /// The calls that this gateway knows.
    pub live: Live,
    /// The sidecars that are attached to this gateway.
    pub attached: SidecarTracker,
    /// This gateway's cluster and name.
    pub own: (ClusterName, Label),
    /// The registry, which names the administering clusters.
    pub registry: watch::Receiver<Arc<Registry>>,
    /// The view, which locates the instances of services.
    pub view: watch::Receiver<Arc<View>>,
}

/// Returns the calls that a gateway of cluster `asking` may see.
async fn visible_calls(live: &Live, may_see_all: bool, asking: &str, lookback: &Lookback) -> RecentCalls {
    let has_end_there = |edge: &Edge| *edge.source_cluster == *asking || *edge.cluster == *asking;
    let mut recent = RecentCalls::default();
    for observed in live.look(|edge| may_see_all || has_end_there(edge), lookback).await {
        let Observed { edge, present, steps, step_durations } = observed;
        let list = if edge.is_operation() { &mut recent.operations } else { &mut recent.history };
        list.push(History {
            calls: Some(encode_calls(&edge, &present)),
            counts: steps.iter().map(|(calls, _)| *calls).collect(),
            failed: steps.iter().map(|(_, failed)| *failed).collect(),
            durations: step_durations.iter().map(|counts| Durations { counts: encode_counts(counts) }).collect(),
        });
    }
    recent
}

fn encode_lookback(lookback: &Lookback) -> RecentRequest {
    let none = RecentRequest::default();
    match lookback {
        Lookback::Present => none,
        Lookback::History { durations_of } => {
            RecentRequest { with_history: true, durations_of: durations_of.clone().unwrap_or_default(), ..none }
        }
        Lookback::Last(time) => RecentRequest { last_seconds: time.as_secs().try_into().unwrap_or(u32::MAX), ..none },
    }
}

fn decode_lookback(RecentRequest { with_history, durations_of, last_seconds }: RecentRequest) -> Lookback {
    match last_seconds {
        0 if with_history => Lookback::History { durations_of: Some(durations_of).filter(|name| !name.is_empty()) },
        0 => Lookback::Present,
        seconds => Lookback::Last(Duration::from_secs(seconds.into())),
    }
}

fn parse<T: FromStr<Err: Display>>(field: &str, text: &str) -> Result<T, Status> {
    text.parse().map_err(|error| Status::invalid_argument(format!("{field}: {error}")))
}

impl TrafficService {
    fn require_same_cluster<T>(&self, request: &Request<T>) -> Result<(), Status> {
        if *caller::calling_gateway(request)?.cluster() == self.own.0 {
            return Ok(());
        }
        Err(Status::permission_denied("only gateways of the same cluster may query its sidecars"))
    }

    fn count_reporting_sidecars(&self, service: &ServiceName) -> u32 {
        let view = self.view.borrow().clone();
        self.attached.count_reporting_sidecars(&view, service)
    }
}

#[tonic::async_trait]
impl Traffic for TrafficService {
    async fn recent(&self, request: Request<RecentRequest>) -> Result<Response<RecentCalls>, Status> {
        let caller = caller::calling_gateway(&request)?;
        let cluster = caller.cluster();
        let hears_all = *cluster == self.own.0 || self.registry.borrow().is_administrator(cluster);
        let lookback = decode_lookback(request.get_ref().clone());
        Ok(Response::new(visible_calls(&self.live, hears_all, cluster.as_str(), &lookback).await))
    }

    async fn sidecars(&self, request: Request<SidecarsRequest>) -> Result<Response<AttachedSidecars>, Status> {
        self.require_same_cluster(&request)?;
        let proxies = serde_json::to_vec(&own_proxies(&self.attached, &self.own.1));
        let proxies = proxies.map_err(|error| Status::internal(error.to_string()))?;
        Ok(Response::new(AttachedSidecars { proxies }))
    }

    async fn watch(&self, request: Request<WatchRequest>) -> Result<Response<Watched>, Status> {
        self.require_same_cluster(&request)?;
        let WatchRequest { service, tap } = request.into_inner();
        let service = parse::<ServiceName>("service", &service)?;
        let watched = self.live.orders().tap(&service, tap.unwrap_or_default(), || ());
        let watched = watched.map_err(|error| Status::resource_exhausted(error.to_string()))?;
        Ok(Response::new(Watched { sidecars: self.count_reporting_sidecars(&service), ..watched }))
    }

    async fn log(&self, request: Request<LogRequest>) -> Result<Response<Logging>, Status> {
        self.require_same_cluster(&request)?;
        let LogRequest { service, filter, lasts } = request.into_inner();
        let service = parse::<ServiceName>("service", &service)?;
        let filter = parse::<LogFilter>("filter", &filter)?;
        let logging = self.live.orders().log(&service, filter, Duration::from_millis(lasts));
        logging.map_err(|error| Status::resource_exhausted(error.to_string()))?;
        Ok(Response::new(Logging { sidecars: self.count_reporting_sidecars(&service) }))
    }

    async fn moves(&self, request: Request<MovesRequest>) -> Result<Response<MoveList>, Status> {
        self.require_same_cluster(&request)?;
        let MovesRequest { service, port, caller } = request.into_inner();
        let moved = self.live.comparisons.moved_calls(
            &parse("service", &service)?,
            u16::try_from(port).unwrap_or(0),
            caller.parse().ok(),
        );
        Ok(Response::new(MoveList { moves: moved.iter().map(encode_move).collect() }))
    }

    async fn overloads(&self, request: Request<OverloadsRequest>) -> Result<Response<OverloadList>, Status> {
        let caller = caller::calling_gateway(&request)?;
        let hears_all = *caller.cluster() == self.own.0 || self.registry.borrow().is_administrator(caller.cluster());
        let view = self.view.borrow().clone();

        let mut reports = self.live.overloads.list();
        reports.retain(|report| hears_all || may_call(&view, caller.id(), &report.service).is_ok());
        Ok(Response::new(OverloadList { overloads: overload::encode(&reports) }))
    }

    async fn r#try(&self, request: Request<TryRequest>) -> Result<Response<DryRunResult>, Status> {
        self.require_same_cluster(&request)?;
        let TryRequest { workload, address, dry_run } = request.into_inner();
        let workload = parse::<WorkloadName>("workload", &workload)?;
        let address = parse::<IpAddr>("address", &address)?;
        let dry_run_result = self.attached.dry_run(&workload, address, dry_run.unwrap_or_default()).await;
        dry_run_result.map(Response::new).ok_or_else(|| Status::not_found("no such sidecar answers here"))
    }
}

/// The other gateways' answers, and the names of gateways that are unreachable.
pub struct PeerResponses<T> {
    /// The entries of all answers.
    pub entries: Vec<T>,
    /// `cluster/gateway` of each gateway that did not answer.
    pub silent: Vec<String>,
}

impl<T> Default for PeerResponses<T> {
    fn default() -> Self {
        Self { entries: Vec::new(), silent: Vec::new() }
    }
}

/// The other gateways of the federation.
#[derive(Clone)]
pub struct OtherGateways {
    handle: Handle,
    own: NodeId,
    cluster: ClusterName,
    peers: watch::Receiver<Arc<PeerTable>>,
}

impl OtherGateways {
    /// Creates a client for all gateways except `own`, which belongs to `cluster`.
    #[must_use]
    pub fn new(handle: Handle, own: NodeId, cluster: ClusterName, peers: watch::Receiver<Arc<PeerTable>>) -> Self {
        Self { handle, own, cluster, peers }
    }

    /// Queries the traffic of the other gateways that `is_asked` selects.
    async fn query_gateways<T, F: Future<Output = Option<Vec<T>>> + Send>(
        &self,
        is_asked: impl Fn(NodeId, &ClusterName) -> bool,
        question: impl Fn(TrafficClient<Channel>, ClusterName) -> F,
    ) -> PeerResponses<T> {
        let client = |channel| TrafficClient::new(channel).max_decoding_message_size(ANSWER_BYTES_MAX);
        self.query(is_asked, ANSWER_WITHIN, |channel, cluster| question(client(channel), cluster)).await
    }

    /// Asks the other gateways that `is_asked` selects for a diagnosis. Each answer comes with its cluster.
    pub async fn diagnose<T: DeserializeOwned>(
        &self,
        is_asked: impl Fn(NodeId, &ClusterName) -> bool,
        question: &(impl Serialize + Sync),
        within: Duration,
    ) -> PeerResponses<(ClusterName, T)> {
        let ask = |channel, cluster| async move {
            let mut client = DiagnosisClient::new(channel).max_decoding_message_size(ANSWER_BYTES_MAX);
            let answer = client.ask(Document { json: serde_json::to_vec(question).ok()? }).await.ok()?;
            Some(vec![(cluster, serde_json::from_slice(&answer.into_inner().json).ok()?)])
        };
        self.query(is_asked, within, ask).await
    }

    /// Queries the other gateways that `is_asked` selects, concurrently.
    async fn query<T, F: Future<Output = Option<Vec<T>>> + Send>(
        &self,
        is_asked: impl Fn(NodeId, &ClusterName) -> bool,
        within: Duration,
        question: impl Fn(Channel, ClusterName) -> F,
    ) -> PeerResponses<T> {
        let registry = self.handle.registry().borrow().clone();
        let others = registry.members().filter(|(id, node)| **id != self.own && is_asked(**id, &node.cluster));
        let answers: Vec<_> = others
            .map(|(_, node)| {
                let address = PeerAddress::from(node);
                let asking = question(self.handle.dialer().channel(&address), address.cluster.clone());
                let within = self.handle.dialer().link(&address).call_timeout(within);
                async move {
                    let answer = timeout(within, asking).await.ok().flatten();
                    answer.ok_or_else(|| format!("{}/{}", address.cluster, address.gateway))
                }
            })
            .collect();
        drop(registry);
        let mut collected = PeerResponses::default();
        for answer in join_all(answers).await {
            match answer {
                Ok(entries) => collected.entries.extend(entries),
                Err(name) => collected.silent.push(name),
            }
        }
        collected
    }

    /// Returns the recent calls that the other gateways report, of the clusters that `is_wanted` selects. For
    /// [`Lookback::Last`], gateways that count as down are skipped: it serves the commands that an outage must not slow.
    pub async fn recent_calls(
        &self,
        lookback: &Lookback,
        is_wanted: impl Fn(&ClusterName) -> bool,
    ) -> PeerResponses<Observed> {
        let question = |mut client: TrafficClient<Channel>, cluster: ClusterName| async move {
            let answer = client.recent(encode_lookback(lookback)).await.ok()?.into_inner();
            let history = [answer.history, answer.operations]
                .into_iter()
                .flat_map(|all| all.into_iter().take(CALLS_PER_GATEWAY_MAX));
            Some(history.filter_map(|history| read(history, cluster.as_str())).collect())
        };
        let registry = self.handle.registry().borrow().clone();
        let peers = self.peers.borrow().clone();
        let has_calls = |id| peers.get(&id).is_some_and(|peer| peer.activity.is_some_and(|its| its.has_calls));
        let is_skipped =
            |id| matches!(lookback, Lookback::Last(_)) && peers.get(&id).is_some_and(|peer| peer.reach == Reach::Down);
        let is_asked = |id, cluster: &_| {
            let may_know = *cluster == self.cluster
                || (!registry.is_untrusted(cluster) && (peers.len() <= QUERY_ALL_GATEWAYS_MAX || has_calls(id)));
            may_know && is_wanted(cluster) && !is_skipped(id)
        };
        let mut collected = self.query_gateways(is_asked, question).await;
        collected.entries.sort_by_key(|observed| observed.edge.is_operation());
        collected.entries.truncate(CALLS_MAX);
        collected
    }

    /// Returns the sidecars that are attached to other gateways of this cluster.
    pub async fn sibling_sidecars(&self) -> PeerResponses<Proxy> {
        let question = |mut client: TrafficClient<Channel>, _| async move {
            let answer = client.sidecars(SidecarsRequest {}).await.ok()?.into_inner();
            serde_json::from_slice(&answer.proxies).ok()
        };
        self.query_gateways(|_, cluster| *cluster == self.cluster, question).await
    }

    /// Queries this cluster's other gateways for the calls to a service port that their data planes divert. `caller`
    /// restricts the result to the sidecar at that address.
    pub async fn sibling_moved_calls(
        &self,
        service: &ServiceName,
        port: u16,
        caller: Option<IpAddr>,
    ) -> PeerResponses<MovedTraffic> {
        let question = |mut client: TrafficClient<Channel>, _| {
            let caller = caller.map(|address| address.to_string()).unwrap_or_default();
            let request = MovesRequest { service: service.to_string(), port: port.into(), caller };
            async move {
                client.moves(request).await.ok()?.into_inner().moves.iter().map(|one| decode_move(one).ok()).collect()
            }
        };
        self.query_gateways(|_, cluster| *cluster == self.cluster, question).await
    }

    /// Queries the gateways of these `clusters` for overloaded instances, each with its cluster. Gateways that count as
    /// down are skipped, because a failover is the usual reason to ask.
    pub async fn overloads(&self, clusters: &BTreeSet<&ClusterName>) -> Vec<(ClusterName, OverloadReport)> {
        let question = |mut client: TrafficClient<Channel>, cluster: ClusterName| async move {
            let answer = client.overloads(OverloadsRequest {}).await.ok()?.into_inner();
            let reports = overload::decode(&answer.overloads).ok()?;
            Some(reports.into_iter().map(|report| (cluster.clone(), report)).collect())
        };
        let peers = self.peers.borrow().clone();
        let is_down = |id| peers.get(&id).is_some_and(|peer| peer.reach == Reach::Down);
        self.query_gateways(|id, cluster| clusters.contains(cluster) && !is_down(id), question).await.entries
    }

    /// Starts or continues a tap at the other gateways of this cluster.
    pub async fn tap_siblings(&self, service: &ServiceName, tap: &Tap) -> PeerResponses<Watched> {
        let question = |mut client: TrafficClient<Channel>, _| {
            let request = WatchRequest { service: service.to_string(), tap: Some(tap.clone()) };
            async move { client.watch(request).await.ok().map(|answer| vec![answer.into_inner()]) }
        };
        self.query_gateways(|_, cluster| *cluster == self.cluster, question).await
    }

    /// Sets a temporary log filter at the other gateways of this cluster.
    pub async fn set_log_filter(
        &self,
        service: &ServiceName,
        filter: &LogFilter,
        lasts: Duration,
    ) -> PeerResponses<Logging> {
        let lasts = u64::try_from(lasts.as_millis()).unwrap_or(u64::MAX);
        let question = |mut client: TrafficClient<Channel>, _| {
            let request = LogRequest { service: service.to_string(), filter: filter.to_string(), lasts };
            async move { client.log(request).await.ok().map(|answer| vec![answer.into_inner()]) }
        };
        self.query_gateways(|_, cluster| *cluster == self.cluster, question).await
    }

    /// Requests a dry run from a sidecar that is attached to another gateway of this cluster.
    pub async fn dry_run(
        &self,
        gateway: &Label,
        workload: &WorkloadName,
        address: IpAddr,
        dry_run: DryRun,
    ) -> Option<DryRunResult> {
        let registry = self.handle.registry().borrow().clone();
        let is_meant = |node: &&NodeRecord| node.cluster == self.cluster && node.gateway == *gateway;
        let address_of = registry.members().map(|(_, node)| node).find(is_meant).map(PeerAddress::from)?;
        let mut client = TrafficClient::new(self.handle.dialer().channel(&address_of));
        let request =
            TryRequest { workload: workload.to_string(), address: address.to_string(), dry_run: Some(dry_run) };
        client.r#try(request).await.ok().map(Response::into_inner)
    }
}

/// Decodes calls that a gateway of `cluster` reported. Accepts only calls that the cluster's data planes made, or
/// received from clients without an identity.
fn read(History { calls, counts, failed, durations }: History, cluster: &str) -> Option<Observed> {
    let (edge, present) = decode_calls(&calls?).ok()?;
    let reporter = if edge.source.is_empty() { &edge.cluster } else { &edge.source_cluster };
    if **reporter != *cluster {
        return None;
    }
    let steps = counts.into_iter().zip(failed).take(STEPS).collect();
    let step_durations = durations.iter().take(STEPS).map(|step| decode_counts(&step.counts)).collect();
    Some(Observed { edge, present, steps, step_durations })
}

#[cfg(test)]
mod tests {
    use isthmus_model::rules::telemetry::CallCounts;

    use super::*;

    fn edge(source: &str, source_cluster: &str, cluster: &str) -> Edge {
        Edge {
            source: source.into(),
            source_cluster: source_cluster.into(),
            cluster: cluster.into(),
            ..Edge::default()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn peer_cluster_sees_only_calls_that_it_sends_or_receives() {
        let live = Live::default();
        let calls = ["own", "west", "east"].map(|cluster| edge("shop/web", "own", cluster));
        let calls = calls.map(|edge| (edge, CallCounts { count: 1, ..CallCounts::default() }));
        let operations = calls.clone().map(|(edge, counts)| (Edge { route: "shop/a#0".into(), ..edge }, counts));
        live.record_calls("a", Duration::from_secs(1), calls.into_iter().chain(operations));
        tokio::time::advance(Duration::from_secs(5)).await;
        for (asking, hears_all, expected) in [("own", true, 3), ("west", false, 1), ("north", false, 0)] {
            let visible = visible_calls(&live, hears_all, asking, &Lookback::Present).await;
            assert_eq!([visible.history.len(), visible.operations.len()], [expected; 2], "{asking}");
        }
    }

    #[test]
    fn a_cluster_reports_only_its_own_calls() {
        let taken = |source: &str, source_cluster: &str, cluster: &str| {
            let calls = encode_calls(&edge(source, source_cluster, cluster), &CallCounts::default());
            read(History { calls: Some(calls), ..History::default() }, "west").is_some()
        };
        assert!(taken("shop/web", "west", "east") && taken("", "", "west"));
        assert!(!taken("shop/web", "east", "west") && !taken("", "", "east") && !taken("", "west", "east"));
    }
}
