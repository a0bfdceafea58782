//! The status of routes: whether gateways and sidecars apply them. Tools such as Argo CD wait for it.
//!
//! A route's status has an entry for each pair of parent and controller. Entries of other controllers are kept.

use isthmus_config::kube::CONTROLLER;
use isthmus_model::name::{Label, NamespacedName, ServiceName};
use isthmus_model::registry::exports::Exports;
use isthmus_model::rules::http::{Parent, RouteBackend, RouteRule};
use isthmus_model::rules::{RouteKind, RouteName};
use isthmus_sources::{Detached, ObjectKey, ProblemCause, ProblemSeverity, SourceState, detached, of_set};
use serde_json::{Value, json};

use super::status::{StatusCondition, StatusWatch, WatchedObject, now, problems, serialize_conditions};
use super::{InPod, LeaderInputs};

const GROUP: &str = "gateway.networking.k8s.io";
/// The reason and message for a parent that routes of another kind have taken.
const CONFLICTED: (&str, &str) =
    ("Conflicted", "routes of another kind ask for the same, and have it: use one kind for a port or host");

impl InPod {
    /// Reconciles the status of routes of this kind for as long as this gateway leads.
    pub(super) async fn report_routes(&self, kind: RouteKind, mut inputs: LeaderInputs) {
        let mut routes: StatusWatch<NamespacedName> =
            StatusWatch::start(&self.client, GROUP, &["v1", "v1beta1", "v1alpha3", "v1alpha2"], kind.text()).await;
        while routes.is_due(&mut inputs).await {
            let registry = inputs.registry.borrow().clone();
            let source = inputs.source.borrow().clone();
            let exports = registry.exports_visible_to(&inputs.cluster);
            let mut result = Ok(());
            for (name, known) in &routes.objects {
                let route = RouteName { kind, name: name.clone() };
                let Some(parents) = parents(&route, known, &exports, &source, inputs.ingress.as_deref()) else {
                    continue;
                };
                // A failed write does not block the others.
                result = routes.writer.write(name, known, json!({ "parents": parents })).await.and(result);
            }
            routes.done(result, None);
        }
    }
}

/// Returns the route's desired `status.parents`, or `None` if there is nothing to write.
fn parents(
    name: &RouteName,
    known: &WatchedObject,
    exports: &Exports,
    source: &SourceState,
    ingress: Option<&str>,
) -> Option<Vec<Value>> {
    let present = known.data["status"]["parents"].as_array().map(Vec::as_slice).unwrap_or_default();
    let references = known.data["spec"]["parentRefs"].as_array().into_iter().flatten();
    let mut references: Vec<&Value> =
        references.filter(|parent| concerns_us(parent, &name.name.namespace, source, ingress)).collect();
    let conditions = if references.is_empty() { None } else { Some(route_conditions(name, exports, source)?) };
    let parents = source.catalog.routes.get(name).map(|route| route.parents.as_slice()).unwrap_or_default();
    // The reason a Gateway does not accept the route.
    let refused = |reference: &Value| match ingress {
        Some(own) if reference["name"] == own => {
            let is_attached = parents.iter().any(|parent| matches!(parent, Parent::Gateway { .. }));
            (!is_attached).then(|| Detached::NotAllowed.reason_and_message())
        }
        _ => detached(name, &known.data, reference, &source.catalog.gateways).map(Detached::reason_and_message),
    };
    // The catalog omits a route's parent if routes of another kind have claimed it.
    let is_disputed = |reference: &Value| {
        let is_here = |parent: &Parent| match parent {
            Parent::Gateway { .. } => !is_service(reference),
            Parent::NamedPort(..) => false,
            Parent::Service { service, port } => {
                let is_port = |asked: u64| port.is_none_or(|port| u64::from(port) == asked);
                let namespace = reference["namespace"].as_str().unwrap_or(name.name.namespace.as_str());
                reference["name"] == service.name.as_str()
                    && namespace == service.namespace.as_str()
                    && reference["port"].as_u64().is_none_or(is_port)
            }
        };
        !parents.iter().any(is_here)
    };
    let but = |(reason, message): (&'static str, &str)| {
        let [accepted, resolved] = conditions.clone()?;
        let refused =
            StatusCondition { is_true: false, reason: reason.into(), message: message.to_owned(), ..accepted.clone() };
        Some([if accepted.is_true { refused } else { accepted }, resolved])
    };
    let entry = |reference: &Value, before: &Value| {
        let before = before["conditions"].as_array().map(Vec::as_slice).unwrap_or_default();
        let own = if let Some(why) = refused(reference).filter(|_| !is_service(reference)) {
            but(why)?
        } else if is_disputed(reference) {
            but(CONFLICTED)?
        } else {
            conditions.clone()?
        };
        let conditions = serialize_conditions(&own, known.generation, before, &now());
        Some(json!({ "parentRef": reference, "controllerName": CONTROLLER, "conditions": conditions }))
    };
    // Each entry keeps its position: controllers that sort differently would undo each other's changes for ever.
    let kept = present.iter().filter_map(|known| {
        if known["controllerName"] != CONTROLLER {
            return Some(known.clone());
        }
        let at = references.iter().position(|reference| **reference == known["parentRef"])?;
        entry(references.remove(at), known)
    });
    let mut next: Vec<Value> = kept.collect();
    next.extend(references.into_iter().filter_map(|reference| entry(reference, &Value::Null)));
    (next != present).then_some(next)
}

fn is_service(parent: &Value) -> bool {
    parent["kind"].as_str().is_some_and(|kind| !["Gateway", "ListenerSet"].contains(&kind))
}

