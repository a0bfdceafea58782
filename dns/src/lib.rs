//! DNS of a gateway: answers the global names of the federation from a view, forwards the rest.
//!
//! A query passes the modules in this order: [`screen`] checks its first twelve bytes, before anything is allocated or
//! parsed; `responder` decodes and dispatches it; [`answer`] is the pure lookup in a
//! [`View`](isthmus_model::view::View); `render` builds the records; `forward` and `upstream` ask upstream servers;
//! `rate_limit` limits amplification over UDP; `udp`, `tcp` and [`server`] do the I/O.
//!
//! Decoding, encoding, truncation and EDNS come from hickory-server and hickory-proto. The accept loops are our own:
//! hickory-server's have no limit on TCP connections, spin when file descriptors run out, and answer a malformed
//! *response* with FORMERR, which could loop between two servers.
//!
//! Deliberately absent: a cache of upstream answers (the clients' resolvers have one, and a stale answer is worse than
//! a second round trip), zone transfer, dynamic update, DNSSEC signing (no parent delegates `clusterset.local`), and
//! names for single clusters (KEP-1645 forbids them for a service with one address).

pub mod answer;
mod datagrams;
mod forward;
pub mod metrics;
mod namespaces;
mod rate_limit;
mod render;
mod responder;
pub mod screen;
pub mod server;
mod tcp;
mod udp;
mod upstream;
mod withdrawn;

pub use metrics::DnsMetrics;
pub use server::{Bound, DnsConfig, DnsError, DnsLimits, DnsServer};
