//! What the objects of one namespace may say about others. Teams share a cluster, and each team writes the objects of its own namespaces.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;

use crate::name::Label;

/// Namespaces of the cluster's operators.
const ROOT_NAMESPACES: [&str; 2] = ["isthmus-system", "istio-system"];

/// Whether a namespace is the operators'. Its policies apply to the workloads of all namespaces.
#[must_use]
pub fn is_root(namespace: &Label) -> bool {
    ROOT_NAMESPACES.contains(&namespace.as_str())
}

/// Namespaces whose objects may concern clients of others: all requests from outside, and calls to external hosts. Root namespaces always may.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(into = "Vec<String>")]
pub enum TrustedNamespaces {
    /// All: one team writes the objects of all namespaces.
    All,
    /// These.
    Listed(BTreeSet<Label>),
}

impl TrustedNamespaces {
    /// What stands for all of them in a list.
    pub const ALL: &str = "*";

    /// Whether the objects of a namespace may concern clients of others.
    #[must_use]
    pub fn contains(&self, namespace: &Label) -> bool {
        match self {
            Self::All => true,
            Self::Listed(listed) => is_root(namespace) || listed.contains(namespace),
        }
    }
}

impl Default for TrustedNamespaces {
    fn default() -> Self {
        Self::Listed(BTreeSet::new())
    }
}

impl From<TrustedNamespaces> for Vec<String> {
    fn from(trusted: TrustedNamespaces) -> Self {
        match trusted {
            TrustedNamespaces::All => vec![TrustedNamespaces::ALL.to_owned()],
            TrustedNamespaces::Listed(listed) => listed.iter().map(ToString::to_string).collect(),
        }
    }
}

/// Admits items to a pool that all namespaces share. A namespace that takes little gets all that it wants. Only what the others leave is missing
/// to those that want most, so that none takes the places of others.
///
/// `wanted` has the namespace of each item, and how much of `limit` the item takes. An item that several namespaces want is admitted once.
pub fn admit<'a, T: Ord + Clone>(limit: usize, wanted: impl IntoIterator<Item = (&'a Label, T, usize)>) -> BTreeSet<T> {
    let mut waiting: BTreeMap<&Label, BTreeMap<T, usize>> = BTreeMap::new();
    for (namespace, item, size) in wanted {
        waiting.entry(namespace).or_default().insert(item, size);
    }
    // The next one is from the namespace that has got least.
    let mut turns: BTreeSet<(usize, &Label)> = waiting.keys().map(|namespace| (0, *namespace)).collect();
    let (mut admitted, mut left) = (BTreeSet::new(), limit);
    while let Some((got, namespace)) = turns.pop_first() {
        let Some((item, size)) = waiting.get_mut(namespace).and_then(BTreeMap::pop_first) else { continue };
        let is_new = !admitted.contains(&item);
        let taken = if is_new && size <= left { size } else { 0 };
        if is_new && size <= left {
            left -= size;
            admitted.insert(item);
        }
        turns.insert((got + taken, namespace));
    }
    admitted
}

#[cfg(test)]
mod tests {
    use super::*;

    fn label(text: &str) -> Label {
        text.parse().expect("valid")
    }

    #[test]
    fn only_operators_speak_for_others_unless_they_list_more() {
        let listed = TrustedNamespaces::Listed([label("platform")].into());
        for (trusted, namespace, expected) in [
            (&TrustedNamespaces::default(), "isthmus-system", true),
            (&TrustedNamespaces::default(), "shop", false),
            (&listed, "platform", true),
            (&listed, "istio-system", true),
            (&listed, "shop", false),
            (&TrustedNamespaces::All, "shop", true),
        ] {
            assert_eq!(trusted.contains(&label(namespace)), expected, "{trusted:?} {namespace}");
        }
    }

    #[test]
    fn a_namespace_cannot_take_the_places_of_others() {
        let (shop, other) = (label("shop"), label("other"));
        let flood = || (0..100).map(|number| (&other, number, 1));
        let few = || (200..203).map(|number| (&shop, number, 1));
        assert_eq!(admit(200, flood().chain(few())).len(), 103, "there is room for all");
        let admitted = admit(10, flood().chain(few()));
        assert_eq!((admitted.len(), admitted.range(200..).count()), (10, 3));
        let shared = admit(1, [(&shop, 1, 1), (&other, 1, 1)]);
        assert_eq!(shared, [1].into(), "both want the same one");
        let by_size = admit(10, [(&other, 1, 8), (&other, 2, 8), (&shop, 3, 2), (&shop, 4, 9)]);
        assert_eq!(by_size, [1, 3].into());
    }
}
