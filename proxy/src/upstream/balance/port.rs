//! The shell of one [`LoadBalancer`]: its lock, its clock, and the logs and metrics of its decisions.

use std::collections::BTreeMap;
use std::ops::{Deref, DerefMut};
use std::sync::Arc;

use http::uri::Authority;
use isthmus_decision::balancer::{AttemptObservation, BalancerEffect, Choice, EjectionCause, LoadBalancer};
use isthmus_decision::outcome::AttemptOutcome;
use isthmus_model::name::{ClusterName, ServiceName};
use isthmus_model::view::Service;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::Balancer;
use super::circuit_breaker::{BreakerOverflow, BreakerPermit, Permits, ResourceKind};
use super::probes::Prober;
use crate::comparisons::Comparisons;
use crate::idle_time::IdleTime;
use crate::metrics::{Metrics, ServiceSeries};

/// The balancer of one service, or of a subset or port that is balanced separately.
#[derive(Debug)]
pub struct PortBalancer {
    pub(super) service: ServiceName,
    state: Arc<Mutex<LoadBalancer>>,
    permits: Permits,
    pub(super) idle: IdleTime,
    metrics: Arc<Metrics>,
    series: ServiceSeries,
    reported: Arc<Comparisons>,
    /// The authority of each port, as used between data planes.
    authorities: Mutex<BTreeMap<u16, Authority>>,
}

impl PortBalancer {
    pub(super) fn new(service: &Service, port: u16, balancer: &Balancer) -> Self {
        let state = LoadBalancer::new(service, port, balancer.proxy.clone(), Instant::now().into_std());
        Self {
            service: service.name.clone(),
            state: Arc::new(Mutex::new(state)),
            permits: Permits::default(),
            idle: IdleTime::default(),
            metrics: balancer.metrics.clone(),
            series: balancer.metrics.begin_service(service.name.to_string()),
            reported: balancer.comparisons.clone(),
            authorities: Mutex::default(),
        }
    }

    /// Returns the `:authority` that data planes use between them for `port`.
    #[must_use]
    pub fn authority(&self, port: u16) -> Authority {
        let mut authorities = self.authorities.lock();
        let authority = authorities.entry(port).or_insert_with(|| {
            let text = format!("{}:{port}", self.service.host());
            Authority::try_from(text).expect("labels and a number are an authority")
        });
        authority.clone()
    }

    /// The permits of the traffic in flight.
    #[must_use]
    pub fn permits(&self) -> &Permits {
        &self.permits
    }

    /// Whether a call has the balancer or one of its permits.
    pub(super) fn is_busy(self: &Arc<Self>) -> bool {
        Arc::strong_count(self) > 1 || self.permits.are_taken()
    }

    /// Runs a `decision` that needs no probe or dial, with the present time.
    pub(crate) fn decide<T>(&self, decision: impl FnOnce(&mut LoadBalancer, std::time::Instant) -> T) -> T {
        self.decide_at(Instant::now(), decision).0
    }

    /// Runs `decision` and carries out its effects. Also returns those that only a call's sessions can carry out.
    pub(super) fn decide_at<T>(
        &self,
        now: Instant,
        decision: impl FnOnce(&mut LoadBalancer, std::time::Instant) -> T,
    ) -> (T, Option<Vec<BalancerEffect>>) {
        let mut state = self.state.lock();
        let result = decision(&mut state, now.into_std());
        let effects = state.take_effects();
        // The list of comparisons is locked before a balancer.
        drop(state);

        (result, effects.map(|effects| self.carry_out(effects)))
    }

    #[cold]
    fn carry_out(&self, effects: Vec<BalancerEffect>) -> Vec<BalancerEffect> {
        let service = &self.service;
        let mut remaining = Vec::new();
        for effect in effects {
            match effect {
                BalancerEffect::Ejected(destination, cause, ejected_for) => {
                    self.series.count_ejection(ejected_for);
                    match cause {
                        EjectionCause::Failure(failure) => {
                            tracing::warn!(%service, ?destination, ?failure, ?ejected_for, "ejected");
                        }
                        EjectionCause::Hang => {
                            tracing::warn!(%service, ?destination, failure = "it hangs", ?ejected_for, "ejected");
                        }
                        EjectionCause::NoProgress => {
                            tracing::warn!(%service, ?destination, ?ejected_for, "ejected: it completes no calls");
                        }
                    }
                }
                BalancerEffect::Readmitted { destination, has_hung: true } => {
                    tracing::info!(%service, ?destination, "ejected upstream completes calls again");
                }
                BalancerEffect::Readmitted { destination, has_hung: false } => {
                    tracing::info!(%service, ?destination, "ejected upstream answers again");
                }
                BalancerEffect::ClusterSkipped(cluster, reason) => {
                    let cluster = cluster.as_ref().map_or("this cluster", ClusterName::as_str);
                    match reason {
                        Some(reason) => {
                            tracing::warn!(%service, cluster, ?reason, "all attempts at a cluster have failed");
                        }
                        None => tracing::info!(%service, cluster, "a failed cluster may get calls again"),
                    }
                }
                BalancerEffect::Notice(notice) => self.metrics.skip_notices.add(notice),
                BalancerEffect::ReportDue(subject) => self.reported.add(subject, &self.state),
                BalancerEffect::ProbeOutage(_) | BalancerEffect::Inquire(_) | BalancerEffect::Displaced(_) => {
                    remaining.push(effect);
                }
            }
        }
        remaining
    }
}

/// A [`Choice`] with its balancer, so that a response's body or a tunnel can record its end.
#[derive(Debug)]
pub struct Pick {
    pub(super) choice: Choice,
    pub(super) traffic: Arc<PortBalancer>,
    /// Set if the destination's proxy may have to be asked whether it completes calls.
    pub(super) prober: Option<Box<Prober>>,
}

impl Deref for Pick {
    type Target = Choice;

    fn deref(&self) -> &Choice {
        &self.choice
    }
}

impl DerefMut for Pick {
    fn deref_mut(&mut self) -> &mut Choice {
        &mut self.choice
    }
}

impl Pick {
    /// The balancer that has chosen the destination.
    pub(crate) fn balancer(&self) -> &PortBalancer {
        &self.traffic
    }

    /// Takes one of the service's circuit breaker permits.
    ///
    /// # Errors
    /// [`BreakerOverflow`], if the limit for `kind` is reached.
    pub fn try_acquire(&self, kind: ResourceKind) -> Result<BreakerPermit, BreakerOverflow> {
        self.traffic.permits.try_acquire(kind, self.choice.limits())
    }

    /// Records an event of the attempt.
    pub(crate) fn record(&mut self, observation: AttemptObservation) {
        let record = |balancer: &mut LoadBalancer, now| balancer.record(&mut self.choice, observation, now);
        let ((), effects) = self.traffic.decide_at(Instant::now(), record);
        if let Some(effects) = effects
            && let Some(prober) = &self.prober
        {
            effects.into_iter().for_each(|effect| prober.start(effect));
        }
    }

    /// Records the end of the attempt.
    pub(crate) fn record_ending(&mut self, outcome: AttemptOutcome) {
        self.record(AttemptObservation::Ended(outcome));
    }
}
