//! The admin API: what a gateway tells an operator, and the few things that an operator may change.
//!
//! One router with two surfaces. The loopback port only reads: it has no authentication, so it must not matter
//! who asks. The Unix socket in the data directory has every route; who may open it (mode 0600) may change
//! things. [`isthmus_api`] has the JSON, and `state` the readings that it is made of.
//!
//! Deliberately absent: CORS headers (no web page is meant to read this), TLS and passwords (neither surface
//! leaves the machine), and metrics, which have a port of their own that may be exposed.

mod backup;
mod ca;
mod ca_requests;
mod dashboard;
mod diagnosis;
mod explain;
mod exporters;
mod failure;
mod known;
mod membership;
mod orders;
mod routes;
mod server;
mod tokens;
mod traffic;

pub use routes::{Surface, router};
pub use server::{AdminServer, BindError};
pub use tokens::invite_sibling;

#[cfg(test)]
mod tests;
