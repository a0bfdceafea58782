//! Upstreams: load balancing, sessions to other data planes, and connections to applications.

pub mod application;
pub mod balance;
pub mod dial;
pub(crate) mod external;
pub(crate) mod istio;
pub(crate) mod names;
pub(crate) mod over_tls;
pub(crate) mod passthrough;
pub mod pool;
pub(crate) mod private;
pub mod session;
pub(crate) mod sidecar_probe;
pub(crate) mod stall;
mod streams;
