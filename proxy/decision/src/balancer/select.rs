//! The ways of selecting a destination from a plan: by load, by a key, or by name.

use std::hash::Hash;
use std::sync::Arc;
use std::time::Instant;

use isthmus_model::service::affinity::{portable_group, score};
use isthmus_model::service::selection::Selection;
use isthmus_model::view::Service;

use super::candidates::{Candidate, Candidates, PortPolicy};
use super::plans::CachedPlan;
use super::{Choice, LoadBalancer};
use crate::call_kind::CallKind;
use crate::endpoint::EndpointTable;
use crate::mechanisms::Mechanism;
use crate::overload::Criticality;
use crate::plan::{UpstreamKey, plan};
use crate::retry::TriedDestinations;
use crate::switches::Heuristic;

impl LoadBalancer {
    /// Selects a destination that was not tried: a level by its share, an instance by load, and then perhaps another
    /// cluster by the comparison. `None` when there is no other.
    pub(super) fn select_by_load(
        &mut self,
        service: &Arc<Service>,
        port: u16,
        tried: &TriedDestinations,
        random: u64,
        now: Instant,
    ) -> Option<Choice> {
        let planned = self.current_plan(service, port, now);
        let level_draw = u32::try_from(random & 0xFFFF_FFFF).unwrap_or(0);
        let is_untried = |candidate: &Candidate, _: &EndpointTable| !tried.contains(candidate.key());

        let levels = || planned.plan.failover_order(level_draw);
        let fresh = levels().filter(|level| !tried.is_level_exhausted(level.proximity));
        let exhausted = levels().filter(|level| tried.is_level_exhausted(level.proximity));
        let selected = fresh.chain(exhausted).find_map(|level| {
            let chosen = planned.candidates(level)?.least_loaded(&mut self.endpoints, random >> 32, now, is_untried)?;
            Some((chosen, level.proximity))
        });
        let Some((chosen, proximity)) = selected else { return self.select_last_resort(service, port, tried, now) };

        if planned.comparison.is_some()
            && Mechanism::Comparison.is_on()
            && let Some(target) = self.diversion_target(port, chosen.key().cluster(), random >> 16, now)
            && let Some((proximity, receivers)) = planned.receivers.get(&target)
            && !tried.is_level_exhausted(*proximity)
            && let Some(receiver) = receivers.least_loaded(&mut self.endpoints, random >> 32, now, is_untried)
        {
            chosen.release_trial(&mut self.endpoints, now);
            let mut diverted = Choice::new(receiver.clone(), *proximity, &self.endpoints, now);
            diverted.rank.criticality = Criticality::Failover;
            return Some(diverted);
        }
        Some(Choice::new(chosen.clone(), proximity, &self.endpoints, now))
    }

    /// Selects one of `open` instead of `choice`, from the same level. If the comparison may move calls to the cluster
    /// of `choice`, it must also be in that cluster.
    pub(super) fn select_among_open(
        &mut self,
        service: &Arc<Service>,
        choice: &Choice,
        open: &[UpstreamKey],
        random: u64,
        now: Instant,
    ) -> Option<Choice> {
        let planned = self.current_plan(service, choice.candidate.policy.port, now);
        let has_choice = |level: &&Candidates| level.members.iter().any(|member| member.endpoint.is(choice.endpoint()));
        let level = planned.receivers.values().map(|(_, group)| group).chain(&planned.levels).find(has_choice)?;

        let members = level.members.iter().filter(|member| open.contains(member.key()));
        let usable = members.filter(|member| self.endpoints[&member.endpoint].outlier.is_usable(now));
        let candidates = Candidates::new(usable.cloned().collect());
        let chosen = candidates.least_loaded(&mut self.endpoints, random, now, |_, _| true)?;

        let mut instead = Choice::new(chosen.clone(), choice.proximity, &self.endpoints, now);
        instead.rank = choice.rank;
        Some(instead)
    }

    /// Selects another destination than that of `suspect`, which may hang, to get this call as the probe.
    pub(super) fn select_probe(
        &mut self,
        service: &Arc<Service>,
        kind: CallKind,
        suspect: &Choice,
        random: u64,
        now: Instant,
    ) -> Option<Choice> {
        let planned = self.current_plan(service, suspect.candidate.policy.port, now);
        let suspect = suspect.endpoint();
        let fits = |one: &Candidate, endpoints: &EndpointTable| {
            let is_silent =
                endpoints[&one.endpoint].outlier.abandoned_calls().is_some_and(|calls| calls.is_recent(now));
            !one.endpoint.is(suspect) && !is_silent
        };

        let mut probe = planned.plan.levels.iter().zip(&planned.levels).find_map(|(level, candidates)| {
            let chosen = candidates.least_loaded(&mut self.endpoints, random, now, fits)?;
            Some(Choice::new(chosen.clone(), level.proximity, &self.endpoints, now))
        })?;

        self.endpoints[suspect].outlier.begin_probe(kind, now);
        probe.suspect = Some(suspect.clone());
        Some(probe)
    }

