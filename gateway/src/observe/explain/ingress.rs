//! Judges an external request by the listeners, routes and policies of this cluster's ingress. Pure: a request to the
//! listener itself would reach the application.

use std::borrow::Cow;

use isthmus_api::{EntryPoint, ExplainRequest, Explanation, ExternalRequest, INGRESS_STEP, Step, StepState};
use isthmus_model::access::caller::{ForwardedClient, PeerCredential, identify};
use isthmus_model::name::NamespacedName;
use isthmus_model::rules::authentication::VerifiedJwt;
use isthmus_model::rules::authorization::{AccessRequest, HttpRequest, evaluate_policies};
use isthmus_model::rules::http::{
    CALLED_PORT, MatchedRule, RoutableRequest, RouteAction, RouteBackend, RouteTable, Scheme,
};
use isthmus_model::rules::path::RequestPath;
use isthmus_model::rules::text::TextMatch;
use isthmus_model::view::{ISTIO_PORT_OFFSET, PolicyTarget};

use crate::observe::state::GatewaySnapshot;

/// A request that the ingress would forward.
pub(crate) struct RoutedRequest {
    pub(crate) step: Step,
    /// The calls into the mesh, one for each backend of the route's rule.
    pub(crate) calls: Vec<ExplainRequest>,
}

/// A listener for the request's scheme and port.
struct RoutingListener<'a> {
    port: u16,
    routes: &'a RouteTable,
}

/// An external request at a listener. Its only header is `Host`.
struct ArrivedRequest<'a> {
    external: &'a ExternalRequest,
    method: &'a str,
    /// The canonical path.
    path: &'a str,
    port: u16,
}

impl RoutableRequest for ArrivedRequest<'_> {
    fn path(&self) -> &str {
        self.path
    }

    fn method(&self) -> &str {
        self.method
    }

    fn has_port(&self, port: u16) -> bool {
        let is_of_istio = matches!(self.port, 80 | 443) && port == self.port + ISTIO_PORT_OFFSET;
        port == self.port || port == self.external.port || is_of_istio
    }

    fn has_header(&self, name: &str, value: &TextMatch) -> bool {
        match name {
            ":method" => value.matches(self.method),
            ":path" => value.matches(&self.external.path),
            ":scheme" => value.matches(self.external.scheme.text()),
            "host" => value.matches(&self.external.host),
            _ => false,
        }
    }

    fn has_parameter(&self, _: &str, _: &TextMatch) -> bool {
        false
    }
}

impl HttpRequest for ArrivedRequest<'_> {
    fn method(&self) -> &str {
        self.method
    }

    fn path(&self) -> &str {
        &self.external.path
    }

    fn host(&self) -> Option<(String, u16)> {
        Some((self.external.host.clone(), self.external.port))
    }

    fn header(&self, _: &str) -> Vec<Cow<'_, str>> {
        Vec::new()
    }

    fn token(&self) -> Option<&VerifiedJwt> {
        None
    }
}

