//! Aliases: additional addresses of a service, each for a subset of its instances.
//!
//! The registry and Kubernetes assign addresses by service name. An alias gets its address under a name of its own,
//! which is derived from the service's. The hash is SHA-256, so that no member can make two aliases share an address.

use std::fmt;

use sha2::{Digest, Sha256};

use super::{CLUSTERSET_ZONE, ClusterName, Label, ServiceName};

/// The DNS label for per-cluster names, as in `cluster.clusterset.local`. KEP-1645 reserves the names below `svc`.
pub const CLUSTER_LABEL: &str = "cluster";
const PREFIX: &str = "isthmus-alias-";

/// Identifies an alias. All releases must compute the same value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct AliasId([u8; 16]);

impl AliasId {
    /// Returns the alias for the instances in `cluster`, or, for `None`, the alias for calls that are diverted from the
    /// ClusterIP.
    #[must_use]
    pub fn for_service(service: &ServiceName, cluster: Option<&ClusterName>) -> Self {
        Self::hash(&format!("{service} {}", cluster.map_or("", ClusterName::as_str)))
    }

    fn hash(text: &str) -> Self {
        let digest = Sha256::digest(text);
        Self(std::array::from_fn(|index| digest[index]))
    }
}

impl fmt::Display for AliasId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{PREFIX}{:032x}", u128::from_be_bytes(self.0))
    }
}

impl ServiceName {
    /// The name under which the alias [`AliasId::for_service`] gets its address.
    #[must_use]
    pub fn alias(&self, cluster: Option<&ClusterName>) -> Self {
        self.with_alias(AliasId::for_service(self, cluster))
    }

    /// Returns the synthetic service name under which other clusters assign a virtual address to the instance
    /// `hostname` of `cluster`.
    #[must_use]
    pub fn instance_alias(&self, cluster: &ClusterName, hostname: &Label) -> Self {
        self.with_alias(AliasId::hash(&format!("{self} {cluster} {hostname}")))
    }

    fn with_alias(&self, id: AliasId) -> Self {
        let name = id.to_string().parse().expect("a prefix and 32 digits are a label");
        Self { namespace: self.namespace.clone(), name }
    }

    /// Whether the name is reserved for aliases. A service of such a name gets no address.
    #[must_use]
    pub fn is_alias(&self) -> bool {
        self.name.as_str().starts_with(PREFIX)
    }

    /// The host name of the instances in one cluster: `reviews.shop.us-west.cluster.clusterset.local`.
    #[must_use]
    pub fn host_in(&self, cluster: &ClusterName) -> String {
        format!("{}.{}.{cluster}.{CLUSTER_LABEL}.{CLUSTERSET_ZONE}", self.name, self.namespace)
    }

    /// Parses a host name of the form of [`host_in`](Self::host_in). Folds case as [`from_host`](Self::from_host) does.
    #[must_use]
    pub fn from_host_in(host: &str) -> Option<(Self, ClusterName)> {
        // Fail early: most names are service names, which have fewer labels.
        host.split('.').nth(3).filter(|label| label.eq_ignore_ascii_case(CLUSTER_LABEL))?;
        let host = host.strip_suffix('.').unwrap_or(host).to_ascii_lowercase();
        let [name, namespace, cluster, _, CLUSTERSET_ZONE] = host.splitn(5, '.').collect::<Vec<_>>()[..] else {
            return None;
        };
        Some((Self { namespace: namespace.parse().ok()?, name: name.parse().ok()? }, cluster.parse().ok()?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn per_cluster_host_name_round_trips_and_alias_hash_is_stable() {
        let service: ServiceName = "shop/reviews".parse().expect("valid");
        let cluster: ClusterName = "us-west".parse().expect("valid");
        assert_eq!(service.host_in(&cluster), "reviews.shop.us-west.cluster.clusterset.local");
        let parsed = ServiceName::from_host_in("Reviews.shop.US-west.Cluster.clusterset.local.");
        assert_eq!(parsed, Some((service.clone(), cluster.clone())));
        for host in [service.host().as_str(), "reviews.shop.svc.cluster.local", "a.b.c.cluster.clusterset.local.x"] {
            assert_eq!(ServiceName::from_host_in(host), None, "{host}");
        }
        assert_eq!(service.alias(Some(&cluster)).to_string(), "shop/isthmus-alias-c160e8be2b9695818cf255ae5e900e8d");
        assert!(service.alias(None).is_alias() && !service.is_alias());
    }
}
