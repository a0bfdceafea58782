//! Shared code of the benchmarks: a running demo, steady traffic, and a report that compares figures with targets.
//!
//! A benchmark is a program that measures the real processes from outside and prints the results. Timings on a shared
//! machine are noisy, so a missed target is reported but only fails the run with `--strict`. No statistics framework is
//! used, because those measure the cost of functions and these benchmarks measure events.

mod demo;
mod load;
mod report;
mod samples;

pub use demo::{ClusterPart, Demo, Document, WorkloadPart, signal};
pub use load::{Load, Request, busiest_cluster};
pub use report::{Quantity, Report, run, run_on_network};
pub use rustix::process::Signal;
pub use samples::Samples;
