//! Admission of gateways: tokens, their redemption, and the certificates that make a gateway a member.
//!
//! A certified key belongs to one gateway forever, and is either trusted or denied.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use super::node::Introduction;
use super::outcome::{Outcome, Refusal};
use crate::name::ClusterName;
use crate::name::host::HostPort;
use crate::name::locality::Locality;
use crate::value::time::UnixMillis;

use super::audit::AuditEvent;
use super::credential::REDEMPTIONS_MAX;
use super::node::{ADVERTISED_MAX, Contact, ISSUED_MAX, NodeCertificates, NodeId, NodeRecord, PendingCsrs, Requests};
use super::token::{ClusterRole, Grant, Invitation, Redemption, TOKEN_USES_MAX, Token, TokenAdmission, TokenId};
use super::{NODES_MAX, Registry, TOKEN_RECORD_KEPT, TOKENS_MAX, TOKENS_PER_CLUSTER_MAX, limit_reached, retain};
use crate::value::digest::Digest;

/// Time for which the keys of a pending request are denied. Their certificates, if any were issued, are not on record,
/// so this exceeds the lifetime of any certificate.
pub(super) const PENDING_DENIED: Duration = Duration::from_secs(100 * 24 * 3600);
/// Maximum size of a certificate or certificate request in bytes: four times the size of a federation's own.
pub const DER_LEN_MAX: usize = 4_096;
/// Maximum number of [seeds](Registry::seed_contacts): the gateways of a few clusters are enough to find a live one.
const SEEDS_MAX: usize = 16;

impl Registry {
    /// Checks that `minter` may issue `grant`. A cluster grants the identities of its own workloads and invites its own
    /// additional gateways. Only administrators invite other clusters, because a token may bring a vote, and the
    /// root's key.
    fn check_grantor(
        &self,
        minter: &ClusterName,
        grant: &Grant,
        newcomer: Option<&ClusterName>,
    ) -> Result<(), Refusal> {
        match grant {
            Grant::Workload { cluster, .. } if cluster != minter => Err(Refusal::NotOwner { origin: minter.clone() }),
            Grant::Workload { .. } => Ok(()),
            // Only an administrator may issue a credential, because a credential sets its cluster's rights.
            Grant::Join(Invitation { lasting: Some(_), .. }) => self.check_administrator(minter),
            Grant::Join(Invitation { cluster: granted, .. }) => {
                let own = newcomer.or(granted.as_ref()) == Some(minter);
                if own { Ok(()) } else { self.check_administrator(minter) }
            }
        }
    }

    pub(super) fn mint_token(&mut self, id: &TokenId, token: Token, at: UnixMillis) -> Result<Outcome, Refusal> {
        if matches!(token.grant, Grant::Join(Invitation { lasting: Some(_), .. })) {
            return Err(Refusal::TokenWrongKind);
        }
        // A gateway that waits for an offline root presents its token again until it is certified.
        let nodes = &self.nodes;
        let waits = |used: &Redemption| nodes.get(&used.node).is_some_and(|node| !node.is_certified());
        let retained = |token: &Token| {
            // Keep revoked and used credentials on record, so that a later declaration can neither revive them nor
            // extend their rights.
            let is_remembered =
                token.credential().is_some() && (token.revoked_at.is_some() || !token.redemptions.is_empty());
            is_remembered
                || token.expires_at.saturating_add(TOKEN_RECORD_KEPT) > at
                || token.redemptions.iter().any(waits)
        };
        if let Some(known) = self.tokens.get(id).filter(|known| retained(known)) {
            return if known.same_content(&token) { Ok(Outcome::Unchanged) } else { Err(Refusal::TokenConflict) };
        }
        if self.tokens.values().filter(|known| retained(known)).count() >= TOKENS_MAX {
            return Err(limit_reached("tokens", TOKENS_MAX));
        }
        let own = |known: &&Token| known.minted_by == token.minted_by && retained(known);
        if self.tokens.values().filter(own).count() >= TOKENS_PER_CLUSTER_MAX {
            return Err(limit_reached("tokens of one cluster", TOKENS_PER_CLUSTER_MAX));
        }
        if matches!(&token.grant, Grant::Join(invitation) if !(1..=TOKEN_USES_MAX).contains(&invitation.uses)) {
            return Err(limit_reached("uses of one token", TOKEN_USES_MAX as usize));
        }
        self.check_grantor(&token.minted_by, &token.grant, None)?;
        retain(&mut self.tokens, retained);
        let event = AuditEvent::TokenMinted { token: id.clone(), gateway: token.minted_at_gateway.clone() };
        self.record_audit_event(at, &token.minted_by.clone(), event);
        self.tokens.insert(id.clone(), token);
        Ok(Outcome::Changed)
    }

