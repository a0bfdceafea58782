//! Writes a status condition on Istio objects and on policies, which says whether gateways and sidecars apply them.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use isthmus_config::kube::CONTROLLER;
use isthmus_model::catalog::LocalCatalog;
use isthmus_model::name::NamespacedName;
use isthmus_model::rules::http::{RouteBackend, RouteRule};
use isthmus_sources::{ObjectKey, ObjectKind, Problem, ProblemCause, ProblemSeverity, name_in_istio, of_istio};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::ingress::UnusableSecrets;
use super::status::{StatusCondition, StatusWatch, WatchedObject, now, problems, serialize_conditions};
use super::{InPod, LeaderInputs};

/// The kinds, with their groups.
const KINDS: [(ObjectKind, &str, &str); 13] = [
    (ObjectKind::BackendTlsPolicy, "gateway.networking.k8s.io", "BackendTLSPolicy"),
    (ObjectKind::BackendTrafficPolicy, "gateway.envoyproxy.io", "BackendTrafficPolicy"),
    (ObjectKind::ExtensionPolicy, "gateway.envoyproxy.io", "EnvoyExtensionPolicy"),
    (ObjectKind::DestinationRule, "networking.istio.io", "DestinationRule"),
    (ObjectKind::IstioGateway, "networking.istio.io", "Gateway"),
    (ObjectKind::ServiceEntry, "networking.istio.io", "ServiceEntry"),
    (ObjectKind::Sidecar, "networking.istio.io", "Sidecar"),
    (ObjectKind::VirtualService, "networking.istio.io", "VirtualService"),
    (ObjectKind::AuthorizationPolicy, "security.istio.io", "AuthorizationPolicy"),
    (ObjectKind::PeerAuthentication, "security.istio.io", "PeerAuthentication"),
    (ObjectKind::RequestAuthentication, "security.istio.io", "RequestAuthentication"),
    (ObjectKind::Telemetry, "telemetry.istio.io", "Telemetry"),
    (ObjectKind::WasmPlugin, "extensions.istio.io", "WasmPlugin"),
];
/// The Gateway API's limit for the entries of `status.ancestors`.
const ANCESTORS_MAX: usize = 16;
/// The interval for rechecking Gateways' certificates, plug-ins' programs and token issuers' keys.
const LOOK_INTERVAL: Duration = Duration::from_secs(10);
/// The condition type for Istio's objects. It has a prefix, because Istio writes conditions on them too.
const ACCEPTED: &str = "isthmus.dev/Accepted";

impl InPod {
    /// Writes the condition for as long as this gateway leads.
    pub(super) async fn report_policies(&self, inputs: LeaderInputs) {
        join_all(KINDS.map(|(kind, group, name)| self.report_kind(kind, group, name, inputs.clone()))).await;
    }

    async fn report_kind(&self, kind: ObjectKind, group: &str, name: &str, mut inputs: LeaderInputs) {
        let mut watch: StatusWatch<NamespacedName> =
            StatusWatch::start(&self.client, group, &["v1", "v1beta1", "v1alpha3", "v1alpha1"], name).await;
        while watch.is_due(&mut inputs).await {
            let source = inputs.source.borrow().clone();
            let mut result = Ok(());
            let unusable = inputs.unusable_secrets.borrow().clone();
            let unfetched = inputs.fetch_problems.all();
            for (name, known) in &watch.objects {
                let problem = |severity| problems(&source, kind, name, severity).next();
                let remark = |severity| Some((severity, problem(severity)?.reason.clone()));
                let certificate =
                    || certificate(&source.catalog, name, &unusable).filter(|_| kind == ObjectKind::IstioGateway);
                let remark = remark(ProblemSeverity::Error)
                    .or_else(|| Some((ProblemSeverity::Error, certificate()?)))
                    .or_else(|| {
                        let NamespacedName { namespace, name } = name.clone();
                        Some((
                            ProblemSeverity::Error,
                            unfetched.get(&ObjectKey { kind, namespace, name })?.reason.clone(),
                        ))
                    })
                    .or_else(|| remark(ProblemSeverity::Warning));
                let status = match kind {
                    ObjectKind::BackendTlsPolicy => {
                        let problem = problem(ProblemSeverity::Error).or_else(|| problem(ProblemSeverity::Warning));
                        ancestor_statuses(
                            known,
                            &backend_tls_conditions(problem),
                            backend_tls_ancestors(&source.catalog, name, known),
                        )
                    }
                    ObjectKind::BackendTrafficPolicy | ObjectKind::ExtensionPolicy => ancestor_statuses(
                        known,
                        &[accepted_condition("Accepted", remark)],
                        served_target_refs(&source.catalog, name, known),
                    ),
                    _ => updated_conditions(known, remark).map(|all| json!({ "conditions": all })),
                };
                let Some(status) = status else { continue };
                // A failed write does not block the others.
                result = watch.writer.write(name, known, status).await.and(result);
            }
            // Certificates, programs and keys become usable without a change of the catalog.
            let changes =
                matches!(kind, ObjectKind::IstioGateway | ObjectKind::WasmPlugin | ObjectKind::RequestAuthentication);
            let again = changes.then(|| Instant::now() + LOOK_INTERVAL);
            watch.done(result, again);
        }
    }
}

