//! Drains and evacuations, which move calls away from a member.

use imbl::OrdMap;

use super::audit::{AuditEvent, AuditRecord, RECORDS_MAX};
use super::command::Command;
use super::outcome::{Outcome, Refusal};
use super::token::ClusterRole;
use super::{Registry, limit_reached};
use crate::name::ClusterName;
use crate::value::time::UnixMillis;

const PERCENT_MAX: u8 = 100;

impl Registry {
    /// The time at which a cluster began to drain, if it is draining.
    #[must_use]
    pub fn draining_since(&self, cluster: &ClusterName) -> Option<UnixMillis> {
        self.draining.get(cluster).copied()
    }

    /// Returns the start time of the most recent active drain.
    #[must_use]
    pub fn latest_drain(&self) -> Option<UnixMillis> {
        self.draining.values().max().copied()
    }

    /// The evacuated clusters, with the percentage of their calls that goes elsewhere.
    #[must_use]
    pub fn evacuated_clusters(&self) -> &OrdMap<ClusterName, u8> {
        &self.evacuated
    }

    /// Returns each cluster's latest drain record and latest evacuation record, each with the command that ends the
    /// operation.
    fn maintenance_records(&self) -> Vec<(Command, &AuditRecord)> {
        let mut latest: Vec<(Command, &AuditRecord)> = Vec::new();
        for record in self.audit.iter().rev() {
            let end = end_command(&record.event).filter(|end| latest.iter().all(|(known, _)| known != end));
            latest.extend(end.map(|end| (end, record)));
        }
        latest
    }

    /// Returns the audit records of finished drains and evacuations, to carry over to a registry that replaces this
    /// one.
    #[must_use]
    pub fn ended_maintenance(&self) -> Vec<&AuditRecord> {
        self.maintenance_records()
            .into_iter()
            .map(|(_, record)| record)
            .filter(|record| is_end(&record.event))
            .collect()
    }

    /// Returns the commands that end each drain or evacuation for which `theirs`, the records of a rejoining gateway of
    /// `reporter`, show a later end. Starts are not carried over: they could move traffic away from the only surviving
    /// clusters.
    #[must_use]
    pub fn maintenance_to_end(&self, reporter: &ClusterName, theirs: &[AuditRecord]) -> Vec<Command> {
        let is_believed = |command: &Command| {
            matches!(command, Command::Drain { cluster, .. } | Command::Evacuate { cluster, .. } if cluster == reporter)
                || self.is_administrator(reporter)
                || self.role_of(reporter) == ClusterRole::Keeper
        };
        let has_ended = |(end, ours): &(Command, &AuditRecord)| {
            !is_end(&ours.event)
                && theirs
                    .iter()
                    .take(RECORDS_MAX)
                    .any(|one| one.at > ours.at && end_command(&one.event).as_ref() == Some(end))
        };
        self.maintenance_records().into_iter().filter(has_ended).map(|(end, _)| end).filter(is_believed).collect()
    }

    pub(super) fn drain(
        &mut self,
        origin: &ClusterName,
        cluster: &ClusterName,
        draining: bool,
        at: UnixMillis,
    ) -> Result<Outcome, Refusal> {
        self.check_own_or_administrator(origin, cluster)?;
        self.check_member_cluster(cluster)?;
        if self.draining.contains_key(cluster) == draining {
            return Ok(Outcome::Unchanged);
        }
        if draining {
            self.draining.insert(cluster.clone(), at);
        } else {
            self.draining.remove(cluster);
        }
        self.record_audit_event(at, origin, AuditEvent::Drained { cluster: cluster.clone(), draining });
        Ok(Outcome::Changed)
    }

    pub(super) fn evacuate(
        &mut self,
        origin: &ClusterName,
        cluster: &ClusterName,
        percent: u8,
        at: UnixMillis,
    ) -> Result<Outcome, Refusal> {
        self.check_own_or_administrator(origin, cluster)?;
        self.check_member_cluster(cluster)?;
        if percent > PERCENT_MAX {
            return Err(limit_reached("per cent of a cluster's calls", PERCENT_MAX.into()));
        }
        if self.evacuated.get(cluster).copied().unwrap_or(0) == percent {
            return Ok(Outcome::Unchanged);
        }
        if percent > 0 {
            self.evacuated.insert(cluster.clone(), percent);
        } else {
            self.evacuated.remove(cluster);
        }
        self.record_audit_event(at, origin, AuditEvent::Evacuated { cluster: cluster.clone(), percent });
        Ok(Outcome::Changed)
    }
}

/// The command that ends the drain or evacuation that `event` is about.
fn end_command(event: &AuditEvent) -> Option<Command> {
    match event {
        AuditEvent::Drained { cluster, .. } => Some(Command::Drain { cluster: cluster.clone(), draining: false }),
        AuditEvent::Evacuated { cluster, .. } => Some(Command::Evacuate { cluster: cluster.clone(), percent: 0 }),
        _ => None,
    }
}

fn is_end(event: &AuditEvent) -> bool {
    matches!(event, AuditEvent::Drained { draining: false, .. } | AuditEvent::Evacuated { percent: 0, .. })
}
