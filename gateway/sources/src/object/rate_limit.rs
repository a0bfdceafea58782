//! BackendTrafficPolicy (`gateway.envoyproxy.io`): rate limits for routes. A DestinationRule covers its other fields.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use ipnet::IpNet;
use isthmus_model::name::{Label, NamespacedName};
use isthmus_model::rules::RouteName;
use isthmus_model::rules::http::{CONDITIONS_MAX, LIMITS_MAX, Match, NameValueMatch, RateLimit, valid};
use isthmus_model::rules::text::TextMatch;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::fallback::check_places;
use super::kinds::is_typo;
use super::manifest::creation_time;
use super::route_targets::{RouteTargetRef, RouteTargets};
use super::{FieldError, ReadOptions};

/// The manifest.
pub(crate) type Manifest = super::Manifest<Spec>;

/// The other fields of Envoy Gateway's schema, with spaces between them.
const UNUSED_FIELDS: &str = "admissionControl bandwidthLimit circuitBreaker compression compressor connection dns \
    faultInjection healthCheck http1 http2 http3 httpUpgrade loadBalancer mergeType proxyProtocol requestBuffer \
    responseOverride retry routingType targetSelectors tcpKeepalive telemetry timeout useClientProtocol";
/// The fields of that schema's targets and rate limits at all levels, also the unsupported ones.
const LIMIT_FIELDS: &str = "clientSelectors cost from fromMetadata global group headers invert key kind limit local \
    metadata methods name namespace number path queryParams rateLimit request requests response rules sectionName \
    shadowMode shared sourceCIDR targetRef targetRefs type unit value xRateLimitHeaders";

#[derive(Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Spec {
    target_ref: Option<RouteTargetRef>,
    #[serde(default)]
    target_refs: Vec<RouteTargetRef>,
    rate_limit: Option<RateLimitSpec>,
    /// The [`UNUSED_FIELDS`], and unknown ones.
    #[serde(flatten)]
    others: BTreeMap<String, Value>,
}

#[derive(Default, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
struct RateLimitSpec {
    #[serde(rename = "type")]
    kind: Option<String>,
    local: Option<RulesSpec>,
    global: Option<RulesSpec>,
}

#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
struct RulesSpec {
    #[serde(default)]
    rules: Vec<RuleSpec>,
}

/// A rate limit rule. An unknown field is an error, because it may restrict the requests that the rule applies to.
#[derive(Deserialize, Serialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct RuleSpec {
    #[serde(default)]
    client_selectors: Vec<ClientSelector>,
    limit: LimitSpec,
}

#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
struct LimitSpec {
    requests: u32,
    unit: String,
}

#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
struct ClientSelector {
    #[serde(default)]
    headers: Vec<HeaderSpec>,
    #[serde(default)]
    methods: Vec<MethodSpec>,
    #[serde(rename = "sourceCIDR")]
    source: Option<SourceSpec>,
}

#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
struct HeaderSpec {
    name: String,
    #[serde(rename = "type")]
    kind: Option<String>,
    value: Option<String>,
    #[serde(default)]
    invert: bool,
}

#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
struct MethodSpec {
    value: String,
    /// Only `false` is supported, which the API server adds.
    #[serde(default)]
    invert: bool,
}

#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
struct SourceSpec {
    value: String,
    #[serde(rename = "type")]
    kind: Option<String>,
    /// Only `false` is supported, which the API server adds.
    #[serde(default)]
    invert: bool,
}

/// Rate limits for a set of routes. Each route has its own counters.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LimitRecord {
    pub(crate) targets: RouteTargets,
    limits: Vec<RateLimit>,
    /// Whether this is the fallback for an invalid policy, and no request may pass.
    pub(crate) is_broken: bool,
}