/// Returns the reason that a certificate of an Istio Gateway cannot be used, if any.
fn certificate(catalog: &LocalCatalog, name: &NamespacedName, unusable: &UnusableSecrets) -> Option<String> {
    let gateway = catalog.gateways.get(&of_istio(&name.namespace, &name.name))?;
    gateway.listeners.iter().find_map(|listener| {
        let of_secret = listener.secrets.iter().find_map(|secret| unusable.secrets.get(secret));
        of_secret.map(String::as_str).or(unusable.all_authorities(listener)).map(str::to_owned)
    })
}

fn accepted_condition(kind: &'static str, remark: Option<(ProblemSeverity, String)>) -> StatusCondition {
    let is_true = remark.as_ref().is_none_or(|(severity, _)| *severity == ProblemSeverity::Warning);
    let reason = if is_true { "Accepted" } else { "Invalid" };
    StatusCondition {
        kind,
        is_true,
        reason: reason.into(),
        message: remark.map(|(_, reason)| reason).unwrap_or_default(),
    }
}

/// Returns the conditions of a BackendTLSPolicy, with the reasons of the Gateway API.
fn backend_tls_conditions(problem: Option<&Problem>) -> [StatusCondition; 2] {
    let (refused, unresolved) = match problem.and_then(|problem| problem.cause) {
        Some(ProblemCause::AuthorityKind) => (Some("NoValidCACertificate"), Some("InvalidKind")),
        Some(ProblemCause::UnusableAuthority) => (Some("NoValidCACertificate"), Some("InvalidCACertificateRef")),
        Some(ProblemCause::TlsPolicyConflict) => (Some("Conflicted"), None),
        _ => (None, None),
    };
    let remark = problem.map(|problem| (problem.severity, problem.reason.clone()));
    let failed = |kind, reason: &'static str| StatusCondition {
        kind,
        is_true: false,
        reason: reason.into(),
        message: problem.map(|problem| problem.reason.clone()).unwrap_or_default(),
    };
    let resolved =
        StatusCondition { kind: "ResolvedRefs", is_true: true, reason: "ResolvedRefs".into(), message: String::new() };
    [
        refused.map_or_else(|| accepted_condition("Accepted", remark), |reason| failed("Accepted", reason)),
        unresolved.map_or(resolved, |reason| failed("ResolvedRefs", reason)),
    ]
}

/// Returns a policy's `targetRefs`, without the Gateways of other controllers.
fn served_target_refs(catalog: &LocalCatalog, policy: &NamespacedName, known: &WatchedObject) -> Vec<Value> {
    let spec = &known.data["spec"];
    let is_served =
        |name: &str| catalog.gateways.contains_key(&NamespacedName { name: name.to_owned(), ..policy.clone() });
    let targets = spec["targetRefs"].as_array().into_iter().flatten().chain(spec.get("targetRef"));
    targets
        .filter(|target| target["kind"] != "Gateway" || target["name"].as_str().is_some_and(is_served))
        .cloned()
        .collect()
}

/// Returns the ancestors of a BackendTLSPolicy: the Gateways that route to its target Services and, for calls within
/// the mesh, the Services themselves.
fn backend_tls_ancestors(catalog: &LocalCatalog, policy: &NamespacedName, known: &WatchedObject) -> Vec<Value> {
    let targets = served_target_refs(catalog, policy, known);
    let is_target = |backend: &RouteBackend| {
        backend.service.namespace == policy.namespace
            && targets.iter().any(|target| target["name"] == backend.service.name.as_str())
    };
    let routes = catalog.routes.values().filter(|route| route.all_rules().flat_map(RouteRule::backends).any(is_target));
    let gateways: BTreeSet<_> =
        routes.flat_map(|route| &route.gateways).filter(|name| name_in_istio(name).is_none()).collect();
    let reference = |gateway: &NamespacedName| json!({ "group": "gateway.networking.k8s.io", "kind": "Gateway", "namespace": gateway.namespace, "name": gateway.name });
    gateways.into_iter().map(reference).chain(targets.iter().cloned()).collect()
}