/// Follows `external`, the request behind the call `asked`, through the ingress.
///
/// # Errors
/// The explanation of a request that would not enter the mesh.
pub(crate) fn judge_ingress(
    now: &GatewaySnapshot,
    asked: &ExplainRequest,
    external: &ExternalRequest,
) -> Result<RoutedRequest, Explanation> {
    let own = &now.config.cluster;
    let ExternalRequest { scheme, host, .. } = external;
    let parsed = RequestPath::read(&external.path).ok();
    let written = parsed.as_ref().map_or(&*external.path, RequestPath::written);
    let path = parsed.as_ref().map_or(&*external.path, RequestPath::canonical);

    let routed = listeners_for(now, external).into_iter().find_map(|RoutingListener { port, routes }| {
        let request = ArrivedRequest { external, method: &asked.method, path, port };
        let (matched, gateways) = routes.match_request(*scheme, host, &request)?;
        Some((request, matched, gateways))
    });
    let Some((request, MatchedRule { rule, path: matched }, gateways)) = routed else {
        let remedy =
            format!("in {own}, add a route and an {} listener for {host}: see docs/how-to/ingress.md", scheme.text());
        return Err(ends_here(format!("the ingress of {own} has no route for it"), Some(remedy)));
    };
    authorize(now, &request, gateways)?;

    let correction = || Some(format!("in {own}, correct the route for {host}"));
    let backends = match &rule.action {
        RouteAction::Forward(backends) => Vec::from_iter(backends.iter().filter(|backend| backend.weight > 0)),
        RouteAction::Redirect(_) => return Err(ends_here(format!("the ingress of {own} redirects it"), None)),
        RouteAction::Respond(response) => {
            let text = format!("the ingress of {own} answers it with {}", response.status);
            return Err(ends_here(text, correction().filter(|_| response.status >= 400)));
        }
    };
    if backends.is_empty() || backends.iter().any(|backend| **backend == RouteBackend::invalid(backend.weight)) {
        return Err(ends_here(format!("its route in {own} lacks a valid backend"), correction()));
    }
    if let Some(host) = backends.iter().find_map(|backend| backend.external.as_ref()) {
        return Err(ends_here(format!("the ingress of {own} forwards it to the external host {host}"), None));
    }

    let rewrite = rule.rewrite.as_ref().filter(|rewrite| rewrite.accepts_path(written));
    let path = rewrite.map_or_else(|| written.to_owned(), |rewrite| rewrite.apply(matched, written));
    let names: Vec<String> = gateways.iter().map(ToString::to_string).collect();
    let gateways = if names.is_empty() { "-".to_owned() } else { names.join(",") };
    let calls = backends.into_iter().map(|backend| ExplainRequest {
        to: backend.service.clone(),
        port: Some(backend.port).filter(|port| *port != CALLED_PORT),
        path: path.clone(),
        entry: Some(EntryPoint::Ingress { gateways: gateways.clone(), subset: backend.subset.clone(), request: None }),
        ..asked.clone()
    });
    let step = ingress_step(StepState::Good, format!("the ingress of {own} routes and allows it"));
    Ok(RoutedRequest { step, calls: calls.collect() })
}

/// Returns the listeners of Gateway objects and of `gateway.yaml` at which a request can arrive.
fn listeners_for<'a>(now: &'a GatewaySnapshot, external: &ExternalRequest) -> Vec<RoutingListener<'a>> {
    let view = &now.snapshot;
    let is_tls = external.scheme == Scheme::Https;
    let ports = view.ingress_ports.iter().filter(|(name, port)| name.port == external.port && port.is_tls == is_tls);
    let chains = ports.filter_map(|(_, port)| port.chain_for_host(&external.host));
    let of_objects = chains.map(|chain| RoutingListener { port: external.port, routes: &chain.routes });

    // Its public port is unknown: it may be behind a port mapping.
    let configured = now.config.ingress.as_ref().and_then(|own| if is_tls { Some(own.https) } else { own.http });
    of_objects.chain(configured.map(|address| RoutingListener { port: address.port(), routes: &view.routes })).collect()
}

fn authorize(
    now: &GatewaySnapshot,
    request: &ArrivedRequest<'_>,
    gateways: &[NamespacedName],
) -> Result<(), Explanation> {
    let view = &now.snapshot;
    let ExternalRequest { scheme, host, client, .. } = request.external;
    let access = AccessRequest {
        caller: identify(view, PeerCredential::None, *client, ForwardedClient::default()),
        destination: None,
        server_name: (*scheme == Scheme::Https).then_some(host.as_str()),
        services: &[],
        port: request.port,
        http: Some(request),
    };
    let policies = view.access_rules_for(PolicyTarget::Ingress(gateways), request.port);
    evaluate_policies(policies, &access).map(drop).map_err(|denial| {
        let own = &now.config.cluster;
        let remedy = format!("in {own}, let the policies of the ingress allow it: see docs/reference/policies.md");
        ends_here(format!("the ingress of {own}: {denial}"), Some(remedy))
    })
}

fn ingress_step(state: StepState, text: String) -> Step {
    Step { name: INGRESS_STEP.to_owned(), state, text }
}

/// Explains a request that fails at the ingress, or, without a `remedy`, that cannot be followed further.
fn ends_here(text: String, remedy: Option<String>) -> Explanation {
    let state = if remedy.is_some() { StepState::Bad } else { StepState::Untried };
    Explanation { steps: vec![ingress_step(state, text)], remedy, ..Explanation::default() }
}
