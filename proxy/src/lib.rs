//! The data plane, which carries requests between workloads. The same code runs in a sidecar and in a gateway.
//!
//! Each module uses only those of earlier rows:
//!
//! | layer | contents |
//! | --- | --- |
//! | `idle_time`, `on_wake` | the age of unused entries; polling only after a wake-up |
//! | `memory`, `rate_limit` | the budget of buffers; counters of rate limits |
//! | `workers` | the threads on which traffic runs |
//! | `comparisons`, `observe`, `plugins` | the exchange of results for brownouts; metrics, logs and spans of calls; plug-in processes |
//! | `metrics` | the proxy's own metrics |
//! | `net` | connections below HTTP |
//! | `agent`, `http`, `istiod` | the stream from the gateway; HTTP/1 and HTTP/2; a second certificate beside Istio |
//! | `upstream` | load balancing, and pools of sessions and connections |
//! | `app_health`, `data_plane` | health checks for the kubelet; the view, identity and pools that listeners share |
//! | `lifecycle` | ends or moves sessions when an instance or a gateway stops |
//! | `pipeline` | the stages of a request |
//! | `listeners`, `span_export`, `status` | ports for traffic; the client of a trace collector; ports for monitoring |
//! | `config` | the sidecar's configuration |
//! | `redirect`, `workload_api` | nftables rules; the identity for applications that do their own TLS |
//! | `app` | the sidecar's startup and shutdown |

#![deny(clippy::disallowed_methods)]

pub mod agent;
pub mod app;
pub mod app_health;
pub mod comparisons;
pub mod config;
pub mod data_plane;
pub mod http;
mod idle_time;
pub mod istiod;
mod lifecycle;
pub mod listeners;
pub mod memory;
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
pub mod workers;
pub mod workload_api;

pub use data_plane::{DataPlane, LookupSender};
pub use metrics::Metrics;
pub use net::accept::BindError;
