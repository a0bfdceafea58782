//! Ranks each attempt for the case that its destination is overloaded.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use isthmus_model::name::ClusterName;
use isthmus_model::view::Service;

use super::plans::plan_key;
use super::{CallProperties, CallState, Choice, Environment, LoadBalancer};
use crate::comparison::Group;
use crate::mechanisms::Mechanism;
use crate::overload::Criticality;
use crate::plan::{WHOLE, regular_parts};
use crate::switches::Heuristic;

/// A request's standing at an overloaded instance.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RequestRank {
    /// The order in which it is served.
    pub criticality: Criticality,
    /// Whether another instance has refused it.
    pub was_refused: bool,
}

/// The state that gives a call's attempts consistent ranks.
#[derive(Default)]
pub(super) struct Ranking {
    /// The random number below [`WHOLE`] that decides where only a part of a cluster's calls is regular.
    draw: Option<u32>,
    /// The cluster that has refused the call although it was regular there. In any other it is a failover.
    home: Option<Box<Group>>,
}

impl Ranking {
    pub(super) fn record_refusal(&mut self, choice: &Choice) {
        if choice.rank.criticality == Criticality::Regular && Heuristic::RefusedHome.is_on() {
            self.home = Some(Box::new(choice.key().cluster().cloned()));
        }
    }
}

/// The result of [`regular_parts`] for one version of a service.
#[derive(Debug)]
pub(super) struct RegularParts {
    service: Weak<Service>,
    permille: BTreeMap<ClusterName, u32>,
}

impl LoadBalancer {
    /// Completes the rank of `choice`, which is a failover already if the comparison of clusters has diverted it.
    pub(super) fn rank_attempt(
        &mut self,
        call: &mut CallState<'_>,
        choice: &mut Choice,
        environment: &mut dyn Environment,
    ) {
        choice.rank.was_refused = call.engine.was_refused();
        if call.properties.is_mirror {
            choice.rank.criticality = Criticality::Mirror;
        } else if !Mechanism::Ranking.is_on() {
            choice.rank.criticality = Criticality::Regular;
        } else if !self.is_regular_at(call, choice.key().cluster(), environment) {
            choice.rank.criticality = Criticality::Failover;
        }
    }

    fn is_regular_at(
        &mut self,
        call: &mut CallState<'_>,
        cluster: Option<&ClusterName>,
        environment: &mut dyn Environment,
    ) -> bool {
        if let Some(home) = &call.ranking.home {
            return Option::as_ref(home) == cluster;
        }

        let permille = self.regular_permille(&call.properties, cluster);
        let draw = || u32::try_from(environment.random() % u64::from(WHOLE)).unwrap_or(0);
        permille == WHOLE || *call.ranking.draw.get_or_insert_with(draw) < permille
    }

    /// Returns the part of the calls to `cluster` that do not go there by failover, in per mille.
    fn regular_permille(&mut self, call: &CallProperties<'_>, cluster: Option<&ClusterName>) -> u32 {
        let CallProperties { ref service, port, own_cluster, .. } = *call;
        let stays_home = cluster.is_none() && service.steering.is_none() && service.locality_shares(port).is_empty();
        if stays_home || service.instance.is_some() {
            return WHOLE;
        }

        let permille_in =
            |parts: &RegularParts| parts.permille.get(cluster.unwrap_or(own_cluster)).copied().unwrap_or(0);
        let key = plan_key(service, port);
        if let Some(known) = self.regular_parts.get(&key).filter(|parts| parts.service.as_ptr() == Arc::as_ptr(service))
        {
            return permille_in(known);
        }

        let parts =
            RegularParts { service: Arc::downgrade(service), permille: regular_parts(service, port, own_cluster) };
        let permille = permille_in(&parts);
        self.regular_parts.retain(|_, other| other.service.strong_count() > 0);
        self.regular_parts.insert(key, parts);
        permille
    }
}
