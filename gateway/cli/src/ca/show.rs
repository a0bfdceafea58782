//! `isthmus ca show`: the roots of trust and the progress of a rotation.

use std::fmt::Write as _;

use isthmus_api::ca::{Ca, Custody, Rotation};
use isthmus_api::{Member, time};
use isthmus_model::health::Reach;
use isthmus_model::name::ClusterName;
use isthmus_model::registry::trust::RotationPhase;
use isthmus_model::value::digest::Digest;

use crate::table::Table;

pub(super) const EXAMPLES: &str = "\
Examples:
  isthmus ca show
  isthmus ca show -o json | jq -r '.rotation.clusters[] | select(.done | not) | .name'";

/// The displayed digits of a key's digest: enough to distinguish any two roots.
const KEY_DIGITS: usize = 16;

pub(super) fn short(key: &Digest) -> String {
    key.to_string().chars().take(KEY_DIGITS).collect()
}

pub(super) fn table(ca: &Ca) -> String {
    let mut table = Table::new(&["ROOT", "SUBJECT", "SIGNS", "UNTIL", "KEY", "KEPT BY"]);
    for root in &ca.roots {
        let keepers: Vec<String> = root.keepers.iter().map(keeper).collect();
        table.row([
            short(&root.key),
            root.subject.clone(),
            if root.signs { "yes" } else { "no" }.to_owned(),
            root.not_after.map(time::moment).unwrap_or_default(),
            match root.custody {
                Custody::Sealed => "sealed",
                Custody::Offline => "offline",
            }
            .to_owned(),
            keepers.join(", "),
        ]);
    }
    let mut text = table.to_string();
    // Writing to a string cannot fail.
    if let Some(rotation) = &ca.rotation {
        let _ = write!(text, "\n{}", progress(rotation));
    }
    if !ca.exposed_to.is_empty() {
        let _ = write!(text, "\n{}\n", exposed(ca));
    }
    if ca.outdated_tokens > 0 {
        let _ = write!(text, "\n{}\n", outdated(ca.outdated_tokens));
    }
    text
}

fn keeper(member: &Member) -> String {
    match (&member.cluster, &member.gateway) {
        (Some(cluster), Some(gateway)) => format!("{cluster}/{gateway}"),
        _ => format!("node {}", member.node),
    }
}

pub(super) fn phase_name(phase: RotationPhase) -> &'static str {
    match phase {
        RotationPhase::Distribute => "distribute",
        RotationPhase::Reissue => "reissue",
    }
}

pub(super) fn progress(rotation: &Rotation) -> String {
    let mut table = Table::new(&["CLUSTER", "GATEWAY", "REACH", "PART", "CERTIFIED BY"]);
    for cluster in &rotation.clusters {
        for gateway in &cluster.gateways {
            table.row([
                cluster.name.to_string(),
                gateway.name.to_string(),
                describe_reachability(gateway.reach),
                match (gateway.done, cluster.unsigned) {
                    (true, _) => "done",
                    (false, true) => "unsigned",
                    (false, false) => "missing",
                }
                .to_owned(),
                gateway.certified_by.as_ref().map(short).unwrap_or_default(),
            ]);
        }
    }
    let root = short(&rotation.root);
    let since = time::moment(rotation.started_at);
    format!(
        "rotation to {root} since {since}, phase {}; go on with `isthmus ca rotate`\n\n{table}",
        phase_name(rotation.phase)
    )
}

fn describe_reachability(reach: Reach) -> String {
    match reach {
        Reach::Up => "up",
        Reach::Down => "down",
        Reach::Unknown => "unknown",
    }
    .to_owned()
}

fn exposed(ca: &Ca) -> String {
    let names: Vec<&str> = ca.exposed_to.iter().map(ClusterName::as_str).collect();
    // Two keepers have to remain: with only one, no other cluster could take over.
    let advice = match names.get(2_usize.saturating_sub(ca.administrators.len())) {
        Some(spare) => format!("To take the key from a cluster: isthmus cluster set-role {spare} voter"),
        None => "A cluster needs the key to take over.".to_owned(),
    };
    format!("{} can open the root's key, and with it act as any cluster. {advice}", names.join(", "))
}

pub(super) fn outdated(count: usize) -> String {
    format!(
        "{count} open tokens pin a root that does not sign any more: create them anew (`isthmus token list` tells which \
         were minted before the rotation)"
    )
}

#[cfg(test)]
mod tests;
