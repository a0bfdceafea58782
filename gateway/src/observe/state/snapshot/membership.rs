//! Membership problems: this cluster's region differs from its registered region, or outdated gateways block an
//! upgrade.

use std::collections::BTreeSet;

use isthmus_api::Problem;
use isthmus_federation::protocol::{self, EARLIEST, LATEST};
use isthmus_model::LAST_RELEASE;
use isthmus_model::health::{PeerHealth, Reach};
use isthmus_model::registry::node::{NodeId, NodeRecord};

use super::GatewaySnapshot;

/// The most gateways that one problem names.
const GATEWAYS_PER_PROBLEM_MAX: usize = 20;

impl GatewaySnapshot {
    /// Whether a gateway is down, and its cluster is allowed to be switched off.
    pub(crate) fn is_switched_off(&self, id: NodeId) -> bool {
        let may_be_off = |node: &NodeRecord| self.registry.terms_of(&node.cluster).may_be_off;
        self.reach_of(id) == Reach::Down && self.registry.nodes().get(&id).is_some_and(may_be_off)
    }

    pub(super) fn membership_problems(&self) -> impl Iterator<Item = Problem> {
        [self.region_mismatch(), self.refused_versions(), self.blocked_upgrade()].into_iter().flatten()
    }

    fn region_mismatch(&self) -> Option<Problem> {
        let cluster = &self.config.cluster;
        let stated = &self.config.locality.region;
        let bound = self.registry.terms_of(cluster).region.filter(|bound| bound != stated)?;
        let why = format!(
            "this cluster is registered in region {bound}, but configured for {stated}: correct `locality`, or have an administrator \
             run `{} cluster set-region {cluster} {stated}`",
            self.administrator_command()
        );
        Some(Problem::about("locality".to_owned(), "warning", &why))
    }

    /// Whether a gateway last reported a version before the last release. The first release reports no protocol.
    fn is_too_old(&self, id: NodeId) -> bool {
        let has_reported = |peer: &&PeerHealth| peer.protocol > 0 || peer.heard_at.is_some();
        self.peers.get(&id).filter(has_reported).is_some_and(|peer| peer.protocol < EARLIEST)
    }

    fn refused_versions(&self) -> Option<Problem> {
        let refused = self.registry.members().filter(|(id, _)| self.is_too_old(**id));
        let refused = Vec::from_iter(refused.map(|(_, node)| node).take(GATEWAYS_PER_PROBLEM_MAX));
        if refused.is_empty() || self.is_fenced() {
            return None;
        }
        let why = format!(
            "too old to share the registry with this version: {}. Upgrade each to {LAST_RELEASE} first (docs/how-to/upgrade.md).",
            names(&refused).join(", ")
        );
        Some(Problem::about("upgrade".to_owned(), "warning", &why))
    }

    fn blocked_upgrade(&self) -> Option<Problem> {
        // A fenced cluster hears from no gateway, so all seem stopped, and their versions are out of date.
        if self.is_fenced() {
            return None;
        }
        let mut ids = protocol::blocking_gateways(LATEST, &self.registry, self.status.node, &self.peers);
        ids.retain(|id| self.reach_of(*id) != Reach::Unknown && !self.is_too_old(*id));
        ids.truncate(GATEWAYS_PER_PROBLEM_MAX);
        if ids.is_empty() {
            return None;
        }
        let with_reach = |reach| {
            let ids = ids.iter().filter(|id| self.reach_of(**id) == reach);
            Vec::from_iter(ids.filter_map(|id| self.registry.nodes().get(id)))
        };
        let running = with_reach(Reach::Up);
        let stopped = with_reach(Reach::Down);

        let all = names(running.iter().chain(&stopped)).join(", ");
        let mut why = format!("the new features of this version wait for {all}: an upgrade is half done.");
        if !running.is_empty() {
            why += &format!(" {}", self.advise_upgrade(&running));
        }
        if !stopped.is_empty() {
            why += &format!(
                " Start {} with this version. Only for what is gone for good: {}",
                names(&stopped).join(", "),
                self.advise_removal(&stopped)
            );
        }
        Some(Problem::about("upgrade".to_owned(), "notice", &why))
    }

