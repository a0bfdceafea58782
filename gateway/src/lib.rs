//! The east-west gateway and its admin API.
//!
//! Each module uses only those of earlier rows:
//!
//! | layer | contents |
//! | --- | --- |
//! | `catch_up`, `expiry`, `fetch`, `http_server`, `process`, `quotas`, `sidecars`, `state_file`, `warnings` | downloads, signals, and shared tables |
//! | `audit`, `hosts`, `ingress`, `probe`, `vips` | the audit trail in the log; instances with host names; listeners for clients without a sidecar; checks of local endpoints |
//! | `live`, `paths`, `plugins`, `rotation`, `token_keys` | recent calls, relays, plug-ins, root rotation, JWT keys |
//! | `links` | whom this gateway watches, by which path, and whether they are up |
//! | `control`, `east_west`, `peers` | servers for sidecars and for other clusters; health reports |
//! | `kube` | the work of a gateway in a pod |
//! | `state` | the status and problems that operators see |
//! | `backups`, `dashboard`, `events`, `explain`, `own_telemetry`, `telemetry` | readers of that state |
//! | `admin` | the admin API |
//! | `app` | startup and shutdown |

#![deny(clippy::disallowed_methods)]

pub mod admin;
pub mod app;
mod audit;
mod backups;
mod catch_up;
pub mod control;
mod dashboard;
mod east_west;
mod events;
pub mod expiry;
mod explain;
mod fetch;
#[cfg(test)]
mod fixture;
mod hosts;
mod http_server;
pub mod ingress;
pub mod kube;
mod links;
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
mod state_file;
pub mod telemetry;
mod token_keys;
pub mod vips;
pub mod warnings;
