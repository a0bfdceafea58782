//! Authorizes a call to the application, and finds the application's address. The landing side checks each request
//! against the current view: first whether the caller may use the service at all, then the access policies of the
//! destination workload. At the [`ingress`], the policies of the Gateways apply. A [`DirectCall`] has no landing side,
//! so the caller's side authorizes it. An [`OpenCall`] is authorized again
//! when the rules change.

mod application_port;
mod direct;
mod direct_watch;
pub(super) mod ingress;
mod istio;
mod judged_request;
pub(super) mod opaque;
mod open_call;
mod tokens;

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

pub(super) use direct::{DirectCall, PermittedCall};
pub(crate) use direct_watch::abort_of_passthrough;
pub(super) use direct_watch::{DirectWatch, abort_of_upgrade};
use http::uri::PathAndQuery;
use http::{HeaderMap, Request, Response, StatusCode};
use isthmus_model::access::membership;
use isthmus_model::access::membership::{may_call, may_call_at};
use isthmus_model::name::ServiceName;
use isthmus_model::name::spiffe::{SpiffeId, WorkloadName};
use isthmus_model::rules::authorization;
use isthmus_model::rules::authorization::{AccessRequest, Caller, HttpRequest, Permitted, evaluate_policies};
use isthmus_model::rules::http::Scheme;
use isthmus_model::rules::server_tls::ServerTls;
use isthmus_model::service::affinity::group_score;
use isthmus_model::service::selection::Selection;
use isthmus_model::service::{AppProtocol, Endpoint};
use isthmus_model::view::{PolicyTarget, Service, View};
use judged_request::JudgedRequest;
pub(super) use open_call::{AccessChanges, OpenCall};
use smallvec::SmallVec;
pub(super) use tokens::check_tokens;

use super::changes::with_path_and_query;
use super::context::{Connection, ConnectionScope, Error, Exchange, InboundTarget, PeerSession, Workload};
use crate::http::fields::DeliveryStatus;
use crate::http::head::{HTTP_PORT, host_and_port};
use crate::http::{Body, RequestBody};
use crate::upstream::application::PoolSettings;
use crate::upstream::istio::IstioServer;

/// The addresses of an application. A sidecar has only one.
type ApplicationAddresses = SmallVec<SocketAddr, 1>;

/// The endpoints for an authorized call.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct LocalEndpoints {
    /// The application's addresses, best first. Never empty.
    pub(super) addresses: ApplicationAddresses,
    pub(super) protocol: AppProtocol,
    /// The TLS settings, if the application speaks TLS, as an application without a sidecar may.
    pub(super) tls: Option<Arc<ServerTls>>,
    pub(super) pooling: PoolSettings,
    /// The addresses that have a sidecar of Istio.
    pub(super) istio: BTreeMap<SocketAddr, IstioServer>,
    /// The service whose settings protect the instances from overload, if the port belongs to one.
    pub(super) service: Option<Arc<Service>>,
    /// The policies' remaining requirements: the normalized path, external checks and auditing.
    pub(super) permitted: Permitted,
}

/// The combined result of a request's external checks.
pub(super) enum ExtAuthzDecision {
    /// The request may pass. Its response gets these headers.
    Admitted(HeaderMap),
    /// The request is refused with this response.
    Refused(Box<Response<Body>>),
}

impl From<membership::MembershipDenial> for Error {
    fn from(denial: membership::MembershipDenial) -> Self {
        use membership::MembershipDenial::{NoSuchPort, NotExported, NotHere, NotMember};
        match denial {
            NotMember(_) | NotExported(_) => Self::denied(denial),
            // The caller's view is older or newer than this one: another upstream may accept the request.
            NoSuchPort(..) | NotHere(_) => {
                let error = Self::new(StatusCode::MISDIRECTED_REQUEST, denial.to_string());
                Self { delivery: DeliveryStatus::NotSent, ..error }
            }
        }
    }
}

impl From<authorization::AuthzDenial> for Error {
    fn from(denial: authorization::AuthzDenial) -> Self {
        match &denial {
            authorization::AuthzDenial::Path(_) => return Self::bad_request(denial),
            authorization::AuthzDenial::Denied(policy) => tracing::debug!(%policy, "a policy denies a request"),
            authorization::AuthzDenial::NotAllowed => {}
        }
        Self::denied(denial)
    }
}

