//! Tracks the namespaces whose objects were dropped because the index reached its limit.
//!
//! The names of dropped objects are not kept, because they would use the memory that the limit saves. Only a relist or
//! the namespace's deletion can therefore show that it is complete again.

use std::collections::{BTreeMap, BTreeSet};

use isthmus_model::name::{Label, NamespacedName};
use isthmus_model::rules::authorization::AuthorizationPolicy;
use isthmus_model::rules::selector::Selector;
use isthmus_model::rules::tenancy::is_root;

use super::index::WatchedResource;
use crate::shares::{POLICIES_GUARANTEED, limit_message};

/// The name of the deny-all policy for a namespace with dropped policies. The slash prevents collisions with Kubernetes
/// object names.
const DENY_ALL_POLICY_NAME: &str = "limit/too-many-policies";

/// The namespaces with dropped objects, by watch.
#[derive(Debug, Default)]
pub(super) struct NamespaceOverflow {
    incomplete: BTreeMap<WatchedResource, BTreeSet<Label>>,
    /// The namespaces that had dropped objects before the current relist began.
    before_list: BTreeMap<WatchedResource, BTreeSet<Label>>,
}

impl NamespaceOverflow {
    /// Records that an object was dropped. Returns `true` if it is the first for this namespace and watch.
    pub(super) fn record_dropped(&mut self, namespace: &Label, watched: WatchedResource) -> bool {
        self.incomplete.entry(watched).or_default().insert(namespace.clone())
    }

    pub(super) fn begin_list(&mut self, watched: WatchedResource) {
        self.before_list.entry(watched).or_default().extend(self.incomplete.remove(&watched).into_iter().flatten());
    }

    /// Ends a relist. Returns whether any namespace was incomplete before it, and so may be complete now.
    pub(super) fn end_list(&mut self, watched: WatchedResource) -> bool {
        self.before_list.remove(&watched).is_some_and(|namespaces| !namespaces.is_empty())
    }

    /// Forgets a deleted namespace. Returns whether it was incomplete.
    pub(super) fn forget(&mut self, namespace: &Label) -> bool {
        let mut was_incomplete = false;
        for namespaces in self.incomplete.values_mut().chain(self.before_list.values_mut()) {
            was_incomplete |= namespaces.remove(namespace);
        }
        was_incomplete
    }

    /// Returns the namespaces with dropped objects. The value is `true` if a policy was dropped.
    fn incomplete_namespaces(&self) -> BTreeMap<&Label, bool> {
        let mut all = BTreeMap::new();
        for (watched, namespaces) in self.incomplete.iter().chain(&self.before_list) {
            let is_policy = matches!(watched, WatchedResource::Objects(kind) if kind.is_policy());
            namespaces.iter().for_each(|namespace| *all.entry(namespace).or_default() |= is_policy);
        }
        all
    }

    /// Returns deny-all policies for the workloads and `gateways` that a dropped policy may have protected.
    pub(super) fn deny_all_policies(&self, gateways: &[&NamespacedName]) -> Vec<(NamespacedName, AuthorizationPolicy)> {
        let close = |namespace: &Label| {
            let own = gateways.iter().filter(|gateway| gateway.namespace == *namespace);
            let own = own.map(|gateway| Selector::Gateway(NamespacedName::clone(gateway)));
            let selects = match is_root(namespace) {
                true => vec![Selector::All, Selector::Ingress],
                false => own.chain([Selector::Namespace(namespace.clone())]).collect(),
            };
            (
                NamespacedName { namespace: namespace.clone(), name: DENY_ALL_POLICY_NAME.to_owned() },
                AuthorizationPolicy::deny_all(selects),
            )
        };
        self.incomplete_namespaces()
            .into_iter()
            .filter(|(_, lacks_policies)| *lacks_policies)
            .map(|(name, _)| close(name))
            .collect()
    }

    pub(super) fn reasons(&self) -> impl Iterator<Item = String> {
        self.incomplete_namespaces().into_iter().map(|(namespace, lacks_policies)| {
            let effect = match lacks_policies {
                true => format!("it has more than {POLICIES_GUARANTEED} policies, so all calls to it are denied"),
                false => "further objects are ignored".to_owned(),
            };
            format!("{}: {effect}; delete some, and restart the gateways", limit_message(namespace))
        })
    }
}
