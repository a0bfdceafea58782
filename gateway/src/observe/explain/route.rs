//! Finds the route that applies to a call, and the rule that splits traffic among clusters.

use isthmus_api::{EntryPoint, ExplainRequest};
use isthmus_decision::plan::deciding_rule;
use isthmus_model::rules::http::{HttpRoute, RoutableRequest, RouteRule};
use isthmus_model::rules::text::TextMatch;
use isthmus_model::view::Confinement;
use isthmus_wire::observe::{Cause, DryRunResult};

use super::StepResult::{self, Bad, Good};
use super::{Facts, OutboundHop, called_port};
use crate::observe::state::route_object;

/// The request of a dry run. Its only header is `Host`.
pub(super) struct BareRequest<'a> {
    pub(super) asked: &'a ExplainRequest,
    pub(super) port: u16,
}

impl RoutableRequest for BareRequest<'_> {
    fn path(&self) -> &str {
        self.asked.path.split('?').next().unwrap_or_default()
    }

    fn method(&self) -> &str {
        &self.asked.method
    }

    fn has_port(&self, port: u16) -> bool {
        port == self.port
    }

    fn has_header(&self, name: &str, value: &TextMatch) -> bool {
        match name {
            ":method" => value.matches(&self.asked.method),
            ":path" => value.matches(&self.asked.path),
            ":scheme" => value.matches("http"),
            "host" => value.matches(&format!("{}:{}", self.asked.to.host(), self.port)),
            _ => false,
        }
    }

    fn has_parameter(&self, name: &str, value: &TextMatch) -> bool {
        let query = self.asked.path.split_once('?').into_iter().flat_map(|(_, query)| query.split('&'));
        let mut parameters = query.map(|pair| pair.split_once('=').unwrap_or((pair, "")));
        parameters.find(|(known, _)| *known == name).is_some_and(|(_, given)| value.matches(given))
    }
}

impl Facts<'_> {
    pub(super) fn check_route(&self) -> StepResult {
        if self.caller.first_hop == OutboundHop::Direct {
            return Good("none: routes need a sidecar, or the service's global name".to_owned());
        }
        let route = self.applied_route();
        let to = &self.asked.to;
        let failed = |DryRunResult { reason, .. }: &DryRunResult| match &route {
            Some(route) => Bad(format!("{route}: {reason}"), format!("correct {route}, or create its backend")),
            None => Bad(reason.clone(), format!("correct the routes for {to}, or create their backends")),
        };
        let responds = |result: &DryRunResult| result.cause() == Cause::None && result.backend.is_empty();
        if let Some(route) = route.as_ref().filter(|_| self.dry_run_result.as_ref().is_some_and(responds)) {
            return Good(format!("{route} responds itself"));
        }
        self.tried(Cause::Route, failed, |DryRunResult { backend, .. }| {
            let rule = self.deciding_rule(backend).map(|rule| format!("; shares: {rule}"));
            // The rule for the shares includes the confinement of the whole service.
            let of_service = rule.as_ref().and_then(|_| self.backend()?.confinement.as_deref());
            let confinement = self.confinement().filter(|own| !self.asked.local && of_service != Some(*own));
            let confinement = confinement.map(|confinement| format!("; {confinement}"));
            let moved = self.moved_calls.iter().map(|moved| format!("; moved: {moved}"));
            let bypassed = self.bypassed_routes.iter().map(|note| format!("; {note}"));
            let shares: String = rule.into_iter().chain(confinement).chain(moved).chain(bypassed).collect();
            match &route {
                Some(route) => format!("{route} leads to {backend}{shares}"),
                None if backend.starts_with(&format!("{to}:")) => format!("to the service itself{shares}"),
                None => format!("a rule leads to {backend}{shares}"),
            }
        })
    }

    /// Returns the effect of data residency on a call that may go to any cluster.
    pub(super) fn confinement(&self) -> Option<&Confinement> {
        if self.asked.host.as_ref().is_some_and(|host| *host != self.asked.to.host()) {
            return None;
        }
        let backend = self.backend()?;
        let subset = match &self.asked.entry {
            Some(EntryPoint::Ingress { subset, .. }) => subset.clone(),
            _ => self
                .applied_rule()
                .and_then(|rule| rule.backends().find(|one| one.service == backend.name)?.subset.clone()),
        };
        let subset = subset.and_then(|name| backend.subsets.get(&name));
        subset.map_or(backend, AsRef::as_ref).confinement.as_deref()
    }

    /// Returns the rule of a route that matches the call.
    pub(super) fn applied_rule(&self) -> Option<RouteRule> {
        let service = self.called()?;
        let (port, protocol) = called_port(self.now, self.asked)?;
        let to = &self.asked.to;
        let is_of_ingress = matches!(self.asked.entry, Some(EntryPoint::Ingress { .. }));
        if is_of_ingress || self.asked.host.as_ref().is_some_and(|host| *host != to.host()) {
            return None;
        }
        let sidecar = self.caller.sidecars.first();
        let own =
            sidecar.and_then(|_| service.consumer_routes.get(&self.asked.from.namespace)).unwrap_or(&service.routes);
        let selected = sidecar.and_then(|one| own.of_caller(one.workload.parse().ok().as_ref(), Some(one.address)));
        let routes = selected.as_ref().unwrap_or(own);
        let rule = match routes.for_connections(port, protocol) {
            Some(_) => routes.find_connection_rule(port, None)?,
            None => routes.for_port(port)?.match_request(&BareRequest { asked: self.asked, port })?.rule,
        };
        Some(rule.clone())
    }

    /// Returns the name of the route that matches the call. The result of a dry run has only the backend.
    fn applied_route(&self) -> Option<String> {
        let rule = &self.applied_rule()?;
        let has_rule = |route: &HttpRoute, is_same: &dyn Fn(&RouteRule) -> bool| {
            let confined = self.now.config.data_residency.confine_route(route);
            confined.as_ref().unwrap_or(route).all_rules().any(is_same)
        };
        let with_rule = |is_same: &dyn Fn(&RouteRule) -> bool| {
            let mut all = self.now.source.catalog.routes.iter();
            all.find(|(_, route)| {
                route.parent_services().any(|parent| *parent == self.asked.to) && has_rule(route, is_same)
            })
        };
        // Fall back to comparing actions: a caller-specific rule is a copy with fewer matches, so it does not equal the
        // original.
        let (name, _) =
            with_rule(&|known| known == rule).or_else(|| with_rule(&|known| known.action == rule.action))?;
        Some(route_object(name))
    }

    /// Describes the rule that splits the calls to `backend` (`namespace/name:port`) among clusters. Returns `None`
    /// unless several clusters are eligible.
    fn deciding_rule(&self, backend: &str) -> Option<String> {
        let service = self.backend()?;
        let port = backend.rsplit_once(':')?.1.parse().ok()?;
        let own_rules = service.for_clients_in(self.caller.sidecars.first().map(|_| &self.asked.from.namespace));
        let service = own_rules.as_ref().unwrap_or(service);
        let may_leave = !self.asked.local || service.calls_may_leave_cluster();
        let has_choice = may_leave && service.remotes.len() + usize::from(service.exported_here) > 1;
        has_choice.then(|| deciding_rule(service, port, self.own_cluster()))
    }
}
