//! Ranks each attempt for the case that its destination is overloaded.

use isthmus_decision::comparison::Group;
use isthmus_decision::overload::Criticality;
use isthmus_decision::plan::WHOLE;

use super::{Attempts, Destinations};
use crate::upstream::balance::Pick;

/// The state that gives a call's attempts consistent ranks.
#[derive(Default)]
pub(super) struct Ranking {
    /// The random number below [`WHOLE`] that decides where only a part of a cluster's calls is regular.
    draw: Option<u32>,
    /// The cluster that has refused the call although it was regular there. In any other it is a failover.
    home: Option<Box<Group>>,
}

impl Ranking {
    pub(super) fn record_refusal(&mut self, pick: &Pick) {
        if pick.rank.criticality == Criticality::Regular {
            self.home = Some(Box::new(pick.key().cluster().cloned()));
        }
    }
}

impl Attempts<'_> {
    /// Completes the rank of `pick`, which is a failover already if the comparison of clusters has diverted it.
    pub(super) fn rank_attempt(&mut self, pick: &mut Pick) {
        pick.rank.was_refused = self.engine.refusals > 0;
        if self.call.is_mirror {
            pick.rank.criticality = Criticality::Mirror;
        } else if !self.is_regular_at(pick) {
            pick.rank.criticality = Criticality::Failover;
        }
    }

    fn is_regular_at(&mut self, pick: &Pick) -> bool {
        let Destinations { balancer, traffic, site, service, port, .. } = self.destinations.all;
        let cluster = pick.key().cluster();
        if let Some(home) = &self.ranking.home {
            return Option::as_ref(home) == cluster;
        }

        let permille = traffic.regular_permille(service, port, cluster, &site.cluster);
        let draw = || u32::try_from(balancer.random() % u64::from(WHOLE)).unwrap_or(0);
        permille == WHOLE || *self.ranking.draw.get_or_insert_with(draw) < permille
    }
}
