//! Tokens as the registry stores them: a public id, the hash of a secret, and a grant.

use std::fmt;
use std::net::IpAddr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use super::credential::NEVER_EXPIRES;
use super::node::{Introduction, NodeId};
use super::outcome::Refusal;
use crate::name::spiffe::WorkloadName;
use crate::name::{ClusterName, Label};
use crate::value::digest::Digest;
use crate::value::time::UnixMillis;

/// The public part of a token: 16 lower-case hexadecimal digits.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct TokenId([u8; 8]);

impl TokenId {
    /// A token id of eight random bytes.
    #[must_use]
    pub fn from_random(bytes: [u8; 8]) -> Self {
        Self(bytes)
    }
}

impl std::str::FromStr for TokenId {
    type Err = &'static str;
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        const EXPECTED: &str = "a token id is 16 hexadecimal digits, as `isthmus token list` shows it";
        if text.len() != 16 || !text.bytes().all(|b| b.is_ascii_hexdigit() && !b.is_ascii_uppercase()) {
            return Err(EXPECTED);
        }
        u64::from_str_radix(text, 16).map(|number| Self(number.to_be_bytes())).map_err(|_| EXPECTED)
    }
}

impl TryFrom<String> for TokenId {
    type Error = &'static str;
    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.parse()
    }
}

impl From<TokenId> for String {
    fn from(id: TokenId) -> String {
        id.to_string()
    }
}

impl fmt::Display for TokenId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", u64::from_be_bytes(self.0))
    }
}

/// Maximum number of gateways that one token admits: enough for a cluster's replicas, or the rollout of a fleet.
pub const TOKEN_USES_MAX: u32 = 1_000;

/// The rights that the federation entrusts to a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ClusterRole {
    /// Keeps the root's key, may vote, and can take the registry over.
    Keeper,
    /// May vote.
    Voter,
    /// May vote, and exports no services.
    Witness,
    /// Neither keeps the root's key nor votes.
    Guest,
    /// A guest that may call and export services only where a rule names it, and whose reports about other members are
    /// ignored.
    Untrusted,
}

impl ClusterRole {
    /// Whether the cluster's gateways may vote. All other clusters are guests.
    #[must_use]
    pub fn may_vote(self) -> bool {
        matches!(self, Self::Keeper | Self::Voter | Self::Witness)
    }

    /// Whether this role has all rights of `other`.
    #[must_use]
    pub fn includes(self, other: Self) -> bool {
        match self {
            Self::Keeper => true,
            Self::Voter => other != Self::Keeper,
            Self::Witness | Self::Guest | Self::Untrusted => other == self || other == Self::Untrusted,
        }
    }

    /// The role that remains when the root's key is taken away.
    #[must_use]
    pub fn without_root_key(self) -> Self {
        if self == Self::Keeper { Self::Voter } else { self }
    }
}

impl fmt::Display for ClusterRole {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

impl std::str::FromStr for ClusterRole {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mut all = [Self::Keeper, Self::Voter, Self::Witness, Self::Guest, Self::Untrusted].into_iter();
        all.find(|role| role.to_string() == text).ok_or("expected keeper, voter, witness, guest or untrusted")
    }
}

/// The terms that make a join token a [credential](super::credential).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CredentialTerms {
    /// Whether the cluster administers the federation.
    pub administrator: bool,
    /// The seconds for which all former gateways of the cluster must have been unreachable before the credential is
    /// accepted.
    pub silence_secs: u64,
}

/// The restrictions of a join token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Invitation {
    /// The only cluster that may join, if set.
    pub cluster: Option<ClusterName>,
    /// The only region whose clusters may join, if set.
    pub region: Option<Label>,
    /// The only source network that may join, if set.
    pub from: Option<IpNet>,
    /// The number of gateways that may join.
    pub uses: u32,
    /// The role that a new cluster gets when it joins; voter by default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub role: Option<ClusterRole>,
    /// Whether the cluster joins as a guest, and gets `role` only once another cluster has connected to it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub if_dialed: bool,
    /// Whether a gateway may replace a running one of the same name.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub replaces: bool,
    /// Set if the token is a credential, which has no limit on its uses.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lasting: Option<CredentialTerms>,
    /// Whether a new cluster is pinned to `region` after it joins.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub binds_region: bool,
    /// Whether a new cluster may be switched off without an alert.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub may_be_off: bool,
}

