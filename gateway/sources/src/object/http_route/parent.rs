//! The parents of a route: gateway listeners and services.

use isthmus_model::name::{Label, ServiceName};
use isthmus_model::rules::http::{Parent, Scheme, valid};

use super::super::{FieldError, ReadOptions, label};
use super::checked;
use super::manifest::ParentRef;

const GROUP: &str = "gateway.networking.k8s.io";

/// Reads a parent reference. Returns `None` with a warning for an unsupported kind, and without one for a Gateway
/// object, to which routes are attached later.
pub(super) fn read(
    spec: ParentRef,
    own: &Label,
    rules: &ReadOptions,
    warnings: &mut Vec<FieldError>,
) -> Result<Option<Parent>, FieldError> {
    let group = spec.group.as_deref().unwrap_or(GROUP);
    let kind = spec.kind.as_deref().unwrap_or("Gateway");
    match (group, kind) {
        (GROUP, "Gateway" | "ListenerSet") if rules.has_gateways => Ok(None),
        (GROUP, "Gateway") => gateway(spec, rules, warnings).map(Some),
        // Linkerd's pages write the group of Services as `core`.
        ("" | "core", "Service") | ("multicluster.x-k8s.io", "ServiceImport") => service(spec, own).map(Some),
        _ => {
            let name = &spec.name;
            let hint = match kind {
                "Service" => "; the group of Service is \"\"",
                "ServiceImport" => "; the group of ServiceImport is multicluster.x-k8s.io",
                _ => "",
            };
            let kind = format!("{kind} {name} of the group {group:?}");
            let reason = format!("parentRefs: {kind} has no effect: routes are for gateways and services{hint}");
            warnings.push(FieldError::about(name, reason));
            Ok(None)
        }
    }
}

fn gateway(spec: ParentRef, rules: &ReadOptions, warnings: &mut Vec<FieldError>) -> Result<Parent, FieldError> {
    match &rules.ingress {
        Some(known) if *known == spec.name => {}
        Some(known) => {
            let reason =
                format!("parentRefs: there is no gateway {:?} here; `ingress.gateway` is {known:?}", spec.name);
            warnings.push(FieldError::about(&spec.name, reason));
        }
        None => {
            let reason = "parentRefs: this gateway takes no requests from outside: `ingress` is not configured";
            warnings.push(FieldError::about(&spec.name, reason));
        }
    }
    if spec.port.is_some() {
        let reason = "parentRefs.port: a gateway's listener is chosen by sectionName: http or https";
        return Err(FieldError::about("port", reason));
    }
    let section = match spec.section_name.as_deref() {
        None => None,
        Some("http") => Some(Scheme::Http),
        Some("https") => Some(Scheme::Https),
        Some(other) => {
            return Err(FieldError::about(
                other,
                format!("parentRefs.sectionName: {other:?}: the listeners are http and https"),
            ));
        }
    };
    Ok(Parent::Gateway { gateway: spec.name, section })
}

/// Reads a service parent. The route applies to the requests of that service's callers.
fn service(spec: ParentRef, own: &Label) -> Result<Parent, FieldError> {
    let namespace = spec.namespace.map(|namespace| label("parentRefs.namespace", &namespace)).transpose()?;
    if let Some(port) = spec.port {
        checked("parentRefs.port", &port.to_string(), valid::port(port))?;
    }
    let name = label("parentRefs.name", &spec.name)?;
    let service = ServiceName { namespace: namespace.unwrap_or_else(|| own.clone()), name };
    Ok(match (spec.section_name, spec.port) {
        (Some(section), None) => Parent::NamedPort(service, label("parentRefs.sectionName", &section)?),
        (_, port) => Parent::Service { service, port },
    })
}