    /// Revokes a token, and the workload certificates that it vouched for in its cluster. A cluster can always revoke a
    /// token id for its own workloads, even if the record is gone or another token has that id.
    pub(super) fn revoke_token(
        &mut self,
        origin: &ClusterName,
        id: &TokenId,
        at: UnixMillis,
    ) -> Result<Outcome, Refusal> {
        let administrator = self.is_administrator(origin);
        let revocable = self.tokens.get_mut(id).filter(|token| token.minted_by == *origin || administrator);
        let own_join = |token: &Token| token.minted_by == *origin && matches!(token.grant, Grant::Join(_));
        let mut changed = false;
        let mut clusters = BTreeSet::from([origin.clone()]);
        if let Some(token) = revocable {
            if own_join(token) {
                if token.is_used_up() {
                    return Err(Refusal::TokenUsed);
                }
                clusters.clear();
            }
            // Also record the revocation for the token's cluster, so that it survives a takeover by a replica that
            // missed it.
            clusters.extend(token.cluster_if_durable().cloned());
            changed = token.revoked_at.is_none();
            token.revoked_at.get_or_insert(at);
        }
        for cluster in clusters {
            changed |= self.withdraw_voucher(&cluster, id, at);
        }
        if !changed {
            return Ok(Outcome::Unchanged);
        }
        self.record_audit_event(at, origin, AuditEvent::TokenRevoked { token: id.clone() });
        Ok(Outcome::Changed)
    }

    pub(super) fn redeem_token(
        &mut self,
        origin: &ClusterName,
        id: &TokenId,
        secret_hash: &Digest,
        newcomer: &Introduction,
        from: Option<IpAddr>,
        at: UnixMillis,
    ) -> Result<Outcome, Refusal> {
        let token = self.token(id)?;
        if let TokenAdmission::Again(Redemption { node, .. }) = token.check_join(secret_hash, newcomer, from, at)? {
            // The gateway may have been replaced since its first redemption.
            let is_current = self.nodes.contains_key(&node);
            return if is_current { Ok(Outcome::Admitted { node }) } else { Err(Refusal::TokenUsed) };
        }
        // The contacted cluster must be trusted, because it sees the token's secret and reports the source address.
        if *origin != newcomer.cluster {
            self.check_trusted(origin)?;
        }
        // Checked again: the cluster may have become a member since the token was minted.
        self.check_grantor(&token.minted_by, &token.grant, Some(&newcomer.cluster))?;
        // Without terms, only the leader checks the chosen cluster name: old entries must replay as they did.
        if self.terms().is_some() {
            self.check_chosen_name(token, newcomer)?;
        }
        self.check_addresses(&newcomer.east_west, &newcomer.advertised)?;
        check_requests(&newcomer.requests)?;
        let credential = token.credential().map(|(_, role, terms)| (&newcomer.cluster, role, terms));
        self.check_keys(&newcomer.requests, |node| credential.is_none() && node.is_gateway(newcomer))?;
        if self.nodes.values().filter(|node| !node.is_gateway(newcomer)).count() >= NODES_MAX {
            return Err(limit_reached("gateways", NODES_MAX));
        }
        if self.nodes.values().any(|node| node.is_gateway(newcomer)) {
            self.check_denied_by_itself(&newcomer.cluster)?;
        }
        if let Some(credential) = credential {
            self.reset_cluster(origin, credential, at)?;
        } else if let Grant::Join(invitation) = token.grant.clone() {
            if invitation.cluster.is_none() && self.is_reserved(&newcomer.cluster) {
                return Err(Refusal::NameDeclared { cluster: newcomer.cluster.clone() });
            }
            self.admit_in_role(&newcomer.cluster, invitation.role, invitation.if_dialed)?;
            if !self.is_member(&newcomer.cluster) {
                self.record_terms(&newcomer.cluster, invitation.membership_terms());
            }
        }
        let node = self.admit_gateway(newcomer, at);
        if let Some(token) = self.tokens.get_mut(id) {
            if credential.is_some() && token.redemptions.len() >= REDEMPTIONS_MAX {
                token.redemptions.remove(0);
            }
            token.redemptions.push(Redemption { key: newcomer.requests.gateway_key, node, from, at });
        }
        let cluster = newcomer.cluster.clone();
        let gateway = newcomer.gateway.clone();
        self.record_audit_event(
            at,
            origin,
            AuditEvent::TokenRedeemed { token: id.clone(), cluster, gateway, node, from },
        );
        Ok(Outcome::Admitted { node })
    }

