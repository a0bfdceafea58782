//! Resolves the names of hosts outside the federation: those of ServiceEntries, and instances that have a host name.
//!
//! [`exchange`] asks one server one question. `system` reads the machine's `/etc/hosts` and `/etc/resolv.conf`, and
//! `lookup` asks its servers. A [`KnownHost`] is the pure record of one name's answers. The [`Resolver`] keeps these
//! records, and decides when to ask again.
//!
//! libc's `getaddrinfo` reports no TTL, which a failover needs. After a record has changed, a cluster's DNS caches
//! disagree until their copies expire, so a client that asks earlier switches between the old and the new primary.
//! hickory-resolver would add a second cache and its own pools to the sidecar.
//!
//! Names are absolute: search domains never apply.

#![deny(clippy::disallowed_methods)]

pub mod exchange;
mod known;
mod lookup;
mod resolver;
mod system;

pub use known::{KnownHost, NXDOMAIN_GRACE};
pub use lookup::{HostAnswer, HostQuery, LookupError};
pub use resolver::Resolver;
pub use system::machine_addresses;
