//! Support for deterministic simulation of a replica: seeded randomness, and a disk that can crash.
//!
//! Everything else is as in a gateway: the same tasks, messages, TLS and files. Time is tokio's paused clock, and
//! [`Connect`](crate::dial::Connect) supplies the network. A simulation runs on one thread, whose random number
//! generator is seeded before the first replica starts.

mod disk;
mod runtime;

pub use disk::SimulatedDisk;
pub use runtime::{Chance, SeedableRuntime, seed_this_thread};
