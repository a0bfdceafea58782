//! Matches a request to a rule, and chooses its backend. The rules are in the model; this module adapts requests to
//! them.

use std::borrow::Cow;
use std::collections::HashMap;
use std::sync::{Arc, OnceLock};

use http::{HeaderValue, Request, StatusCode};
use isthmus_model::name::ServiceName;
use isthmus_model::rules;
use isthmus_model::rules::authentication::VerifiedJwt;
use isthmus_model::rules::external::Permission;
use isthmus_model::rules::http::{
    BackendHeaders, CALLED_PORT, CLAIMS, HostPattern, PathMatch, RouteAction, RouteBackend, RouteRule, Scheme,
};
use isthmus_model::rules::path::RequestPath;
use isthmus_model::rules::text::TextMatch;
use isthmus_model::service::AppProtocol;
use isthmus_model::view::Extent;
use isthmus_model::view::Lookup;

use super::context::{Error, ServiceDestination};
use super::external::ExternalCall;
use super::resolve::{RequestDestination, destination_from_lookup};
use crate::data_plane::DataPlane;
use crate::http::RequestBody;
use crate::http::head::Authority;
use crate::http::upgrade::original_method;

/// A rule that matches a request.
#[derive(Clone, Copy)]
pub(super) struct RouteMatch<'r, 'h> {
    pub(super) rule: &'r RouteRule,
    /// The path condition that matched.
    pub(super) matched: &'r PathMatch,
    pub(super) head: &'h MatchedHead<'h>,
}

/// A request's head, prepared for matching against rules.
pub(super) struct MatchedHead<'a> {
    request: &'a Request<RequestBody>,
    /// The parsed path. `None` if no rule compares paths: then the path is not validated.
    path: Option<RequestPath<'a>>,
    /// The port that the client called, and at the ingress also its scheme's default port.
    ports: [u16; 2],
    scheme: Scheme,
    claims: RequestClaims<'a>,
    /// The query's parameters; the first wins for a repeated name. Parsed once, when a rule needs one.
    parameters: OnceLock<HashMap<&'a str, &'a str>>,
}

/// The claims of a request's token.
#[derive(Clone, Copy)]
pub(super) enum RequestClaims<'a> {
    /// The token rules are not known yet: they are those of the route's Gateways.
    Unchecked,
    Of(Option<&'a VerifiedJwt>),
}

impl<'a> MatchedHead<'a> {
    /// # Errors
    /// When rules compare paths, and the request's can be read in more than one way.
    pub(super) fn new(request: &'a Request<RequestBody>, ports: [u16; 2], compare_paths: bool) -> Result<Self, Error> {
        let path = if request.uri().path() == "*" { "/" } else { request.uri().path() };
        let path = compare_paths.then(|| RequestPath::read(path)).transpose().map_err(Error::bad_request)?;
        Ok(Self {
            request,
            path,
            ports,
            scheme: Scheme::Http,
            claims: RequestClaims::Of(None),
            parameters: OnceLock::new(),
        })
    }

    /// Adds the properties that only requests at the ingress have.
    pub(super) fn at_ingress(self, scheme: Scheme, claims: RequestClaims<'a>) -> Self {
        Self { scheme, claims, ..self }
    }

    pub(super) fn request(&self) -> &'a Request<RequestBody> {
        self.request
    }

    /// Whether a pseudo-header or a claim matches.
    fn has_property(&self, name: &str, value: &TextMatch) -> bool {
        match (name, self.claims) {
            (":method", _) => value.matches(original_method(self.request).as_str()),
            (":scheme", _) => value.matches(self.scheme.text()),
            (":path", _) => self.request.uri().path_and_query().is_some_and(|target| value.matches(target.as_str())),
            (_, RequestClaims::Of(Some(token))) => {
                let path = name.trim_start_matches(CLAIMS).trim_matches(['[', ']']).split("][");
                token.texts(&path.map(str::to_owned).collect::<Vec<_>>()).iter().any(|text| value.matches(text))
            }
            _ => false,
        }
    }

    /// The path to forward.
    pub(super) fn written_path(&self) -> &str {
        self.path.as_ref().map_or_else(|| self.request.uri().path(), RequestPath::written)
    }

    /// Whether the request has this path already.
    pub(super) fn has_path(&self, path: &str) -> bool {
        self.request.uri().path() == path
    }

    /// Whether the request is `OPTIONS *`, which matches the rules for all paths.
    pub(super) fn is_about_server(&self) -> bool {
        self.request.uri().path() == "*"
    }

    pub(super) fn query(&self) -> Option<&str> {
        self.request.uri().query()
    }

    fn parameters(&self) -> &HashMap<&'a str, &'a str> {
        self.parameters.get_or_init(|| {
            let mut parameters = HashMap::new();
            for pair in self.request.uri().query().unwrap_or_default().split('&') {
                let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
                parameters.entry(name).or_insert(value);
            }
            parameters
        })
    }
}

