//! Chooses the destination of a call's next attempt.

use std::sync::Arc;
use std::time::{Duration, Instant};

use isthmus_model::view::{InstanceRule, Service};

use super::call::CallPhase;
use super::choice::{AttemptPurpose, WatchedCall};
use super::{BalancerEffect, CallState, Choice, Environment, LoadBalancer, NextStep};
use crate::call_kind::{CONNECTION_PROFILE, request_profile};
use crate::mechanisms::Mechanism;
use crate::plan::standby::decide_standby;
use crate::retry::{AttemptCommand, AttemptEvent, RetrySafety, TriedDestinations};
use crate::switches::Heuristic;

/// How often a call that waits for a health report looks for a new view.
const REPORT_POLL_INTERVAL: Duration = Duration::from_millis(50);

impl LoadBalancer {
    /// Returns the destination of the call's next attempt, or says that the call waits or fails. The first choice
    /// deposits a fraction of a retry in the budget.
    pub fn choose(&mut self, call: &mut CallState<'_>, environment: &mut dyn Environment, now: Instant) -> NextStep {
        let mut next = match call.phase {
            CallPhase::New => self.choose_at_start(call, environment, now),
            CallPhase::AwaitingReports => self.choose_after_reports(call, environment, now),
            CallPhase::Commanded(command) => self.follow_command(call, command, environment, now),
            CallPhase::Rested(command) => self.choose_after_rest(call, command, environment, now),
        };
        if let NextStep::Attempt(choice) = &mut next {
            self.begin_attempt(call, choice, environment, now);
        }
        next
    }

    fn choose_at_start(
        &mut self,
        call: &mut CallState<'_>,
        environment: &mut dyn Environment,
        now: Instant,
    ) -> NextStep {
        let service = &call.properties.service;
        let port = call.properties.port;
        self.budget.deposit(&service.traffic_policy(port).retries, now);

        if !call.has_gate {
            if let Some(choice) = self.choose_first(call, service, environment, now) {
                return NextStep::Attempt(choice);
            }
            // A cluster's report that it has no instance may be outdated.
            call.has_gate = decide_standby(service, port, |_| None).clusters_to_ask().next().is_some();
        }
        if call.has_gate {
            self.enter_gate(service, port, now);
        }
        call.phase = CallPhase::AwaitingReports;
        self.choose_after_reports(call, environment, now)
    }

    /// Chooses the first destination once the reports on which the call would skip clusters are current.
    fn choose_after_reports(
        &mut self,
        call: &mut CallState<'_>,
        environment: &mut dyn Environment,
        now: Instant,
    ) -> NextStep {
        let mut service = call.properties.service.clone();
        if let Some(open) = self.open_clusters_for(call, environment, now) {
            if self.ask_skipped_clusters(call.properties.port, &open, now) {
                if call.properties.deadline.is_none_or(|deadline| now < deadline) {
                    return NextStep::Wait(now + REPORT_POLL_INTERVAL);
                }
                self.command_after(call, AttemptEvent::ReportOverdue, environment, now);
                return NextStep::Fail;
            }

            if let Some(wait_max) = open.standby_wait_max() {
                self.step(call, AttemptEvent::StandbyAhead(wait_max), 0, environment, now);
            }
            service = open.service.clone();
        }

        call.began = now;
        self.choose_first(call, &service, environment, now).map_or(NextStep::Fail, NextStep::Attempt)
    }

    /// Carries out the engine's command after a failure.
    fn follow_command(
        &mut self,
        call: &mut CallState<'_>,
        command: AttemptCommand,
        environment: &mut dyn Environment,
        now: Instant,
    ) -> NextStep {
        match command {
            AttemptCommand::Hold(until) | AttemptCommand::Send(Some(until)) | AttemptCommand::Revisit(Some(until)) => {
                call.phase = CallPhase::Rested(command);
                NextStep::Wait(until)
            }
            AttemptCommand::Send(None) | AttemptCommand::Revisit(None) => {
                self.choose_after_rest(call, command, environment, now)
            }
            _ => NextStep::Fail,
        }
    }

    fn choose_after_rest(
        &mut self,
        call: &mut CallState<'_>,
        command: AttemptCommand,
        environment: &mut dyn Environment,
        now: Instant,
    ) -> NextStep {
        call.began = now;
        let choice = match command {
            AttemptCommand::Hold(_) => self.choose_after_hold(call, environment, now),
            AttemptCommand::Revisit(_) => call.tried.for_revisit().and_then(|others| {
                let service = self.open_service(call, environment, now);
                self.choose_by_load(call, &service, &others, environment, now)
            }),
            _ => {
                let Some(choice) = self.choose_again(call, environment, now) else {
                    let has_prompt_failure = call.tried.for_revisit().is_some();
                    let command =
                        self.command_after(call, AttemptEvent::AllTried { has_prompt_failure }, environment, now);
                    return self.follow_command(call, command, environment, now);
                };
                Some(choice)
            }
        };
        choice.map_or(NextStep::Fail, NextStep::Attempt)
    }

    /// Begins the next round of attempts. It is the last one if no further standby can open.
    fn choose_after_hold(
        &mut self,
        call: &mut CallState<'_>,
        environment: &mut dyn Environment,
        now: Instant,
    ) -> Option<Choice> {
        if self.open_clusters_for(call, environment, now).and_then(|open| open.standby_wait_max()).is_none() {
            self.step(call, AttemptEvent::NoStandbyLeft, 0, environment, now);
        }
        if let Some(choice) = self.choose_again(call, environment, now) {
            return Some(choice);
        }

        call.tried = TriedDestinations::default();
        self.choose_again(call, environment, now)
    }

