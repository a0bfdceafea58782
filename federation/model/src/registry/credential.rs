//! Credentials: reusable join tokens that are created in advance, and readmit a cluster whenever it is rebuilt.
//!
//! A [declaration](super::declaration) records each credential as a token. Redeeming it replaces the whole cluster,
//! which the registry's leader allows only after the cluster has been unreachable for some time.
//!
//! A credential never gains rights, and loses any right that a command takes from its cluster. A cluster could
//! otherwise undo its demotion by going offline and rejoining.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::audit::AuditEvent;
use super::outcome::Refusal;
use super::terms::MembershipTerms;
use super::token::{ClusterRole, CredentialTerms, Grant, Invitation, Token, TokenId};
use super::{Registry, limit_reached};
use crate::name::{ClusterName, Label};
use crate::value::digest::Digest;
use crate::value::time::UnixMillis;

/// The expiry of a credential while an administrator's configuration lists it: the end of the year 9999.
pub const NEVER_EXPIRES: UnixMillis = UnixMillis(253_402_300_799_000);
/// Maximum number of credential records. Used and revoked credentials are never deleted.
const RECORDS_MAX: usize = 2_000;
/// Maximum number of redemptions on record for one credential.
pub(super) const REDEMPTIONS_MAX: usize = 8;

/// The public part of a credential, written `ID.HASH.ROOT`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Fingerprint {
    /// The token's id.
    pub id: TokenId,
    /// SHA-256 of the token's secret.
    pub secret_hash: Digest,
    /// The key digest of the root that the token pins.
    pub root: Digest,
}

impl fmt::Display for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.id, self.secret_hash, self.root)
    }
}

impl FromStr for Fingerprint {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let read = || {
            let [id, secret_hash, root] = text.splitn(3, '.').collect::<Vec<_>>().try_into().ok()?;
            let digest = |text: &str| Digest::try_from(text.to_owned()).ok();
            Some(Self { id: id.parse().ok()?, secret_hash: digest(secret_hash)?, root: digest(root)? })
        };
        read().ok_or("invalid fingerprint: copy the one that `isthmus credential create` printed; the credential itself is secret")
    }
}

impl TryFrom<String> for Fingerprint {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.parse()
    }
}

impl From<Fingerprint> for String {
    fn from(fingerprint: Fingerprint) -> Self {
        fingerprint.to_string()
    }
}

/// A credential as it is declared.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Credential {
    /// The cluster that the credential admits.
    pub cluster: ClusterName,
    /// The credential's public part.
    pub fingerprint: Fingerprint,
    /// The role that the cluster gets.
    pub role: ClusterRole,
    /// Whether the cluster becomes an administrator, and how long it must be unreachable before it can be replaced.
    pub terms: CredentialTerms,
}

impl Token {
    /// Caps a credential's role at `role_max`, and removes its administrator right unless `administrator` is true.
    fn restrict(&mut self, role_max: ClusterRole, administrator: bool) {
        let Grant::Join(Invitation { role: Some(role), lasting: Some(terms), .. }) = &mut self.grant else { return };
        terms.administrator &= administrator;
        if role.includes(role_max) {
            *role = role_max;
        }
    }
}

impl Registry {
    /// Records `credentials`, and expires all other credentials. A revoked credential stays revoked. Returns whether
    /// anything changed.
    pub(super) fn declare_credentials(
        &mut self,
        (origin, gateway): (&ClusterName, &Label),
        credentials: &[Credential],
        at: UnixMillis,
    ) -> Result<bool, Refusal> {
        let is_declared = |id: &TokenId| credentials.iter().any(|credential| credential.fingerprint.id == *id);
        let dropped = self.tokens.iter().filter(|(id, token)| token.is_active_credential() && !is_declared(id));
        let mut changes: Vec<(TokenId, Token)> =
            dropped.map(|(id, token)| (id.clone(), Token { expires_at: at, ..token.clone() })).collect();
        for credential @ Credential { cluster, fingerprint: Fingerprint { id, secret_hash, root }, role, terms } in
            credentials
        {
            let cluster = Some(cluster.clone());
            let role = Some(*role);
            let lasting = Some(*terms);
            let mut token = Token {
                secret_hash: *secret_hash,
                grant: Grant::Join(Invitation { cluster, role, lasting, ..Invitation::default() }),
                minted_by: origin.clone(),
                minted_at_gateway: gateway.clone(),
                root: *root,
                minted_at: at,
                expires_at: NEVER_EXPIRES,
                revoked_at: None,
                redemptions: Vec::new(),
            };
            if self.is_withdrawn(&credential.cluster, id) {
                token.revoked_at = Some(at);
            }
            // Ignore an existing token that is not a credential: any member knows the id, and could have minted a token
            // with it.
            if let Some(known) = self.tokens.get(id).filter(|known| known.credential().is_some()) {
                token.grant = known.grant.clone();
                token.restrict(credential.role, credential.terms.administrator);
                if let Grant::Join(Invitation { lasting: Some(terms), .. }) = &mut token.grant {
                    terms.silence_secs = credential.terms.silence_secs;
                }
                if known.revoked_at.is_some() || (known.same_content(&token) && self.is_administrator(&known.minted_by))
                {
                    continue;
                }
                token.redemptions.clone_from(&known.redemptions);
            }
            self.record_audit_event(
                at,
                origin,
                AuditEvent::TokenMinted { token: id.clone(), gateway: gateway.clone() },
            );
            changes.push((id.clone(), token));
        }
        let has_changed = !changes.is_empty();
        self.tokens.extend(changes);
        if self.tokens.values().filter(|token| token.credential().is_some()).count() > RECORDS_MAX {
            return Err(limit_reached("credentials (including used and revoked ones)", RECORDS_MAX));
        }
        Ok(has_changed)
    }