impl rules::http::RoutableRequest for MatchedHead<'_> {
    fn path(&self) -> &str {
        self.path.as_ref().map_or("/", RequestPath::canonical)
    }

    fn method(&self) -> &str {
        original_method(self.request).as_str()
    }

    fn has_port(&self, port: u16) -> bool {
        self.ports.contains(&port)
    }

    fn has_header(&self, name: &str, value: &TextMatch) -> bool {
        if name.starts_with([':', '@']) {
            return self.has_property(name, value);
        }
        // RFC 9110 §5.3, and RFC 9113 §8.2.3 for cookies that HTTP/2 splits.
        let separator: &[u8] = if name == "cookie" { b"; " } else { b"," };
        let mut fields = self.request.headers().get_all(name).iter().map(HeaderValue::as_bytes);
        let Some(first) = fields.next() else { return false };
        let joined = fields.fold(Cow::Borrowed(first), |mut all, field| {
            all.to_mut().extend([separator, field].concat());
            all
        });
        value.matches(&String::from_utf8_lossy(&joined))
    }

    fn has_checked_token(&self) -> bool {
        !matches!(self.claims, RequestClaims::Unchecked)
    }

    fn has_parameter(&self, name: &str, value: &TextMatch) -> bool {
        self.parameters().get(name).is_some_and(|known| value.matches(known))
    }
}

/// The error for a request that matches no rule (GEP-1294).
pub(super) fn no_match() -> Error {
    Error::new(StatusCode::NOT_FOUND, "no route matches")
}

fn leads_nowhere() -> Error {
    Error::new(StatusCode::INTERNAL_SERVER_ERROR, "the route leads to no service")
}

fn bad_backend_error(backend: &RouteBackend, why: &str) -> Error {
    let reason = format!("the route leads to {}, which {why}", backend.name());
    Error::new(StatusCode::INTERNAL_SERVER_ERROR, reason)
}

/// The called port and extent, which backends may refer to.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CalledPort {
    pub(crate) extent: Extent,
    pub(crate) port: u16,
}

/// Chooses a rule's backend for a request, with its header changes. `origin` is the destination that was called, if
/// any.
pub(super) async fn resolve_rule<'a>(
    plane: &DataPlane,
    rule: &'a RouteRule,
    called: CalledPort,
    origin: Option<&RequestDestination>,
) -> Result<(ServiceDestination, Option<&'a BackendHeaders>), Error> {
    let backend = pick_backend(plane, rule)?;
    let destination = match origin {
        // Most rules lead to the called service, which needs no second lookup.
        Some(RequestDestination::Service(service)) if is_same_destination(backend, service) => {
            service.clone().restrict_if_local(called.extent)
        }
        Some(RequestDestination::External(call)) if backend.external.is_some() => {
            let call = resolve_external(plane, backend, called.port, Some(call))?;
            Box::pin(call.as_service(plane, backend.subset.as_ref())).await?
        }
        _ => Box::pin(for_requests(plane, backend, called)).await?,
    };
    let origin = if let Some(RequestDestination::Service(origin)) = origin { Some(&origin.service.name) } else { None };
    let routed_services = routed_services(origin, rule, backend);
    Ok((ServiceDestination { routed_services, ..destination }, backend.headers.as_deref()))
}

/// Lists the services besides `backend` whose rules for data residency confine a call that takes `rule`: the called
/// `origin`, and the rule's other backends. `None` if there are none, as for most rules.
pub(crate) fn routed_services(
    origin: Option<&ServiceName>,
    rule: &RouteRule,
    backend: &RouteBackend,
) -> Option<Arc<[ServiceName]>> {
    let RouteAction::Forward(backends) = &rule.action else { return None };
    let services = backends.iter().filter(|one| one.weight > 0 && one.external.is_none()).map(|one| &one.service);
    let others = services.chain(origin).filter(|service| **service != backend.service);
    others.clone().next().is_some().then(|| others.cloned().collect())
}

/// Picks one of a rule's backends by their weights.
pub(crate) fn pick_backend<'a>(plane: &DataPlane, rule: &'a RouteRule) -> Result<&'a RouteBackend, Error> {
    rule.pick_backend(plane.balancer().random()).ok_or_else(leads_nowhere)
}

/// Resolves a backend that is an external host. A gateway uses the entries of the route's namespace. `origin` is the
/// external host that was called, if any.
pub(crate) fn resolve_external(
    plane: &DataPlane,
    backend: &RouteBackend,
    called_port: u16,
    origin: Option<&ExternalCall>,
) -> Result<ExternalCall, Error> {
    let view = plane.view();
    let hosts = view.outside_by_namespace.get(&backend.service.namespace).unwrap_or(&view.outside);
    let written = backend.external.as_deref().map_or_else(|| backend.service.cluster_host(), str::to_owned);
    let origin = origin.filter(|call| written.parse::<HostPattern>().is_ok_and(|pattern| pattern.matches(&call.host)));
    let host = origin.map_or(written, |call| call.host.clone());
    let port = match (backend.port, hosts.permits(&host, called_port)) {
        (CALLED_PORT, Permission::OtherPorts(ports)) if ports.iter().all(|port| *port == ports[0]) => {
            ports.first().copied().unwrap_or(called_port)
        }
        (CALLED_PORT, _) => called_port,
        (port, _) => port,
    };
    let call = ExternalCall::by_authority(hosts, Authority { host, port });
    let call = call
        .map_err(|_| bad_backend_error(backend, &format!("does not exist, or has no port {port} for this client")))?;
    let is_by_address = origin.is_some_and(|call| call.is_by_address);
    Ok(ExternalCall { original: origin.and_then(|call| call.original), is_by_address, ..call })
}

