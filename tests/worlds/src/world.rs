//! The description of a world. All times are seconds, and points in time count from the world's beginning.

mod events;
mod generate;
mod words;

#[cfg(test)]
mod tests;

use std::ops::Range;

use http::{Method, Uri};

/// The names of the regions, which are also their clusters' names.
pub(crate) const REGION_NAMES: [&str; 4] = ["a", "b", "c", "d"];

#[derive(Clone, Debug)]
pub(crate) struct World {
    /// Fixes the arrivals, and the work of each call.
    pub(crate) seed: u64,
    pub(crate) regions: Vec<Region>,
    /// The round trip between each two regions.
    pub(crate) round_trips: Vec<Vec<f64>>,
    /// A chain: callers call the first service, and each service calls the next one.
    pub(crate) services: Vec<Service>,
    pub(crate) kinds: Vec<Kind>,
    pub(crate) loads: Vec<Load>,
    pub(crate) faults: Vec<Fault>,
    /// The time in which the pages that count begin. It starts with the first event, after a warm-up.
    pub(crate) measured: Range<f64>,
}

/// A region, which is one cluster.
#[derive(Clone, Debug)]
pub(crate) struct Region {
    /// The number of calling processes.
    pub(crate) callers: usize,
    /// Whether each caller has a sidecar. Otherwise all call through the gateway.
    pub(crate) callers_have_sidecars: bool,
    pub(crate) servers_have_sidecars: bool,
}

#[derive(Clone, Debug)]
pub(crate) struct Service {
    /// Its instances in each region.
    pub(crate) deployments: Vec<Deployment>,
    /// Set if calls are queries on TCP connections, which no proxy can read.
    pub(crate) pool: Option<Pool>,
    /// The work of a call here, as a multiple of its kind's time.
    pub(crate) work_share: f64,
}

/// The connections that each caller keeps to a TCP service. It opens more when all are in use.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Pool {
    pub(crate) idle_max: usize,
    pub(crate) lifetime: f64,
}

/// The instances of a service in one region.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Deployment {
    pub(crate) instances: usize,
    /// The number of calls that one instance works on at full speed.
    pub(crate) workers: usize,
    /// Whether further calls slow all down. Otherwise they wait in a queue.
    pub(crate) shares_speed: bool,
    pub(crate) shedding: Option<Shedding>,
    pub(crate) cold_start: Option<ColdStart>,
    /// Whether an instance drops a call whose caller has gone.
    pub(crate) notices_departure: bool,
    /// The time from the start of a process until it listens.
    pub(crate) startup: f64,
}

/// An application's own refusal of calls while it is full.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Shedding {
    pub(crate) calls_max: usize,
    pub(crate) status: u16,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct ColdStart {
    pub(crate) slowdown: f64,
    pub(crate) lasts: f64,
}

/// The calls to one path.
#[derive(Clone, Debug)]
pub(crate) struct Kind {
    pub(crate) method: Method,
    pub(crate) path: Uri,
    pub(crate) form: Form,
    /// The median time of a call, and the deviation of its logarithm.
    pub(crate) median: f64,
    pub(crate) sigma: f64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Form {
    /// The answer comes when the work is done.
    Unary,
    /// The answer begins soon, and the work goes on while it streams.
    Stream,
    /// The server waits for news without a worker, and answers when there are some. A caller that leaves a waiting
    /// server has lost nothing.
    LongPoll,
    /// The same, but the answer begins at once.
    Subscription,
}

impl Form {
    pub(crate) fn waits_for_news(self) -> bool {
        matches!(self, Self::LongPoll | Self::Subscription)
    }
}

/// The pages that one region's callers request. A page is one call, or several in a row.
#[derive(Clone, Debug)]
pub(crate) struct Load {
    pub(crate) region: usize,
    pub(crate) kind: usize,
    /// Pages per second.
    pub(crate) rate: f64,
    pub(crate) spacing: Spacing,
    pub(crate) during: Range<f64>,
    pub(crate) steps: usize,
    /// Whether a page goes on after a call has failed, as a batch job does.
    pub(crate) outlasts_failures: bool,
    /// How often the caller tries each call.
    pub(crate) tries: usize,
    /// The caller's timeout for one try, and that for the whole page.
    pub(crate) patience: f64,
    pub(crate) deadline: f64,
    /// Whether the load is a spike on top of the usual ones.
    pub(crate) is_spike: bool,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Spacing {
    Random,
    Even,
    /// Half of the pages come in bursts of this size.
    Bursts(usize),
}

/// An event that changes instances.
#[derive(Clone, Debug)]
pub(crate) struct Fault {
    pub(crate) service: usize,
    /// The one region that it strikes; `None` for all.
    pub(crate) region: Option<usize>,
    /// The part of the instances that it strikes in each of these regions, rounded up.
    pub(crate) share: f64,
    /// The one kind of call that it strikes; `None` for all.
    pub(crate) kind: Option<usize>,
    pub(crate) effect: Effect,
    pub(crate) during: Range<f64>,
    /// If set, the fault is on for this time, then off for as long, and so on.
    pub(crate) flap: Option<f64>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Effect {
    /// The process ends. Its sidecar stays.
    Die,
    /// The machine falls silent, with its sidecar.
    LosePower,
    /// Calls are accepted, and not answered.
    Hang,
    /// Calls take this many times as long.
    Slow(f64),
    /// This share of the calls fails.
    Fail(f64, Failure),
    /// A call ends the process that takes it, which restarts after this time.
    Crash(f64),
    /// The instances leave the service, and finish their calls.
    ScaleDown,
    /// This many instances are added.
    ScaleUp(usize),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Failure {
    /// This status comes without any work.
    AtOnce(u16),
    /// This status comes in place of the answer.
    AfterWork(u16),
    /// The connection breaks just before the answer would have ended.
    Reset,
}

impl Fault {
    /// Whether the fault strikes an instance in `region`, which is the `number`th of the `count` that it began with.
    pub(crate) fn strikes(&self, service: usize, region: usize, number: usize, count: usize) -> bool {
        let is_among = self.share >= 1.0 || (number as f64) < self.share * count as f64;
        self.service == service && self.strikes_region(region) && is_among
    }

    fn strikes_region(&self, region: usize) -> bool {
        self.region.is_none_or(|own| own == region)
    }
}

impl World {
    /// Whether no event strikes `region`. More instances are no trouble.
    pub(crate) fn is_healthy(&self, region: usize) -> bool {
        let mut troubles = self.faults.iter().filter(|fault| !matches!(fault.effect, Effect::ScaleUp(_)));
        !troubles.any(|fault| fault.strikes_region(region))
            && !self.loads.iter().any(|load| load.is_spike && load.region == region)
    }

    /// The usual time of one call of `kind`, through the whole chain.
    pub(crate) fn usual_time(&self, kind: usize) -> f64 {
        let Kind { form, median, .. } = self.kinds[kind];
        let work_shares = self.services.iter().map(|service| service.work_share);
        if form.waits_for_news() { median } else { median * work_shares.sum::<f64>() }
    }
}

impl Kind {
    pub(crate) fn new(method: Method, name: &str, form: Form, median: f64, sigma: f64) -> Self {
        Self { method, path: format!("/{name}").parse().expect("a name of letters is a path"), form, median, sigma }
    }

    /// The mean time for which a call occupies a worker.
    fn mean_work(&self) -> f64 {
        if self.form.waits_for_news() { 0.0 } else { self.median * (self.sigma.powi(2) / 2.0).exp() }
    }
}