/// Whether a parent is a service, or a Gateway that Isthmus serves.
fn concerns_us(parent: &Value, own: &Label, source: &SourceState, ingress: Option<&str>) -> bool {
    match (parent["group"].as_str().unwrap_or(GROUP), parent["kind"].as_str().unwrap_or("Gateway")) {
        ("" | "core", "Service") | ("multicluster.x-k8s.io", "ServiceImport") => true,
        (GROUP, kind @ ("Gateway" | "ListenerSet")) => {
            let namespace =
                parent["namespace"].as_str().and_then(|name| name.parse().ok()).unwrap_or_else(|| own.clone());
            let name = parent["name"].as_str().unwrap_or_default();
            let gateway = if kind == "Gateway" {
                NamespacedName { namespace, name: name.to_owned() }
            } else {
                of_set(&namespace, name)
            };
            ingress == Some(name) || source.catalog.gateways.contains_key(&gateway)
        }
        _ => false,
    }
}

/// Returns the conditions `Accepted` and `ResolvedRefs`. `None` if the catalog has not read the route yet.
fn route_conditions(name: &RouteName, exports: &Exports, source: &SourceState) -> Option<[StatusCondition; 2]> {
    let ObjectKey { kind, .. } = ObjectKey::of_route(name);
    let refused = problems(source, kind, &name.name, ProblemSeverity::Error).next();
    let route = source.catalog.routes.get(name);
    if refused.is_none() && route.is_none() {
        return None;
    }
    let missing = route.and_then(|route| {
        let exists =
            |service: &ServiceName| source.catalog.services.contains_key(service) || exports.contains_key(service);
        route.rules.iter().flat_map(RouteRule::backends).find(|backend| !exists(&backend.service))
    });
    let missing = missing.map(|backend| {
        // The warnings about its manifest and the ReferenceGrants say why the backend is invalid.
        let find_warning = |cause| {
            problems(source, kind, &name.name, ProblemSeverity::Warning).find(|warning| warning.cause == Some(cause))
        };
        let invalid = || {
            let (reason, warning) = find_warning(ProblemCause::BackendNotPermitted)
                .map(|warning| ("RefNotPermitted", warning))
                .or(find_warning(ProblemCause::InvalidBackend).map(|warning| ("InvalidKind", warning)))?;
            Some((reason, warning.reason.clone()))
        };
        let is_invalid = *backend == RouteBackend::invalid(backend.weight);
        let known = is_invalid.then(invalid).flatten();
        known.unwrap_or_else(|| ("BackendNotFound", format!("there is no Service {}", backend.service)))
    });
    let condition = |kind, failure: Option<(&'static str, String)>| {
        let is_true = failure.is_none();
        let (reason, message) = failure.unwrap_or((kind, String::new()));
        StatusCondition { kind, is_true, reason: reason.into(), message }
    };
    let refused = refused.map(|problem| ("UnsupportedValue", problem.reason.clone()));
    Some([condition("Accepted", refused), condition("ResolvedRefs", missing)])
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::SystemTime;

    use isthmus_model::catalog::LocalCatalog;
    use isthmus_model::rules::http::HttpRoute;
    use isthmus_sources::Problem;

    use super::*;

    #[test]
    fn route_status_reports_acceptance_and_preserves_other_controllers_entries() {
        let name = RouteName::try_from("HTTPRoute shop/canary".to_owned()).expect("valid");
        let service = Parent::Service { service: "shop/reviews".parse().expect("valid"), port: None };
        let mut route = HttpRoute { parents: vec![service], ..HttpRoute::default() };
        let routes = [(name.clone(), Arc::new(route.clone()))].into_iter().collect();
        let mut source = SourceState {
            catalog: Arc::new(LocalCatalog { routes, ..LocalCatalog::default() }),
            problems: Vec::new(),
            problems_suppressed: 0,
            files: 0,
            scanned_at: SystemTime::UNIX_EPOCH,
            stale_since: None,
        };
        let references = json!([{ "group": "", "kind": "Service", "name": "reviews" }, { "name": "public" }]);
        let next = |present: &[Value], source: &SourceState| {
            let data = json!({ "spec": { "parentRefs": references }, "status": { "parents": present } });
            parents(&name, &WatchedObject { generation: 2, version: None, data }, &Exports::default(), source, None)
        };
        let other = json!({ "parentRef": { "name": "public" }, "controllerName": "example.com/gateway" });
        let first = next(std::slice::from_ref(&other), &source).expect("news");
        assert_eq!((&first[0], first.len()), (&other, 2));
        let status =
            |entry: &Value| entry["conditions"].as_array().map(|all| all.iter().all(|one| one["status"] == "True"));
        assert_eq!(status(&first[1]), Some(true));
        assert_eq!(next(&first, &source), None, "nothing has changed");
        route.parents.clear();
        let routes = [(name.clone(), Arc::new(route))].into_iter().collect();
        let disputed =
            SourceState { catalog: Arc::new(LocalCatalog { routes, ..LocalCatalog::default() }), ..source.clone() };
        assert_eq!(next(&first, &disputed).expect("news")[1]["conditions"][0]["reason"], "Conflicted");
        source.problems.push(Problem {
            file: None,
            line: None,
            object: Some(ObjectKey::of_route(&name)),
            severity: ProblemSeverity::Error,
            reason: "rules.matches: too many".to_owned(),
            cause: None,
        });
        let second = next(&first, &source).expect("news");
        assert_eq!(second[1]["conditions"][0]["message"], "rules.matches: too many");
    }
}
