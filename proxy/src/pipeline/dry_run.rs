//! Dry runs: tests whether a call would work, without sending the application a request. The landing side answers after
//! applying its policies and connecting to the application by TCP. A diagnosis must have no side effects.
//!
//! Between data planes, a dry run uses a host that names no service.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use http::header::HOST;
use http::request::Parts;
use http::uri::{PathAndQuery, Uri};
use http::{HeaderValue, Method, Request, Response, StatusCode};
use isthmus_decision::plan::{UpstreamKey, cluster_shares};
use isthmus_model::name::{ClusterName, ServiceName};
use isthmus_model::rules::http::{MatchedRule, RouteAction, RouteBackend, RouteRule, WEIGHT_MAX};
use isthmus_model::service::AppProtocol;
use isthmus_model::service::selection::Selection;
use isthmus_model::view::{Extent, Service};
use isthmus_wire::observe::{Cause, DryRun, DryRunResult, KnownDestination, KnownService};
use tokio::net::lookup_host;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use super::authorize::LocalEndpoints;
use super::context::{
    ConnectionScope, EXTERNAL_CHECK_STATUS, Error, IsDryRun, OutboundPolicy, RequestPeer, ServiceDestination,
};
use super::forward::OwnRequest;
use super::resolve::{destination_from_lookup, destination_of_host};
use super::route::{CalledPort, MatchedHead, RouteMatch};
use super::{filter, route};
use crate::agent::DryRunRequest;
use crate::data_plane::DataPlane;
use crate::http::head::absolute;
use crate::http::replay::Replay;
use crate::http::{Body, RequestBody, reply};
use crate::observe::examples::ExampleCall;
use crate::observe::flow::DENIED;
use crate::upstream::application::CONNECT_WITHIN;

/// The maximum number of services listed in a result.
const LISTED_SERVICES_MAX: usize = 1_000;
/// The timeout of a dry run.
const DRY_RUN_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout for attempts that only check whether a policy denies the call. It is short, to leave time for the
/// remaining backends.
const DENIAL_CHECK_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout of a DNS lookup. Some resolvers retry an unresponsive server for longer than a diagnosis may take.
const DNS_TIMEOUT: Duration = Duration::from_secs(2);

/// The most clusters that one dry run tries for a backend.
const CLUSTERS_MAX: usize = 8;

/// A backend, and the request that a route sends it.
struct DryRunTarget {
    destination: ServiceDestination,
    head: Parts,
    /// Whether external authorization applies.
    has_external_check: bool,
}

/// The result of one dry-run attempt, and the upstream that it came from.
type DryRunResponse = (Result<StatusCode, Error>, RequestPeer);

impl DataPlane {
    /// Performs the requested dry runs in sequence, until the sender of `requests` is dropped. `uses_dns` says whether
    /// the workload resolves service names itself, rather than calling through a proxy.
    pub async fn answer_dry_runs(
        &self,
        mut requests: watch::Receiver<DryRunRequest>,
        uses_dns: bool,
        policy: OutboundPolicy,
    ) {
        while requests.changed().await.is_ok() {
            let request = requests.borrow_and_update().clone();
            if let Some((dry_run, answers)) = request {
                let resolves = uses_dns && !dry_run.is_local && !dry_run.wants_view;
                let resolving =
                    async { if resolves { resolver_failure(&dry_run.service).await } else { String::new() } };
                let (dry_run_result, unresolved) = tokio::join!(Box::pin(self.dry_run(&dry_run, policy)), resolving);
                // The control stream that asked for the dry run may have ended.
                let _ = answers.try_send(DryRunResult { unresolved, ..dry_run_result });
            }
        }
    }

