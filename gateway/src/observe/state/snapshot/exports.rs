//! The export rules, and the problems with this cluster's exports.

use std::collections::BTreeSet;

use isthmus_api::{self as api, ExportRule, ExportRules};
use isthmus_model::name::{ClusterName, ServiceName};
use isthmus_model::registry::command::ExportScope;
use isthmus_model::registry::import::{describe_conflicts, describe_protocol_conflict};
use isthmus_model::registry::token::ClusterRole;

use super::GatewaySnapshot;

/// The most services that one notice names.
const SERVICES_PER_NOTICE_MAX: usize = 5;
/// The most conflicts that are listed.
const CONFLICTS_MAX: usize = 100;

impl GatewaySnapshot {
    pub(crate) fn export_rules(&self) -> ExportRules {
        let rule = |(scope, clusters): (&ExportScope, &BTreeSet<ClusterName>)| ExportRule {
            scope: scope.clone(),
            clusters: clusters.clone(),
        };
        ExportRules { rules: self.registry.export_rules().iter().map(rule).collect() }
    }

    /// Returns a problem for each service that this cluster tries to export against an export rule.
    pub(crate) fn forbidden_exports(&self) -> Vec<api::Problem> {
        let own = &self.config.cluster;
        let exported = self.source.catalog.services.iter().filter(|(_, service)| service.exported);
        if self.registry.role_of(own) == ClusterRole::Witness {
            let why = format!(
                "a witness exports nothing. An administrator changes that with: {} cluster set-role {own} voter",
                self.administrator_command()
            );
            return exported.map(|(name, _)| api::Problem::about(format!("service {name}"), "error", &why)).collect();
        }
        if self.registry.is_untrusted(own) {
            let problem = |name: &ServiceName| {
                let why = format!(
                    "an untrusted cluster exports a service only if an export rule names that cluster: see `isthmus export-rule create {name} --help`"
                );
                api::Problem::about(format!("service {name}"), "error", &why)
            };
            return exported
                .map(|(name, _)| name)
                .filter(|name| !self.registry.may_export(own, name))
                .map(problem)
                .collect();
        }
        let forbidden = exported.filter_map(|(name, _)| Some((name, self.registry.exporters_of(name)?)));
        let forbidden = forbidden.filter(|(_, exporters)| !exporters.contains(own));
        let problem = |(name, exporters): (&ServiceName, &BTreeSet<_>)| {
            let exporters: Vec<String> = exporters.iter().map(ToString::to_string).collect();
            let reason = format!(
                "the service is not exported, because {} may export it: an administrator can change that with `{} export-rule create {name} {}`",
                if exporters.is_empty() { "no cluster".to_owned() } else { format!("only {}", exporters.join(", ")) },
                self.administrator_command(),
                [&exporters[..], &[own.to_string()]].concat().join(" ")
            );
            api::Problem::about(format!("service {name}"), "error", &reason)
        };
        forbidden.map(problem).collect()
    }

    /// Returns a problem for each local export that conflicts with another cluster's. A protocol conflict is a warning;
    /// other conflicts are only notices, because they are common during a rollout.
    pub(crate) fn export_conflicts(&self) -> Vec<api::Problem> {
        let problem = |name: &ServiceName| {
            let offers = self.registry.exports().get(name).filter(|offers| offers.len() > 1)?;
            let (severity, reason) = match describe_protocol_conflict(offers) {
                Some(reason) => ("warning", reason),
                None => ("notice", describe_conflicts(offers)?.1),
            };
            Some(api::Problem::about(format!("service {name}"), severity, &format!("its exports conflict: {reason}")))
        };
        self.registry.exports_of(&self.config.cluster).keys().filter_map(problem).take(CONFLICTS_MAX).collect()
    }

    /// Returns a notice about services that this cluster exported first and others export too, without an export rule.
    pub(crate) fn shared_exports(&self) -> Option<api::Problem> {
        let own = &self.config.cluster;
        let offered = self.registry.exports_of(own);
        let mut shared = offered.keys().filter_map(|name| {
            let offers = self.registry.exports().get(name)?.oldest_first();
            let is_first = offers.first().is_some_and(|(first, _)| *first == own);
            let (second, _) = offers.get(1).filter(|_| is_first && self.registry.exporters_of(name).is_none())?;
            Some(format!("{name} ({second})"))
        });
        let named: Vec<String> = shared.by_ref().take(SERVICES_PER_NOTICE_MAX).collect();
        let more = match shared.count() {
            0 => String::new(),
            more => format!(" and {more} more"),
        };
        let reason = format!(
            "other clusters export services that this one exported first, and get a part of their calls: {}{more}. \
             To forbid that: {} export-rule create SERVICE {own}",
            named.join(", "),
            self.administrator_command()
        );
        (!named.is_empty()).then(|| api::Problem::about("exports".to_owned(), "notice", &reason))
    }
}