impl LimitRecord {
    /// Returns the fallback for a policy that has rate limits and a field that Envoy Gateway's schema lacks.
    ///
    /// A policy that is only unsupported gets none: it is correct where it comes from, and must not take routes down.
    pub(crate) fn closed(manifest: &Value, namespace: &Label, options: &ReadOptions) -> Option<Self> {
        let mut fields = [manifest, &manifest["spec"]].into_iter().filter_map(Value::as_object).flat_map(Map::keys);
        let has_limits = fields.any(|field| is_typo(field, "rateLimit"));
        let is_unknown = check_places(manifest).is_err() || has_unknown_field(&manifest["spec"]);
        // Only the oldest policy for a target applies, so a newer one closes nothing.
        let created = creation_time(manifest["metadata"].get("creationTimestamp"));
        let targets = RouteTargets { created, ..RouteTargets::of_unreadable(manifest, namespace, options) };
        (has_limits && is_unknown).then_some(Self { targets, limits: Vec::new(), is_broken: true })
    }

    /// Returns the limits, with names specific to `route`.
    pub(crate) fn limits(&self, route: &RouteName) -> Arc<[RateLimit]> {
        let of_route = |limit: &RateLimit| RateLimit { name: format!("{} {route}", limit.name), ..limit.clone() };
        self.limits.iter().map(of_route).collect()
    }
}

fn is_unused(field: &str) -> bool {
    UNUSED_FIELDS.split(' ').any(|known| known == field)
}

fn has_unknown_field(value: &Value) -> bool {
    match value {
        Value::Array(items) => items.iter().any(has_unknown_field),
        Value::Object(fields) => fields
            .iter()
            .filter(|(name, _)| !is_unused(name))
            .any(|(name, inner)| !LIMIT_FIELDS.split(' ').any(|known| known == name) || has_unknown_field(inner)),
        _ => false,
    }
}

/// Reads a BackendTrafficPolicy.
///
/// # Errors
/// If a limit is invalid or unsupported. It would otherwise apply to other requests than it specifies.
pub(crate) fn convert(
    manifest: Manifest,
    own: &NamespacedName,
    options: &ReadOptions,
    warnings: &mut Vec<FieldError>,
) -> Result<LimitRecord, FieldError> {
    let created = manifest.created();
    let Spec { target_ref, target_refs, rate_limit, others } = manifest.spec;
    if let Some(field) = others.keys().find(|field| !is_unused(field)) {
        return Err(FieldError::about(field, format!("field spec.{field} is not known: check its spelling and place")));
    }
    warnings.extend(others.into_keys().map(|field| {
        let reason = format!("{field} has no effect: only rateLimit is followed; use a DestinationRule");
        FieldError::about(field, reason)
    }));
    let targets = RouteTargets::read(target_ref.into_iter().chain(target_refs), &own.namespace, created, options)?;
    let RateLimitSpec { kind, local, global } = rate_limit.unwrap_or_default();
    if let Some(other) = kind.filter(|kind| !["Local", "Global"].contains(&kind.as_str())) {
        return Err(FieldError::about(&other, format!("rateLimit.type: {other:?}: use Local or Global")));
    }
    let rules = |spec: Option<RulesSpec>| spec.map(|spec| spec.rules).unwrap_or_default();
    let local = rules(local).into_iter().enumerate().map(|(index, rule)| (format!("{own}#{index}"), rule, false));
    let global = rules(global).into_iter().enumerate().map(|(index, rule)| (format!("{own}#g{index}"), rule, true));
    let limits = local.chain(global).map(|(name, rule, federated)| limit(name, rule, federated));
    let limits = limits.collect::<Result<Vec<_>, _>>()?;
    if limits.len() > LIMITS_MAX {
        return Err(FieldError::about("rules", format!("rateLimit: {LIMITS_MAX} rules at most are possible")));
    }
    Ok(LimitRecord { targets, limits, is_broken: false })
}