    /// Selects the destination that `client` has affinity to, unless outlier detection does not admit it.
    pub(super) fn select_by_affinity(
        &mut self,
        service: &Arc<Service>,
        port: u16,
        client: impl Hash + Copy,
        now: Instant,
    ) -> Option<Choice> {
        let planned = self.current_plan(service, port, now);
        let share = u32::try_from(score(client, port) & 0xFFFF_FFFF).unwrap_or(0);
        let level = planned.plan.failover_order(share).next()?;
        let members = planned.candidates(level)?.members.iter();
        let own = members.max_by(|a, b| a.affinity_score(client).total_cmp(&b.affinity_score(client)))?;

        let own = self.for_client_group(&planned, own, Selection::group_of(score(client, ())), now);
        self.is_admitted(&own, now).then(|| Choice::new(own, level.proximity, &self.endpoints, now))
    }

    /// Selects the destination for the portable hash of a key. `None` if the port does not use that hash, or the
    /// destination was tried or is not admitted by outlier detection.
    pub(super) fn select_by_portable_affinity(
        &mut self,
        service: &Arc<Service>,
        port: u16,
        key: u64,
        tried: &TriedDestinations,
        now: Instant,
    ) -> Option<Choice> {
        let planned = self.current_plan(service, port, now);
        let (proximity, own) = planned.affinity.as_ref()?.select(key)?;
        let own = self.for_client_group(&planned, own, portable_group(key), now);

        let is_untried = !tried.contains(own.key()) && !tried.is_level_exhausted(*proximity);
        (is_untried && self.is_admitted(&own, now)).then(|| Choice::new(own, *proximity, &self.endpoints, now))
    }

    /// Narrows a destination to a `group` of clients. Requests to another cluster use a session for each group, by
    /// which that cluster selects the instance.
    fn for_client_group(
        &mut self,
        planned: &CachedPlan,
        own: &Arc<Candidate>,
        group: u8,
        now: Instant,
    ) -> Arc<Candidate> {
        match own.upstream.for_clients(group) {
            Some(upstream) => Arc::new(Candidate::new(&upstream, &planned.policy, &mut self.endpoints, now)),
            None => own.clone(),
        }
    }

    fn is_admitted(&mut self, candidate: &Candidate, now: Instant) -> bool {
        self.endpoints[&candidate.endpoint].outlier.is_usable(now) && candidate.admits(&mut self.endpoints, now)
    }

    /// Selects the destination `key`, if the service has it.
    pub(super) fn select_named(
        &mut self,
        service: &Service,
        port: u16,
        key: &UpstreamKey,
        now: Instant,
    ) -> Option<Choice> {
        // A plan reaches a remote sidecar through only one gateway, so restrict the plan to the gateway of `key`.
        let gateway = key.gateway_key();
        let fits = |other: &UpstreamKey| other == key || Some(other) == gateway.as_ref();
        self.select_first(service.with_alternatives(), port, now, fits).filter(|choice| choice.key() == key)
    }

    /// Selects any untried destination, even an ejected one, then a remote gateway that was already tried: an attempt
    /// that may fail is better than certain failure.
    fn select_last_resort(
        &mut self,
        service: &Service,
        port: u16,
        tried: &TriedDestinations,
        now: Instant,
    ) -> Option<Choice> {
        if !Heuristic::LastResort.is_on() {
            return None;
        }
        self.select_first(service, port, now, |key| !tried.contains(key))
            .or_else(|| self.select_first(service, port, now, |key| tried.may_repeat(key)))
    }

    /// Selects the nearest destination that `fits`, whatever outlier detection says.
    fn select_first(
        &mut self,
        service: &Service,
        port: u16,
        now: Instant,
        fits: impl Fn(&UpstreamKey) -> bool,
    ) -> Option<Choice> {
        let plan = plan(service, port, self.proxy.place.by(service.options.preference), &fits);
        let (proximity, destination) = plan.levels.iter().find_map(|level| {
            let destination = level.destinations.iter().find(|destination| fits(&destination.key(port)))?;
            Some((level.proximity, destination))
        })?;

        let candidate = Candidate::new(destination, &PortPolicy::of(service, port), &mut self.endpoints, now);
        Some(Choice::new(Arc::new(candidate), proximity, &self.endpoints, now))
    }
}
