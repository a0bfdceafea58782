//! The target of a policy as its manifest names it. `catalog/scope.rs` finds the workloads.

use std::collections::BTreeMap;

use isthmus_model::name::{Label, NamespacedName, ServiceName};
use isthmus_model::rules::selector::Selector;
use isthmus_model::rules::tenancy::is_root;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::kinds::is_typo;
use super::{FieldError, ReadOptions};
use crate::kube::gateways::INGRESS;

const GATEWAY_API: &str = "gateway.networking.k8s.io";
/// The labels that Istio gives the pods of a Gateway of the Gateway API, with the Gateway's name.
const GATEWAY_LABELS: [&str; 2] = ["gateway.networking.k8s.io/gateway-name", "istio.io/gateway-name"];
/// The class of Istio's waypoints.
pub(crate) const WAYPOINT_CLASS: &str = "istio-waypoint";

/// A selector for pod labels.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct LabelSelector {
    #[serde(default)]
    pub(crate) match_labels: BTreeMap<String, String>,
}

impl LabelSelector {
    /// Returns the name of the Gateway whose pods it selects.
    pub(crate) fn gateway(&self) -> Option<&String> {
        GATEWAY_LABELS.iter().find_map(|label| self.match_labels.get(*label))
    }
}

/// An object that a policy names.
#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct TargetRef {
    #[serde(default)]
    group: String,
    kind: String,
    name: String,
    /// As in Istio, it has to be the policy's own.
    namespace: Option<String>,
}

/// The waypoints that a policy names.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Waypoint {
    /// The Gateway of this name in the policy's namespace, if it is one.
    Named(String),
    All,
}

/// The target of a policy.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct PolicySelector {
    /// The labels of the pods; `None` if the policy has `targetRefs`.
    pub(crate) pods: Option<LabelSelector>,
    /// The Services, Gateways or ingress that it names.
    pub(crate) named: Vec<Selector>,
    pub(crate) waypoints: Vec<Waypoint>,
}

impl PolicySelector {
    /// Reads `selector` and `targetRefs`, of which a policy has at most one.
    ///
    /// # Errors
    /// If a reference is malformed, or the policy would apply to the requests of other namespaces, and its own
    /// namespace is not trusted.
    pub(crate) fn read(
        selector: Option<LabelSelector>,
        refs: impl Iterator<Item = TargetRef>,
        namespace: &Label,
        options: &ReadOptions,
        warnings: &mut Vec<FieldError>,
    ) -> Result<Self, FieldError> {
        let mut refs = refs.peekable();
        if refs.peek().is_none() {
            return Ok(Self::of_pods(selector.unwrap_or_default(), namespace, options, warnings));
        }
        let mut target = Self::default();
        for TargetRef { group, kind, name, namespace: other } in refs {
            let is_known = matches!(
                (group.as_str(), kind.as_str()),
                ("" | "core", "Service") | (GATEWAY_API, "Gateway" | "GatewayClass")
            );
            let is_misspelt = !is_known && meant(&kind).is_some();
            if is_misspelt || other.is_some_and(|other| !other.is_empty() && other != namespace.as_str()) {
                let reason = format!(
                    "targetRefs: {kind} {name} of the group {group:?} is not a valid target: name a Service, or a Gateway of \
                     {GATEWAY_API}, in the same namespace"
                );
                return Err(FieldError::about(name, reason));
            }
            if !target.add(&kind, &name, namespace, options) {
                let reason =
                    format!("targetRefs: {kind} {name} is not protected; name Services, or a Gateway of this class");
                warnings.push(FieldError::about(&name, reason));
            }
            if target.named.contains(&Selector::Ingress) {
                options.check_shared_gateway(namespace, &kind, &name)?;
            }
        }
        Ok(target)
    }

    /// Returns the pods with these labels, and the ingress if it has them.
    fn of_pods(selector: LabelSelector, own: &Label, options: &ReadOptions, warnings: &mut Vec<FieldError>) -> Self {
        let mut target = Self::default();
        let labels = &selector.match_labels;
        if let Some(gateway) = selector.gateway() {
            target.add("Gateway", gateway, own, options);
            target.keep_within(own, options);
        } else if options.aliases.select_ingress(labels) {
            if is_root(own) || options.aliases.ingress_namespaces.contains(own) {
                target.named.push(Selector::Ingress);
            } else {
                let reason = format!(
                    "selector: it does not apply to the ingress, which serves all namespaces: write the object in \
                     isthmus-system, or list {own} in `ingress_namespaces` of gateway.yaml"
                );
                warnings.push(FieldError::about("selector", reason));
            }
        }
        Self { pods: Some(selector), ..target }
    }

    /// Returns the target of an invalid policy. If the target cannot be parsed either, it is the whole namespace.
    pub(super) fn of_unreadable(manifest: &Value, namespace: &Label, options: &ReadOptions) -> Self {
        let spec = &manifest["spec"];
        let refs = spec["targetRefs"].as_array().into_iter().flatten().chain(spec.get("targetRef"));
        let mut target = Self::default();
        let mut is_named = false;
        for (kind, name) in refs.filter_map(|target| target["kind"].as_str().zip(target["name"].as_str())) {
            is_named = true;
            target.add(meant(kind).unwrap_or_default(), name, namespace, options);
        }
        if is_named {
            target.keep_within(namespace, options);
            return target;
        }
        let selector = spec.get("selector").or(spec.get("workloadSelector")).unwrap_or(&Value::Null);
        let labels = ["matchLabels", "labels"].iter().find_map(|field| selector.get(field)).unwrap_or(selector);
        let match_labels = Deserialize::deserialize(labels).unwrap_or_default();
        Self::of_pods(LabelSelector { match_labels }, namespace, options, &mut Vec::new())
    }

    /// Leaves out the ingress, unless the namespace is trusted.
    fn keep_within(&mut self, namespace: &Label, options: &ReadOptions) {
        self.named.retain(|selector| *selector != Selector::Ingress || options.trusted.contains(namespace));
    }

    /// Adds an object. Returns whether a policy can apply to it here.
    fn add(&mut self, kind: &str, name: &str, own: &Label, options: &ReadOptions) -> bool {
        let namespace = own.clone();
        match kind {
            "Service" => {
                let Ok(name) = name.parse() else { return false };
                self.named.push(Selector::Service(ServiceName { namespace, name }));
            }
            "Gateway" if options.ingress.as_deref() == Some(name) => self.named.push(Selector::Ingress),
            "Gateway" => {
                let gateway = Selector::Gateway(NamespacedName { namespace, name: name.to_owned() });
                self.named.extend(options.has_gateways.then_some(gateway));
                self.waypoints.push(Waypoint::Named(name.to_owned()));
            }
            "GatewayClass" if options.has_gateways && name == INGRESS => self.named.push(Selector::Ingress),
            "GatewayClass" if is_root(own) && name == WAYPOINT_CLASS => self.waypoints.push(Waypoint::All),
            _ => return false,
        }
        true
    }
}

/// Returns the kind of target that `written` is, or is a typo for.
fn meant(written: &str) -> Option<&'static str> {
    ["Service", "Gateway", "GatewayClass"].into_iter().find(|kind| is_typo(written, kind))
}
