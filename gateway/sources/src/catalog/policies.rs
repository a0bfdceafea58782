//! Determines the workloads that access policies, `Telemetry` and `WasmPlugin` objects apply to.
//!
//! Pod labels are known only from the Services that select the pods. A policy for `version: v2` therefore applies to
//! every Service that does not exclude such pods, with a warning: protecting too many workloads is safer than
//! protecting too few.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use isthmus_model::authentication::RequestAuthentication;
use isthmus_model::authorization::{Action, AuthorizationPolicy, SIZE_MAX, Selector};
use isthmus_model::name::{NamespacedName, ServiceName};
use isthmus_model::plugin::WasmPlugin;
use isthmus_model::shared::OrdMap;
use isthmus_model::telemetry::Telemetry;
use isthmus_model::tenancy::is_root;

use super::ReferenceError;
use crate::object::{
    LabelSelector, Mode, OBJECT_NAME_LEN_MAX, ObjectKey, PeerAuthenticationRecord, PluginRecord, PolicyRecord, Target,
    TelemetryRecord, TokenRecord,
};

/// The prefix of a PeerAuthentication's name among the policies. No Kubernetes object has a slash in its name.
const MTLS: &str = "mtls/";
/// The most services that one PeerAuthentication leaves to narrower ones: as many as fit in a policy beside its ports.
const EXCEPTIONS_MAX: usize = SIZE_MAX / 2;
/// The most services that one policy lists. A deny policy that selects more applies to its whole namespace.
const SELECTED_MAX: usize = 1_000;

/// The policies of a cluster, and the labels that its Services select pods by.
#[derive(Default)]
pub(super) struct Policies<'a> {
    pub(super) authorization: Vec<(&'a ObjectKey, &'a PolicyRecord)>,
    pub(super) peers: Vec<(&'a ObjectKey, &'a PeerAuthenticationRecord)>,
    pub(super) tokens: Vec<(&'a ObjectKey, &'a TokenRecord)>,
    pub(super) telemetry: Vec<(&'a ObjectKey, &'a TelemetryRecord)>,
    pub(super) plugins: Vec<(&'a ObjectKey, &'a PluginRecord)>,
    pub(super) services: BTreeMap<ServiceName, &'a BTreeMap<String, String>>,
}

/// The scope of a PeerAuthentication. If several select one workload, the narrowest applies.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Scope {
    Mesh,
    Namespace,
    Workload,
}

