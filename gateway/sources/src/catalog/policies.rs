//! The access policies, token rules, `Sidecar`, `Telemetry` and `WasmPlugin` objects of a catalog, each with its scope.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use isthmus_model::catalog::LocalCatalog;
use isthmus_model::name::{NamespacedName, ServiceName};
use isthmus_model::rules::authentication::RequestAuthentication;
use isthmus_model::rules::authorization::{AuthorizationPolicy, MTLS};
use isthmus_model::rules::external::{Egress, EgressPolicy};
use isthmus_model::rules::plugin::{PullSecret, WasmPlugin};
use isthmus_model::rules::selector::Selector;
use isthmus_model::rules::telemetry::Telemetry;
use isthmus_model::rules::tenancy::{TrustedNamespaces, is_root};

use super::ReferenceError;
use super::scope::Workloads;
use crate::object::{
    LabelSelector, MtlsModeSpec, OBJECT_NAME_LEN_MAX, ObjectKey, PeerAuthenticationRecord, PluginRecord, PolicyRecord,
    PolicySelector, SidecarRecord, TelemetryRecord, TokenRecord,
};

/// The policies of a cluster.
#[derive(Default)]
pub(super) struct ClusterPolicies<'a> {
    pub(super) authorization: Vec<(&'a ObjectKey, &'a PolicyRecord)>,
    pub(super) peers: Vec<(&'a ObjectKey, &'a PeerAuthenticationRecord)>,
    pub(super) tokens: Vec<(&'a ObjectKey, &'a TokenRecord)>,
    pub(super) telemetry: Vec<(&'a ObjectKey, &'a TelemetryRecord)>,
    pub(super) sidecars: Vec<(&'a ObjectKey, &'a SidecarRecord)>,
    pub(super) plugins: Vec<(&'a ObjectKey, &'a PluginRecord)>,
    pub(super) secrets: Vec<(&'a ObjectKey, &'a PullSecret)>,
}

/// The scope of a PeerAuthentication. If several select one workload, the narrowest applies.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum PolicyScope {
    Mesh,
    Namespace,
    Workload,
}

impl PolicyScope {
    pub(super) fn of(key: &ObjectKey, record: &PeerAuthenticationRecord) -> Self {
        match (record.selector.match_labels.is_empty(), is_root(&key.namespace)) {
            (false, _) => Self::Workload,
            (true, true) => Self::Mesh,
            (true, false) => Self::Namespace,
        }
    }
}

