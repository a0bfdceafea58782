//! `isthmus audit list`.

use isthmus_api::{Audit, time};
use isthmus_model::registry::audit::AuditEvent;

use super::cluster::{describe_role, describe_terms};
use super::table::Table;

pub(super) const EXAMPLES: &str = "\
The federation keeps the last thousand records. A user is proven if the gateway has verified the
name, and claimed if the command has only stated it. Backups and taps are in the gateways' logs.

Examples:
  isthmus audit list
  isthmus audit list -o json | jq '.records[] | select(.event == \"token_redeemed\")'";

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// List the changes of membership and trust, and who made them
    #[command(after_help = EXAMPLES)]
    List,
}

pub(super) fn table(audit: &Audit) -> String {
    let mut table = Table::new(&["WHEN", "BY", "USER", "WHAT"]);
    for record in &audit.records {
        let by = record.by.clone().unwrap_or_default();
        let user = by.user.map(|user| user.to_string()).unwrap_or_default();
        let claimant = by.claimed_by.map(|name| format!(" as {name}")).unwrap_or_default();
        let mut what = describe(&record.event);
        let is_shown = |reason: &String| matches!(&record.event, AuditEvent::Fenced { why, .. } if why == reason);
        if let Some(reason) = by.reason.filter(|reason| !is_shown(reason)) {
            what = format!("{what}: {reason}");
        }
        table.row([time::moment(record.at), record.origin.to_string(), user + &claimant, what]);
    }
    table.to_string()
}

fn describe(event: &AuditEvent) -> String {
    match event {
        AuditEvent::Founded => "founded the federation".to_owned(),
        AuditEvent::Declared => "applied the section `declare` of its configuration".to_owned(),
        AuditEvent::TokenMinted { token, gateway } => format!("minted token {token} at {gateway}"),
        AuditEvent::TokenRevoked { token } => format!("revoked token {token}"),
        AuditEvent::TokenRedeemed { token, cluster, gateway, node, from } => {
            let from = from.map(|from| format!(" from {from}")).unwrap_or_default();
            format!("admitted {cluster}/{gateway} as node {node} with token {token}{from}")
        }
        AuditEvent::Certified { node, root, .. } => format!("certified node {node} under root {root:.16}"),
        AuditEvent::Resealed { root, keepers } => format!("sealed root {root:.16} to nodes {keepers:?}"),
        AuditEvent::KeepersSet { clusters } => {
            let names: Vec<String> = clusters.iter().map(ToString::to_string).collect();
            format!("had the root's key kept by {}", names.join(", "))
        }
        AuditEvent::SignaturesRequired => "had the registry accept signed changes only".to_owned(),
        AuditEvent::ExportersSet { scope, clusters } if clusters.is_empty() => format!("let everyone export {scope}"),
        AuditEvent::ExportersSet { scope, clusters } => {
            let names: Vec<String> = clusters.iter().map(ToString::to_string).collect();
            format!("let only {} export {scope}", names.join(", "))
        }
        AuditEvent::RotationStarted { root } => format!("began to rotate to root {root:.16}"),
        AuditEvent::RotationAdvanced { from } => format!("finished the {from:?} phase of the rotation").to_lowercase(),
        AuditEvent::RotationAborted => "gave the rotation up".to_owned(),
        AuditEvent::Drained { cluster, draining: true } => format!("drained {cluster}"),
        AuditEvent::Evacuated { cluster, percent: 0 } => format!("ended the evacuation of {cluster}"),
        AuditEvent::Evacuated { cluster, percent } => format!("evacuated {percent} % of {cluster}"),
        AuditEvent::Drained { cluster, draining: false } => format!("ended the drain of {cluster}"),
        AuditEvent::TermsSet { cluster, change } => format!("made {cluster} {}", describe_terms(change)),
        AuditEvent::GatewayRemoved { cluster, gateway } => format!("removed gateway {cluster}/{gateway}"),
        AuditEvent::Readmitted { cluster, gateway } => {
            format!("took {cluster}/{gateway} back without a valid certificate")
        }
        AuditEvent::GuestsSkipped { clusters } => format!(
            "continued the rotation without {}",
            Vec::from_iter(clusters.iter().map(ToString::to_string)).join(", ")
        ),
        AuditEvent::Left { cluster } => format!("took {cluster} out"),
        AuditEvent::Fenced { cluster, why } => format!("fenced {cluster}: {why}"),
        AuditEvent::Restored { taken_at, .. } => {
            format!("restored the registry from a backup of {}", time::moment(*taken_at))
        }
        AuditEvent::TakenOver { node, revision } => {
            format!("took the registry over at node {node}, from revision {revision}")
        }
        AuditEvent::Returned { cluster, gateway } => format!("took {cluster}/{gateway} back after a takeover"),
        AuditEvent::RoleSet { cluster, role } => format!("made {cluster} {}", describe_role(*role)),
        AuditEvent::Unfenced { cluster } => format!("took the fence of {cluster} back"),
        AuditEvent::AdministratorSet { cluster, administrator: true } => format!("made {cluster} an administrator"),
        AuditEvent::AdministratorSet { cluster, administrator: false } => format!("made {cluster} no administrator"),
    }
}
