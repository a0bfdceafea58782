//! TCPRoutes and TLSRoutes (`gateway.networking.k8s.io`), which route connections.

use isthmus_model::rules::http::{HttpRoute, Parent, Scheme};
use serde::{Deserialize, Serialize};

use super::super::{FieldError, ObjectKey, ObjectKind, ReadOptions};
use super::hosts;
use super::manifest::{self, BackendRef, Spec};

/// The manifest.
pub(crate) type Manifest = super::super::Manifest<Spec<RuleSpec>>;

#[derive(Deserialize, Serialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct RuleSpec {
    name: Option<String>,
    #[serde(default)]
    backend_refs: Vec<BackendRef>,
}

/// Validates a TCPRoute or TLSRoute.
///
/// # Errors
/// The first error found.
pub(crate) fn convert(
    manifest: Manifest,
    key: &ObjectKey,
    rules: &ReadOptions,
    warnings: &mut Vec<FieldError>,
) -> Result<HttpRoute, FieldError> {
    let created = manifest.created();
    let Spec { parent_refs, hostnames, rules: given } = manifest.spec;
    if key.kind == ObjectKind::TcpRoute && !hostnames.is_empty() {
        return Err(FieldError::about("hostnames", "spec.hostnames: use a TLSRoute: other connections name no host"));
    }
    if given.len() != 1 {
        let reason =
            format!("spec.rules has {} entries, and needs one: a connection has nothing to choose by", given.len());
        return Err(FieldError::about("rules", reason));
    }
    let hostnames = hosts(&hostnames)?;
    if let Some(with_filters) = given.iter().flat_map(|rule| &rule.backend_refs).find(|one| !one.filters.is_empty()) {
        return Err(FieldError::about(
            &with_filters.name,
            "backendRefs.filters: nothing can be changed in a connection",
        ));
    }
    let rule = |RuleSpec { name, backend_refs }| manifest::RuleSpec {
        name,
        matches: Vec::new(),
        filters: Vec::new(),
        backend_refs,
        timeouts: None,
        retry: None,
        session_persistence: None,
    };
    let spec = Spec { parent_refs, hostnames: Vec::new(), rules: given.into_iter().map(rule).collect() };
    let mut route = super::read(spec, &key.namespaced(), rules, warnings)?;
    route.parents.retain_mut(|parent| {
        let Parent::Gateway { gateway, section } = parent else { return true };
        let problem = if key.kind == ObjectKind::TcpRoute {
            "the ingress of gateway.yaml has no ports for TCP: use a TLSRoute, or a Service as the parent"
        } else if hostnames.is_empty() {
            "gateways tell connections apart by hostnames: name some"
        } else if section.replace(Scheme::Https) == Some(Scheme::Http) {
            "sectionName: connections with TLS come to the listener https"
        } else {
            return true;
        };
        warnings.push(FieldError::about(gateway.as_str(), format!("parentRefs: {problem}")));
        false
    });
    Ok(HttpRoute { hostnames, created, ..route })
}
