//! Isolation between namespaces: which namespaces' objects may affect others, and fair shares of common limits.
//!
//! Teams share a cluster, and each team writes the objects of its own namespaces.

use std::collections::{BTreeMap, BTreeSet};
use std::str::FromStr;

use serde::Serialize;

use crate::name::{ClusterName, Label};

/// Namespaces of the cluster's operators.
pub const ROOT_NAMESPACES: [&str; 2] = ["isthmus-system", "istio-system"];
/// The key for the rules of all namespaces that have no own, where these differ from the rules of gateways.
pub const OTHER_CLIENTS: &str = "isthmus-other-clients";

/// Whether a namespace is a root namespace, whose policies apply to the workloads of all namespaces.
#[must_use]
pub fn is_root(namespace: &Label) -> bool {
    ROOT_NAMESPACES.contains(&namespace.as_str())
}

/// Returns the namespaces whose VirtualServices and DestinationRules a client follows for a host of the namespace
/// `home`, in order of precedence: its own, the host's, and the root namespaces (Istio's `model/push_context.go`).
/// Istio follows VirtualServices of any namespace, with which one team could redirect another's calls. A gateway is no
/// `client`.
pub fn rule_namespaces<'a>(client: Option<&'a Label>, home: &'a Label) -> impl Iterator<Item = &'a str> {
    let client = client.filter(|client| *client != home).map(Label::as_str);
    let roots = ROOT_NAMESPACES.into_iter().filter(move |root| *root != home.as_str() && Some(*root) != client);
    client.into_iter().chain([home.as_str()]).chain(roots)
}

/// Whether an object whose `exportTo` names `clients` is visible to `client`. `None` exports it to all.
#[must_use]
pub fn is_exported(clients: Option<&[Label]>, client: Option<&Label>) -> bool {
    clients.is_none_or(|clients| client.is_some_and(|client| clients.contains(client)))
}

/// Maximum number of entries in a [`TrustedSet`] list.
pub const TRUSTED_NAMES_MAX: usize = 256;

/// The namespaces or clusters that an operator trusts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(into = "Vec<String>", bound = "T: Clone + ToString")]
pub enum TrustedSet<T> {
    /// Every name is trusted.
    All,
    /// Only the listed names are trusted.
    Listed(BTreeSet<T>),
}

/// Namespaces whose objects may affect other namespaces' traffic: all ingress requests, and calls to external hosts.
/// Root namespaces are always trusted.
pub type TrustedNamespaces = TrustedSet<Label>;

/// The callers that are trusted to report a request's original client, in addition to the local cluster's gateways.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TrustedForwarders {
    /// The namespaces in which Istio's ingress is a trusted forwarder.
    pub namespaces: TrustedNamespaces,
    /// The clusters whose gateways are trusted forwarders.
    pub clusters: TrustedSet<ClusterName>,
}

/// The list entry that matches every name.
const WILDCARD: &str = "*";

impl<T: FromStr> TrustedSet<T> {
    /// Parses a list entry. Returns `None` for the wildcard `*`.
    ///
    /// # Errors
    /// If it is neither `*` nor a name.
    pub fn read_entry(text: &str) -> Result<Option<T>, T::Err> {
        (text != WILDCARD).then(|| text.parse()).transpose()
    }
}

impl TrustedNamespaces {
    /// Whether the objects of a namespace may affect other namespaces' traffic.
    #[must_use]
    pub fn contains(&self, namespace: &Label) -> bool {
        match self {
            Self::All => true,
            Self::Listed(listed) => is_root(namespace) || listed.contains(namespace),
        }
    }
}

impl TrustedSet<ClusterName> {
    /// Whether a cluster is trusted.
    #[must_use]
    pub fn contains(&self, cluster: &ClusterName) -> bool {
        match self {
            Self::All => true,
            Self::Listed(listed) => listed.contains(cluster),
        }
    }
}

impl<T> Default for TrustedSet<T> {
    fn default() -> Self {
        Self::Listed(BTreeSet::new())
    }
}

impl<T: Ord> FromIterator<Option<T>> for TrustedSet<T> {
    fn from_iter<I: IntoIterator<Item = Option<T>>>(entries: I) -> Self {
        entries.into_iter().collect::<Option<_>>().map_or(Self::All, Self::Listed)
    }
}

impl<T: ToString> From<TrustedSet<T>> for Vec<String> {
    fn from(trusted: TrustedSet<T>) -> Self {
        match trusted {
            TrustedSet::All => vec![WILDCARD.to_owned()],
            TrustedSet::Listed(listed) => listed.iter().map(ToString::to_string).collect(),
        }
    }
}

