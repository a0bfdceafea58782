//! Tokens in the admin API.

use std::net::IpAddr;

use ipnet::IpNet;
use isthmus_model::name::spiffe::WorkloadName;
use isthmus_model::name::{ClusterName, Label};
use isthmus_model::registry::node::NodeId;
use isthmus_model::registry::token::{ClusterRole, CredentialTerms, TokenId};
use isthmus_model::value::time::UnixMillis;
use serde::{Deserialize, Serialize};

/// The tokens on record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tokens {
    /// The newest first.
    pub tokens: Vec<Token>,
}

/// The gateways that a join token admits. An omitted field does not restrict.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Invitation {
    /// Only this cluster.
    #[serde(default)]
    pub cluster: Option<ClusterName>,
    /// Only clusters in this region.
    #[serde(default)]
    pub region: Option<Label>,
    /// Only from this network. The gateway that receives the join checks the source address.
    #[serde(default)]
    pub from: Option<IpNet>,
    /// The number of gateways that may join; 1 by default.
    #[serde(default = "once")]
    pub uses: u32,
    /// The role that a new cluster gets when it joins. By default, the first three clusters are keepers and later ones
    /// voters.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub role: Option<ClusterRole>,
    /// Whether a gateway may replace a running one of the same name.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub replaces: bool,
    /// Whether a new cluster may be switched off without an alert. Its role is then a guest by default.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub may_be_off: bool,
}

impl Invitation {
    /// Returns a single-use invitation for a gateway of `cluster`.
    #[must_use]
    pub fn for_cluster(cluster: ClusterName) -> Self {
        Self {
            cluster: Some(cluster),
            region: None,
            from: None,
            uses: 1,
            role: None,
            replaces: false,
            may_be_off: false,
        }
    }
}

fn once() -> u32 {
    1
}

/// The permission that a token grants.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase", deny_unknown_fields)]
pub enum Grant {
    /// Admits gateways.
    Join(Invitation),
    /// Lets sidecars of a workload of the own cluster get its identity, until it expires.
    Workload {
        /// `namespace/service-account`.
        workload: WorkloadName,
    },
}

/// A token's state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum TokenState {
    /// The token is valid.
    Open,
    /// As many gateways joined with it as it admits.
    Used,
    /// An operator revoked it.
    Revoked,
    /// The token has expired.
    Expired,
}

/// A gateway that joined with a token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Redemption {
    /// The node id that it got.
    pub node: NodeId,
    /// Its source address, as the contacted gateway saw it.
    pub from: Option<IpAddr>,
    /// The time of the join.
    pub at: UnixMillis,
}

/// A token's record, which does not contain the secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Token {
    /// Its public part.
    pub id: TokenId,
    /// Its grant.
    pub grant: Grant,
    /// The cluster that minted it.
    pub minted_by: ClusterName,
    /// The gateway of that cluster that created it.
    pub minted_at_gateway: Label,
    /// Its creation time.
    pub minted_at: UnixMillis,
    /// Its expiry.
    pub expires_at: UnixMillis,
    /// Its state.
    pub state: TokenState,
    /// The credential-specific settings, if the token is a credential.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub credential: Option<CredentialTerms>,
    /// Whether the root that it pins was replaced. Then it does not work any more.
    #[serde(default)]
    pub outdated: bool,
    /// The gateways that joined with it.
    pub redemptions: Vec<Redemption>,
}

/// Asks for a token: `{"grant":{"join":{"cluster":"us-west"}},"ttl_seconds":600}`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TokenRequest {
    /// The token's grant.
    pub grant: Grant,
    /// Its lifetime, in seconds.
    pub ttl_seconds: u64,
}

/// A new token. Its secret cannot be shown again.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenCreated {
    /// Its public part.
    pub id: TokenId,
    /// The whole token, secret included.
    pub token: String,
    /// The role that the joining cluster has or gets; null for a workload token, and while clusters have no roles.
    pub role: Option<ClusterRole>,
    /// Whether the cluster stays a guest until another cluster has dialed it successfully.
    #[serde(default)]
    pub if_dialed: bool,
    /// Whether `role` is below the default, because the cluster had no more before it left or was fenced.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_former_role: bool,
    /// Its expiry.
    pub expires_at: UnixMillis,
}

/// A token that does not work any more.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenRevoked {
    /// The token's id.
    pub id: TokenId,
    /// False when it had been revoked before.
    pub changed: bool,
    /// Whether the registry has a record of it. Identities that were issued for it are revoked in either case.
    pub known: bool,
    /// The identity that a workload token stands for, as an authorization policy names it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub principal: Option<String>,
}
