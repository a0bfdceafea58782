//! The data plane, which carries requests between workloads. The same code runs in a sidecar and in a gateway.
//!
//! Follow a request through the modules: [`listeners`] accept its connection, [`pipeline`] has the stages, and
//! [`upstream`] chooses an endpoint and pools sessions and connections. [`http`] and [`net`] implement the protocols.
//! [`data_plane`] is the state that all listeners share: the watched [`View`](isthmus_model::view::View), the identity
//! and the pools.
//!
//! A sidecar gets its view and identity through [`agent`]; [`workload_api`] hands the identity to applications that do
//! their TLS themselves. Beside Istio, [`istiod`] keeps a second certificate.

#![deny(clippy::disallowed_methods)]

pub mod agent;
pub mod app;
pub mod app_health;
pub mod comparisons;
pub mod config;
pub mod data_plane;
pub mod http;
pub mod istiod;
mod lifecycle;
pub mod listeners;
pub mod metrics;
pub mod net;
pub mod observe;
mod on_wake;
pub mod pipeline;
pub mod plugins;
mod rate_limit;
pub mod redirect;
mod span_export;
pub mod status;
pub mod upstream;
pub mod workload_api;

pub use data_plane::{DataPlane, LookupSender};
pub use metrics::Metrics;
pub use net::accept::BindError;
