//! The routes and Gateways that an Envoy Gateway policy targets.

use isthmus_model::name::{Label, NamespacedName};
use isthmus_model::rules::http::PARENTS_MAX;
use isthmus_model::rules::{RouteKind, RouteName};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{FieldError, ReadOptions};

const GATEWAY_API: &str = "gateway.networking.k8s.io";

#[derive(Deserialize, Serialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct RouteTargetRef {
    group: String,
    kind: String,
    name: String,
    section_name: Option<String>,
}

/// The targets of a policy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RouteTargets {
    pub(crate) routes: Vec<RouteName>,
    /// The Gateways to whose routes the policy applies, unless a route has its own policy.
    pub(crate) gateways: Vec<NamespacedName>,
    /// The policy's creation time, in seconds since the Unix epoch.
    pub(crate) created: i64,
}

impl RouteTargets {
    pub(super) fn read(
        targets: impl Iterator<Item = RouteTargetRef>,
        namespace: &Label,
        created: i64,
        options: &ReadOptions,
    ) -> Result<Self, FieldError> {
        let targets: Vec<RouteTargetRef> = targets.collect();
        if targets.len() > PARENTS_MAX {
            return Err(FieldError::about("targetRefs", format!("targetRefs: {PARENTS_MAX} at most are possible")));
        }
        let mut routes = Vec::new();
        let mut gateways = Vec::new();
        for target in targets {
            let (kind, name) = read_target(target, namespace)?;
            match kind {
                Some(kind) => routes.push(RouteName { kind, name }),
                None => {
                    // The gateway of gateway.yaml belongs to no namespace.
                    if !options.has_gateways && options.ingress.as_ref() == Some(&name.name) {
                        options.check_shared_gateway(namespace, "Gateway", &name.name)?;
                    }
                    gateways.push(name);
                }
            }
        }
        Ok(Self { routes, gateways, created })
    }

    /// Returns the targets of an invalid policy, as far as they can be parsed.
    pub(super) fn of_unreadable(manifest: &Value, namespace: &Label, options: &ReadOptions) -> Self {
        let spec = &manifest["spec"];
        let targets = spec["targetRefs"].as_array().into_iter().flatten().chain(spec.get("targetRef"));
        let read = |target: &Value| {
            let text = |field: &str| target[field].as_str().map(str::to_owned);
            let group = text("group").unwrap_or_else(|| GATEWAY_API.to_owned());
            let target = RouteTargetRef { group, kind: text("kind")?, name: text("name")?, section_name: None };
            Self::read(std::iter::once(target), namespace, 0, options).ok()
        };
        let mut all = Self { routes: Vec::new(), gateways: Vec::new(), created: 0 };
        for one in targets.take(PARENTS_MAX).filter_map(read) {
            all.routes.extend(one.routes);
            all.gateways.extend(one.gateways);
        }
        all
    }
}

/// Returns a target's route kind (`None` for a Gateway) and its name.
fn read_target(target: RouteTargetRef, namespace: &Label) -> Result<(Option<RouteKind>, NamespacedName), FieldError> {
    let RouteTargetRef { group, kind, name, section_name } = target;
    let kind = match (group.as_str(), kind.as_str()) {
        (GATEWAY_API, "HTTPRoute") => Some(RouteKind::Http),
        (GATEWAY_API, "GRPCRoute") => Some(RouteKind::Grpc),
        (GATEWAY_API, "Gateway") => None,
        _ => {
            let reason = format!("targetRefs: {kind} {name}: name HTTPRoutes, GRPCRoutes and Gateways");
            return Err(FieldError::about(kind, reason));
        }
    };
    if section_name.is_some() {
        let reason = "targetRefs.sectionName is not supported: the policy applies to all of the object";
        return Err(FieldError::about("sectionName", reason));
    }
    Ok((kind, NamespacedName { namespace: namespace.clone(), name }))
}
