//! Rules whose filters cannot be applied. They respond with 500, as the Gateway API demands for an `ExtensionRef`.
//!
//! Refusing the whole route would fail open: its last valid version, another route or the service itself would get the
//! requests, without the filter.

use std::sync::Arc;

use isthmus_model::rules::http::{DirectResponse, HttpRoute, RouteAction, RouteRule};
use serde::Deserialize;
use serde_json::Value;

use super::super::{FieldError, ObjectKey, ObjectKind};
use super::filter;
use super::manifest::RouteFilterSpec;
use crate::problem::ProblemCause;

/// Reads an HTTPRoute or GRPCRoute with `convert`, and closes each rule with a filter that cannot be applied.
///
/// # Errors
/// If the route is invalid without those filters too.
pub(crate) fn read_with_closed_rules(
    key: &ObjectKey,
    manifest: &Value,
    warnings: &mut Vec<FieldError>,
    convert: impl FnOnce(&Value, &mut Vec<FieldError>) -> Result<HttpRoute, FieldError>,
) -> Result<HttpRoute, FieldError> {
    let mut readable = manifest.clone();
    let mut closed = Vec::new();
    for (index, rule) in items_mut(readable.pointer_mut("/spec/rules")).enumerate() {
        let Err(error) = check_filters(key, rule) else { continue };
        let reason = format!("spec.rules[{index}] responds with 500: {}", error.reason);
        let path = ["spec", "rules", &index.to_string(), "filters"].map(str::to_owned).into();
        warnings.push(FieldError { path, ..FieldError::new(reason) }.with_cause(ProblemCause::Closed));
        remove_filters(rule);
        items_mut(rule.get_mut("backendRefs")).for_each(remove_filters);
        closed.push(index);
    }

    let mut route = convert(&readable, warnings)?;
    for (_, rule) in Arc::make_mut(&mut route.rules).iter_mut().enumerate().filter(|(at, _)| closed.contains(at)) {
        let body = "a filter of this route is invalid".to_owned();
        rule.action = RouteAction::Respond(DirectResponse { status: 500, body });
    }
    Ok(route)
}

/// Checks that all fields of a rule's filters are known, and that its `ExternalAuth` can be applied.
fn check_filters(key: &ObjectKey, rule: &Value) -> Result<(), FieldError> {
    let is_authorizer = |filter: &RouteFilterSpec| matches!(filter, RouteFilterSpec::ExternalAuth { .. });
    for backend in rule["backendRefs"].as_array().into_iter().flatten() {
        let filters = parse_filters("backendRefs.filters", &backend["filters"])?;
        if filters.iter().any(is_authorizer) {
            filter::read_backend_filters(filters)?;
        }
    }

    let filters = parse_filters("filters", &rule["filters"])?;
    if !filters.iter().any(is_authorizer) {
        return Ok(());
    }
    if key.kind == ObjectKind::GrpcRoute {
        return Err(FieldError::new("filters.type: a GRPCRoute has no ExternalAuth: use an HTTPRoute"));
    }
    let mut trial = RouteRule::new(Vec::new(), RouteAction::Forward(Vec::new()));
    filter::apply(filters, &key.namespace, &mut trial, &mut Vec::new())
}

fn parse_filters(field: &str, filters: &Value) -> Result<Vec<RouteFilterSpec>, FieldError> {
    let parsed = Option::<Vec<RouteFilterSpec>>::deserialize(filters);
    parsed.map(Option::unwrap_or_default).map_err(|error| FieldError::new(format!("{field}: {error}")))
}

fn remove_filters(owner: &mut Value) {
    if let Some(fields) = owner.as_object_mut() {
        fields.remove("filters");
    }
}

fn items_mut(list: Option<&mut Value>) -> impl Iterator<Item = &mut Value> {
    list.and_then(Value::as_array_mut).into_iter().flatten()
}