    /// Checks the cluster name that the holder of a token has chosen, if the token names no cluster. Rights are tied to
    /// cluster names, so such a token admits only new clusters, and their additional gateways until the cluster is
    /// promoted.
    ///
    /// # Errors
    /// [`Refusal::TokenWrongRole`] or [`Refusal::NameDeclared`].
    pub fn check_chosen_name(&self, token: &Token, newcomer: &Introduction) -> Result<(), Refusal> {
        let Grant::Join(Invitation { cluster: None, role, .. }) = &token.grant else { return Ok(()) };
        let cluster = newcomer.cluster.clone();
        if self.is_member(&cluster) {
            let is_own = self.has_admitted(token, &cluster) && !self.is_administrator(&cluster);
            let present = self.eventual_role(&cluster);
            return if is_own { Ok(()) } else { Err(Refusal::TokenWrongRole { cluster, present }) };
        }
        let invites = |other: &Token| other.minted_by != cluster && other.is_of(&cluster) && other.is_usable(self.now);
        let is_taken = self.departed.get(&cluster).is_some_and(|gone| gone.at > token.minted_at)
            || self.export_rules.values().any(|exporters| exporters.contains(&cluster))
            || self.tokens.values().any(invites)
            || (*role == Some(ClusterRole::Untrusted) && self.is_named_by_export(&cluster));
        if is_taken { Err(Refusal::NameDeclared { cluster }) } else { Ok(()) }
    }

    /// Whether a current gateway of `cluster` joined with `token`.
    pub(super) fn has_admitted(&self, token: &Token, cluster: &ClusterName) -> bool {
        token.redemptions.iter().filter_map(|used| self.nodes.get(&used.node)).any(|node| node.cluster == *cluster)
    }

    pub(super) fn update_node(
        &mut self,
        origin: &ClusterName,
        id: NodeId,
        (east_west, advertised, control): (SocketAddr, &[HostPort], Option<SocketAddr>),
        locality: &Locality,
    ) -> Result<Outcome, Refusal> {
        self.check_addresses(&east_west, advertised)?;
        control.iter().try_for_each(|control| self.check_address(control))?;
        let locality = self.effective_locality(origin, locality);
        let record = self.owned_node_mut(origin, id)?;
        let updated = NodeRecord { east_west, advertised: advertised.to_vec(), control, locality, ..record.clone() };
        let former = std::mem::replace(record, updated);
        Ok(if former == *record { Outcome::Unchanged } else { Outcome::Changed })
    }

    fn check_addresses(&self, east_west: &SocketAddr, advertised: &[HostPort]) -> Result<(), Refusal> {
        if advertised.len() > ADVERTISED_MAX {
            return Err(limit_reached("advertised addresses", ADVERTISED_MAX));
        }
        let mut all = advertised.iter().filter_map(HostPort::address).chain([*east_west]);
        all.try_for_each(|address| self.check_address(&address))
    }

