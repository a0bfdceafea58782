//! Upstreams: load balancing, sessions to other data planes, and connections to applications.
//!
//! Each sidecar of another cluster is an endpoint, and its instances without a sidecar are one endpoint together.
//! `session` pools the connections to them, and `dial` opens these. A session to one more sidecar is opened in the
//! background, while requests use the open ones. Long streams between clusters get sessions of their own. `application`
//! and `over_tls` call local instances that have no sidecar, and `admission` protects those from overload.
//! `progress` watches whether they still complete calls.
//!
//! Health is kept for each pair of cluster and address, because a relay's address also leads to the relay's own
//! services.

pub(crate) mod admission;
pub mod application;
pub mod balance;
pub mod dial;
pub(crate) mod external;
pub(crate) mod istio;
pub(crate) mod over_tls;
pub(crate) mod passthrough;
pub mod pool;
pub(crate) mod private;
pub(crate) mod progress;
pub mod session;
pub(crate) mod sidecar_probe;
pub(crate) mod stall;
mod streams;
