//! `isthmus audit list`.

use isthmus_api::{Audit, time};
use isthmus_model::registry::audit::Event;

use super::cluster::{describe_role, describe_terms};
use super::table::Table;

pub(super) const EXAMPLES: &str = "\
The federation keeps the last thousand records.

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
    let mut table = Table::new(&["WHEN", "BY", "WHAT"]);
    for record in &audit.records {
        table.row([time::moment(record.at), record.origin.to_string(), describe(&record.event)]);
    }
    table.to_string()
}

fn describe(event: &Event) -> String {
    match event {
        Event::Founded => "founded the federation".to_owned(),
        Event::Declared => "applied the section `declare` of its configuration".to_owned(),
        Event::TokenMinted { token, gateway } => format!("minted token {token} at {gateway}"),
        Event::TokenRevoked { token } => format!("revoked token {token}"),
        Event::TokenRedeemed { token, cluster, gateway, node, from } => {
            let from = from.map(|from| format!(" from {from}")).unwrap_or_default();
            format!("admitted {cluster}/{gateway} as node {node} with token {token}{from}")
        }
        Event::Certified { node, root, .. } => format!("certified node {node} under root {root:.16}"),
        Event::Resealed { root, keepers } => format!("sealed root {root:.16} to nodes {keepers:?}"),
        Event::KeepersSet { clusters } => {
            let names: Vec<String> = clusters.iter().map(ToString::to_string).collect();
            format!("had the root's key kept by {}", names.join(", "))
        }
        Event::SignaturesRequired => "had the registry accept signed changes only".to_owned(),
        Event::ExportersSet { scope, clusters } if clusters.is_empty() => format!("let everyone export {scope}"),
        Event::ExportersSet { scope, clusters } => {
            let names: Vec<String> = clusters.iter().map(ToString::to_string).collect();
            format!("let only {} export {scope}", names.join(", "))
        }
        Event::RotationStarted { root } => format!("began to rotate to root {root:.16}"),
        Event::RotationAdvanced { from } => format!("finished the {from:?} phase of the rotation").to_lowercase(),
        Event::RotationAborted => "gave the rotation up".to_owned(),
        Event::Drained { cluster, draining: true } => format!("drained {cluster}"),
        Event::Evacuated { cluster, percent: 0 } => format!("ended the evacuation of {cluster}"),
        Event::Evacuated { cluster, percent } => format!("evacuated {percent} % of {cluster}"),
        Event::Drained { cluster, draining: false } => format!("ended the drain of {cluster}"),
        Event::TermsSet { cluster, change } => format!("made {cluster} {}", describe_terms(change)),
        Event::GatewayRemoved { cluster, gateway } => format!("removed gateway {cluster}/{gateway}"),
        Event::Readmitted { cluster, gateway } => format!("took {cluster}/{gateway} back without a valid certificate"),
        Event::GuestsSkipped { clusters } => format!(
            "continued the rotation without {}",
            Vec::from_iter(clusters.iter().map(ToString::to_string)).join(", ")
        ),
        Event::Left { cluster } => format!("took {cluster} out"),
        Event::Fenced { cluster, why } => format!("fenced {cluster}: {why}"),
        Event::Restored { taken_at, .. } => {
            format!("restored the registry from a backup of {}", time::moment(*taken_at))
        }
        Event::TakenOver { node, revision } => {
            format!("took the registry over at node {node}, from revision {revision}")
        }
        Event::Returned { cluster, gateway } => format!("took {cluster}/{gateway} back after a takeover"),
        Event::RoleSet { cluster, role } => format!("made {cluster} {}", describe_role(*role)),
        Event::Unfenced { cluster } => format!("took the fence of {cluster} back"),
        Event::AdministratorSet { cluster, administrator: true } => format!("made {cluster} an administrator"),
        Event::AdministratorSet { cluster, administrator: false } => format!("made {cluster} no administrator"),
    }
}