    /// Lists the services in this data plane's view, with the readiness and ejections of their destinations.
    fn known_services(&self) -> Vec<KnownService> {
        let view = self.view();
        let ejected = self.balancer().ejections();
        let ejected_for = |service: &Service, is_meant: &dyn Fn(&UpstreamKey) -> bool| {
            let ejected = ejected.iter().filter(|(name, key, _)| *name == service.name && is_meant(key));
            ejected.map(|(.., left)| u64::try_from(left.as_millis()).unwrap_or(u64::MAX)).max().unwrap_or_default()
        };
        let known = |service: &Arc<Service>| {
            let near = service.endpoints.iter().map(|endpoint| KnownDestination {
                name: endpoint.address.to_string(),
                ready: endpoint.has_healthy_port().into(),
                total: 1,
                ejected_for: ejected_for(
                    service,
                    &|key| matches!(key, UpstreamKey::Local(address) if address.ip() == endpoint.address),
                ),
            });
            let far = service.remotes.iter().map(|remote| KnownDestination {
                name: remote.cluster.name.to_string(),
                ready: remote.capacity.ready,
                total: remote.capacity.total,
                ejected_for: ejected_for(
                    service,
                    &|key| matches!(key, UpstreamKey::Remote(cluster, _, Selection::ALL) if *cluster == remote.cluster.name),
                ),
            });
            KnownService { name: service.name.to_string(), destinations: near.chain(far).collect() }
        };
        view.services.values().take(LISTED_SERVICES_MAX).map(known).collect()
    }

    /// Lists examples of the calls of the last hour.
    #[must_use]
    pub fn example_calls(&self) -> Vec<ExampleCall> {
        self.observer().examples.list(Instant::now())
    }

    /// Performs a dry run, or lists the example calls or known services if `dry_run` asks for them.
    pub async fn dry_run(&self, dry_run: &DryRun, policy: OutboundPolicy) -> DryRunResult {
        let mut dry_run_result =
            DryRunResult { number: dry_run.number, knows_failover: true, ..DryRunResult::default() };
        if dry_run.wants_calls {
            let calls = self.example_calls().into_iter().map(|example| example.call).collect();
            return DryRunResult { calls, ..dry_run_result };
        }
        if dry_run.wants_view {
            return DryRunResult { known: self.known_services(), ..dry_run_result };
        }
        let began = Instant::now();
        let mut other = RequestPeer::default();

        match self.send_dry_run(dry_run, policy, &mut dry_run_result, &mut other).await {
            Ok(status) => dry_run_result.status = u32::from(status.as_u16()),
            Err(error) => {
                dry_run_result.set_cause(match error.flag {
                    DENIED => Cause::Policy,
                    "NR" | "NC" => Cause::Route,
                    "UH" => Cause::Instance,
                    // No attempt failed, so the request was refused either before the first attempt or by the instance
                    // itself.
                    _ if other.failed_step == Cause::None => {
                        if other.attempts == 0 {
                            Cause::Route
                        } else {
                            Cause::Instance
                        }
                    }
                    _ => other.failed_step,
                });
                dry_run_result.status = u32::from(error.status.as_u16());
                dry_run_result.reason = error.reason.into_owned();
            }
        }
        dry_run_result.cluster = other.cluster.map(|cluster| cluster.to_string()).unwrap_or_default();
        dry_run_result.upstream = other.upstream.map(|upstream| upstream.to_string()).unwrap_or_default();
        dry_run_result.took = u64::try_from(began.elapsed().as_millis()).unwrap_or(u64::MAX);
        dry_run_result
    }

