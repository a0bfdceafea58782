//! A year of deployments and pull requests, in one thread and in virtual time (tests/README.md). Afterwards, memory,
//! series and the cost of a change must be within a quarter of those after the first week.

#![allow(clippy::panic)]

mod company;
#[allow(dead_code, reason = "the simulation of the registry uses the rest")]
#[path = "../simulation/host.rs"]
mod host;
mod network;
#[allow(dead_code, reason = "the simulation of the registry uses the rest")]
#[path = "../simulation/setting.rs"]
mod setting;
mod weeks;
#[allow(dead_code, reason = "the simulation of the registry uses the rest")]
#[path = "../simulation/world.rs"]
mod world;

const SEED: u64 = 1;
