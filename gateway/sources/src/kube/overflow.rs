//! The namespaces whose objects found no room in the index.
//!
//! The names of those objects are not kept, because they would take the memory that the limit saves. So only a new list
//! shows that none is missing any more.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use isthmus_model::name::{Label, NamespacedName};
use isthmus_model::rules::authorization::{AccessRules, Action, AuthorizationPolicy, Rule};
use isthmus_model::rules::selector::Selector;
use isthmus_model::rules::tenancy::is_root;

use super::index::Watched;
use crate::shares::{POLICIES_ASSURED, left_out};

/// The name of the policy that closes a namespace. No Kubernetes object has a slash in its name.
const CLOSING: &str = "limit/too-many-policies";

/// The namespaces that lack objects, by the watch that reported them.
#[derive(Debug, Default)]
pub(super) struct Overflow {
    lacking: BTreeMap<Watched, BTreeSet<Label>>,
    /// The namespaces that lacked objects before the list that is running.
    before_list: BTreeMap<Watched, BTreeSet<Label>>,
}

impl Overflow {
    /// Notes that an object was left out. Returns whether that is news.
    pub(super) fn record(&mut self, namespace: &Label, watched: Watched) -> bool {
        self.lacking.entry(watched).or_default().insert(namespace.clone())
    }

    pub(super) fn begin_list(&mut self, watched: Watched) {
        self.before_list.entry(watched).or_default().extend(self.lacking.remove(&watched).into_iter().flatten());
    }

    /// Returns whether a namespace may have got its objects back.
    pub(super) fn end_list(&mut self, watched: Watched) -> bool {
        self.before_list.remove(&watched).is_some_and(|namespaces| !namespaces.is_empty())
    }

    /// Returns the namespaces that lack objects, with whether policies are among them.
    fn namespaces(&self) -> BTreeMap<&Label, bool> {
        let mut all = BTreeMap::new();
        for (watched, namespaces) in self.lacking.iter().chain(&self.before_list) {
            let is_policy = matches!(watched, Watched::Objects(kind) if kind.is_policy());
            namespaces.iter().for_each(|namespace| *all.entry(namespace).or_default() |= is_policy);
        }
        all
    }

    /// Returns policies that close the workloads and `gateways` which a missing policy may have protected.
    pub(super) fn closing_policies(&self, gateways: &[&NamespacedName]) -> Vec<(NamespacedName, AuthorizationPolicy)> {
        let close = |namespace: &Label| {
            let own = gateways.iter().filter(|gateway| gateway.namespace == *namespace);
            let own = own.map(|gateway| Selector::Gateway(NamespacedName::clone(gateway)));
            let selects = match is_root(namespace) {
                true => vec![Selector::All, Selector::Ingress],
                false => own.chain([Selector::Namespace(namespace.clone())]).collect(),
            };
            let says = Arc::new(AccessRules { action: Action::Deny, rules: vec![Rule::default()] });
            (
                NamespacedName { namespace: namespace.clone(), name: CLOSING.to_owned() },
                AuthorizationPolicy { selects, says },
            )
        };
        self.namespaces()
            .into_iter()
            .filter(|(_, lacks_policies)| *lacks_policies)
            .map(|(name, _)| close(name))
            .collect()
    }

    pub(super) fn reasons(&self) -> impl Iterator<Item = String> {
        self.namespaces().into_iter().map(|(namespace, lacks_policies)| {
            let effect = match lacks_policies {
                true => format!("it has more than {POLICIES_ASSURED} policies, so all calls to it are denied"),
                false => "further objects are ignored".to_owned(),
            };
            format!("{}: {effect}; delete some, and restart the gateways", left_out(namespace))
        })
    }
}