    /// Sends a dry run to each backend of the matching route, and returns the first error or the last status. Records
    /// the backend that produced this result in `dry_run_result`.
    async fn send_dry_run(
        &self,
        dry_run: &DryRun,
        policy: OutboundPolicy,
        dry_run_result: &mut DryRunResult,
        other: &mut RequestPeer,
    ) -> Result<StatusCode, Error> {
        let mut status = StatusCode::OK;
        let began = Instant::now();
        let own = self.view().site.cluster.clone();
        let lost = dry_run.lost_cluster.parse::<ClusterName>().ok();
        for DryRunTarget { destination, head, has_external_check } in self.resolve_targets(dry_run, policy).await? {
            let mut service = destination.service.clone();
            let port = destination.port.port;
            dry_run_result.backend = format!("{}:{port}", service.name);
            let lost = lost.as_ref().filter(|_| destination.external.is_none());
            let stays = destination.external.is_some()
                || (destination.extent == Extent::Cluster && !service.with_alternatives().spans_clusters());
            if let Some(lost) = lost {
                service = Arc::new(service.without_cluster(lost, &own));
            }
            let serving = cluster_shares(&service, port, &own);
            dry_run_result.serving_clusters.extend(serving.keys().filter(|_| !stays).map(ToString::to_string));
            let parts = serving.keys().take(CLUSTERS_MAX).map(|cluster| ServiceDestination {
                service: Arc::new(service.only_in_cluster(cluster, &own)),
                is_pinned: true,
                ..destination.clone()
            });
            let mut destinations: Vec<_> = parts.collect();
            let is_failover = lost.is_some();
            if !is_failover {
                // Try the normally balanced call first. A real call fails over from an unreachable cluster but not
                // after a denial, so each cluster is also checked for denials.
                destinations.retain(|_| serving.len() > 1 && !dry_run.is_sent);
                destinations.insert(0, destination);
            }
            let attempts = join_all(destinations.iter().map(|one| {
                let deadline =
                    began + if one.is_pinned && !is_failover { DENIAL_CHECK_TIMEOUT } else { DRY_RUN_TIMEOUT };
                self.attempt_dry_run(dry_run, &head, one, deadline)
            }))
            .await;
            let is_decisive =
                |(answer, _): &DryRunResponse| answer.as_ref().is_err_and(|error| is_failover || error.flag == DENIED);
            let decisive = attempts.iter().position(is_decisive).unwrap_or(0);
            let nowhere =
                || (Err(Error::no_instance("no other cluster would take the call".to_owned())), RequestPeer::default());
            let (answer, end) = attempts.into_iter().nth(decisive).unwrap_or_else(nowhere);
            *other = end;
            status = answer
                .map(|status| if has_external_check && !dry_run.is_sent { EXTERNAL_CHECK_STATUS } else { status })?;
        }
        Ok(status)
    }

    async fn attempt_dry_run(
        &self,
        dry_run: &DryRun,
        head: &Parts,
        destination: &ServiceDestination,
        deadline: Instant,
    ) -> DryRunResponse {
        let request = OwnRequest {
            head: Request::from_parts(head.clone(), RequestBody::empty()),
            body: Replay::Whole(Bytes::new(), None),
            is_http2: false,
            client: dry_run.client.parse().ok(),
            ingress: dry_run.ingress.as_ref().and_then(|objects| objects.parse().ok()),
            deadline,
        };
        let mut other = RequestPeer::default();
        (request.send_to(self, destination, &mut other).await.map(|response| response.status()), other)
    }

    /// Resolves the called name, and returns the backends that its route selects. Empty if the route responds directly.
    async fn resolve_targets(&self, dry_run: &DryRun, policy: OutboundPolicy) -> Result<Vec<DryRunTarget>, Error> {
        let name: ServiceName = dry_run.service.parse().map_err(Error::bad_request)?;
        let port = u16::try_from(dry_run.port).map_err(Error::bad_request)?;
        let request = || build_request(&name, port, dry_run);
        let only = |destination| {
            Ok(vec![DryRunTarget { destination, head: request()?.into_parts().0, has_external_check: false }])
        };
        if dry_run.ingress.is_some() {
            let backend =
                RouteBackend { subset: dry_run.subset.parse().ok(), ..RouteBackend::new(name.clone(), port, 1) };
            return only(route::for_requests(self, &backend, CalledPort { extent: Extent::Clusterset, port }).await?);
        }
        let found = match dry_run.host.as_str() {
            "" => destination_from_lookup(self, self.find_service(&name, port).await, &|| name.host(), port)?,
            host => destination_of_host(self, self.find_host(host, port).await, host, port)?,
        };
        policy.check_service(self, &name, found.port.port)?;
        let called = match dry_run.is_local || (dry_run.host.is_empty() && !found.service.federated) {
            true => found.for_extent(Extent::Cluster),
            false => found,
        };
        let routes = &called.service.routes;
        let port = called.port.port;
        if routes.for_connections(port, called.port.protocol).is_some() {
            return only(route::of_connection(self, &called, None).await?);
        }
        let Some(routes) = routes.for_port(port).filter(|_| called.port.protocol != AppProtocol::Tcp) else {
            return only(called);
        };
        let (rule, target) = {
            let request = request()?;
            let head = MatchedHead::new(&request, [port; 2], routes.has_path_match())?;
            let MatchedRule { rule, path } = routes.match_request(&head).ok_or_else(route::no_match)?;
            (rule, filter::rewritten_target(&RouteMatch { rule, matched: path, head: &head })?)
        };
        let mut targets = Vec::new();
        for backend in self.backends_to_check(rule, dry_run.is_sent)? {
            let destination =
                Box::pin(route::for_requests(self, backend, CalledPort { extent: called.extent, port })).await?;
            let mut request = request()?;
            if let Some(target) = &target {
                *request.uri_mut() = target.clone();
            }
            filter::modify_request(None, rule, backend.headers.as_deref(), &mut request);
            let depends = rule.authorizer.is_some() || !rule.processors.is_empty();
            targets.push(DryRunTarget { destination, head: request.into_parts().0, has_external_check: depends });
        }
        Ok(targets)
    }

