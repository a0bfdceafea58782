//! Drains and evacuations, which move calls away from a member.

use imbl::OrdMap;

use super::audit::Event;
use super::outcome::{Outcome, Refusal};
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

    /// The beginning of the latest drain that is in force.
    #[must_use]
    pub fn latest_drain(&self) -> Option<UnixMillis> {
        self.draining.values().max().copied()
    }

    /// The evacuated clusters, with the percentage of their calls that goes elsewhere.
    #[must_use]
    pub fn evacuated(&self) -> &OrdMap<ClusterName, u8> {
        &self.evacuated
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
        self.record(at, origin, Event::Drained { cluster: cluster.clone(), draining });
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
        self.record(at, origin, Event::Evacuated { cluster: cluster.clone(), percent });
        Ok(Outcome::Changed)
    }
}