impl ClusterPolicies<'_> {
    /// Replaces the policies of `catalog`.
    pub(super) fn write_to(
        &self,
        catalog: &mut LocalCatalog,
        workloads: &Workloads<'_>,
        trusted: &TrustedNamespaces,
        errors: &mut Vec<ReferenceError>,
    ) {
        let mutual_tls = self.mutual_tls(workloads, errors);
        let waypoints = workloads.waypoints(self.authorization.iter().map(|(key, one)| (&key.namespace, &one.target)));
        let mut scope =
            |key: &ObjectKey, target: &PolicySelector| workloads.access_selectors_for(key, target, &waypoints, errors);
        let authorizations = self.authorization.iter().map(|(key, PolicyRecord { target, says, is_broken })| {
            let says = Arc::new(says.clone());
            (key.namespaced(), AuthorizationPolicy { selects: scope(key, target), says, is_broken: *is_broken })
        });
        catalog.authorizations = authorizations.chain(mutual_tls).collect();
        let authentications = self.tokens.iter().map(|(key, TokenRecord { target, rules })| {
            (key.namespaced(), RequestAuthentication { selects: scope(key, target), rules: rules.clone().into() })
        });
        catalog.authentications = authentications.collect();
        let mut scope = |key: &ObjectKey, target: &PolicySelector| workloads.selectors_for(key, target, errors);
        let telemetry = self.telemetry.iter().map(|(key, record)| {
            let logged = record.logged.clone();
            let traced = record.traced.clone();
            let measured = record.measured.clone();
            (key.namespaced(), Telemetry { selects: scope(key, &record.target), logged, traced, measured })
        });
        catalog.telemetry = telemetry.collect();
        let plugins = self.plugins.iter().map(|(key, record)| {
            (
                key.namespaced(),
                WasmPlugin {
                    selects: scope(key, &record.target),
                    plugin: record.plugin.clone(),
                    pull_secret: record.pull_secret.clone(),
                },
            )
        });
        catalog.plugins = plugins.collect();
        catalog.pull_secrets =
            self.secrets.iter().map(|(key, secret)| (key.namespaced(), PullSecret::clone(secret))).collect();
        let sidecars = self.sidecars.iter().map(|(key, record @ SidecarRecord { labels, created, egress, .. })| {
            let pods = Some(LabelSelector { match_labels: labels.clone() });
            let mut selects = scope(key, &PolicySelector { pods, ..PolicySelector::default() });
            // Unlike a policy, a Sidecar with a selector stays within a root namespace.
            selects.retain(|selector| match selector {
                Selector::Service(ServiceName { namespace, .. }) | Selector::Addresses(namespace, _) => {
                    *namespace == key.namespace
                }
                _ => true,
            });
            let registry_only = self.is_registry_only(key, record, trusted);
            let egress = Arc::new(Egress { registry_only, hosts: egress.hosts.clone() });
            (key.namespaced(), EgressPolicy { selects, created: *created, egress })
        });
        catalog.egress = sidecars.collect();
    }

    /// Whether a Sidecar's effective `outboundTrafficPolicy` is `REGISTRY_ONLY`. Unlike in Istio, a Sidecar without
    /// that field inherits it from the wider scope, and only a trusted namespace can relax the mesh-wide policy.
    fn is_registry_only(&self, key: &ObjectKey, own: &SidecarRecord, trusted: &TrustedNamespaces) -> bool {
        let oldest = |is_meant: &dyn Fn(&ObjectKey) -> bool| {
            let wide = self.sidecars.iter().filter(|(key, one)| is_meant(key) && one.labels.is_empty());
            wide.map(|(_, one)| *one).min_by_key(|one| one.created)
        };
        let of_namespace = oldest(&|other| other.namespace == key.namespace);
        let of_mesh = oldest(&|other| is_root(&other.namespace));
        let stated = [Some(own), of_namespace, of_mesh].into_iter().flatten().find(|one| one.has_outbound_policy);
        stated
            .into_iter()
            .chain(of_mesh.filter(|_| !trusted.contains(&key.namespace)))
            .any(|one| one.egress.registry_only)
    }

    /// Returns the policies that deny plaintext. Of the PeerAuthentications for one workload, the narrowest applies.
    fn mutual_tls(
        &self,
        workloads: &Workloads<'_>,
        errors: &mut Vec<ReferenceError>,
    ) -> Vec<(NamespacedName, AuthorizationPolicy)> {
        let mut scopes = Vec::new();
        for (key, record) in &self.peers {
            if is_ignored(key, record) {
                let reason =
                    "it has no effect: a PeerAuthentication in a root namespace must not have a selector".to_owned();
                errors.push(ReferenceError::new((*key).clone(), reason));
                continue;
            }
            let target = PolicySelector { pods: Some(record.selector.clone()), ..PolicySelector::default() };
            scopes.push((*key, *record, workloads.selectors_for(key, &target, errors)));
        }
        let broken = self.peers.iter().filter(|(_, record)| record.is_broken);
        let broken_namespaces: BTreeSet<_> = broken.map(|(key, _)| &key.namespace).collect();
        let mut narrower_than: BTreeMap<_, Arc<[Selector]>> = BTreeMap::new();
        let policies = scopes.iter().filter_map(|(key, record, selects)| {
            let says = record.access_rules(self.inherited_mode(key, record))?;
            let scope = PolicyScope::of(key, record);
            // Share the selector list, or memory would grow quadratically with the number of policies in a namespace.
            let narrower = narrower_than.entry((scope, &key.namespace)).or_insert_with(|| {
                let narrower = scopes.iter().filter(|(other, narrower, _)| {
                    PolicyScope::of(other, narrower) > scope
                        && (scope == PolicyScope::Mesh || other.namespace == key.namespace)
                });
                narrower.flat_map(|(.., selects)| selects).cloned().collect()
            });
            let without = |wider: &Selector| Selector::Without(Box::new(wider.clone()), narrower.clone());
            let selects = if narrower.is_empty() { selects.clone() } else { selects.iter().map(without).collect() };
            let name = NamespacedName { namespace: key.namespace.clone(), name: policy_name(&key.name) };
            // The mode may be inherited from a broken policy.
            let is_broken = broken_namespaces.iter().any(|broken| is_root(broken) || **broken == key.namespace);
            Some((name, AuthorizationPolicy { selects, says: Arc::new(says), is_broken }))
        });
        policies.collect()
    }

    /// Returns the mode that `record` inherits from wider scopes where it sets none.
    fn inherited_mode(&self, key: &ObjectKey, record: &PeerAuthenticationRecord) -> MtlsModeSpec {
        let scope = PolicyScope::of(key, record);
        let wider = self.peers.iter().filter(|(other, wider)| {
            let other_scope = PolicyScope::of(other, wider);
            let is_around = other_scope == PolicyScope::Mesh || other.namespace == key.namespace;
            other_scope < scope && is_around && wider.mode != MtlsModeSpec::Unset && !is_ignored(other, wider)
        });
        wider
            .max_by_key(|(other, wider)| (PolicyScope::of(other, wider), wider.mode))
            .map_or(MtlsModeSpec::Permissive, |(_, wider)| wider.mode)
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
pub(super) fn is_ignored(key: &ObjectKey, record: &PeerAuthenticationRecord) -> bool {
    is_root(&key.namespace) && !record.selector.match_labels.is_empty()
}
