//! Memory and file descriptors of processes over time.

use std::fs;
use std::time::{Duration, Instant};

use crate::federation::resident;
use isthmus_tests::harness::anonymous;
use tokio::time::interval;
use tokio_util::sync::CancellationToken;

/// The sampling interval.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// The samples of all processes.
pub(crate) struct Growth {
    began: Instant,
    pub(crate) processes: Vec<Watched>,
}

/// The samples of one process.
pub(crate) struct Watched {
    pub(crate) name: String,
    pid: u32,
    /// Open file descriptors before the load started.
    pub(crate) descriptors_before: usize,
    /// Anonymous memory before the load started, in bytes.
    anonymous_before: u64,
    pub(crate) samples: Vec<Sample>,
}

#[derive(Clone, Copy)]
pub(crate) struct Sample {
    pub(crate) at: Duration,
    pub(crate) resident: u64,
    /// The part of `resident` that no file backs.
    pub(crate) anonymous: u64,
    pub(crate) descriptors: usize,
}

impl Growth {
    pub(crate) fn begin(processes: Vec<(String, u32)>) -> Self {
        let watched = |(name, pid)| Watched {
            name,
            pid,
            descriptors_before: descriptors(pid),
            anonymous_before: anonymous(pid),
            samples: Vec::new(),
        };
        Self { began: Instant::now(), processes: processes.into_iter().map(watched).collect() }
    }

    /// Takes samples until `stop` is cancelled.
    pub(crate) async fn watch(&mut self, stop: &CancellationToken) {
        let mut turn = interval(LOOK_EVERY);
        while stop.run_until_cancelled(turn.tick()).await.is_some() {
            let at = self.began.elapsed();
            for process in &mut self.processes {
                let resident = resident(process.pid);
                let anonymous = anonymous(process.pid);
                process.samples.push(Sample { at, resident, anonymous, descriptors: process.descriptors() });
            }
        }
    }
}

impl Watched {
    /// Returns the samples at one third, at two thirds and at the end of the run.
    pub(crate) fn thirds(&self) -> [Sample; 3] {
        let last = self.samples.len().saturating_sub(1);
        [last / 3, last * 2 / 3, last].map(|index| self.samples[index])
    }

    /// Returns the least-squares slope of `size` in bytes per minute, ignoring the first third of the samples.
    pub(crate) fn slope(&self, size: fn(&Sample) -> u64) -> f64 {
        let settled = &self.samples[self.samples.len() / 3..];
        let points = settled.iter().map(|sample| (sample.at.as_secs_f64() / 60.0, size(sample) as f64));
        slope(&points.collect::<Vec<_>>())
    }

    /// Returns how many more bytes of anonymous memory the process has than before the load.
    pub(crate) fn memory_kept(&self) -> u64 {
        anonymous(self.pid).saturating_sub(self.anonymous_before)
    }

    /// Returns the current number of open file descriptors.
    pub(crate) fn descriptors(&self) -> usize {
        descriptors(self.pid)
    }
}

/// Returns the slope of the least-squares line through the points.
fn slope(points: &[(f64, f64)]) -> f64 {
    let count = points.len() as f64;
    let mean_x = points.iter().map(|p| p.0).sum::<f64>() / count;
    let mean_y = points.iter().map(|p| p.1).sum::<f64>() / count;
    let covariance: f64 = points.iter().map(|(x, y)| (x - mean_x) * (y - mean_y)).sum();
    let variance: f64 = points.iter().map(|(x, _)| (x - mean_x).powi(2)).sum();
    covariance / variance
}

fn descriptors(pid: u32) -> usize {
    fs::read_dir(format!("/proc/{pid}/fd")).map_or(0, Iterator::count)
}
