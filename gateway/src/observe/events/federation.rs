//! Derives events about clusters, paths and the registry from gateway snapshots. Does no I/O.

use std::collections::BTreeMap;

use isthmus_api::EventKey;
use isthmus_api::EventKind::{
    self, ClusterDown, Evacuation, GatewayDown, LeaderChanged, MembershipChanged, NoQuorum, PathChanged,
};
use isthmus_api::Severity::{self, Bad, Good, Notice};
use isthmus_model::health::Reach;
use isthmus_model::name::ClusterName;
use isthmus_model::registry::audit::AuditEvent::{Drained, Evacuated};
use isthmus_model::registry::audit::AuditRecord;
use isthmus_model::registry::departure::DepartureKind;

use super::Observations;
use super::services::join_truncated;
use crate::observe::state::GatewaySnapshot;
use crate::sidecars::live::Observation;

/// Builds an observation and its key. The message is part of the key, so different messages are different events.
fn keyed_observation(
    kind: EventKind,
    cluster: Option<&ClusterName>,
    severity: Severity,
    message: String,
    cause: Option<String>,
) -> (EventKey, Observation) {
    let key = EventKey { service: None, kind, cluster: cluster.cloned(), detail: message.clone() };
    (key, Observation { cause, ..Observation::new(severity, message) })
}

/// Describes the command behind `record`, as the cause of an event.
fn describe_command(record: &AuditRecord) -> String {
    let by = record.by.clone().unwrap_or_default();
    let user = by.user.map(|user| format!(" by {user}")).unwrap_or_default();
    // The texts come from another cluster's user, and causes are printed as they are.
    let reason = by.reason.map(|reason| format!(": {reason}")).unwrap_or_default();
    format!("a command in {}{user}{reason}", record.origin).replace(char::is_control, " ")
}

pub(super) fn current_observations(now: &GatewaySnapshot) -> Vec<(EventKey, Observation)> {
    let mut states = Vec::new();
    let is_fenced = now.is_fenced();
    for cluster in now.clusters().clusters {
        let name = &cluster.name;
        let mut add =
            |kind, severity, what, cause| states.push(keyed_observation(kind, Some(name), severity, what, cause));
        let ordered = || {
            let mut records = now.registry.audit().iter().rev();
            let last = records.find(|record| matches!(&record.event, Evacuated { cluster, .. } | Drained { cluster, .. } if cluster == name));
            last.map(describe_command)
        };
        if let percent @ 1.. = cluster.evacuated_percent {
            add(Evacuation, Notice, format!("{name} was {percent} % evacuated"), ordered());
        }
        if cluster.draining_since.is_some() {
            add(Evacuation, Notice, format!("{name} was drained"), ordered());
        }
        if cluster.reach == Reach::Down {
            let (severity, cause) = match cluster.terms.may_be_off {
                _ if is_fenced => (Bad, "this cluster is fenced"),
                true => (Good, "it may be off"),
                false => (Bad, "none of its gateways answers"),
            };
            add(ClusterDown, severity, format!("{name} was unreachable"), Some(cause.to_owned()));
            continue;
        }
        for gateway in cluster.gateways.iter().filter(|gateway| gateway.reach == Reach::Down) {
            add(GatewayDown, Notice, format!("gateway {name}/{} did not answer", gateway.name), None);
        }
    }
    states.extend(
        now.status.stale_since.map(|_| {
            keyed_observation(NoQuorum, None, Bad, "the registry had no leader with a quorum".to_owned(), None)
        }),
    );
    states
}

/// The last known paths and leader. They are kept because snapshots have no path or leader during a switch.
#[derive(Default)]
pub(super) struct FederationEvents {
    paths: BTreeMap<ClusterName, String>,
    leader: Option<ClusterName>,
}

impl FederationEvents {
    pub(super) fn changes_since(&mut self, before: &GatewaySnapshot, now: &GatewaySnapshot) -> Observations {
        let were = before.registry.clusters();
        let are = now.registry.clusters();
        let mut changes = Observations::new();
        let mut add = |kind, cluster: &ClusterName, severity, what| {
            changes.extend([keyed_observation(kind, Some(cluster), severity, what, None)])
        };
        // Report no joins if the previous registry was empty: a newly joined gateway receives all members at once.
        for cluster in are.difference(&were).filter(|_| !were.is_empty()) {
            add(MembershipChanged, cluster, Good, format!("{cluster} joined the federation"));
        }
        for cluster in were.difference(&are) {
            self.paths.remove(*cluster);
            let what = match now.registry.departed().get(*cluster).map(|departure| &departure.manner) {
                Some(DepartureKind::Fenced { .. }) => "was fenced",
                Some(DepartureKind::Left) | None => "left the federation",
            };
            add(MembershipChanged, cluster, Notice, format!("{cluster} {what}"));
        }
        for (cluster, paths) in now.paths_in_use() {
            let path = join_truncated(paths.into_iter(), ", ");
            if let Some(earlier) = self.paths.insert(cluster.clone(), path.clone()).filter(|earlier| *earlier != path) {
                add(
                    PathChanged,
                    cluster,
                    Notice,
                    format!("the path to {cluster} changed from \"{earlier}\" to \"{path}\""),
                );
            }
        }
        if let Some(leader) = &now.snapshot.agreement.leader
            && self.leader.replace(leader.clone()).is_some_and(|earlier| earlier != *leader)
        {
            add(LeaderChanged, leader, Good, format!("{leader} became the registry's leader"));
        }
        changes
    }
}
