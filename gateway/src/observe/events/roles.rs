//! Tells a replica's cluster from one that has lost its instances, for services that select a role such as primary.
//!
//! Both have no ready instance, and their calls go to another cluster. Only the past differs: a replica's cluster never
//! had the role, or has handed it over.

use std::collections::BTreeMap;
use std::time::Duration;

use isthmus_model::name::ClusterName;
use isthmus_model::value::time::UnixMillis;

/// How long after a promotion another cluster's loss of its instances counts as the handover. Two primaries can exist
/// until a person resolves a split brain. After this time, the clusters are taken to serve side by side.
const HANDOVER_WITHIN: Duration = Duration::from_secs(3_600);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ReplicationRole {
    /// The cluster has ready instances, or has lost them and no replica has taken over.
    Holder,
    Replica,
}

/// The roles of the clusters that export one service.
#[derive(Debug, Default)]
pub(super) struct ClusterRoles {
    roles: BTreeMap<ClusterName, ReplicationRole>,
    /// When a replica's cluster last got a ready instance.
    promoted_at: Option<UnixMillis>,
}

impl ClusterRoles {
    /// Records that `cluster` had lost its instances before this gateway started.
    pub(super) fn restore_loss(&mut self, cluster: ClusterName) {
        self.roles.insert(cluster, ReplicationRole::Holder);
    }

    /// Removes the roles of clusters without an export. A cluster keeps its role while its health report is awaited.
    pub(super) fn retain(&mut self, exports: impl Fn(&ClusterName) -> bool) {
        self.roles.retain(|cluster, _| exports(cluster));
    }

    /// Records which of the reporting clusters are `serving`. Returns those that have just handed over their role,
    /// which none does unless `may_hand_over`.
    pub(super) fn update(
        &mut self,
        serving: &BTreeMap<&ClusterName, bool>,
        may_hand_over: bool,
        now: UnixMillis,
    ) -> Vec<ClusterName> {
        if serving.iter().any(|(cluster, serves)| *serves && self.is_replica(cluster)) {
            self.promoted_at = Some(now);
        }
        let has_successor = may_hand_over
            && serving.values().any(|serves| *serves)
            && self.promoted_at.is_some_and(|at| now.since(at) < HANDOVER_WITHIN);

        let mut handed_over = Vec::new();
        for (&cluster, &serves) in serving {
            let role = match self.roles.get(cluster) {
                _ if serves => ReplicationRole::Holder,
                Some(ReplicationRole::Holder) if has_successor => {
                    handed_over.push(cluster.clone());
                    ReplicationRole::Replica
                }
                Some(role) => *role,
                None => ReplicationRole::Replica,
            };
            self.roles.insert(cluster.clone(), role);
        }
        handed_over
    }

    pub(super) fn is_replica(&self, cluster: &ClusterName) -> bool {
        self.roles.get(cluster) == Some(&ReplicationRole::Replica)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Plays whether `east` and `west` serve at each minute. Returns the handovers, and the replicas at the end.
    fn play(mut roles: ClusterRoles, steps: &[(u64, bool, bool)]) -> String {
        let clusters = ["east", "west"].map(|name| name.parse::<ClusterName>().expect("valid"));
        let mut story = Vec::new();
        for &(minute, east, west) in steps {
            let serving = clusters.iter().zip([east, west]).collect();
            let handed_over = roles.update(&serving, true, UnixMillis(minute * 60_000));
            story.extend(handed_over.iter().map(|cluster| format!("{cluster} hands over")));
        }
        story.extend(clusters.iter().filter(|one| roles.is_replica(one)).map(|one| format!("{one} is a replica")));
        story.join(", ")
    }

    #[test]
    fn cluster_without_instances_is_a_replica_unless_it_has_lost_them_without_a_successor() {
        const MOVED: &str = "east hands over, east is a replica";
        for (what, steps, expected) in [
            ("one primary", &[(0, true, false)][..], "west is a replica"),
            ("its restart", &[(0, true, false), (1, false, false), (2, true, false)], "west is a replica"),
            ("a late promotion", &[(0, true, false), (1, false, false), (600, false, true)], MOVED),
            ("a split brain", &[(0, true, false), (100, true, true), (130, false, true)], MOVED),
            ("side by side from the start", &[(0, true, true), (1, false, true)], ""),
            ("side by side for long", &[(0, true, false), (1, true, true), (62, false, true)], ""),
            ("a return is no promotion", &[(0, true, true), (1, true, false), (2, true, true), (3, false, true)], ""),
        ] {
            assert_eq!(play(ClusterRoles::default(), steps), expected, "{what}");
        }

        let mut restarted = ClusterRoles::default();
        restarted.restore_loss("east".parse().expect("valid"));
        assert_eq!(play(restarted, &[(0, false, true)]), "");
    }

    #[test]
    fn cluster_keeps_its_role_without_a_report_but_not_without_its_export() {
        let [east, west] = ["east", "west"].map(|name| name.parse::<ClusterName>().expect("valid"));
        for (still_exports, is_replica) in [(true, false), (false, true)] {
            let mut roles = ClusterRoles::default();
            roles.update(&[(&east, true), (&west, true)].into(), true, UnixMillis(0));
            roles.retain(|cluster| still_exports || *cluster == west);
            roles.update(&[(&west, true)].into(), true, UnixMillis(1));
            roles.update(&[(&east, false), (&west, true)].into(), true, UnixMillis(2));
            assert_eq!(roles.is_replica(&east), is_replica);
        }
    }
}
