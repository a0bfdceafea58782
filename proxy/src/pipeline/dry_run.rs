//! Dry runs: tests whether a call would work, without sending the application a request. The landing side answers after
//! applying its policies and connecting to the application by TCP. A diagnosis must have no side effects.
//!
//! Between data planes, a dry run uses a host that names no service. Sidecars of earlier versions therefore refuse it
//! before it reaches their application.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::header::HOST;
use http::uri::{PathAndQuery, Uri};
use http::{HeaderValue, Method, Request, Response, StatusCode};
use isthmus_model::decision::plan::UpstreamKey;
use isthmus_model::name::ServiceName;
use isthmus_model::rules::http::{Action, Matched};
use isthmus_model::service::selection::Selection;
use isthmus_model::view::{Extent, Service};
use isthmus_wire::observe::{Cause, DryRun, DryRunResult, KnownDestination, KnownService};
use tokio::net::lookup_host;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use super::authorize::LocalEndpoints;
use super::context::{DENIED, DRY_RUN_HOST, Error, IsDryRun, OtherEnd, Scope, ServiceDestination};
use super::forward::OwnRequest;
use super::resolve::{Destination, destination_from_lookup, destination_of_host};
use super::route::{CalledPort, MatchedHead, RouteMatch};
use super::{filter, route};
use crate::agent::DryRunRequest;
use crate::data_plane::DataPlane;
use crate::http::head::absolute;
use crate::http::replay::Replay;
use crate::http::{Body, Received, reply};
use crate::upstream::application::CONNECT_WITHIN;

/// The maximum number of services listed in a result.
const KNOWN_MAX: usize = 1_000;
/// The timeout of a dry run.
const ANSWER_WITHIN: Duration = Duration::from_secs(5);
/// The timeout of a DNS lookup. Some resolvers retry an unresponsive server for longer than a diagnosis may take.
const RESOLVE_WITHIN: Duration = Duration::from_secs(2);
/// The status for a call that depends on external authorization. A dry run does not ask that service.
const DEPENDS: StatusCode = StatusCode::ACCEPTED;

impl DataPlane {
    /// Performs the requested dry runs in sequence, until the sender of requests is dropped. `needs_names`: whether the
    /// workload calls services by addresses that its resolver finds, and not through a proxy.
    pub async fn answer_dry_runs(&self, mut requests: watch::Receiver<DryRunRequest>, needs_names: bool) {
        while requests.changed().await.is_ok() {
            let request = requests.borrow_and_update().clone();
            if let Some((dry_run, answers)) = request {
                let resolves = needs_names && !dry_run.is_local && !dry_run.wants_view;
                let resolving =
                    async { if resolves { resolver_failure(&dry_run.service).await } else { String::new() } };
                let (dry_run_result, unresolved) = tokio::join!(Box::pin(self.dry_run(&dry_run)), resolving);
                // The control stream that asked for the dry run may have ended.
                let _ = answers.try_send(DryRunResult { unresolved, ..dry_run_result });
            }
        }
    }

