//! The registry: the state that every gateway agrees on, as a pure state machine.
//!
//! [`Registry::apply`] is the only way to change it. It never fails half way: an entry is either applied
//! whole or refused with a [`Refusal`] and no effect, so replicas cannot diverge over a bad entry.

mod administrators;
pub mod admission;
pub mod attribution;
pub mod audit;
pub mod command;
pub mod credential;
pub mod declaration;
pub mod departure;
pub mod exporters;
pub mod exports;
pub mod exposure;
pub mod former_role;
pub mod import;
mod keepers;
mod legacy;
mod maintenance;
pub mod merge;
pub mod node;
pub mod outcome;
pub mod readmission;
pub mod removal;
pub mod restoration;
pub mod roles;
mod rotation;
mod signatures;
pub mod survival;
pub mod takeover;
pub mod terms;
pub mod token;
pub mod trust;
pub mod vip;
pub mod voters;
pub mod voucher;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use imbl::{OrdMap, Vector};
use serde::{Deserialize, Serialize};

use crate::name::{ClusterName, FederationDomain};
use crate::value::digest::Digest;
use crate::value::time::UnixMillis;

use audit::{AuditEvent, AuditRecord};
use command::{Command, RegistryEntry};
use departure::{Denied, Departure};
use exporters::ExportRules;
use exports::{ClusterExports, Exports};
use node::{Introduction, NodeCertificates, NodeId, NodeRecord, PendingCsrs};
use outcome::{Outcome, Refusal};
use restoration::Lineage;
use signatures::ReplayWindow;
use token::{Token, TokenId};
use trust::{Root, Trust};
use vip::VipTable;

/// Maximum number of gateways. Far above the 200 that are planned for; each learner costs the leader a stream.
pub const NODES_MAX: usize = 1_000;
/// Maximum number of services that one cluster may export.
pub const EXPORTS_PER_CLUSTER_MAX: usize = 50_000;
/// Maximum number of token records, so that a runaway script cannot fill the registry.
pub const TOKENS_MAX: usize = 10_000;
/// Maximum number of token records per minting cluster, so that one member cannot block the others from minting.
pub const TOKENS_PER_CLUSTER_MAX: usize = 2_500;
/// Retention of a token's record after its expiry, so that late redemptions are still refused as "expired".
pub const TOKEN_RECORD_KEPT: Duration = Duration::from_secs(24 * 3600);
/// Time for which a retired root cannot be reinstated: until all certificates that it signed have expired. They would
/// otherwise be trusted again.
pub const RETIRED_ROOT_KEPT: Duration = Duration::from_secs(100 * 24 * 3600);

/// The federation's name, roots of trust and administrators.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Federation {
    /// The federation's domain.
    pub domain: FederationDomain,
    /// The roots of trust.
    pub trust: Trust,
    /// The clusters whose operators may act on other clusters: invite their gateways, fence them, rotate the root.
    pub administrators: BTreeSet<ClusterName>,
    /// The time of the founding.
    pub founded_at: UnixMillis,
    /// The id of the last restore or takeover, which distinguishes this registry from the registry that it was copied
    /// from.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lineage: Option<Lineage>,
    /// The time of the last restore or takeover.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restored_at: Option<UnixMillis>,
    /// The clusters' roles.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub roles: Option<roles::Roles>,
    /// The roles to which guests are promoted once another cluster has connected to them successfully.
    #[serde(default, skip_serializing_if = "roles::Roles::is_empty")]
    pub promised_roles: roles::Roles,
    /// The takeovers that led to this registry, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub forks: Vec<takeover::Fork>,
    /// The declaration that was applied last.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub declaration: Option<declaration::Declaration>,
    /// The clusters' terms.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub terms: Option<terms::TermsByCluster>,
}

/// The version of the registry's state, for readers that receive parts of it: they never replace a newer state with an
/// older one. A restored registry is newer than every state of the lost one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Epoch {
    /// The time of the last restore; the Unix epoch if there was none.
    pub restored_at: UnixMillis,
    /// [`Registry::revision`].
    pub revision: u64,
}