    /// Chooses the destination of a first attempt among those of `service`, which has no closed clusters.
    fn choose_first(
        &mut self,
        call: &CallState<'_>,
        service: &Arc<Service>,
        environment: &mut dyn Environment,
        now: Instant,
    ) -> Option<Choice> {
        if let Some(key) = &call.properties.preferred
            && let Some(preferred) = self.select_named(service, call.properties.port, key, now)
        {
            return Some(preferred);
        }

        let mut by_key = None;
        if Mechanism::Affinity.acts(call.balancing) {
            by_key = self.choose_by_key(call, service, now);
        }
        let choice = by_key.or_else(|| self.choose_by_load(call, service, &call.tried, environment, now))?;
        if call.properties.is_dry_run {
            return Some(choice);
        }

        if let Some(abandoned) = self.endpoints[choice.endpoint()].outlier.abandoned_calls()
            && Mechanism::HangProbe.acts(call.balancing)
            && let kind = call.properties.kind()
            && abandoned.wants_probe(kind, now)
            && let Some(probe) = self.select_probe(service, kind, &choice, environment.random(), now)
        {
            return Some(probe);
        }
        if call.has_gate
            && let Some(probe) = self.choose_probe_at_standby(call, &choice, environment, now)
        {
            return Some(probe);
        }
        Some(choice)
    }

    /// Chooses the destination of a retry. After an ejection, a portable key leads to the same sidecar through another
    /// gateway, or to the instance that gets the client's next calls too.
    fn choose_again(
        &mut self,
        call: &CallState<'_>,
        environment: &mut dyn Environment,
        now: Instant,
    ) -> Option<Choice> {
        let service = self.open_service(call, environment, now);
        if call.balancing.instances == InstanceRule::PortableAffinity
            && Mechanism::Affinity.acts(call.balancing)
            && let Some(choice) = self.choose_by_key(call, &service, now)
        {
            return Some(choice);
        }
        self.choose_by_load(call, &service, &call.tried, environment, now)
    }

    /// Chooses the destination of the call's key: the one that the policy names, or else the client's address.
    fn choose_by_key(&mut self, call: &CallState<'_>, service: &Arc<Service>, now: Instant) -> Option<Choice> {
        let port = call.properties.port;
        let client = call.properties.client;
        match (call.balancing.instances, call.properties.affinity) {
            (InstanceRule::PortableAffinity, key) => {
                let key = key.unwrap_or_else(|| self.proxy.portable_client_key(client));
                self.select_by_portable_affinity(service, port, key, &call.tried, now)
            }
            (_, Some(key)) => self.select_by_affinity(service, port, key, now),
            (_, None) => self.select_by_affinity(service, port, client.ok_or(self.proxy.seed), now),
        }
    }

    /// Prefers remote sidecars that have an open session, so that no request waits for an additional handshake.
    fn choose_by_load(
        &mut self,
        call: &CallState<'_>,
        service: &Arc<Service>,
        tried: &TriedDestinations,
        environment: &mut dyn Environment,
        now: Instant,
    ) -> Option<Choice> {
        let choice = self.select_by_load(service, call.properties.port, tried, environment.random(), now)?;
        if !choice.key().is_remote_sidecar() || !Heuristic::OpenSessions.is_on() {
            return Some(choice);
        }

        let Some(mut open) = environment.other_open_sessions(&choice) else { return Some(choice) };
        open.retain(|other| !tried.contains(other));
        let Some(instead) = self.select_among_open(service, &choice, &open, environment.random(), now) else {
            return Some(choice);
        };
        self.effects.push(BalancerEffect::Displaced(Box::new(choice)));
        Some(instead)
    }

    /// Chooses a standby for a read, if `suspect` completes no calls and such reads may be long polls. A write never
    /// tests a standby.
    fn choose_probe_at_standby(
        &mut self,
        call: &CallState<'_>,
        suspect: &Choice,
        environment: &mut dyn Environment,
        now: Instant,
    ) -> Option<Choice> {
        let (method, uri) = call.properties.request.filter(|(method, _)| method.is_safe())?;
        let read = request_profile(method, uri, false)?;
        let (progress, elapsed) = self.endpoints[suspect.endpoint()].progress(now);
        if !progress.record.take_probe_turn(read, elapsed) {
            return None;
        }

        let with_standby = self.open_for_hang_probe(&call.whole_service(environment), call.properties.port, now);
        let probe =
            self.select_probe(&with_standby.service, call.properties.kind(), suspect, environment.random(), now)?;
        self.report_call(&with_standby, probe.key());
        Some(probe)
    }

    /// Makes `choice` the call's next attempt: ranks it, and says where its outcome is recorded.
    pub(super) fn begin_attempt(
        &mut self,
        call: &mut CallState<'_>,
        choice: &mut Choice,
        environment: &mut dyn Environment,
        now: Instant,
    ) {
        self.rank_attempt(call, choice, environment);
        choice.purpose = call.purpose();
        if call.properties.is_dry_run {
            return;
        }

        if choice.candidate.group.is_some() {
            choice.compared_kind = Some(call.properties.kind());
        }
        let Some(open) = self.open_clusters_for(call, environment, now) else { return };
        let profile = match call.properties.request {
            Some((method, uri)) => request_profile(method, uri, call.properties.safety != RetrySafety::Safe),
            None => Some(CONNECTION_PROFILE),
        };
        choice.watched = Mechanism::HangReports.is_on().then(|| WatchedCall { profile, kind: call.properties.kind() });
        self.report_call(&open, choice.key());
    }
}

impl CallState<'_> {
    pub(super) fn purpose(&self) -> AttemptPurpose {
        if self.properties.is_dry_run {
            AttemptPurpose::DryRun
        } else if self.engine.is_revisiting() {
            AttemptPurpose::Revisit
        } else {
            AttemptPurpose::Ordinary
        }
    }
}