/// Returns a function that finds the application's port for an inbound request; by default the called port.
pub(super) fn application_port<'a>(
    connection: &'a Connection,
    request: &Request<RequestBody>,
) -> impl Fn() -> u16 + use<'a> {
    let called = request.uri().port_u16().unwrap_or(HTTP_PORT);
    move || application_port_in(&connection.plane.view(), connection, called)
}

fn application_port_in(view: &View, connection: &Connection, called: u16) -> u16 {
    match &connection.scope {
        ConnectionScope::Session(session, InboundTarget::Workload(workload)) => {
            let mut own =
                view.services.get(&session.service).into_iter().flat_map(|one| one.endpoints_at(workload.address));
            own.find_map(|own| own.ports.get(&called)).copied().unwrap_or(called)
        }
        ConnectionScope::Application(target) => target.application.port(),
        _ => called,
    }
}

/// Authorizes a request of a session. It has to be for the service that the session was opened for.
pub(super) fn of_session(
    connection: &Connection,
    session: &PeerSession,
    site: InboundTarget,
    exchange: &Exchange,
) -> Result<LocalEndpoints, Error> {
    let called = exchange.request.uri().authority().map(http::uri::Authority::as_str).unwrap_or_default();
    let (host, port) = host_and_port(called, if exchange.is_connect { None } else { Some(HTTP_PORT) })?;
    if host != session.host {
        let reason = format!("this session is for {}: {host} is elsewhere", session.service);
        return Err(Error::new(StatusCode::MISDIRECTED_REQUEST, reason));
    }
    if !session.is_trusted() {
        let reason = "the certificate that opened this session is no longer valid here: open a new one";
        let error = Error::new(StatusCode::MISDIRECTED_REQUEST, reason);
        return Err(Error { delivery: DeliveryStatus::SessionOver, ..error });
    }
    let plane = &connection.plane;
    let view = plane.view();
    let random = plane.balancer().random();
    let own = plane.identity().id();
    let own = own.as_ref().and_then(SpiffeId::as_workload);
    let peer = session.peer.id();
    let service = &session.service;
    let selection = session.selection.as_ref();
    let caller = connection.identify_caller(&view, Some(exchange));
    let judged = JudgedRequest { exchange, scheme: Scheme::Http };
    // A tunnel's content is authorized as opaque bytes.
    let http = (!exchange.is_connect).then_some(&judged as &dyn HttpRequest);
    let call = AuthzCall { peer, caller, service, selection, port, http, own, random };
    let mut endpoints = match (call.authorize(&view, site), site) {
        (Err(error), InboundTarget::Workload(workload)) if !is_at(&view, service, workload.address) => {
            match connection.listener.drain.last_view(service) {
                Some(last) => call.authorize_late(&last, &view, workload)?,
                // A caller in another cluster needs a new session; one in this cluster picks another instance.
                None if peer.trust_domain.cluster != view.site.cluster => {
                    return Err(Error { delivery: DeliveryStatus::SessionOver, ..error });
                }
                None => return Err(error),
            }
        }
        (authorized, _) => authorized?,
    };
    if matches!(site, InboundTarget::Workload(workload) if is_remote_call_to_unready(&view, session, workload)) {
        return Err(Error::unavailable(format!("this instance of {service} is not ready")));
    }
    if peer.is_gateway() && !plane.vouches_to_istio(exchange.ingress.as_ref()) {
        endpoints.istio.clear();
    }
    opaque::check_connect(connection, std::slice::from_ref(service), &endpoints, exchange)?;
    if exchange.is_connect {
        opaque::check_bytes(connection, (service, port), &endpoints, exchange.is_tls)?;
        only_requests(&endpoints.permitted)?;
        plane.metrics().count_dry_run(&endpoints.permitted);
    }
    Ok(endpoints)
}

