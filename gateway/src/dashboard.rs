//! The dashboard: what is shown where, computed here, and three static files that show it.
//!
//! It reads only, and shows no more than the other routes of the admin port. Nothing in it runs as HTML that was made of texts: the script
//! sets texts, and the browser enforces that ([`files`]).

pub(crate) mod files;
mod graph;
mod overview;
mod rules;
mod services;

use std::collections::BTreeMap;

use isthmus_model::telemetry::Tally;

use crate::admin::api::{Calls, Part};

pub(crate) use graph::graph;
pub(crate) use overview::overview;
pub(crate) use services::{service, services};

/// Calls that belong together.
#[derive(Clone, Debug, Default)]
pub(crate) struct Sum {
    pub(crate) per_second: f64,
    failed_per_second: f64,
    pub(crate) durations: Tally,
    history: Vec<u32>,
}

impl Sum {
    pub(crate) fn add(&mut self, calls: &Calls) {
        self.per_second += calls.per_second;
        self.failed_per_second += calls.failed_per_second;
        let mut more = Tally::default();
        more.durations.iter_mut().zip(&calls.durations).for_each(|(sum, count)| *sum = *count);
        self.durations.add(&more);
        self.history.resize(self.history.len().max(calls.history.len()), 0);
        self.history.iter_mut().zip(&calls.history).for_each(|(sum, count)| *sum = sum.saturating_add(*count));
    }

    /// The share of failed calls.
    pub(crate) fn failures(&self) -> f64 {
        if self.per_second > 0.0 { self.failed_per_second / self.per_second } else { 0.0 }
    }

    fn p99_ms(&self) -> Option<f64> {
        self.durations.quantile(0.99)
    }
}

/// Sums of calls by something that they have in common, the busiest first. Calls without it are left out.
fn parts<'a>(calls: impl Iterator<Item = &'a Calls>, name: impl Fn(&Calls) -> Option<String>) -> Vec<Part> {
    let mut sums: BTreeMap<String, Sum> = BTreeMap::new();
    for calls in calls {
        if let Some(name) = name(calls) {
            sums.entry(name).or_default().add(calls);
        }
    }
    let part = |(name, sum): (String, Sum)| Part {
        name,
        per_second: sum.per_second,
        failed_per_second: sum.failed_per_second,
        history: sum.history,
    };
    let mut parts: Vec<Part> = sums.into_iter().map(part).collect();
    parts.sort_by(|one, other| other.per_second.total_cmp(&one.per_second));
    parts
}