/// The replicated state. Clones are cheap: they share their structure until one of them changes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Registry {
    federation: Option<Arc<Federation>>,
    nodes: OrdMap<NodeId, NodeRecord>,
    next_node: NodeId,
    tokens: OrdMap<TokenId, Token>,
    /// Revoked workload tokens and their revocation times, by cluster.
    withdrawn: OrdMap<ClusterName, OrdMap<TokenId, UnixMillis>>,
    /// The deny list of keys.
    denied: OrdMap<Digest, Denied>,
    /// Whether [`Command::ForgetExpiredKeys`] was ever applied. Nothing reads it, but it is part of every snapshot,
    /// which replicas compare byte by byte.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    has_forgotten_keys: bool,
    /// Whether an audit record has ever named a person. It is kept for the same reason.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    has_attributions: bool,
    /// The latest [protocol](Command::protocol) of any applied command.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    protocol: Option<u32>,
    /// The keys that are about to be denied.
    #[serde(default, skip_serializing_if = "OrdMap::is_empty")]
    retiring: OrdMap<Digest, removal::RetiringKey>,
    /// Clusters that left or were fenced.
    departed: OrdMap<ClusterName, Departure>,
    /// Draining clusters, with the time at which each drain began.
    draining: OrdMap<ClusterName, UnixMillis>,
    /// Evacuated clusters, with the percentage of their calls that goes elsewhere.
    #[serde(default, skip_serializing_if = "OrdMap::is_empty")]
    evacuated: OrdMap<ClusterName, u8>,
    audit: Vector<AuditRecord>,
    exports: Exports,
    /// The rules that restrict which clusters may export a namespace or a service.
    #[serde(default, skip_serializing_if = "OrdMap::is_empty")]
    export_rules: ExportRules,
    vips: VipTable,
    /// The accepted signature numbers, by gateway; `None` until signatures are required.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    signatures: Option<OrdMap<NodeId, ReplayWindow>>,
    /// The number of entries that changed the state.
    revision: u64,
    /// The latest timestamp of any applied entry.
    now: UnixMillis,
}

impl Registry {
    /// The federation, once founded.
    #[must_use]
    pub fn federation(&self) -> Option<&Federation> {
        self.federation.as_deref()
    }

    fn federation_mut(&mut self) -> Option<&mut Federation> {
        self.federation.as_mut().map(Arc::make_mut)
    }

    /// Every gateway by id.
    #[must_use]
    pub fn nodes(&self) -> &OrdMap<NodeId, NodeRecord> {
        &self.nodes
    }

    /// Whether this registry state is older than the admission of `node`.
    #[must_use]
    pub fn predates_node(&self, node: NodeId) -> bool {
        self.next_node < node && !self.nodes.contains_key(&node)
    }

    /// The certified gateways. Only these are visible to other members.
    pub fn members(&self) -> impl Iterator<Item = (&NodeId, &NodeRecord)> {
        self.nodes.iter().filter(|(_, node)| node.is_certified())
    }

    /// Every member cluster.
    #[must_use]
    pub fn clusters(&self) -> BTreeSet<&ClusterName> {
        self.members().map(|(_, node)| &node.cluster).collect()
    }

    /// The federation's roots of trust, once founded.
    #[must_use]
    pub fn trust(&self) -> Option<&Trust> {
        self.federation.as_ref().map(|federation| &federation.trust)
    }

    /// The root certificates, DER.
    #[must_use]
    pub fn root_certificates(&self) -> Vec<Vec<u8>> {
        let roots = self.trust().map(Trust::roots).unwrap_or_default();
        roots.iter().map(|root| root.certificate.0.clone()).collect()
    }

    /// The deny list of keys.
    #[must_use]
    pub fn denied(&self) -> &OrdMap<Digest, Denied> {
        &self.denied
    }

    /// The deny list for data planes of `cluster`. A departed cluster keeps working internally, so its own keys are not
    /// denied there.
    #[must_use]
    pub fn denied_in(&self, cluster: &ClusterName) -> BTreeSet<Digest> {
        let apart = self.departed.contains_key(cluster) && !self.is_member(cluster);
        let denied = self.denied.iter().filter(|(_, denied)| !(apart && denied.cluster == *cluster));
        denied.map(|(key, _)| *key).collect()
    }

    /// Clusters that left or were fenced.
    #[must_use]
    pub fn departed(&self) -> &OrdMap<ClusterName, Departure> {
        &self.departed
    }

    /// The audit log, oldest record first.
    #[must_use]
    pub fn audit(&self) -> &Vector<AuditRecord> {
        &self.audit
    }

    /// The token records.
    #[must_use]
    pub fn tokens(&self) -> &OrdMap<TokenId, Token> {
        &self.tokens
    }

    /// Every export.
    #[must_use]
    pub fn exports(&self) -> &Exports {
        &self.exports
    }

    /// The recorded exports of `cluster`.
    #[must_use]
    pub fn exports_of(&self, cluster: &ClusterName) -> ClusterExports {
        self.exports.of_cluster(cluster).cloned().unwrap_or_default()
    }

    /// The numbers from which virtual addresses are derived.
    #[must_use]
    pub fn vips(&self) -> &VipTable {
        &self.vips
    }

    /// The number of entries that changed the registry.
    #[must_use]
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Returns the latest timestamp of any applied entry. It never decreases, even if a clock is set back.
    #[must_use]
    pub fn time(&self) -> UnixMillis {
        self.now
    }

