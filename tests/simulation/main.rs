//! Gateways in one process, in virtual time, under faults that follow from a seed.
//!
//! Everything is as in a gateway, from the Raft library to TLS; only the network, the disks, the clock and randomness
//! are simulated. A seed reproduces its run: `just sim SEED`.

#![allow(clippy::panic)]

mod addresses;
mod clients;
mod denied_keys;
mod faults;
mod host;
mod hour;
mod learners;
mod members;
mod models;
mod ordeal;
mod refusals;
mod runs;
mod seeds;
mod setting;
mod takeovers;
mod world;