    /// Returns the peers that a gateway dials until it has a copy of the registry: `first`, then the oldest gateways
    /// that have an address. Clusters that were never dialed come last.
    #[must_use]
    pub fn seed_contacts(&self, first: NodeId) -> BTreeMap<NodeId, Contact> {
        let mut all: Vec<_> = self.members().map(|(id, node)| (*id, node.contact())).collect();
        all.retain(|(id, contact)| !contact.hosts.is_empty() && (*id == first || !self.is_untrusted(&contact.cluster)));
        all.sort_by_key(|(id, contact)| (*id != first, self.promised_role(&contact.cluster).is_some()));
        all.into_iter().take(SEEDS_MAX).collect()
    }

    /// Whether `node` is the first gateway that its cluster has had since it became a member.
    #[must_use]
    pub fn is_first_of_cluster(&self, node: NodeId) -> bool {
        let Some(own) = self.nodes.get(&node).filter(|own| own.inherited.is_empty()) else { return false };
        self.nodes.range(..node).all(|(_, older)| older.cluster != own.cluster)
    }

    /// Checks that other machines can reach `address`: every gateway of the federation will dial it.
    ///
    /// # Errors
    /// [`Refusal::BadAddress`].
    pub fn check_address(&self, address: &SocketAddr) -> Result<(), Refusal> {
        // Loopback is allowed only if a gateway already uses it, as in a federation on one machine.
        if !is_dialable(address, self.nodes.values().any(|node| node.east_west.ip().is_loopback())) {
            return Err(Refusal::BadAddress { address: *address });
        }
        Ok(())
    }

    /// Checks that the requested keys are neither denied nor used by another gateway: a key identifies one gateway
    /// permanently.
    fn check_keys(&self, requests: &Requests, own: impl Fn(&NodeRecord) -> bool) -> Result<(), Refusal> {
        let asked = [requests.gateway_key, requests.authority_key];
        if asked.iter().any(|key| self.denied.contains_key(key) || self.retiring.contains_key(key)) {
            return Err(Refusal::KeyDenied);
        }
        let mut others = self.nodes.values().filter(|node| !own(node));
        match others.find(|node| node.keys().any(|key| asked.contains(&key))) {
            Some(owner) => Err(Refusal::KeyInUse { cluster: owner.cluster.clone(), gateway: owner.gateway.clone() }),
            None => Ok(()),
        }
    }

    /// Assigns a gateway its node id. A gateway of the same name in the same cluster is replaced: it has rejoined
    /// without its data, and its old replica must not return, so its old gateway keys are denied. The workload
    /// certificates that it signed stay valid.
    pub(super) fn admit_gateway(&mut self, newcomer: &Introduction, at: UnixMillis) -> NodeId {
        self.next_node += 1;
        self.insert_gateway(self.next_node, NodeRecord::from_introduction(newcomer, at), at);
        self.next_node
    }

    /// Records a gateway under `new_id`, replacing any gateway of the same name.
    pub(super) fn insert_gateway(&mut self, new_id: NodeId, mut admitted: NodeRecord, at: UnixMillis) {
        let keys: Vec<Digest> = admitted.keys().collect();
        let replaced: Vec<NodeId> =
            self.nodes.iter().filter(|(_, node)| node.has_name_of(&admitted)).map(|(id, _)| *id).collect();
        for id in replaced {
            let Some(node) = self.remove_node(id) else { continue };
            // The gateway may rejoin with its previous keys.
            for issued in node.issued.iter().filter(|issued| !keys.contains(&issued.gateway_key)) {
                self.deny_key(issued.gateway_key, &node.cluster, issued.certificates.not_after, at);
            }
            admitted.inherited = node.inherited_keys(at);
        }
        admitted.locality = self.effective_locality(&admitted.cluster, &admitted.locality);
        self.nodes.insert(new_id, admitted);
    }