/// A limit for all namespaces together, with a fair share for each. Below the limit, every namespace gets its full
/// demand. Above it, the largest consumers are cut back, so that no namespace can crowd out the others.
#[derive(Clone, Copy, Debug)]
pub struct SharedLimit {
    /// The total available.
    pub limit: usize,
    /// The things that are counted, in the plural: "ServiceEntries".
    pub unit: &'static str,
}

impl SharedLimit {
    /// Returns the admitted items. `wanted` yields each item with its namespace and its size. An item that several
    /// namespaces request counts once. On a tie, the item that sorts first wins.
    pub fn admit<'a, T: Ord + Clone>(&self, wanted: impl IntoIterator<Item = (&'a Label, T, usize)>) -> BTreeSet<T> {
        let mut waiting: BTreeMap<&Label, BTreeMap<T, usize>> = BTreeMap::new();
        for (namespace, item, size) in wanted {
            waiting.entry(namespace).or_default().insert(item, size);
        }
        let namespaces: Vec<&Label> = waiting.keys().copied().collect();
        let mut next = |namespace: &'a Label, got: usize| {
            let (item, size) = waiting.get_mut(namespace)?.pop_first()?;
            Some((got, item, size, namespace))
        };
        // The namespace that has been granted the least goes next.
        let mut turns = BTreeSet::new();
        turns.extend(namespaces.into_iter().filter_map(|namespace| next(namespace, 0)));
        let mut admitted = BTreeSet::new();
        let mut left = self.limit;
        while let Some((got, item, size, namespace)) = turns.pop_first() {
            let taken = if size <= left && admitted.insert(item) { size } else { 0 };
            left -= taken;
            turns.extend(next(namespace, got + taken));
        }
        admitted
    }

    /// Returns the reason to report for an item of `namespace` that was not admitted.
    #[must_use]
    pub fn left_out(&self, namespace: &Label) -> String {
        let Self { limit, unit } = self;
        format!("it is left out: all namespaces together can have {limit} {unit}, and {namespace} has used its share")
    }
}

/// A per-user and total limit for resources that cannot be reclaimed, such as connections.
///
/// The per-user limit shrinks as total usage grows, so light users always find room: the dynamic threshold of Choudhury
/// and Hahne (1998). While total usage is below `per_user_max`, no user is refused.
#[derive(Clone, Copy, Debug)]
pub struct ElasticLimit {
    /// The limit for one user.
    pub per_user_max: usize,
    /// The limit for all users together.
    pub total_max: usize,
}

impl ElasticLimit {
    /// Whether a user that holds `own` of the `total` resources in use may acquire another.
    #[must_use]
    pub fn has_room(&self, own: usize, total: usize) -> bool {
        let [own, total, each, all] = [own, total, self.per_user_max, self.total_max].map(|count| count as u64);
        own * (all - each) < each * all.saturating_sub(total)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn label(text: &str) -> Label {
        text.parse().expect("valid")
    }

    #[test]
    fn only_system_and_listed_namespaces_are_trusted() {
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
    fn shared_limit_is_divided_fairly_between_namespaces() {
        let shop = label("shop");
        let other = label("other");
        let flood = || (0..100).map(|number| (&other, number, 1));
        let few = || (200..203).map(|number| (&shop, number, 1));
        let of = |limit| SharedLimit { limit, unit: "places" };
        assert_eq!(of(200).admit(flood().chain(few())).len(), 103, "there is room for all");
        assert_eq!(of(100).admit(flood()).len(), 100, "one namespace may use all that nobody else wants");
        let admitted = of(10).admit(flood().chain(few()));
        assert_eq!((admitted.len(), admitted.range(200..).count()), (10, 3));
        assert_eq!(of(1).admit([(&shop, 1, 1), (&other, 1, 1)]), [1].into(), "both want the same one");
        assert_eq!(of(1).admit([(&shop, 1, 1), (&other, 2, 1)]), [1].into(), "the least of equals");
        let by_size = of(10).admit([(&other, 1, 8), (&other, 2, 8), (&shop, 3, 2), (&shop, 4, 9)]);
        assert_eq!(by_size, [1, 3].into());
    }

    #[test]
    fn elastic_limit_leaves_capacity_after_each_greedy_user() {
        let limit = ElasticLimit { per_user_max: 1_000, total_max: 1_250 };
        let mut total = 0;
        let floods = [(); 4].map(|()| {
            let taken = (0..).take_while(|own| limit.has_room(*own, total + own)).count();
            total += taken;
            taken
        });
        assert_eq!(floods, [1_000, 200, 40, 8]);
    }
}