/// The default invitation admits one gateway of any cluster.
impl Default for Invitation {
    fn default() -> Self {
        Self {
            cluster: None,
            region: None,
            from: None,
            uses: 1,
            role: None,
            if_dialed: false,
            replaces: false,
            lasting: None,
            binds_region: false,
            may_be_off: false,
        }
    }
}

impl Invitation {
    fn check_newcomer(&self, newcomer: &Introduction, from: Option<IpAddr>) -> Result<(), Refusal> {
        let presented = &newcomer.cluster;
        if let Some(granted) = self.cluster.as_ref().filter(|granted| *granted != presented) {
            return Err(Refusal::TokenWrongCluster { granted: granted.clone(), presented: presented.clone() });
        }
        let presented = &newcomer.locality.region;
        if let Some(granted) = self.region.as_ref().filter(|granted| *granted != presented) {
            return Err(Refusal::TokenWrongRegion { granted: granted.clone(), presented: presented.clone() });
        }
        let inside = |net: &IpNet| from.is_some_and(|from| net.contains(&from.to_canonical()));
        if self.from.as_ref().is_some_and(|net| !inside(net)) { Err(Refusal::TokenWrongSource) } else { Ok(()) }
    }
}

/// The permission that a token grants.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum Grant {
    /// Admits gateways.
    Join(Invitation),
    /// Lets sidecars of a workload get its identity, any number of times until it expires.
    Workload {
        /// The cluster that the workload runs in.
        cluster: ClusterName,
        /// The workload.
        workload: WorkloadName,
    },
}

/// One use of a join token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Redemption {
    /// The key that the gateway presented, as in [`Requests::gateway_key`](super::node::Requests::gateway_key).
    pub key: Digest,
    /// The node id assigned to the gateway.
    pub node: NodeId,
    /// The gateway's source address.
    pub from: Option<IpAddr>,
    /// The time of the redemption.
    pub at: UnixMillis,
}

/// A token's record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Token {
    /// SHA-256 of the secret.
    pub secret_hash: Digest,
    /// The permission that the token grants.
    pub grant: Grant,
    /// The cluster that minted it.
    pub minted_by: ClusterName,
    /// The gateway of that cluster at which an operator requested the token.
    pub minted_at_gateway: Label,
    /// The key digest of the pinned root. The token's holder trusts no gateway that presents another root.
    pub root: Digest,
    /// The time of minting.
    pub minted_at: UnixMillis,
    /// The time of expiry.
    pub expires_at: UnixMillis,
    /// The time of revocation, if the token was revoked.
    pub revoked_at: Option<UnixMillis>,
    /// The gateways that joined with the token.
    pub redemptions: Vec<Redemption>,
}

/// The result of presenting a valid join token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TokenAdmission {
    /// The gateway may join.
    New,
    /// The gateway already joined with this redemption, and retries because the response was lost.
    Again(Redemption),
}

impl Token {
    /// Whether `newcomer` may join with this token at `now`. The same key may retry, even after expiry: its redemption
    /// is already committed, and only the response was lost.
    ///
    /// # Errors
    /// The reason for the refusal. The secret is checked first, so nothing is revealed without it.
    pub fn check_join(
        &self,
        secret_hash: &Digest,
        newcomer: &Introduction,
        from: Option<IpAddr>,
        now: UnixMillis,
    ) -> Result<TokenAdmission, Refusal> {
        self.check_secret(secret_hash)?;
        let Grant::Join(invitation) = &self.grant else { return Err(Refusal::TokenWrongKind) };
        invitation.check_newcomer(newcomer, from)?;
        if let Some(earlier) = self.redemptions.iter().find(|earlier| earlier.key == newcomer.requests.gateway_key) {
            return Ok(TokenAdmission::Again(earlier.clone()));
        }
        if self.is_used_up() {
            return Err(Refusal::TokenUsed);
        }
        self.check_open(now)?;
        Ok(TokenAdmission::New)
    }