fn limit(name: String, spec: RuleSpec, federated: bool) -> Result<RateLimit, FieldError> {
    let LimitSpec { requests, unit } = spec.limit;
    let seconds = match unit.as_str() {
        "Second" => 1,
        "Minute" => 60,
        "Hour" => 3_600,
        "Day" => 24 * 3_600,
        _ => {
            let reason = format!("limit.unit: {unit:?}: use Second, Minute, Hour or Day");
            return Err(FieldError::about(unit, reason));
        }
    };
    let mut limit = RateLimit {
        name,
        of: Match::default(),
        networks: Vec::new(),
        per_headers: Vec::new(),
        per_address: false,
        requests,
        period: Duration::from_secs(seconds),
        federated,
    };
    for ClientSelector { headers, methods, source } in spec.client_selectors {
        if methods.iter().any(|method| method.invert) || source.as_ref().is_some_and(|source| source.invert) {
            return Err(FieldError::about("invert", "clientSelectors: invert is supported only for headers"));
        }
        headers.into_iter().try_for_each(|header| select_header(&mut limit, header))?;
        for MethodSpec { value, .. } in methods {
            let known = valid::method(&value);
            known.map_err(|error| FieldError::about(&value, format!("methods: {value:?}: {error}")))?;
            if limit.of.method.replace(value).is_some() {
                return Err(FieldError::about("methods", "clientSelectors.methods: write a rule for each method"));
            }
        }
        if let Some(SourceSpec { value, kind, .. }) = source {
            let network: IpNet = value.parse().map_err(|_| {
                FieldError::about(
                    &value,
                    format!("sourceCIDR: {value:?} is not a network in CIDR form, like 10.0.0.0/8"),
                )
            })?;
            limit.networks.push(network);
            match kind.as_deref() {
                None | Some("Exact") => {}
                Some("Distinct") => limit.per_address = true,
                Some(other) => {
                    let reason = format!("sourceCIDR.type: {other:?}: use Exact or Distinct");
                    return Err(FieldError::about(other, reason));
                }
            }
        }
    }
    let conditions = [limit.of.headers.len(), limit.of.without.len(), limit.per_headers.len(), limit.networks.len()];
    if conditions.into_iter().any(|count| count > CONDITIONS_MAX) {
        return Err(FieldError::about(
            "clientSelectors",
            format!("clientSelectors: {CONDITIONS_MAX} at most of a kind"),
        ));
    }
    Ok(limit)
}

