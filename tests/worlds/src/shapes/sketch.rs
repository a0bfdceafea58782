//! Builds a world by hand.

use std::ops::Range;

use http::Method;

use crate::world::{Deployment, Effect, Fault, Form, Kind, Load, Region, Service, Spacing, World};

/// A world with one service and one kind of POST. Each region has one caller and three instances with room for any
/// load, all with sidecars.
pub(crate) struct Sketch(pub(crate) World);

/// Returns instances that queue calls, and work for departed callers.
pub(crate) fn queueing(instances: usize, workers: usize) -> Deployment {
    Deployment {
        instances,
        workers,
        shares_speed: false,
        shedding: None,
        cold_start: None,
        notices_departure: false,
        startup: 0.0,
    }
}

impl Sketch {
    /// `distances` are the round trips from the first region to the others, which reach each other through it.
    pub(crate) fn new(distances: &[f64], median: f64, sigma: f64) -> Self {
        let distances: Vec<f64> = [0.0].iter().chain(distances).copied().collect();
        let regions = 0..distances.len();
        let row = |one: usize| {
            regions.clone().map(|other| if one == other { 0.0 } else { distances[one] + distances[other] }).collect()
        };
        Self(World {
            seed: 0,
            regions: vec![
                Region { callers: 1, callers_have_sidecars: true, servers_have_sidecars: true };
                distances.len()
            ],
            round_trips: regions.clone().map(row).collect(),
            services: vec![Service {
                deployments: vec![queueing(3, 10_000); distances.len()],
                pool: None,
                work_share: 1.0,
            }],
            kinds: vec![Kind::new(Method::POST, "items", Form::Unary, median, sigma)],
            loads: Vec::new(),
            faults: Vec::new(),
            measured: 0.0..0.0,
        })
    }

    pub(crate) fn serve(&mut self, region: usize, deployment: Deployment) {
        self.0.services[0].deployments[region] = deployment;
    }

    /// Adds single calls at random times.
    pub(crate) fn load(&mut self, region: usize, rate: f64, patience: f64) -> &mut Load {
        self.0.loads.push_mut(Load {
            region,
            kind: 0,
            rate,
            spacing: Spacing::Random,
            during: 0.0..f64::INFINITY,
            steps: 1,
            outlasts_failures: false,
            tries: 1,
            patience,
            deadline: f64::INFINITY,
            is_spike: false,
        })
    }

    /// Adds a lasting fault of all instances in `region`.
    pub(crate) fn fault(&mut self, region: usize, effect: Effect, at: f64) -> &mut Fault {
        let during = at..f64::INFINITY;
        self.0.faults.push_mut(Fault {
            service: 0,
            region: Some(region),
            share: 1.0,
            kind: None,
            effect,
            during,
            flap: None,
        })
    }

    /// Returns the world, whose loads end with its measurement.
    pub(crate) fn measured(mut self, measured: Range<f64>) -> World {
        self.0.loads.iter_mut().for_each(|load| load.during.end = load.during.end.min(measured.end));
        World { measured, ..self.0 }
    }
}
