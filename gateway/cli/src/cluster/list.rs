//! `isthmus cluster list`.

use isthmus_api::{Cluster, Clusters, Gateway, RaftRole, time};
use isthmus_model::health::Reach;

use crate::table::Table;

pub(super) const EXAMPLES: &str = "\
Examples:
  isthmus cluster list
  isthmus cluster list -o json | jq -r '.clusters[] | select(.reach == \"down\") | .name'";

pub(crate) fn table(clusters: &Clusters) -> String {
    let mut table = Table::new(&[
        "CLUSTER",
        "LOCALITY",
        "GATEWAY",
        "NODE",
        "EAST-WEST",
        "REACH",
        "REGISTRY",
        "HEARD",
        "EXPORTS",
        "ROLE",
        "ROUND-TRIP",
        "PATH",
    ]);
    for cluster in &clusters.clusters {
        for gateway in &cluster.gateways {
            table.row([
                name(cluster),
                cluster.locality.to_string(),
                gateway.name.to_string(),
                gateway.node.to_string(),
                format_addresses(gateway),
                reach(gateway.reach).to_owned(),
                raft_role_name(gateway).to_owned(),
                gateway.heard_ago_ms.map(|ago| format!("{} ago", time::span(ago))).unwrap_or_default(),
                cluster.exports.to_string(),
                cluster.role.to_string(),
                gateway.round_trip_us.map(time::round_trip).unwrap_or_default(),
                gateway.path.clone().unwrap_or_default(),
            ]);
        }
    }
    let mut text = table.to_string();
    for gone in &clusters.departed {
        let how = gone.fenced_because.as_ref().map_or("left".to_owned(), |why| format!("was fenced: {why}"));
        text.push_str(&format!("{} {how} ({}, by {})\n", gone.cluster, time::moment(gone.at), gone.by));
    }
    text
}

/// Formats a cluster's name, with any special status.
fn name(cluster: &Cluster) -> String {
    let mut name = cluster.name.to_string();
    if cluster.administrator {
        name.push_str(" (administrator)");
    }
    if cluster.terms.may_be_off {
        name.push_str(" (may be off)");
    }
    if cluster.draining_since.is_some() {
        name.push_str(" (draining)");
    }
    if cluster.evacuated_percent > 0 {
        name.push_str(&format!(" ({} % evacuated)", cluster.evacuated_percent));
    }
    name
}

fn format_addresses(gateway: &Gateway) -> String {
    match gateway.advertised.as_slice() {
        [] => "none".to_owned(),
        all => all.iter().map(ToString::to_string).collect::<Vec<_>>().join(","),
    }
}

pub(super) fn reach(reach: Reach) -> &'static str {
    match reach {
        Reach::Unknown => "unknown",
        Reach::Up => "up",
        Reach::Down => "down",
    }
}

fn raft_role_name(gateway: &Gateway) -> &'static str {
    match gateway.role {
        RaftRole::Leader => "leader",
        RaftRole::Voter => "voter",
        RaftRole::Learner => "learner",
        RaftRole::Absent => "joining",
    }
}
