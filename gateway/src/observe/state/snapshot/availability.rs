//! Reports availability problems: registry outages, cluster outages, and a federation with only one keeper.

use isthmus_api::{Gateway, Problem};
use isthmus_federation::replicas::DISK_FREE_MIN;
use isthmus_federation::second_founding_message;
use isthmus_federation::status::Role;
use isthmus_model::health::Reach;
use isthmus_model::registry::survival::FaultTolerance;
use isthmus_model::registry::token::ClusterRole;

use super::GatewaySnapshot;

impl GatewaySnapshot {
    pub(super) fn fault_tolerance(&self) -> FaultTolerance<'_> {
        let up = self.registry.members().map(|(id, _)| *id).filter(|id| self.reach_of(*id) != Reach::Down);
        FaultTolerance {
            registry: &self.registry,
            voters: self.status.voters.iter().copied().collect(),
            up: up.collect(),
        }
    }

    /// Returns the failures of this gateway's disk, of the quorum, and of other gateways. The messages contain no
    /// durations, because a problem's first-seen time is keyed by its message.
    pub(super) fn outage_problems(&self) -> Vec<Problem> {
        // If this gateway cannot take part in the federation, report only that: all peers then appear down, and the
        // advice for lost peers would do harm.
        if let Some(why) = self.standing.problem(self.now).or_else(|| self.own_fence_problem()) {
            return vec![Problem::about("registry".to_owned(), "error", &why)];
        }
        let registry = self.disk_failure().or_else(|| self.lost_quorum());
        let mut problems = Vec::from_iter(registry.map(|why| Problem::about("registry".to_owned(), "error", &why)));
        // The advised commands write to the registry, so they need a quorum.
        let when = if self.status.stale_since.is_some() { ", once there is a quorum again" } else { "" };
        let isthmus = self.administrator_command();
        for cluster in self.clusters().clusters {
            let name = &cluster.name;
            let is_foreign = |gateway: &&Gateway| self.peers.get(&gateway.node).is_some_and(|peer| peer.is_foreign);
            if let Some(gateway) = cluster.gateways.iter().find(is_foreign) {
                let why = second_founding_message(&format!("{name}/{}", gateway.name));
                problems.push(Problem::about(format!("cluster {name}"), "error", &why));
                continue;
            }
            if cluster.terms.may_be_off {
                continue;
            }
            if cluster.reach == Reach::Down {
                let tried =
                    self.describe_dial_failures(&Vec::from_iter(cluster.gateways.iter().map(|gateway| gateway.node)));
                let why = format!(
                    "none of its gateways answers: check them, the network to them, and whether that cluster has fenced \
                     this one.{tried} If it has a new address: isthmus cluster set-address {name} ADDRESS. \
                     If it is gone for good{when}: {isthmus} cluster leave {name} --now"
                );
                // Only a warning for a non-voting cluster, such as a retail site or a laptop, which may just be
                // switched off.
                let severity = if self.registry.role_of(name).may_vote() { "error" } else { "warning" };
                problems.push(Problem::about(format!("cluster {name}"), severity, &why));
                continue;
            }
            let down = cluster.gateways.iter().filter(|gateway| gateway.reach == Reach::Down);
            problems.extend(down.map(|gateway| {
                let severity = if self.status.voters.contains(&gateway.node) { "warning" } else { "notice" };
                let tried = self.describe_dial_failures(&[gateway.node]);
                let why = format!("the gateway does not answer: start it, or let a new gateway join under its name.{tried} If it is gone for good{when}: {isthmus} cluster remove-gateway {name}/{}", gateway.name);
                Problem::about(format!("gateway {name}/{}", gateway.name), severity, &why)
            }));
        }
        problems
    }

    fn disk_failure(&self) -> Option<String> {
        let disk = (self.replicas)();
        let directory = self.config.data_dir.display();
        if disk.file_bytes > 0 && disk.disk_free_bytes < DISK_FREE_MIN {
            return Some(format!(
                "the disk under {directory} is full: free space or enlarge it, and the registry resumes automatically"
            ));
        }
        (self.status.role == Role::Stopped)
            .then(|| format!("this gateway's replica has stopped: see its log, and check the disk under {directory}"))
    }

    fn lost_quorum(&self) -> Option<String> {
        self.status.stale_since?;
        let survival = self.fault_tolerance();
        let remedy = match survival.takeover_candidates().min_by_key(|taker| **taker != self.config.cluster) {
            Some(taker) => {
                format!("run in {taker}: {} registry takeover", self.command_prefix("isthmus", taker.as_str()))
            }
            None => "restore a backup (docs/how-to/restore.md)".to_owned(),
        };
        Some(format!(
            "there is no quorum, so changes wait while traffic goes on. Start the voters that `isthmus registry show` \
             lists. If most are lost for good, {remedy}"
        ))
    }

    /// Returns a warning if only one cluster is a keeper, with the command to run.
    pub(super) fn missing_keepers(&self) -> Option<Problem> {
        let registry = &self.registry;
        let keepers = self.registry.keeper_clusters();
        let first = keepers.first()?;
        let voters = registry.clusters().into_iter().filter(|cluster| registry.role_of(cluster) == ClusterRole::Voter);
        let second = voters.min_by_key(|cluster| self.is_undialed(cluster));
        let cluster = second.filter(|_| keepers.len() == 1)?;
        let why = format!(
            "only {first} is a keeper, so no other cluster could take over. An administrator changes that with: {} cluster set-role {cluster} keeper",
            self.administrator_command()
        );
        Some(Problem::about("federation".to_owned(), "warning", &why))
    }
}