    /// Resets a cluster that redeems its credential: removes its former gateways, denies all their keys, and gives the
    /// cluster at most the credential's rights.
    pub(super) fn reset_cluster(
        &mut self,
        origin: &ClusterName,
        (cluster, role, terms): (&ClusterName, ClusterRole, CredentialTerms),
        at: UnixMillis,
    ) -> Result<(), Refusal> {
        self.check_denied_by_itself(cluster)?;
        let listed = self.declaration().and_then(|declaration| declaration.administrators.as_ref());
        let administrator = terms.administrator
            && role != ClusterRole::Untrusted
            && listed.is_none_or(|listed| listed.contains(cluster));
        if self.is_member(cluster) {
            if !administrator && self.is_last_administrator(cluster) {
                return Err(Refusal::LastAdministrator { cluster: cluster.clone() });
            }
            if !self.is_key_kept_without(cluster) || (role != ClusterRole::Keeper && self.is_last_keeper(cluster)) {
                return Err(Refusal::LastKeeper { cluster: cluster.clone() });
            }
        } else if self.was_fenced(cluster) {
            return Err(Refusal::Fenced { cluster: cluster.clone() });
        }
        self.remove_gateways(cluster, at);
        self.revoke_joins(at, |token| token.credential().is_none() && token.is_of(cluster));
        self.assign_role(cluster, role);
        self.record_terms(cluster, MembershipTerms { is_named: true, ..self.terms_of(cluster) });
        if self.is_administrator(cluster) != administrator {
            self.record_administrator(origin, cluster, administrator, at);
        }
        Ok(())
    }

    /// The credentials of `cluster` that are not revoked.
    pub(super) fn credentials_of(&self, cluster: &ClusterName) -> Vec<TokenId> {
        let admits =
            |token: &Token| token.revoked_at.is_none() && token.credential().is_some_and(|(own, ..)| own == cluster);
        self.tokens.iter().filter(|(_, token)| admits(token)).map(|(id, _)| id.clone()).collect()
    }

    /// Caps the credentials of `cluster` at `role`, and removes their administrator right unless `administrator` is
    /// true.
    pub(super) fn restrict_credentials(&mut self, cluster: &ClusterName, role: ClusterRole, administrator: bool) {
        for id in self.credentials_of(cluster) {
            self.tokens.get_mut(&id).into_iter().for_each(|token| token.restrict(role, administrator));
        }
    }

    /// Revokes the credentials of a fenced cluster, and records the revocations so that they survive a takeover.
    pub(super) fn revoke_credentials(&mut self, cluster: &ClusterName, at: UnixMillis) {
        for id in self.credentials_of(cluster) {
            self.tokens.get_mut(&id).into_iter().for_each(|token| token.revoked_at = Some(at));
            self.withdraw_voucher(cluster, &id, at);
        }
    }

    /// Returns the role and settings of the credential with which `cluster` last joined. `None` if the cluster has
    /// since left or been fenced.
    pub(super) fn admitting_credential(&self, cluster: &ClusterName) -> Option<(ClusterRole, CredentialTerms)> {
        let used = self.tokens.values().filter_map(|token| {
            let (_, role, terms) = token.credential().filter(|(admitted, ..)| *admitted == cluster)?;
            Some((token.redemptions.last()?, role, terms))
        });
        let (last, role, terms) = used.max_by_key(|(last, ..)| last.node)?;
        self.departed.get(cluster).is_none_or(|gone| gone.at <= last.at).then_some((role, terms))
    }
}
