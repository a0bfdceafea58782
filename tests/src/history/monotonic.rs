//! Monotonic reads: a client that has seen a version never sees an older one.
//!
//! This is weaker than linearizability, and is the only guarantee for readers of a replica. Clients may lag behind one
//! another, but none goes back in time.

use std::collections::BTreeMap;
use std::fmt;

/// A client saw an older version than before.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WentBack<Client, Version> {
    /// The client.
    pub client: Client,
    /// The index of the observation, counted from 0 over all clients.
    pub position: usize,
    /// The version that the client saw just before.
    pub before: Version,
    /// The older version that the client saw next.
    pub after: Version,
}

/// Checks that no client sees an older version than before. `observations` pairs clients with the versions that they
/// saw. Each client's observations must be in order; those of different clients may be interleaved in any way.
///
/// # Errors
///
/// The first observation that is older than the same client's previous one.
pub fn monotonic_reads<Client: Ord, Version: Ord>(
    observations: impl IntoIterator<Item = (Client, Version)>,
) -> Result<(), WentBack<Client, Version>> {
    let mut latest: BTreeMap<Client, Version> = BTreeMap::new();
    for (position, (client, after)) in observations.into_iter().enumerate() {
        match latest.remove(&client) {
            Some(before) if after < before => return Err(WentBack { client, position, before, after }),
            _ => latest.insert(client, after),
        };
    }
    Ok(())
}

impl<Client: fmt::Debug, Version: fmt::Debug> fmt::Display for WentBack<Client, Version> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { client, position, before, after } = self;
        write!(formatter, "client {client:?} saw {after:?} after {before:?} (observation {position})")
    }
}

impl<Client: fmt::Debug, Version: fmt::Debug> std::error::Error for WentBack<Client, Version> {}