    /// The workload that this token vouches for in `cluster` at `now`.
    ///
    /// # Errors
    /// The reason for the refusal. The secret is checked first, so nothing is revealed without it.
    pub fn check_workload(
        &self,
        secret_hash: &Digest,
        cluster: &ClusterName,
        now: UnixMillis,
    ) -> Result<&WorkloadName, Refusal> {
        self.check_secret(secret_hash)?;
        let Grant::Workload { cluster: granted, workload } = &self.grant else { return Err(Refusal::TokenWrongKind) };
        if granted != cluster {
            return Err(Refusal::TokenWrongCluster { granted: granted.clone(), presented: cluster.clone() });
        }
        self.check_open(now)?;
        Ok(workload)
    }

    /// Whether the token has admitted its maximum number of gateways.
    #[must_use]
    pub fn is_used_up(&self) -> bool {
        match &self.grant {
            Grant::Join(Invitation { uses, lasting: None, .. }) => self.redemptions.len() >= *uses as usize,
            Grant::Join(_) | Grant::Workload { .. } => false,
        }
    }

    /// Whether the token can still be used at `now`.
    pub(super) fn is_usable(&self, now: UnixMillis) -> bool {
        self.check_open(now).is_ok() && !self.is_used_up()
    }

    /// The cluster, its role and the further terms, if this is a credential.
    #[must_use]
    pub fn credential(&self) -> Option<(&ClusterName, ClusterRole, CredentialTerms)> {
        let Grant::Join(Invitation { cluster, role, lasting, .. }) = &self.grant else { return None };
        Some((cluster.as_ref()?, (*role)?, (*lasting)?))
    }

    /// Returns the token's cluster if the token survives a takeover, as workload tokens and credentials do.
    pub(super) fn cluster_if_durable(&self) -> Option<&ClusterName> {
        match &self.grant {
            Grant::Workload { cluster, .. } => Some(cluster),
            Grant::Join(_) => self.credential().map(|(cluster, ..)| cluster),
        }
    }

    /// Whether this is a credential that is declared, and not revoked.
    #[must_use]
    pub fn is_active_credential(&self) -> bool {
        self.credential().is_some() && self.revoked_at.is_none() && self.expires_at == NEVER_EXPIRES
    }

    /// Whether `cluster` minted the token, or is invited by name.
    #[must_use]
    pub fn is_of(&self, cluster: &ClusterName) -> bool {
        let invited = matches!(&self.grant, Grant::Join(invitation) if invitation.cluster.as_ref() == Some(cluster));
        self.minted_by == *cluster || invited
    }

    /// Whether both tokens have the same secret, root, expiry and grant, regardless of their minter and later use.
    #[must_use]
    pub fn same_content(&self, other: &Self) -> bool {
        let content = |token: &Self| (token.secret_hash, token.root, token.expires_at);
        content(self) == content(other) && self.grant == other.grant
    }

    fn check_secret(&self, secret_hash: &Digest) -> Result<(), Refusal> {
        if self.secret_hash.constant_time_eq(secret_hash) { Ok(()) } else { Err(Refusal::TokenSecretMismatch) }
    }

    fn check_open(&self, now: UnixMillis) -> Result<(), Refusal> {
        match self.revoked_at {
            Some(_) => Err(Refusal::TokenRevoked),
            None if now >= self.expires_at => Err(Refusal::TokenExpired),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_ids_round_trip_in_one_form_only() {
        let id = TokenId::from_random([0, 1, 2, 3, 4, 5, 6, 255]);
        assert_eq!(id.to_string(), "00010203040506ff");
        assert_eq!(id.to_string().parse::<TokenId>(), Ok(id));
        for bad in ["", "00010203040506FF", "+0010203040506ff", "00010203040506f"] {
            assert!(bad.parse::<TokenId>().is_err(), "{bad}");
        }
    }

    #[test]
    fn digests_round_trip() {
        let digest = Digest([0xab; 32]);
        assert_eq!(Digest::try_from(digest.to_string()), Ok(digest));
        assert!(Digest::try_from("ab".to_owned()).is_err());
        assert!(Digest::try_from("é".repeat(32)).is_err());
        assert!(digest.constant_time_eq(&Digest([0xab; 32])));
        assert!(!digest.constant_time_eq(&Digest([0; 32])));
    }
}