impl Policies<'_> {
    pub(super) fn resolve(&self, errors: &mut Vec<ReferenceError>) -> OrdMap<NamespacedName, AuthorizationPolicy> {
        let mut resolved = OrdMap::new();
        let restricted = self.restricted();
        for (key, record) in &self.authorization {
            let unless = (record.says.action == Action::Allow).then_some(&restricted);
            let selects = self.targeted(key, &record.target, unless, errors);
            resolved.insert(key.namespaced(), AuthorizationPolicy { selects, says: Arc::new(record.says.clone()) });
        }
        for (key, record) in &self.peers {
            if is_ignored(key, record) {
                let reason = "it has no effect: in this namespace, a PeerAuthentication has no selector".to_owned();
                errors.push(ReferenceError { key: (*key).clone(), reason });
                continue;
            }
            let mut except = self.with_narrower(key, record);
            if except.len() > EXCEPTIONS_MAX {
                let reason = format!("more than {EXCEPTIONS_MAX} services are excepted: it holds for the others too");
                errors.push(ReferenceError { key: (*key).clone(), reason });
                except.truncate(EXCEPTIONS_MAX);
            }
            let Some(says) = record.rules(self.wider(key, record), except) else { continue };
            let name = NamespacedName { namespace: key.namespace.clone(), name: policy_name(&key.name) };
            let selects = self.selected(key, &record.selector, None, errors);
            resolved.insert(name, AuthorizationPolicy { selects, says: Arc::new(says) });
        }
        resolved
    }

    pub(super) fn resolve_tokens(
        &self,
        errors: &mut Vec<ReferenceError>,
    ) -> OrdMap<NamespacedName, RequestAuthentication> {
        let resolved = self.tokens.iter().map(|(key, record)| {
            let selects = self.targeted(key, &record.target, None, errors);
            (key.namespaced(), RequestAuthentication { selects, rules: record.rules.clone().into() })
        });
        resolved.collect()
    }

    pub(super) fn resolve_telemetry(&self, errors: &mut Vec<ReferenceError>) -> OrdMap<NamespacedName, Telemetry> {
        let resolved = self.telemetry.iter().map(|(key, record)| {
            let selects = self.targeted(key, &record.target, None, errors);
            let (logged, traced, measured) = (record.logged.clone(), record.traced.clone(), record.measured.clone());
            (key.namespaced(), Telemetry { selects, logged, traced, measured })
        });
        resolved.collect()
    }

    pub(super) fn resolve_plugins(&self, errors: &mut Vec<ReferenceError>) -> OrdMap<NamespacedName, WasmPlugin> {
        let resolved = self.plugins.iter().map(|(key, record)| {
            let selects = self.targeted(key, &record.target, None, errors);
            (key.namespaced(), WasmPlugin { selects, plugin: record.plugin.clone() })
        });
        resolved.collect()
    }

    /// Returns the selectors that a policy applies to. For `unless`, see [`selected`](Self::selected).
    fn targeted(
        &self,
        key: &ObjectKey,
        target: &Target,
        unless: Option<&BTreeSet<&ServiceName>>,
        errors: &mut Vec<ReferenceError>,
    ) -> Vec<Selector> {
        match target {
            Target::Pods(selector) if is_root(&key.namespace) && selector.is_for_ingress() => vec![Selector::Ingress],
            Target::Pods(selector) => self.selected(key, selector, unless, errors),
            Target::Named(selectors) => {
                for selector in selectors {
                    if let Selector::Service(name) = selector
                        && !self.services.contains_key(name)
                    {
                        let reason = format!("targetRefs: there is no Service {name}");
                        errors.push(ReferenceError { key: key.clone(), reason });
                    }
                }
                selectors.clone()
            }
        }
    }

    /// Returns the services that an allow policy definitely selects, so that their callers are restricted.
    fn restricted(&self) -> BTreeSet<&ServiceName> {
        let allowing = self.authorization.iter().filter(|(_, record)| record.says.action == Action::Allow);
        let allowing: Vec<_> = allowing.collect();
        let is_restricted = |name: &ServiceName, labels: &BTreeMap<String, String>| {
            allowing.iter().any(|(key, record)| match &record.target {
                Target::Pods(selector) => {
                    (is_root(&key.namespace) || key.namespace == name.namespace)
                        && matches!(matches(selector, labels), Match::Yes)
                }
                Target::Named(selectors) => selectors.contains(&Selector::Service(name.clone())),
            })
        };
        self.services.iter().filter(|(name, labels)| is_restricted(name, labels)).map(|(name, _)| name).collect()
    }

    /// Returns the workloads in the namespace of `key` that have the labels of `selector`. For an allow policy, the
    /// services in `unless` are omitted if it is unknown whether their pods have the labels.
    fn selected(
        &self,
        key: &ObjectKey,
        selector: &LabelSelector,
        unless: Option<&BTreeSet<&ServiceName>>,
        errors: &mut Vec<ReferenceError>,
    ) -> Vec<Selector> {
        let is_root = is_root(&key.namespace);
        let whole = if is_root { Selector::All } else { Selector::Namespace(key.namespace.clone()) };
        if selector.match_labels.is_empty() {
            return vec![whole];
        }
        let is_left_out = |name: &ServiceName| unless.is_some_and(|unless| unless.contains(name));
        let (mut selected, mut unknown) = (Vec::new(), Vec::new());
        for (name, labels) in self.services.iter().filter(|(name, _)| is_root || name.namespace == key.namespace) {
            match matches(selector, labels) {
                Match::No => continue,
                Match::Yes => {}
                Match::Unknown(label) => {
                    unknown.push((name, label));
                    if is_left_out(name) {
                        continue;
                    }
                }
            }
            selected.push(Selector::Service(name.clone()));
        }
        if let Some((name, label)) = unknown.first() {
            let holds = if is_left_out(name) { "it does not allow calls to them" } else { "it holds for them" };
            let reason = format!(
                "whether the pods of Service {name} have the label {label:?} is not known: {holds}; add the label to the \
                 Service's spec.selector ({} Services)",
                unknown.len()
            );
            errors.push(ReferenceError { key: key.clone(), reason });
        } else if selected.is_empty() {
            let reason = "it is about no workload: no Service selects pods with its labels".to_owned();
            errors.push(ReferenceError { key: key.clone(), reason });
        }
        // Widening an allow policy would admit its callers everywhere.
        if selected.len() > SELECTED_MAX && unless.is_none() { vec![whole] } else { selected }
    }

    fn scope(key: &ObjectKey, record: &PeerAuthenticationRecord) -> Scope {
        match (record.selector.match_labels.is_empty(), is_root(&key.namespace)) {
            (false, _) => Scope::Workload,
            (true, true) => Scope::Mesh,
            (true, false) => Scope::Namespace,
        }
    }

    /// Returns the mode that `record` inherits from wider scopes where it sets none.
    fn wider(&self, key: &ObjectKey, record: &PeerAuthenticationRecord) -> Mode {
        let scope = Self::scope(key, record);
        let wider = self.peers.iter().filter(|(other, wider)| {
            let other_scope = Self::scope(other, wider);
            let is_around = other_scope == Scope::Mesh || other.namespace == key.namespace;
            other_scope < scope && is_around && wider.mode != Mode::Unset && !is_ignored(other, wider)
        });
        wider
            .max_by_key(|(other, wider)| (Self::scope(other, wider), wider.mode))
            .map_or(Mode::Permissive, |(_, wider)| wider.mode)
    }

    /// Returns the services to which a narrower PeerAuthentication applies.
    fn with_narrower(&self, key: &ObjectKey, record: &PeerAuthenticationRecord) -> Vec<ServiceName> {
        let scope = Self::scope(key, record);
        let narrower = self
            .peers
            .iter()
            .filter(|(other, record)| Self::scope(other, record) > scope && !is_ignored(other, record));
        let narrower: Vec<_> = narrower.collect();
        let has_narrower = |name: &ServiceName, labels: &BTreeMap<String, String>| {
            narrower.iter().any(|(other, record)| {
                let is_around = is_root(&other.namespace) || other.namespace == name.namespace;
                is_around && matches!(matches(&record.selector, labels), Match::Yes)
            })
        };
        let services = self.services.iter().filter(|(name, labels)| has_narrower(name, labels));
        services.map(|(name, _)| name.clone()).collect()
    }
}

