//! The admin API: the gateway's state for operators, and the few changes that they may make.
//!
//! The API has two listeners. The loopback port is read-only, because it has no authentication. The Unix socket in the
//! data directory has every API route, and its file mode (0600) controls access. [`isthmus_api`] defines the JSON, and
//! `state` computes its content. On Kubernetes, `readers` serves a part of it to the users whom RBAC lets look.
//!
//! Deliberately absent: CORS headers (no other origin is meant to read this), TLS and passwords (neither listener is
//! reachable from another machine), and metrics, which have their own port that may be exposed.

mod actor;
mod address;
mod backup;
pub(crate) mod backups;
mod ca;
mod ca_requests;
mod dashboard;
mod diagnosis;
mod events;
mod examples;
mod explain;
mod exporters;
mod failure;
mod known;
mod link;
mod membership;
mod orders;
mod overloads;
mod readers;
mod remote;
mod route_notes;
mod routes;
mod server;
mod shares;
mod takeover;
mod tokens;
mod traffic;

pub use actor::AuthenticatedUser;
pub(crate) use readers::reader_router;
pub(crate) use remote::DiagnosisService;
pub use routes::{Surface, router};
pub use server::{AdminBindError, AdminServer};
pub use tokens::invite_sibling;

#[cfg(test)]
mod tests;