    /// Returns the rule's backends with a non-zero weight, or picks one backend if the request is really sent
    /// (`is_sent`).
    fn backends_to_check<'a>(&self, rule: &'a RouteRule, is_sent: bool) -> Result<Vec<&'a RouteBackend>, Error> {
        let refused =
            |how, status| Err(Error::new(StatusCode::INTERNAL_SERVER_ERROR, format!("the rule {how} status {status}")));
        match (&rule.action, rule.fault.as_ref().and_then(|fault| fault.abort)) {
            (RouteAction::Respond(response), _) if response.status >= 400 => refused("answers with", response.status),
            (RouteAction::Respond(_) | RouteAction::Redirect(_), _) => Ok(Vec::new()),
            (RouteAction::Forward(_), Some((status, WEIGHT_MAX))) => refused("injects a fault with", status),
            (RouteAction::Forward(all), _) => {
                let picked = route::pick_backend(self, rule)?;
                Ok(if is_sent { vec![picked] } else { all.iter().filter(|backend| backend.weight > 0).collect() })
            }
        }
    }
}

/// Returns why the system's resolver does not find a service's name, or an empty string if it does.
async fn resolver_failure(service: &str) -> String {
    let Ok(service) = service.parse::<ServiceName>() else { return String::new() };
    match timeout(DNS_TIMEOUT, lookup_host((service.host(), 0))).await {
        Ok(Ok(_)) => String::new(),
        Ok(Err(error)) => error.to_string(),
        Err(_) => format!("the system's DNS resolver did not answer within {DNS_TIMEOUT:?}"),
    }
}

fn build_request(service: &ServiceName, port: u16, dry_run: &DryRun) -> Result<Request<RequestBody>, Error> {
    let mut head = Request::new(RequestBody::empty());
    *head.method_mut() = Method::from_bytes(dry_run.method.as_bytes()).map_err(Error::bad_request)?;
    *head.uri_mut() = Uri::from(PathAndQuery::try_from(dry_run.path.as_str()).map_err(Error::bad_request)?);
    let host = HeaderValue::try_from(format!("{}:{port}", service.host())).map_err(Error::bad_request)?;
    head.headers_mut().insert(HOST, host);
    if !dry_run.is_sent {
        head.extensions_mut().insert(IsDryRun);
    }
    Ok(head)
}

/// Gives an incoming dry run the authority of its service.
pub(super) fn restore_authority(scope: &ConnectionScope, request: &mut Request<RequestBody>) -> Result<(), Error> {
    let ConnectionScope::Session(session, _) = scope else { return Ok(()) };
    let port = request.uri().port_u16().unwrap_or_default();
    let service = format!("{}:{port}", session.service.host()).parse().map_err(Error::bad_request)?;
    *request.uri_mut() = absolute(service, std::mem::take(request.uri_mut())).map_err(Error::bad_request)?;
    Ok(())
}

/// Answers an authorized dry run, with success if the application accepts a connection.
pub(super) async fn answer_dry_run(plane: &DataPlane, endpoints: &LocalEndpoints) -> Result<Response<Body>, Error> {
    let connecting = async {
        let mut last = Error::unavailable("no instance of the service accepts a connection");
        for address in &endpoints.addresses {
            match plane.application_pool().try_connect(*address).await {
                Ok(()) if endpoints.permitted.checks().is_empty() => return Ok(reply::empty(StatusCode::OK)),
                Ok(()) => return Ok(reply::empty(EXTERNAL_CHECK_STATUS)),
                Err(error) => last = Error::unavailable(error.to_string()),
            }
        }
        Err(last)
    };
    let silent = |_| Err(Error::unavailable("the application does not take the connection"));
    timeout(CONNECT_WITHIN, connecting).await.unwrap_or_else(silent)
}
