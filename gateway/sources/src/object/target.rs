//! The workloads that a policy applies to: pods with certain labels, the instances of Services, or a Gateway.

use std::collections::BTreeMap;

use isthmus_model::authorization::Selector;
use isthmus_model::name::{Label, NamespacedName, ServiceName};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{FieldError, ReadOptions};
use crate::kube::gateways::INGRESS;

/// A selector for pod labels.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct LabelSelector {
    #[serde(default)]
    pub(crate) match_labels: BTreeMap<String, String>,
}

impl LabelSelector {
    /// Whether this is the conventional selector for Istio's ingress gateway.
    pub(crate) fn is_for_ingress(&self) -> bool {
        self.match_labels.get("istio").is_some_and(|value| value == "ingressgateway")
    }
}

/// An object that a policy names.
#[derive(Deserialize, Serialize)]
pub(crate) struct TargetRef {
    #[serde(default)]
    group: String,
    kind: String,
    name: String,
}

/// The target of a policy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Target {
    /// The pods with these labels in the policy's namespace; without labels, all its pods.
    Pods(LabelSelector),
    /// The objects that `targetRefs` names.
    Named(Vec<Selector>),
}

impl Target {
    /// Reads `selector` and `targetRefs`, of which a policy has at most one.
    ///
    /// # Errors
    /// If the policy would apply to the requests of other namespaces, and its own namespace is not trusted.
    pub(crate) fn read(
        selector: Option<LabelSelector>,
        refs: impl Iterator<Item = TargetRef>,
        namespace: &Label,
        options: &ReadOptions,
        warnings: &mut Vec<FieldError>,
    ) -> Result<Self, FieldError> {
        let mut refs = refs.peekable();
        if refs.peek().is_none() {
            return Ok(Self::Pods(selector.unwrap_or_default()));
        }
        let mut named = Vec::new();
        for target in refs {
            let selector = selector_of(&target, namespace, options);
            let TargetRef { kind, name, .. } = target;
            if selector == Some(Selector::Ingress) {
                options.check_shared_gateway(namespace, &kind, &name)?;
            }
            if selector.is_none() {
                let reason =
                    format!("targetRefs: {kind} {name} is not protected; name Services, or a Gateway of this class");
                warnings.push(FieldError::about(name, reason));
            }
            named.extend(selector);
        }
        Ok(Self::Named(named))
    }

    /// Returns the target of an invalid policy. If the target cannot be parsed either, it is the whole namespace.
    pub(super) fn of_unreadable(manifest: &Value, namespace: &Label, options: &ReadOptions) -> Self {
        let spec = &manifest["spec"];
        let refs = spec["targetRefs"].as_array().into_iter().flatten().chain(spec.get("targetRef"));
        let refs = refs.filter_map(|target| TargetRef::deserialize(target).ok());
        let named: Vec<Selector> = refs.filter_map(|target| selector_of(&target, namespace, options)).collect();
        if named.is_empty() {
            return Self::Pods(LabelSelector::deserialize(&spec["selector"]).unwrap_or_default());
        }
        let is_allowed = |selector: &Selector| *selector != Selector::Ingress || options.trusted.contains(namespace);
        Self::Named(named.into_iter().filter(is_allowed).collect())
    }
}

/// Returns the selector for an entry of `targetRefs`, if policies can target its kind.
fn selector_of(target: &TargetRef, namespace: &Label, options: &ReadOptions) -> Option<Selector> {
    let TargetRef { group, kind, name } = target;
    match (group.as_str(), kind.as_str()) {
        ("", "Service") => {
            let (namespace, name) = (namespace.clone(), name.parse().ok()?);
            Some(Selector::Service(ServiceName { namespace, name }))
        }
        ("gateway.networking.k8s.io", "Gateway") if options.has_gateways => {
            Some(Selector::Gateway(NamespacedName { namespace: namespace.clone(), name: name.clone() }))
        }
        ("gateway.networking.k8s.io", "GatewayClass") => {
            (options.has_gateways && name == INGRESS).then_some(Selector::Ingress)
        }
        ("gateway.networking.k8s.io", "Gateway") => {
            (options.ingress.as_ref() == Some(name)).then_some(Selector::Ingress)
        }
        _ => None,
    }
}