    /// The protocol that a replica needs for the log, if the last release's is not enough.
    #[must_use]
    pub fn protocol(&self) -> Option<u32> {
        self.protocol
    }

    /// The version of this state.
    #[must_use]
    pub fn epoch(&self) -> Epoch {
        let restored_at = self.federation.as_ref().and_then(|federation| federation.restored_at).unwrap_or_default();
        Epoch { restored_at, revision: self.revision }
    }

    /// Looks a token up.
    ///
    /// # Errors
    /// [`Refusal::TokenUnknown`].
    pub fn token(&self, id: &TokenId) -> Result<&Token, Refusal> {
        self.tokens.get(id).ok_or(Refusal::TokenUnknown)
    }

    /// Applies one committed entry.
    ///
    /// # Errors
    /// The refusal, in which case nothing changed.
    pub fn apply(&mut self, entry: &RegistryEntry) -> Result<Outcome, Refusal> {
        let at = entry.at.max(self.now);
        let admitted_before = self.next_node;
        let signature = self.check_signature(entry)?;
        let outcome = self.apply_with_attribution(entry, at)?;
        self.now = at;
        self.protocol = self.protocol.max(entry.command.protocol());
        signature.into_iter().for_each(|(node, accepted)| self.record_replay_window(node, accepted));
        // A repeated redemption also returns `Admitted`, but changes nothing.
        if outcome == Outcome::Changed || self.next_node != admitted_before {
            self.revision += 1;
            if entry.command.begins_terms() {
                self.enable_terms();
            }
        }
        Ok(outcome)
    }

    fn apply_with_attribution(&mut self, entry: &RegistryEntry, at: UnixMillis) -> Result<Outcome, Refusal> {
        let Some(attribution) = &entry.attribution else { return self.apply_command(entry, at) };
        attribution.by.check()?;
        let earlier = self.audit.clone();
        let outcome = self.apply_command(entry, at)?;
        self.attribute_records_since(&earlier, &attribution.by);
        Ok(outcome)
    }

    fn apply_command(&mut self, entry: &RegistryEntry, at: UnixMillis) -> Result<Outcome, Refusal> {
        let origin = &entry.origin;
        self.check_origin(entry)?;
        match &entry.command {
            Command::Found { federation, root, founder, certificates, with_roles } => {
                let outcome = self.found_federation(federation, root, founder, certificates, at)?;
                if *with_roles && outcome != Outcome::Unchanged {
                    self.enable_roles();
                    self.signatures = Some(OrdMap::new());
                }
                Ok(outcome)
            }
            Command::MintToken { id, secret_hash, grant, expires_at, gateway, root } => {
                let token = Token {
                    secret_hash: *secret_hash,
                    grant: grant.clone(),
                    minted_by: origin.clone(),
                    minted_at_gateway: gateway.clone(),
                    root: *root,
                    minted_at: at,
                    expires_at: *expires_at,
                    revoked_at: None,
                    redemptions: Vec::new(),
                };
                self.mint_token(id, token, at)
            }
            Command::RevokeToken { id } => self.revoke_token(origin, id, at),
            Command::RedeemToken { id, secret_hash, newcomer, from } => {
                self.redeem_token(origin, id, secret_hash, newcomer, *from, at)
            }
            Command::RequestCertificates { node, requests } => self.request_certificates(origin, *node, requests, at),
            Command::Issue { node, authority_key, certificates } => {
                self.issue_certificates(origin, *node, authority_key, certificates, at)
            }
            Command::UpdateNode { node, east_west, advertised, control, locality } => {
                self.update_node(origin, *node, (*east_west, advertised, *control), locality)
            }
            Command::Drain { cluster, draining } => self.drain(origin, cluster, *draining, at),
            Command::Evacuate { cluster, percent } => self.evacuate(origin, cluster, *percent, at),
            Command::Leave { cluster } => self.leave_federation(origin, cluster, at),
            Command::Fence { cluster, why } => self.fence_cluster(origin, cluster, why, at),
            Command::Unfence { cluster } => self.unfence_cluster(origin, cluster, at),
            Command::SetAdministrator { cluster, administrator } => {
                self.set_administrator(origin, cluster, *administrator, at)
            }
            Command::SetExporters { scope, clusters } => self.set_exporters(origin, scope, clusters, at),
            Command::SetExport { service, export } => self.set_export(origin, service, export, at),
            Command::WithdrawExport { service } => Ok(self.withdraw_export(origin, service)),
            Command::ReleaseAddresses { services } => Ok(self.release_addresses(services)),
            Command::RequireSignatures => Ok(self.require_signatures(origin, at)),
            Command::SetKeepers { clusters } => self.set_keepers(origin, clusters, at),
            Command::SetRole { cluster, role } => self.set_role(origin, cluster, *role, at),
            Command::RecordRoles { voting } => Ok(self.record_roles(origin, voting, at)),
            Command::ConfirmRole { cluster } => self.confirm_role(origin, cluster, at),
            Command::Declare { declaration, gateway } => self.apply_declaration((origin, gateway), declaration, at),
            Command::SetTerms { cluster, change } => self.set_terms(origin, cluster, change, at),
            Command::RemoveGateways { nodes, grace_secs } => {
                self.remove_single_gateways(origin, nodes, Duration::from_secs(*grace_secs), at)
            }
            Command::DenyRetired => Ok(self.deny_retired_keys(None, at)),
            Command::ForgetExpiredKeys => Ok(self.forget_expired_keys(at)),
            Command::Readmit { request } => self.readmit(origin, request, at),
            Command::SkipGuests { root, nodes, succession } => {
                self.skip_guests_in_rotation(origin, root, nodes, succession.as_ref(), at)
            }
            Command::Merge { changes } => self.merge(origin, changes, at),
            Command::Reseal { .. }
            | Command::StartRotation { .. }
            | Command::Acknowledge { .. }
            | Command::AdvanceRotation { .. }
            | Command::AbortRotation => self.apply_root_command(origin, &entry.command, at),
        }
    }