    /// Lists the services in this data plane's view, with the readiness and ejections of their destinations.
    fn known_services(&self) -> Vec<KnownService> {
        let (view, ejected) = (self.view(), self.balancer().ejections(Instant::now()));
        let ejected_for = |service: &Service, is_meant: &dyn Fn(&UpstreamKey) -> bool| {
            let ejected = ejected.iter().filter(|(name, key, _)| *name == service.name && is_meant(key));
            ejected.map(|(.., left)| u64::try_from(left.as_millis()).unwrap_or(u64::MAX)).max().unwrap_or_default()
        };
        let known = |service: &Arc<Service>| {
            let near = service.endpoints.iter().map(|endpoint| KnownDestination {
                name: endpoint.address.to_string(),
                ready: endpoint.answers_any().into(),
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
        view.services.values().take(KNOWN_MAX).map(known).collect()
    }

    async fn dry_run(&self, dry_run: &DryRun) -> DryRunResult {
        if dry_run.wants_view {
            return DryRunResult { number: dry_run.number, known: self.known_services(), ..DryRunResult::default() };
        }
        let (began, mut other) = (Instant::now(), OtherEnd::default());
        let mut dry_run_result = DryRunResult { number: dry_run.number, ..DryRunResult::default() };
        match self.send_dry_run(dry_run, &mut dry_run_result, &mut other).await {
            Ok(status) => dry_run_result.status = u32::from(status.as_u16()),
            Err(error) => {
                dry_run_result.set_cause(match error.flag {
                    // Earlier versions refuse a dry run because its host is not the session's service.
                    _ if error.reason.contains(DRY_RUN_HOST) => Cause::Unsupported,
                    DENIED => Cause::Policy,
                    "NR" | "NC" => Cause::Route,
                    "UH" => Cause::Instance,
                    _ => other.failed_at,
                });
                (dry_run_result.status, dry_run_result.reason) =
                    (u32::from(error.status.as_u16()), error.reason.into_owned());
            }
        }
        dry_run_result.cluster = other.cluster.map(|cluster| cluster.to_string()).unwrap_or_default();
        dry_run_result.upstream = other.upstream.map(|upstream| upstream.to_string()).unwrap_or_default();
        dry_run_result.took = u64::try_from(began.elapsed().as_millis()).unwrap_or(u64::MAX);
        dry_run_result
    }

    /// Sends a dry run and returns its status. Records the route's backend in `dry_run_result`.
    async fn send_dry_run(
        &self,
        dry_run: &DryRun,
        dry_run_result: &mut DryRunResult,
        other: &mut OtherEnd,
    ) -> Result<StatusCode, Error> {
        let name: ServiceName = dry_run.service.parse().map_err(Error::bad_request)?;
        let port = u16::try_from(dry_run.port).map_err(Error::bad_request)?;
        let mut head = build_request(&name, port, dry_run)?;
        let found = match dry_run.host.as_str() {
            "" => destination_from_lookup(self, self.find_service(&name, port).await, &|| name.host(), port)?,
            host => destination_of_host(self, self.find_host(host, port).await, host, port)?,
        };
        // A cluster-local name reaches only local instances.
        let is_local = dry_run.is_local || (dry_run.host.is_empty() && !found.service.federated);
        let found = if is_local { found.for_extent(Extent::Cluster) } else { found };
        let Some((destination, depends)) = self.follow_route(&found, &mut head).await? else {
            return Ok(StatusCode::OK);
        };
        dry_run_result.backend = format!("{}:{}", destination.service.name, destination.port.port);
        let deadline = Instant::now() + ANSWER_WITHIN;
        let body = Replay::Whole(Bytes::new(), None);
        let request = OwnRequest { head, body, is_http2: false, client: None, ingress: None, deadline };
        let status = request.send_to(self, &destination, other).await?.status();
        Ok(if depends && !dry_run.is_sent { DEPENDS } else { status })
    }

    /// Applies the route to a request. Returns its destination, and whether external authorization applies. `None` if a
    /// rule responds itself.
    async fn follow_route(
        &self,
        called: &ServiceDestination,
        head: &mut Request<Received>,
    ) -> Result<Option<(ServiceDestination, bool)>, Error> {
        let (routes, port) = (&called.service.routes, called.port.port);
        if routes.for_connections(port, called.port.protocol).is_some() {
            return Ok(Some((route::of_connection(self, called, None).await?, false)));
        }
        let Some(routes) = routes.for_port(port) else {
            return Ok(Some((called.clone().kept_within(called.extent), false)));
        };
        let (rule, target) = {
            let matched_head = MatchedHead::new(head, [port; 2], routes.compare_paths())?;
            let Matched { rule, path } = routes.match_request(&matched_head).ok_or_else(route::no_match)?;
            (rule, filter::rewritten_target(&RouteMatch { rule, matched: path, head: &matched_head })?)
        };
        let Action::Forward(backends) = &rule.action else { return Ok(None) };
        let called_port = CalledPort { extent: called.extent, port };
        // Requests are split between the backends, so all must exist.
        for backend in backends.iter().filter(|backend| backend.weight > 0) {
            Box::pin(route::for_requests(self, backend, called_port)).await?;
        }
        let backend = route::resolve_rule(self, rule, called_port, Some(&Destination::Service(called.clone()))).await?;
        if let Some(target) = target {
            *head.uri_mut() = target;
        }
        filter::modify_request(None, rule, backend.1, head);
        Ok(Some((backend.0, rule.authorizer.is_some() || !rule.processors.is_empty())))
    }
}

/// Returns why the system's resolver does not find a service's name, or an empty string if it does.
async fn resolver_failure(service: &str) -> String {
    let Ok(service) = service.parse::<ServiceName>() else { return String::new() };
    match timeout(RESOLVE_WITHIN, lookup_host((service.host(), 0))).await {
        Ok(Ok(_)) => String::new(),
        Ok(Err(error)) => error.to_string(),
        Err(_) => format!("its resolver does not answer within {RESOLVE_WITHIN:?}"),
    }
}

fn build_request(service: &ServiceName, port: u16, dry_run: &DryRun) -> Result<Request<Received>, Error> {
    let mut head = Request::new(Received::ended());
    *head.method_mut() = Method::from_bytes(dry_run.method.as_bytes()).map_err(Error::bad_request)?;
    *head.uri_mut() = Uri::from(PathAndQuery::try_from(dry_run.path.as_str()).map_err(Error::bad_request)?);
    let host = HeaderValue::try_from(format!("{}:{port}", service.host())).map_err(Error::bad_request)?;
    head.headers_mut().insert(HOST, host);
    if !dry_run.is_sent {
        head.extensions_mut().insert(IsDryRun);
    }
    Ok(head)
}

/// Whether an incoming request is a dry run. If so, restores the service's authority.
pub(super) fn detect_dry_run(scope: &Scope, request: &mut Request<Received>) -> Result<bool, Error> {
    let (Scope::Session(session, _), Some(authority)) = (scope, request.uri().authority()) else { return Ok(false) };
    // A prefix check, because this runs for every request and parsing the authority costs more.
    if !authority.as_str().starts_with(DRY_RUN_HOST) {
        return Ok(false);
    }
    let port = authority.port_u16().unwrap_or_default();
    let service = format!("{}:{port}", session.service.host()).parse().map_err(Error::bad_request)?;
    *request.uri_mut() = absolute(service, std::mem::take(request.uri_mut())).map_err(Error::bad_request)?;
    Ok(true)
}

/// Answers an authorized dry run, with success if the application accepts a connection.
pub(super) async fn answer_dry_run(plane: &DataPlane, endpoints: &LocalEndpoints) -> Result<Response<Body>, Error> {
    let connecting = async {
        let mut last = Error::unavailable("no instance takes a connection");
        for address in &endpoints.addresses {
            match plane.applications().try_connect(*address).await {
                Ok(()) if endpoints.permitted.checks().is_empty() => return Ok(reply::empty(StatusCode::OK)),
                Ok(()) => return Ok(reply::empty(DEPENDS)),
                Err(error) => last = Error::unavailable(error.to_string()),
            }
        }
        Err(last)
    };
    let silent = |_| Err(Error::unavailable("the application does not take the connection"));
    timeout(CONNECT_WITHIN, connecting).await.unwrap_or_else(silent)
}