/// Whether a remote caller, whose view may be stale, has reached an unready instance of a service that closes
/// connections to unready instances. Local callers are exempt, because they may address the instance directly.
fn is_remote_call_to_unready(view: &View, session: &PeerSession, workload: Workload) -> bool {
    let is_out = |service: &Arc<Service>| {
        service.closes_connections() && !service.endpoints_at(workload.address).iter().any(|own| own.ready)
    };
    session.peer.id().trust_domain.cluster != view.site.cluster
        && !matches!(session.selection, Some(Selection::Instance(_)))
        && view.services.get(&session.service).is_some_and(is_out)
}

fn is_at(view: &View, service: &ServiceName, address: IpAddr) -> bool {
    let service = view.services.get(service);
    service.is_some_and(|service| service.endpoints.iter().any(|endpoint| endpoint.address == address))
}

/// Returns the instances of a service's `port` that have a sidecar of Istio.
fn istio_servers(service: &Service, port: u16) -> BTreeMap<SocketAddr, IstioServer> {
    let server = |endpoint: &Endpoint| {
        let server = IstioServer::for_endpoint(service, port, endpoint)?;
        Some((SocketAddr::new(endpoint.address, *endpoint.ports.get(&port)?), server))
    };
    service.endpoints.iter().filter_map(server).collect()
}

/// A peer's call to authorize.
struct AuthzCall<'a> {
    peer: &'a SpiffeId,
    caller: Caller<'a>,
    service: &'a ServiceName,
    /// The instances that the session's SNI selects; `None` for all.
    selection: Option<&'a Selection>,
    port: u16,
    /// The request's HTTP attributes; `None` for opaque bytes.
    http: Option<&'a dyn HttpRequest>,
    /// The own workload.
    own: Option<&'a WorkloadName>,
    /// A random number that spreads a gateway's requests over instances.
    random: u64,
}