    fn advise_upgrade(&self, running: &[&NodeRecord]) -> String {
        let clusters: BTreeSet<&str> = running.iter().map(|node| node.cluster.as_str()).collect();
        let clusters = Vec::from_iter(clusters).join(", ");
        let how = if self.is_in_pod { "run `isthmus upgrade` there" } else { "install the new packages there" };
        format!("Traffic goes on. To finish it in {clusters}, {how} (docs/how-to/upgrade.md).")
    }

    /// Returns the commands that remove `stopped`. A cluster leaves only if all its gateways are among them.
    fn advise_removal(&self, stopped: &[&NodeRecord]) -> String {
        let has_sibling = |node: &&NodeRecord| {
            self.registry.members().any(|(_, other)| other.cluster == node.cluster && !stopped.contains(&other))
        };
        let (single, whole): (Vec<&NodeRecord>, Vec<&NodeRecord>) = stopped.iter().copied().partition(has_sibling);
        let isthmus = self.administrator_command();
        let leaves: BTreeSet<_> =
            whole.iter().map(|node| format!("{isthmus} cluster leave {} --now", node.cluster)).collect();
        let removal =
            (!single.is_empty()).then(|| format!("{isthmus} cluster remove-gateway {}", names(&single).join(" ")));
        Vec::from_iter(leaves.into_iter().chain(removal)).join("; ")
    }
}

fn names<'a>(nodes: impl IntoIterator<Item = &'a &'a NodeRecord>) -> Vec<String> {
    nodes.into_iter().map(|node| format!("{}/{}", node.cluster, node.gateway)).collect()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::SystemTime;

    use isthmus_model::health::PeerTable;
    use isthmus_model::registry::outcome::Refusal;

    use super::*;
    use crate::observe::state::fixture::World;

    fn advice(reach: Reach, protocol: u32) -> Option<String> {
        let mut now = World::sample().state.read(SystemTime::now().into());
        now.peers = Arc::new(PeerTable::unit(2, PeerHealth { reach, protocol, ..PeerHealth::default() }));
        now.blocked_upgrade().map(|problem| problem.reason)
    }

    #[test]
    fn half_done_upgrade_offers_removal_last_and_only_for_stopped_gateways() {
        let running = advice(Reach::Up, LATEST - 1).expect("a notice");
        assert!(running.contains("an upgrade is half done") && running.contains("finish it in us-west"), "{running}");
        assert!(!running.contains("leave") && !running.contains("remove"), "{running}");

        let stopped = advice(Reach::Down, LATEST - 1).expect("a notice");
        let end =
            "Start us-west/gw-1 with this version. Only for what is gone for good: isthmus cluster leave us-west --now";
        assert!(stopped.ends_with(end), "{stopped}");

        assert_eq!(advice(Reach::Up, LATEST), None);
    }

    #[test]
    fn gateway_before_the_last_release_is_named_even_while_it_is_off() {
        let mut now = World::sample().state.read(SystemTime::now().into());
        for (protocol, is_refused) in [(EARLIEST - 1, true), (EARLIEST, false), (0, false)] {
            let peer = PeerHealth { reach: Reach::Down, protocol, ..PeerHealth::default() };
            now.peers = Arc::new(PeerTable::unit(2, peer));
            let reason = now.refused_versions().map(|problem| problem.reason);
            assert_eq!(reason.is_some_and(|why| why.contains("us-west/gw-1. Upgrade each to 0.5.0")), is_refused);
            assert_eq!(now.blocked_upgrade().is_none(), is_refused, "{protocol}");
        }
    }

    #[test]
    fn fenced_cluster_advises_no_removal_of_the_gateways_that_refuse_it() {
        let mut now = World::sample().state.read(SystemTime::now().into());
        let refusing = PeerHealth { reach: Reach::Down, protocol: LATEST - 1, ..PeerHealth::default() };
        now.peers = Arc::new(PeerTable::unit(2, refusing));
        now.standing.refusal = Some(Refusal::Fenced { cluster: now.config.cluster.clone() });
        assert_eq!(now.blocked_upgrade(), None);
    }
}
