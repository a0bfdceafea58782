//! GRPCRoutes (`gateway.networking.k8s.io/v1`). A gRPC call is a request whose path names its method, so they are read
//! as HTTPRoutes.

use isthmus_model::name::NamespacedName;
use isthmus_model::rules::http::HttpRoute;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::super::{FieldError, ReadOptions};
use super::manifest::{self, BackendRef, NamedValue, RouteFilterSpec, Spec, TypedValue};

/// The manifest.
pub(crate) type Manifest = super::super::Manifest<Spec<RuleSpec>>;

#[derive(Deserialize, Serialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct RuleSpec {
    name: Option<String>,
    #[serde(default)]
    matches: Vec<MatchSpec>,
    #[serde(default)]
    filters: Vec<RouteFilterSpec>,
    #[serde(default)]
    backend_refs: Vec<BackendRef>,
    session_persistence: Option<Value>,
}

#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
struct MatchSpec {
    method: Option<MethodSpec>,
    #[serde(default)]
    headers: Vec<NamedValue>,
}

#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
struct MethodSpec {
    r#type: Option<String>,
    service: Option<String>,
    method: Option<String>,
}

/// Validates the GRPCRoute `name`.
///
/// # Errors
/// The first error found.
pub(crate) fn convert(
    manifest: Manifest,
    name: &NamespacedName,
    rules: &ReadOptions,
    warnings: &mut Vec<FieldError>,
) -> Result<HttpRoute, FieldError> {
    let created = manifest.created();
    let Spec { parent_refs, hostnames, rules: given } = manifest.spec;
    let given = given.into_iter().map(rule).collect::<Result<_, _>>()?;
    let spec = Spec { parent_refs, hostnames, rules: given };
    super::read(spec, name, rules, warnings).map(|route| HttpRoute { created, ..route })
}

fn rule(spec: RuleSpec) -> Result<manifest::RuleSpec, FieldError> {
    let RuleSpec { name, matches, filters, backend_refs, session_persistence } = spec;
    if let Some(other) = filters.iter().find(|filter| !filter.is_allowed_in_grpc()) {
        let other = other.name();
        return Err(FieldError::about(other, format!("filters.type: a GRPCRoute has no {other}: use an HTTPRoute")));
    }
    let matches = matches.into_iter().map(|MatchSpec { method, headers }| {
        let path = method.map(path).transpose()?;
        Ok(manifest::MatchSpec { path, headers, query_params: Vec::new(), method: None })
    });
    let matches = matches.collect::<Result<_, _>>()?;
    Ok(manifest::RuleSpec { name, matches, filters, backend_refs, timeouts: None, retry: None, session_persistence })
}

/// Converts a method match into a match on the path `/package.Service/Method`.
fn path(spec: MethodSpec) -> Result<TypedValue, FieldError> {
    let MethodSpec { r#type, service, method } = spec;
    let [service, method] = [service, method].map(|text| text.filter(|text| !text.is_empty()));
    let is_regex = match r#type.as_deref() {
        None | Some("Exact") => false,
        Some("RegularExpression") => true,
        Some(other) => {
            let reason = format!("matches.method.type: {other:?}: use Exact or RegularExpression");
            return Err(FieldError::about(other, reason));
        }
    };
    let is_name = |text: &String| text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_.".contains(&byte));
    if let Some(wrong) = service.iter().chain(&method).find(|text| !is_regex && !is_name(text)) {
        let reason = format!("matches.method: {wrong:?} is neither a service, such as shop.Reviews, nor a method");
        return Err(FieldError::about(wrong, reason));
    }
    let (kind, value) = match (service, method) {
        (Some(service), Some(method)) if !is_regex => ("Exact", format!("/{service}/{method}")),
        (Some(service), None) if !is_regex => ("PathPrefix", format!("/{service}")),
        (None, None) => {
            return Err(FieldError::about("method", "matches.method: it needs a service or a method"));
        }
        (service, method) => {
            let part = |text: Option<String>| text.map_or_else(|| "[^/]+".to_owned(), |text| format!("(?:{text})"));
            ("RegularExpression", format!("/{}/{}", part(service), part(method)))
        }
    };
    Ok(TypedValue { r#type: Some(kind.to_owned()), value: Some(value) })
}
