//! The east-west gateway and its admin API.
//!
//! Each module uses only those of earlier rows:
//!
//! | layer | what the gateway does there |
//! | --- | --- |
//! | `io` | downloads, serves HTTP, and keeps state files |
//! | `discovery` | resolves host names, probes endpoints, and fetches keys and plug-ins |
//! | `sidecars` | keeps track of its sidecars and their calls |
//! | `peering` | reaches and watches other gateways, and reports to them |
//! | `listeners` | serves sidecars, other clusters, and clients without a sidecar |
//! | `kube` | does its work in a pod |
//! | `observe` | shows its status, problems, events and metrics |
//! | `admin` | takes operators' commands, and writes backups |
//! | `app` | starts and stops |

#![deny(clippy::disallowed_methods)]

pub mod admin;
pub mod app;
pub mod discovery;
#[cfg(test)]
mod fixture;
mod io;
pub mod kube;
pub mod listeners;
pub mod observe;
pub mod peering;
pub mod sidecars;
#[cfg(test)]
#[path = "../../tests/calls/mod.rs"]
mod simulation;