    fn check_origin(&self, RegistryEntry { origin, command, .. }: &RegistryEntry) -> Result<(), Refusal> {
        match command {
            Command::Found { .. } => Ok(()),
            // A retry after a lost response: the cluster has already left.
            Command::Leave { cluster } if cluster == origin && self.has_left(cluster) => Ok(()),
            _ if self.federation.is_none() => Err(Refusal::NotFounded),
            _ if self.is_member(origin) => Ok(()),
            _ => Err(Refusal::NotMember { origin: origin.clone() }),
        }
    }

    pub(crate) fn is_member(&self, cluster: &ClusterName) -> bool {
        self.nodes.values().any(|node| node.cluster == *cluster)
    }

    /// Returns the gateway `id` if it belongs to `origin`.
    fn owned_node_mut(&mut self, origin: &ClusterName, id: NodeId) -> Result<&mut NodeRecord, Refusal> {
        let node = self.nodes.get_mut(&id).ok_or(Refusal::NodeUnknown { node: id })?;
        if node.cluster == *origin { Ok(node) } else { Err(Refusal::NotOwner { origin: origin.clone() }) }
    }

    fn record_audit_event(&mut self, at: UnixMillis, origin: &ClusterName, event: AuditEvent) {
        audit::make_room(&mut self.audit);
        self.audit.push_back(AuditRecord { at, origin: origin.clone(), by: None, event });
    }

    fn found_federation(
        &mut self,
        domain: &FederationDomain,
        root: &Root,
        founder: &Introduction,
        certificates: &NodeCertificates,
        at: UnixMillis,
    ) -> Result<Outcome, Refusal> {
        if let Some(federation) = &self.federation {
            let known = federation.trust.roots().iter().any(|known| known.key == root.key);
            return if federation.domain == *domain && known {
                Ok(Outcome::Unchanged)
            } else {
                Err(Refusal::AlreadyFounded { federation: federation.domain.clone() })
            };
        }
        let id = self.admit_gateway(founder, at);
        if let Some(node) = self.nodes.get_mut(&id) {
            node.pending = None;
            node.record_certificates(
                PendingCsrs { requests: founder.requests.clone(), since: at },
                certificates.clone(),
                at,
            );
        }
        self.federation = Some(Arc::new(Federation {
            domain: domain.clone(),
            trust: Trust::new(root.clone()),
            administrators: BTreeSet::from([founder.cluster.clone()]),
            founded_at: at,
            lineage: None,
            restored_at: None,
            roles: None,
            promised_roles: roles::Roles::new(),
            forks: Vec::new(),
            declaration: None,
            terms: None,
        }));
        self.record_audit_event(at, &founder.cluster, AuditEvent::Founded);
        Ok(Outcome::Admitted { node: id })
    }
}

/// Removes the entries whose value fails `keep`.
fn retain<K: Ord + Clone, V: Clone>(map: &mut OrdMap<K, V>, keep: impl Fn(&V) -> bool) {
    let gone: Vec<K> = map.iter().filter(|(_, value)| !keep(value)).map(|(key, _)| key.clone()).collect();
    for key in &gone {
        map.remove(key);
    }
}

fn limit_reached(resource: &str, limit: usize) -> Refusal {
    Refusal::LimitReached { what: resource.to_owned(), limit }
}

#[cfg(test)]
mod tests;
