//! Session affinity: the mapping of clients to instances.

use std::hash::{DefaultHasher, Hash, Hasher};

/// Returns the rendezvous hash of a client and an instance. A client uses the instance with the highest score, so
/// adding or removing an instance moves only that instance's clients. All gateways of one release compute the same
/// scores.
pub fn score(client: impl Hash, instance: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    (client, instance).hash(&mut hasher);
    hasher.finish()
}
