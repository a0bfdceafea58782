//! The SPIFFE Workload API, X.509 profile, over a Unix socket: an application that does its own TLS gets the workload's
//! certificate, key and bundles from here, with any SPIFFE client, and again at each renewal.
//!
//! [`server`] checks every call, and answers it with the data that `feed` derives from the agent's state.
//!
//! This is the only place where the workload's private key leaves the sidecar. By default only processes of the
//! sidecar's own user can connect; others have to be listed by user id, which the kernel reports for each
//! connection. The key travels in gRPC messages, whose buffers are not wiped.
//!
//! Deliberately absent: the JWT profile (the federation has no JWT authority; its calls return UNIMPLEMENTED, as the
//! standard requires for a disabled profile), revocation lists (certificates are short-lived), gRPC reflection, and
//! TCP (which does not identify the caller).
//!
//! Sources: SPIFFE Workload API and SPIFFE Workload Endpoint, github.com/spiffe/spiffe, directory `standards`.

mod feed;
pub mod server;
#[cfg(test)]
mod tests;

pub use server::WorkloadApi;
