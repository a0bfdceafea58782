//! Names the services whose connections stay at a standby today, and will end there after the gateways' upgrade.

use std::collections::BTreeSet;

use isthmus_api::{Calls, Endpoints, Services, Status, TrafficReport};
use isthmus_model::name::ServiceName;
use isthmus_model::service::{ExportedOptions, TrafficClaim};

use super::{CheckFinding, Installation, warning_finding};
use crate::CliError;
use crate::table::printable;

/// The most services that are looked at. Each takes a request.
const SERVICES_MAX: usize = 200;

impl Installation {
    /// Finds the services that have a standby for this cluster, with their recent callers.
    pub(super) async fn check_standby_connections(&self, status: &Status) -> Result<Vec<CheckFinding>, CliError> {
        let mut findings = Vec::new();
        // The same release brought both.
        if status.applies_direct_policies {
            return Ok(findings);
        }
        let report: TrafficReport = self.ask("/v1/traffic?history=true").await?;
        let Services { services, .. } = self.ask("/v1/services").await?;
        let shared = services.into_iter().filter(|service| service.backends.len() > 1).take(SERVICES_MAX);

        for name in shared.map(|service| service.name).collect::<Vec<_>>() {
            // The service may have been deleted since it was listed.
            let Ok(Endpoints { rule, .. }) = self.ask(&format!("/v1/endpoints/{name}")).await else { continue };
            if rule.is_some_and(|rule| has_standby(&rule)) {
                findings.push(finding(&name, &report.calls, status.cluster.as_str()));
            }
        }
        Ok(findings)
    }
}

/// Whether the rule that divides a service's calls has a priority or a share of 0. 0.5.0 gives it only as text.
fn has_standby(rule: &str) -> bool {
    let Some((before, claims)) = rule.split_once("the exports (") else { return false };
    let has_rank = claims.contains(" priority ") || claims.contains(&TrafficClaim::Share(0).to_string());
    has_rank && !before.ends_with("overrules ")
}

fn finding(service: &ServiceName, calls: &[Calls], cluster: &str) -> CheckFinding {
    let name = service.to_string();
    let is_own_call = |row: &&Calls| {
        row.service.as_ref() == Some(&name) && row.source_cluster.as_deref().is_none_or(|source| source == cluster)
    };
    let callers: BTreeSet<&str> = calls
        .iter()
        .filter(is_own_call)
        .map(|row| row.source.as_deref().unwrap_or("clients of the gateways"))
        .collect();
    let callers = if callers.is_empty() { "none".to_owned() } else { Vec::from_iter(callers).join(", ") };

    let what = format!(
        "after the upgrade, connections and streams to {service} that fail over to a standby end when the active site \
         is back; recent callers: {callers}"
    );
    let remedy = format!(
        "if its clients do not connect again, annotate an export with {}=true after the upgrade",
        ExportedOptions::KEEP_STANDBY_CONNECTIONS
    );
    warning_finding(printable(&what), remedy.as_str())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_priorities_and_a_share_of_zero_make_a_standby() {
        for (rule, expected) in [
            ("the exports (us-west priority 2, us-east priority 1)", true),
            ("the exports (us-west share 0 %)", true),
            ("the exports (us-west share 10 %)", false),
            ("the nearest healthy instances first", false),
            ("the shares of localities in a DestinationRule; it overrules the exports (us-west priority 2)", false),
        ] {
            assert_eq!(has_standby(rule), expected, "{rule}");
        }
    }
}
