//! The east-west gateway and its admin API.
//!
//! [`app`] puts the modules together. The modules are layered: each uses only those below it in ARCHITECTURE.md.

#![deny(clippy::disallowed_methods)]

pub mod admin;
pub mod app;
mod backups;
pub mod control;
mod dashboard;
mod east_west;
mod events;
mod explain;
mod fetch;
#[cfg(test)]
mod fixture;
mod http_server;
pub mod ingress;
pub mod kube;
pub mod live;
mod own_telemetry;
pub mod paths;
pub mod peers;
mod plugins;
pub mod probe;
pub mod process;
pub mod quotas;
pub mod rotation;
pub mod sidecars;
#[cfg(test)]
#[path = "../../tests/calls/mod.rs"]
mod simulation;
pub mod state;
pub mod telemetry;
mod token_keys;
pub mod vips;
pub mod warnings;