fn select_header(limit: &mut RateLimit, spec: HeaderSpec) -> Result<(), FieldError> {
    let HeaderSpec { name, kind, value, invert } = spec;
    let wrong = |error: &dyn std::fmt::Display| FieldError::about(&name, format!("headers: {name:?}: {error}"));
    let header = valid::header(&name).map_err(|error| wrong(&error))?;
    let value = match (kind.as_deref(), value) {
        (Some("Distinct"), None) if !invert => {
            limit.per_headers.push(header);
            return Ok(());
        }
        (None | Some("Exact"), Some(value)) => {
            valid::value(&value).map_err(|error| wrong(&error))?;
            TextMatch::Exact(value)
        }
        (Some("RegularExpression"), Some(value)) => {
            TextMatch::Regex(valid::regex(&value).map_err(|error| wrong(&error))?)
        }
        _ => return Err(wrong(&"use Exact or RegularExpression with a value, or Distinct without one")),
    };
    let conditions = if invert { &mut limit.of.without } else { &mut limit.of.headers };
    conditions.push(NameValueMatch { name: header, value });
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn read(rate_limit: &Value, kind: &str) -> Result<LimitRecord, String> {
        let target = json!({"group": "gateway.networking.k8s.io", "kind": kind, "name": "reviews"});
        let spec = json!({"targetRefs": [target], "rateLimit": rate_limit, "retry": {}});
        let manifest = json!({"apiVersion": "", "kind": "", "metadata": {}, "spec": spec});
        let mut warnings = Vec::new();
        let manifest = super::super::typed(&manifest, &mut warnings).map_err(|error| error.reason)?;
        let own = "shop/limit".to_owned().try_into().expect("valid");
        let record = convert(manifest, &own, &ReadOptions::default(), &mut warnings).map_err(|error| error.reason)?;
        assert_eq!(warnings.len(), 1, "{warnings:?}");
        Ok(record)
    }

    fn local(rule: &Value) -> Value {
        json!({"type": "Local", "local": {"rules": [rule]}})
    }

    #[test]
    fn client_selectors_are_converted_to_matches_and_counter_keys() {
        let selectors = json!([
            {"headers": [{"name": "X-Plan", "value": "free"}, {"name": "x-user", "type": "Distinct"}]},
            {"sourceCIDR": {"value": "0.0.0.0/0", "type": "Distinct"}, "methods": [{"value": "POST"}]},
        ]);
        let rule = json!({"clientSelectors": selectors, "limit": {"requests": 10, "unit": "Minute"}});
        let record = read(&local(&rule), "HTTPRoute").expect("valid");
        let limits = record.limits(&record.targets.routes[0]);
        let limit = &limits[0];
        assert_eq!(limit.name, "shop/limit#0 HTTPRoute shop/reviews");
        assert_eq!((limit.requests, limit.period), (10, Duration::from_secs(60)));
        assert_eq!((limit.of.headers[0].name.as_str(), limit.of.method.as_deref()), ("x-plan", Some("POST")));
        assert_eq!((limit.per_headers.as_slice(), limit.per_address), (["x-user".to_owned()].as_slice(), true));
    }

    #[test]
    fn global_limit_is_federation_wide() {
        let rule = json!({"limit": {"requests": 10, "unit": "Second"}});
        let record = read(&json!({"type": "Global", "global": {"rules": [rule]}}), "HTTPRoute").expect("valid");
        assert!(record.limits[0].federated && record.limits[0].name == "shop/limit#g0");
    }

    #[test]
    fn only_an_unknown_field_beside_rate_limits_closes_routes() {
        let limit = json!({"requests": 1, "unit": "Second"});
        for (mut spec, is_closed) in [
            (json!({"rateLimit": local(&json!({"limit": limit, "burst": 1}))}), true),
            (json!({"ratelimit": local(&json!({"limit": limit}))}), true),
            (json!({"rateLimit": local(&json!({"limit": limit, "shadowMode": true})), "retry": {"new": 1}}), false),
            (json!({"rateLimit": local(&json!({"limit": {"requests": 1, "unit": "Month"}}))}), false),
            (json!({"newTuning": {}}), false),
        ] {
            spec["targetRef"] = json!({"group": "gateway.networking.k8s.io", "kind": "HTTPRoute", "name": "reviews"});
            let namespace = "shop".parse().expect("valid");
            let closed = LimitRecord::closed(&json!({"spec": spec}), &namespace, &ReadOptions::default());
            assert_eq!(closed.is_some(), is_closed, "{spec}");
        }
    }

    #[test]
    fn unsupported_settings_are_rejected_with_a_reason() {
        let limit = json!({"requests": 1, "unit": "Second"});
        for (rate_limit, kind, reason) in [
            (json!({"type": "Regional"}), "HTTPRoute", "use Local or Global"),
            (local(&json!({"limit": {"requests": 1, "unit": "Year"}})), "HTTPRoute", "use Second, Minute, Hour or Day"),
            (local(&json!({"limit": limit, "cost": {}})), "HTTPRoute", "unknown field"),
            (local(&json!({"limit": limit})), "TCPRoute", "name HTTPRoutes"),
            (
                local(&json!({"limit": limit, "clientSelectors": [{"sourceCIDR": {"value": "here"}}]})),
                "HTTPRoute",
                "is not a network",
            ),
            (
                local(
                    &json!({"limit": limit, "clientSelectors": [{"sourceCIDR": {"value": "::/0", "type": "distinct"}}]}),
                ),
                "HTTPRoute",
                "use Exact or Distinct",
            ),
        ] {
            let refused = read(&rate_limit, kind);
            assert!(refused.as_ref().is_err_and(|error| error.contains(reason)), "{rate_limit}: {refused:?}");
        }
    }
}