/// Returns a policy's desired status with `ancestors` (GEP-713), or `None` if it is up to date. Entries of other
/// controllers are kept.
fn ancestor_statuses(known: &WatchedObject, own: &[StatusCondition], targets: Vec<Value>) -> Option<Value> {
    let present = known.data["status"]["ancestors"].as_array().map(Vec::as_slice).unwrap_or_default();
    let is_ours = |entry: &&Value| entry["controllerName"] == CONTROLLER;
    let targets: Vec<&Value> = targets.iter().take(ANCESTORS_MAX).collect();
    let is_current = |entry: &&Value| !is_ours(entry) || targets.contains(&&entry["ancestorRef"]);
    // Each entry keeps its position: two controllers that sort would undo each other's changes for ever.
    let mut next: Vec<Value> = present.iter().filter(is_current).cloned().collect();
    for target in targets {
        let before = next.iter_mut().find(|entry| is_ours(&&**entry) && entry["ancestorRef"] == *target);
        let conditions = before.as_ref().and_then(|entry| entry["conditions"].as_array()).cloned().unwrap_or_default();
        let conditions = serialize_conditions(own, known.generation, &conditions, &now());
        let entry = json!({ "ancestorRef": target, "controllerName": CONTROLLER, "conditions": conditions });
        match before {
            Some(before) => *before = entry,
            None => next.push(entry),
        }
    }
    next.truncate(ANCESTORS_MAX);
    (next != present).then(|| json!({ "ancestors": next }))
}

/// Returns an object's desired conditions, or `None` if they are up to date.
fn updated_conditions(known: &WatchedObject, remark: Option<(ProblemSeverity, String)>) -> Option<Vec<Value>> {
    let present = known.data["status"]["conditions"].as_array().map(Vec::as_slice).unwrap_or_default();
    let own = serialize_conditions(&[accepted_condition(ACCEPTED, remark)], known.generation, present, &now());
    // The condition keeps its position: two controllers that sort would undo each other's changes for ever.
    let mut next = present.to_vec();
    match next.iter_mut().find(|condition| condition["type"] == ACCEPTED) {
        Some(condition) => own.into_iter().for_each(|own| *condition = own),
        None => next.extend(own),
    }
    (next != present).then_some(next)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_policy_has_a_status_for_each_target() {
        let target = json!({ "group": "gateway.networking.k8s.io", "kind": "Gateway", "name": "public" });
        let others = json!({ "ancestorRef": target, "controllerName": "example.com/gateway", "conditions": [] });
        let known = |ancestors: &[Value]| WatchedObject {
            generation: 1,
            version: None,
            data: json!({ "spec": { "targetRefs": [target] }, "status": { "ancestors": ancestors } }),
        };
        let next = |present: &[Value], remark, targets: &[Value]| {
            ancestor_statuses(&known(present), &[accepted_condition("Accepted", remark)], targets.to_vec())?["ancestors"]
                .as_array()
                .cloned()
        };
        let targets = [target.clone()];
        let others = [others];
        let first = next(&others, None, &targets).expect("news");
        assert_eq!((&first[0], &first[1]["ancestorRef"]), (&others[0], &target));
        assert_eq!(next(&first, None, &targets), None, "nothing has changed");
        let second = next(&first, Some((ProblemSeverity::Error, "no such route".to_owned())), &targets).expect("news");
        assert_eq!(second[1]["conditions"][0]["message"], "no such route");
        assert_eq!(next(&others, None, &[]), None, "it is for a Gateway of other software");
    }

    #[test]
    fn backend_tls_condition_reason_depends_on_cause_not_message() {
        let reasons = |cause| {
            let reason = "Service shop/a has no port named \"requests get 502\"".to_owned();
            let problem =
                Problem { file: None, line: None, object: None, severity: ProblemSeverity::Warning, reason, cause };
            backend_tls_conditions(Some(&problem)).map(|condition| condition.reason.to_string())
        };
        assert_eq!(reasons(None), ["Accepted", "ResolvedRefs"]);
        assert_eq!(reasons(Some(ProblemCause::AuthorityKind)), ["NoValidCACertificate", "InvalidKind"]);
        assert_eq!(reasons(Some(ProblemCause::UnusableAuthority)), ["NoValidCACertificate", "InvalidCACertificateRef"]);
        assert_eq!(reasons(Some(ProblemCause::TlsPolicyConflict)), ["Conflicted", "ResolvedRefs"]);
    }

    #[test]
    fn status_update_preserves_istio_conditions() {
        let known = |conditions: &[Value]| WatchedObject {
            generation: 1,
            version: None,
            data: json!({ "status": { "conditions": conditions } }),
        };
        let istios = json!({ "type": "Reconciled", "status": "True" });
        let first = updated_conditions(&known(std::slice::from_ref(&istios)), None).expect("news");
        assert_eq!((&first[0], &first[1]["type"], &first[1]["status"]), (&istios, &json!(ACCEPTED), &json!("True")));
        assert_eq!(updated_conditions(&known(&first), None), None, "nothing has changed");
        for (severity, status) in [(ProblemSeverity::Warning, "True"), (ProblemSeverity::Error, "False")] {
            let second =
                updated_conditions(&known(&first), Some((severity, "no such field".to_owned()))).expect("news");
            assert_eq!((&second[1]["message"], &second[1]["status"]), (&json!("no such field"), &json!(status)));
        }
    }
}
