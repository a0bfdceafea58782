//! Rules that restrict which clusters may export a namespace or a service. Without a rule, a trusted member may export
//! a service and so receive a share of its traffic.

use std::collections::{BTreeMap, BTreeSet};

use imbl::OrdMap;

use super::audit::AuditEvent;
use super::command::ExportScope;
use super::outcome::{Outcome, Refusal};
use super::token::ClusterRole;
use super::{Registry, limit_reached};
use crate::name::{ClusterName, ServiceName};
use crate::value::time::UnixMillis;

/// Maximum number of rules in a federation.
const RULES_MAX: usize = 10_000;

/// The clusters that may export, by scope.
pub type ExportRules = OrdMap<ExportScope, BTreeSet<ClusterName>>;

impl Registry {
    /// Every rule.
    #[must_use]
    pub fn export_rules(&self) -> &ExportRules {
        &self.export_rules
    }

    /// The clusters that may export a service; `None` if all may.
    #[must_use]
    pub fn exporters_of(&self, service: &ServiceName) -> Option<&BTreeSet<ClusterName>> {
        // Fast path: this runs for every export, and most federations have no rules.
        if self.export_rules.is_empty() {
            return None;
        }
        let own = self.export_rules.get(&ExportScope::Service(service.clone()));
        own.or_else(|| self.export_rules.get(&ExportScope::Namespace(service.namespace.clone())))
    }

    /// Whether a cluster may export a service.
    #[must_use]
    pub fn may_export(&self, cluster: &ClusterName, service: &ServiceName) -> bool {
        let is_named = self.exporters_of(service).map(|exporters| exporters.contains(cluster));
        match self.role_of(cluster) {
            ClusterRole::Keeper | ClusterRole::Voter | ClusterRole::Guest => is_named.unwrap_or(true),
            ClusterRole::Untrusted => is_named.unwrap_or(false),
            ClusterRole::Witness => false,
        }
    }

    /// The time since which `cluster` keeps exports to itself, if it is draining, untrusted, or no member any more. The
    /// registry has no time for a role, so that of the join stands in.
    #[must_use]
    pub fn exports_withheld_since(&self, cluster: &ClusterName) -> Option<UnixMillis> {
        let departure = self.departed.get(cluster).filter(|_| !self.is_member(cluster));
        let since = departure.map(|departure| departure.at).or_else(|| self.draining_since(cluster));
        if since.is_some() || !self.is_untrusted(cluster) {
            return since;
        }
        self.members().filter(|(_, node)| node.cluster == *cluster).map(|(_, node)| node.joined_at).min()
    }

    /// Whether the virtual address of a withdrawn service was assigned to a member that is untrusted and may not export
    /// the service any more. That cluster's own workloads may still call the address.
    #[must_use]
    pub fn is_address_withheld(&self, service: &ServiceName) -> bool {
        let holder = self.vips.get(service).and_then(|number| self.vips.holder_of(number));
        holder.is_some_and(|holder| {
            self.is_untrusted(holder) && !self.may_export(holder, service) && self.is_member(holder)
        })
    }

    pub(super) fn check_exporter(&self, origin: &ClusterName, service: &ServiceName) -> Result<(), Refusal> {
        if self.may_export(origin, service) {
            return Ok(());
        }
        Err(Refusal::NotExporter { origin: origin.clone(), service: service.clone() })
    }

    /// Sets a rule, or removes it if `clusters` is empty. Exports that violate the resulting rules are withdrawn.
    pub(super) fn set_exporters(
        &mut self,
        origin: &ClusterName,
        scope: &ExportScope,
        clusters: &BTreeSet<ClusterName>,
        at: UnixMillis,
    ) -> Result<Outcome, Refusal> {
        self.check_administrator_and_members(origin, clusters)?;
        let known = self.export_rules.get(scope);
        if known.map_or(clusters.is_empty(), |known| known == clusters) {
            return Ok(Outcome::Unchanged);
        }
        if known.is_none() && self.export_rules.len() >= RULES_MAX {
            return Err(limit_reached("export rules", RULES_MAX));
        }
        if clusters.is_empty() {
            self.export_rules.remove(scope);
        } else {
            self.export_rules.insert(scope.clone(), clusters.clone());
        }
        self.enforce_rule(scope);
        self.record_audit_event(
            at,
            origin,
            AuditEvent::ExportersSet { scope: scope.clone(), clusters: clusters.clone() },
        );
        Ok(Outcome::Changed)
    }

    /// Replaces all rules atomically, so that no export is checked against a mix of old and new rules. Returns whether
    /// any rule changed.
    pub(super) fn replace_export_rules(
        &mut self,
        origin: &ClusterName,
        rules: &BTreeMap<ExportScope, BTreeSet<ClusterName>>,
        at: UnixMillis,
    ) -> bool {
        let former = std::mem::replace(&mut self.export_rules, rules.clone().into());
        let scopes: BTreeSet<&ExportScope> = former.keys().chain(rules.keys()).collect();
        let changed: Vec<_> = scopes.into_iter().filter(|scope| former.get(*scope) != rules.get(*scope)).collect();
        for scope in &changed {
            self.enforce_rule(scope);
            let clusters = rules.get(*scope).cloned().unwrap_or_default();
            self.record_audit_event(at, origin, AuditEvent::ExportersSet { scope: (*scope).clone(), clusters });
        }
        !changed.is_empty()
    }

    /// Withdraws the exports within `scope` that the rules forbid.
    pub(super) fn enforce_rule(&mut self, scope: &ExportScope) {
        let offered = self.exports.iter().filter(|(service, _)| match scope {
            ExportScope::Namespace(namespace) => service.namespace == *namespace,
            ExportScope::Service(one) => *service == one,
        });
        let offered = offered.flat_map(|(service, offers)| offers.iter().map(move |(cluster, _)| (cluster, service)));
        let against = offered.filter(|(cluster, service)| !self.may_export(cluster, service));
        let against: Vec<_> = against.map(|(cluster, service)| (cluster.clone(), service.clone())).collect();
        for (cluster, service) in against {
            self.withdraw_export(&cluster, &service);
        }
    }
}