fn is_same_destination(backend: &RouteBackend, called: &ServiceDestination) -> bool {
    backend.subset.is_none()
        && [CALLED_PORT, called.port.port].contains(&backend.port)
        && backend.service == called.service.name
        && called.port.protocol != AppProtocol::Tcp
}

/// Chooses the destination of a connection to a service. `server_name` is the client's SNI, if a route needs it.
pub(super) async fn of_connection(
    plane: &DataPlane,
    called: &ServiceDestination,
    server_name: Option<&str>,
) -> Result<ServiceDestination, Error> {
    let rule = called.service.routes.find_connection_rule(called.port.port, server_name).ok_or_else(no_match)?;
    let port = CalledPort { extent: called.extent, port: called.port.port };
    connection_backend(plane, Some(&called.service.name), rule, port).await
}

/// Chooses a rule's backend for a connection. `origin` is the service that was called, if any.
pub(super) async fn connection_backend(
    plane: &DataPlane,
    origin: Option<&ServiceName>,
    rule: &RouteRule,
    called: CalledPort,
) -> Result<ServiceDestination, Error> {
    backend_for_bytes(plane, origin, rule, pick_backend(plane, rule)?, called).await
}

/// Resolves a backend of `rule` for a connection.
pub(super) async fn backend_for_bytes(
    plane: &DataPlane,
    origin: Option<&ServiceName>,
    rule: &RouteRule,
    backend: &RouteBackend,
    called: CalledPort,
) -> Result<ServiceDestination, Error> {
    let destination = resolve_backend(plane, backend, called).await?;
    if destination.external.is_some() && destination.service.traffic.tls.is_some() {
        return Err(bad_backend_error(
            backend,
            "gets TLS only from the sidecars of clients that call it by its own name",
        ));
    }
    if destination.port.protocol.is_http() {
        // Headers that identify the caller would pass unchecked.
        return Err(bad_backend_error(backend, "serves HTTP on that port, and refuses plain TCP"));
    }
    Ok(ServiceDestination { routed_services: routed_services(origin, rule, backend), ..destination })
}

/// Resolves a backend for requests, and refuses one whose port is TCP.
pub(super) async fn for_requests(
    plane: &DataPlane,
    backend: &RouteBackend,
    called: CalledPort,
) -> Result<ServiceDestination, Error> {
    let destination = resolve_backend(plane, backend, called).await?;
    if destination.port.protocol == AppProtocol::Tcp {
        return Err(bad_backend_error(backend, "does not speak HTTP there"));
    }
    Ok(destination)
}

/// Resolves a rule's backend. A missing service is an error of the route (500), which the Gateway API distinguishes
/// from a service without instances (`HTTPRouteRule.backendRefs`). A Service that the own cluster does not export means
/// its local instances, whatever others export under its name. Cluster-local calls stay in the cluster.
async fn resolve_backend(
    plane: &DataPlane,
    backend: &RouteBackend,
    called: CalledPort,
) -> Result<ServiceDestination, Error> {
    if let Some(rule) = backend.forbidding_rule() {
        let reason = format!("the route leads to an external host, which the data_residency rule {rule} forbids");
        return Err(Error::new(StatusCode::INTERNAL_SERVER_ERROR, reason));
    }
    let port = if backend.port == CALLED_PORT { called.port } else { backend.port };
    let mut found =
        if backend.external.is_some() { Lookup::NotFound } else { plane.find_service(&backend.service, port).await };
    // A ServiceEntry can have the name of a Service that does not exist.
    if matches!(found, Lookup::NotFound) {
        let call = resolve_external(plane, backend, called.port, None);
        if call.is_ok() || backend.external.is_some() {
            return Box::pin(call?.as_service(plane, backend.subset.as_ref())).await;
        }
    }
    if let Lookup::NoSuchPort(service) = &found
        && backend.port == CALLED_PORT
        && let [only] = service.ports.as_slice()
    {
        found = Lookup::Service(service.clone(), only.clone());
    }
    let destination = destination_from_lookup(plane, found, &|| backend.service.host(), port).map_err(|error| {
        match error.status {
            StatusCode::SERVICE_UNAVAILABLE => error,
            _ => bad_backend_error(backend, "does not exist"),
        }
    })?;
    let Some(name) = &backend.subset else { return Ok(destination.restrict_if_local(called.extent)) };
    let service = &destination.service;
    let subset = service.subsets.get(name).cloned();
    let subset = subset.ok_or_else(|| bad_backend_error(backend, &format!("has no subset {name}")))?;
    let stays = service.is_local_backend(called.extent);
    let subset = ServiceDestination { service: subset, extent: Extent::Clusterset, ..destination };
    Ok(if stays { subset.for_extent(Extent::Cluster) } else { subset })
}
