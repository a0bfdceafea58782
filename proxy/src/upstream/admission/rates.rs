//! The rates of one service's requests at a limited instance.

use std::net::SocketAddr;

use isthmus_decision::overload::{Arrival, OverloadReport};
use isthmus_model::name::ServiceName;
use isthmus_model::service::affinity::score;

use crate::observe::overloads::Overload;

/// The time constant of the averages, in seconds.
const AVERAGE_SECS: f64 = 5.0;
/// An instance with a limit counts as overloaded for this long after it has shed a request, in seconds.
const OVERLOADED_SECS: f64 = 10.0;

/// Exponentially weighted sums of requests, and of the time that they cover.
#[derive(Debug, Default)]
pub(super) struct Rates {
    offered: f64,
    admitted: f64,
    shed: f64,
    seconds: f64,
    shed_at: Option<f64>,
}

impl Rates {
    /// Forgets the requests so far, whose time was not measured.
    pub(super) fn restart(&mut self) {
        *self = Self { shed_at: self.shed_at, ..Self::default() };
    }

    pub(super) fn count_offered(&mut self, arrival: &Arrival) {
        self.offered += f64::from(!arrival.was_refused);
    }

    pub(super) fn count_admitted(&mut self) {
        self.admitted += 1.0;
    }

    pub(super) fn count_shed(&mut self, now: f64) {
        self.shed += 1.0;
        self.shed_at = Some(now);
    }

    pub(super) fn end_interval(&mut self, elapsed_secs: f64) {
        self.seconds += elapsed_secs;
        let weight = (-elapsed_secs / AVERAGE_SECS).exp();
        for sum in [&mut self.offered, &mut self.admitted, &mut self.shed, &mut self.seconds] {
            *sum *= weight;
        }
    }

    /// Returns the state of the instance, if it has shed a request lately.
    pub(super) fn overload(
        &self,
        service: &ServiceName,
        instance: SocketAddr,
        limit: u32,
        now: f64,
    ) -> Option<Overload> {
        self.shed_at.filter(|at| now < at + OVERLOADED_SECS)?;
        let report = OverloadReport {
            service: service.clone(),
            instance: score(instance, ()),
            limit,
            admitted_per_sec: self.admitted / self.seconds,
            shed_per_sec: self.shed / self.seconds,
        };
        Some(Overload { report, offered_per_sec: self.offered / self.seconds })
    }
}