    pub(super) fn request_certificates(
        &mut self,
        origin: &ClusterName,
        id: NodeId,
        requests: &Requests,
        at: UnixMillis,
    ) -> Result<Outcome, Refusal> {
        check_requests(requests)?;
        let node = self.owned_node_mut(origin, id)?;
        if node.has_requested(requests) {
            return Ok(Outcome::Unchanged);
        }
        // Each renewal needs new keys, because the keys of a superseded request are denied.
        if node.keys().any(|key| [requests.gateway_key, requests.authority_key].contains(&key)) {
            let cluster = node.cluster.clone();
            let gateway = node.gateway.clone();
            return Err(Refusal::KeyInUse { cluster, gateway });
        }
        if node.pending.is_some() {
            self.check_denied_by_itself(origin)?;
        }
        let node = self.owned_node_mut(origin, id)?;
        if node.issued.iter().filter(|issued| issued.certificates.not_after > at).count() >= ISSUED_MAX {
            return Err(limit_reached("valid certificates of one gateway", ISSUED_MAX));
        }
        self.check_keys(requests, |node| std::ptr::eq(node, &self.nodes[&id]))?;
        let node = self.nodes.get_mut(&id).ok_or(Refusal::NodeUnknown { node: id })?;
        let superseded = node.pending.replace(PendingCsrs { requests: requests.clone(), since: at });
        if let Some(PendingCsrs { requests: Requests { gateway_key, authority_key, .. }, .. }) = superseded {
            // These keys may have been signed meanwhile, in a response that arrives too late to be recorded.
            for key in [gateway_key, authority_key] {
                self.deny_key(key, origin, at.saturating_add(PENDING_DENIED), at);
            }
        }
        Ok(Outcome::Changed)
    }

    pub(super) fn issue_certificates(
        &mut self,
        origin: &ClusterName,
        id: NodeId,
        authority_key: &Digest,
        certificates: &NodeCertificates,
        at: UnixMillis,
    ) -> Result<Outcome, Refusal> {
        let root = self.trust().ok_or(Refusal::NotFounded)?.issuer().key;
        if !self.can_issue_certificates(origin) {
            return Err(Refusal::NotKeeper { origin: origin.clone() });
        }
        let node = self.nodes.get_mut(&id).ok_or(Refusal::NodeUnknown { node: id })?;
        let answers = node.pending.take_if(|pending| pending.requests.authority_key == *authority_key);
        // The request was already answered or superseded.
        let Some(pending) = answers else { return Ok(Outcome::Unchanged) };
        let flaw = if certificates.root != root {
            Some(Refusal::WrongIssuer)
        } else if certificates.gateway.0.len().max(certificates.intermediate.0.len()) > DER_LEN_MAX {
            Some(limit_reached("bytes of a certificate", DER_LEN_MAX))
        } else {
            None
        };
        if let Some(refusal) = flaw {
            node.pending = Some(pending);
            return Err(refusal);
        }
        let cluster = node.cluster.clone();
        node.record_certificates(pending, certificates.clone(), at);
        self.record_audit_event(
            at,
            origin,
            AuditEvent::Certified { node: id, cluster, authority_key: *authority_key, root },
        );
        Ok(Outcome::Changed)
    }
}

/// Whether other machines can reach `address`. Loopback addresses are accepted only with `allows_loopback`.
#[must_use]
pub fn is_dialable(address: &SocketAddr, allows_loopback: bool) -> bool {
    let ip = address.ip().to_canonical();
    let is_local = match ip {
        IpAddr::V4(four) => four.is_link_local() || four.is_broadcast(),
        IpAddr::V6(six) => six.is_unicast_link_local(),
    };
    !(is_local
        || (ip.is_loopback() && !allows_loopback)
        || ip.is_unspecified()
        || ip.is_multicast()
        || address.port() == 0)
}

fn check_requests(requests: &Requests) -> Result<(), Refusal> {
    let longest = requests.gateway.0.len().max(requests.authority.0.len());
    if longest > DER_LEN_MAX { Err(limit_reached("bytes of a certificate request", DER_LEN_MAX)) } else { Ok(()) }
}