/// Returns the name of a PeerAuthentication among the policies. Sidecars reject names over the Kubernetes length limit,
/// so a name that the prefix makes too long is truncated and ends with a hash of the full name.
fn policy_name(name: &str) -> String {
    let whole = format!("{MTLS}{name}");
    if whole.len() <= OBJECT_NAME_LEN_MAX {
        return whole;
    }
    let mut hasher = DefaultHasher::new();
    name.hash(&mut hasher);
    let hash = format!("{:016x}", hasher.finish());
    format!("{}{hash}", &whole[..OBJECT_NAME_LEN_MAX - hash.len()])
}

/// Whether a PeerAuthentication has a selector in the root namespace. Istio ignores such objects.
fn is_ignored(key: &ObjectKey, record: &PeerAuthenticationRecord) -> bool {
    is_root(&key.namespace) && !record.selector.match_labels.is_empty()
}

/// Whether the pods that a Service selects have the labels of a policy.
enum Match<'a> {
    Yes,
    No,
    /// The Service's selector has no value for this label.
    Unknown(&'a str),
}

fn matches<'a>(selector: &'a LabelSelector, labels: &BTreeMap<String, String>) -> Match<'a> {
    let mut unknown = None;
    for (label, value) in &selector.match_labels {
        match labels.get(label) {
            Some(known) if known == value => {}
            Some(_) => return Match::No,
            None => unknown = Some(label.as_str()),
        }
    }
    unknown.map_or(Match::Yes, Match::Unknown)
}