impl AuthzCall<'_> {
    fn authorize(&self, view: &View, site: InboundTarget) -> Result<LocalEndpoints, Error> {
        let Self { peer, service, port, .. } = *self;
        let called = view.services.get(service);
        let known = called.and_then(|service| service.port(port));
        // On a non-HTTP port a request is opaque bytes: its HTTP attributes must not admit it.
        let is_tcp = known.is_some_and(|known| known.protocol == AppProtocol::Tcp);
        let call = &Self { http: self.http.filter(|_| !is_tcp), ..*self };
        let (addresses, permitted) = match site {
            InboundTarget::Workload(workload) => {
                let found = may_call_at(view, peer, service, port, workload.address)?;
                let permitted = call.evaluate_policies(view, call.own, workload.address, found.port())?;
                (SmallVec::from([SocketAddr::new(workload.application, found.port())]), permitted)
            }
            InboundTarget::Gateway => call.permitted_instances(view)?,
        };
        let known = known.ok_or_else(|| membership::MembershipDenial::NoSuchPort(service.clone(), port))?;
        let at_gateway = called.filter(|_| site == InboundTarget::Gateway);
        let tls = at_gateway.and_then(|service| service.traffic_policy(port).tls.clone());
        let pooling = called.map(|service| PoolSettings::from_policy(service.traffic_policy(port))).unwrap_or_default();
        let istio = at_gateway.map(|service| istio_servers(service, port)).unwrap_or_default();
        Ok(LocalEndpoints {
            addresses,
            protocol: known.protocol,
            tls,
            pooling,
            istio,
            service: called.cloned(),
            permitted,
        })
    }

    /// Authorizes a call of a service that the workload has just left: by `last`, the last view that had it there, and
    /// by the current policies too.
    fn authorize_late(&self, last: &View, view: &View, workload: Workload) -> Result<LocalEndpoints, Error> {
        if last.plugins.keys().any(|name| !view.plugins.contains_key(name)) {
            // A plug-in that was removed since may have protected the service.
            return Err(membership::MembershipDenial::NotHere(self.service.clone()).into());
        }
        let found = self.authorize(last, InboundTarget::Workload(workload))?;
        let now = self.evaluate_policies(view, self.own, workload.address, found.addresses[0].port())?;
        Ok(LocalEndpoints { permitted: found.permitted.merge(now), ..found })
    }

    /// Evaluates the access policies of the workload at `address`, whose application listens on `app_port`.
    fn evaluate_policies(
        &self,
        view: &View,
        workload: Option<&WorkloadName>,
        address: IpAddr,
        app_port: u16,
    ) -> Result<Permitted, authorization::AuthzDenial> {
        let request = AccessRequest {
            caller: self.caller,
            destination: Some(address),
            server_name: None,
            services: std::slice::from_ref(self.service),
            port: app_port,
            http: self.http,
        };
        evaluate_policies(view.access_rules_for(PolicyTarget::Workload(workload, address), app_port), &request)
    }

    /// Returns the instances without a sidecar that the caller may use. Policies may apply to only some of them: if one
    /// normalizes the path, all instances get the normalized path.
    fn permitted_instances(&self, view: &View) -> Result<(ApplicationAddresses, Permitted), Error> {
        let Self { peer, service, port, random, .. } = *self;
        let found = may_call(view, peer, service)?;
        // Widen the selection, because the gateway may have terminated the session when the selected sidecar was not
        // ready.
        let selected = self.selection.map(|selection| found.for_selection(&view.site.cluster, &selection.widened()));
        let endpoints = selected.as_ref().map_or(&found.endpoints, |selected| &selected.endpoints);
        // Filter by per-port health, which the caller does not know. A quick refusal lets the caller try another
        // cluster.
        let bare = endpoints.iter().filter(|endpoint| endpoint.sidecar_port.is_none() && endpoint.is_healthy_on(port));
        let mut addresses = ApplicationAddresses::new();
        let mut permitted = None::<Permitted>;
        let mut denied = None;
        for endpoint in bare {
            let Some(app_port) = endpoint.ports.get(&port) else { continue };
            match self.evaluate_policies(view, Some(&endpoint.workload), endpoint.address, *app_port) {
                Ok(may) => {
                    addresses.push(SocketAddr::new(endpoint.address, *app_port));
                    permitted = Some(match permitted {
                        Some(before) => before.merge(may),
                        None => may,
                    });
                }
                Err(denial) => denied = Some(denial),
            }
        }
        let (Some(permitted), count @ 1..) = (permitted, addresses.len() as u64) else {
            let error = Error::unavailable(format!("{service} has no ready instance for port {port} here"));
            let mut ready = endpoints.iter().filter(|endpoint| endpoint.has_healthy_port()).peekable();
            let has_only_sidecars = ready.peek().is_some() && ready.all(|endpoint| endpoint.sidecar_port.is_some());
            // Ask for a new session, unless this one selects instances without a sidecar: the new session would
            // terminate at this gateway again.
            let is_outdated = has_only_sidecars && !matches!(self.selection, Some(Selection::Plain { .. }));
            return Err(match denied {
                Some(denial) => denial.into(),
                None if is_outdated => Error { delivery: DeliveryStatus::SessionOver, ..error },
                None => error,
            });
        };
        match self.selection.and_then(Selection::clients) {
            Some(clients) => addresses.sort_by_key(|address| Reverse(group_score(clients, *address))),
            None => addresses.rotate_left(usize::try_from(random % count).unwrap_or(0)),
        }
        Ok((addresses, permitted))
    }
}

/// Gives a request the path that the policies have `permitted`, and keeps its query.
pub(super) fn normalize_path(permitted: Permitted, request: &mut Request<RequestBody>) -> Result<(), Error> {
    let Some(path) = permitted.into_path() else { return Ok(()) };
    let path = match request.uri().query() {
        Some(query) => PathAndQuery::try_from(format!("{path}?{query}")),
        None => PathAndQuery::try_from(path),
    };
    let path = path.map_err(Error::bad_request)?;
    *request.uri_mut() = with_path_and_query(path, request.uri().clone()).map_err(Error::bad_request)?;
    Ok(())
}

/// Refuses opaque bytes if an external authorization check applies, since those decide only about requests.
fn only_requests(permitted: &Permitted) -> Result<(), Error> {
    if permitted.checks().is_empty() {
        return Ok(());
    }
    Err(Error::denied("the destination's CUSTOM authorization policy needs HTTP, but this connection is not HTTP"))
}
