//! Session affinity: the hashes that map clients to instances.
//!
//! Both are rendezvous hashes. A client uses the instance with the highest score, so adding or removing an instance
//! moves only that instance's clients.
//!
//! Exported services use the *portable* hash, which every release must compute alike: their callers run in several
//! clusters, and are upgraded at different times. Other services use [`score`], because a change of the hash moves
//! nearly all clients.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::{IpAddr, SocketAddr};

use crate::service::selection::{CLIENT_GROUPS, Selection, SidecarId, fnv};

/// Returns the rendezvous hash of a client and an instance. Rust does not specify the algorithm, so only programs of
/// one release are sure to compute the same scores.
pub fn score(client: impl Hash, instance: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    (client, instance).hash(&mut hasher);
    hasher.finish()
}

/// Returns the portable hash of `bytes`: 64-bit FNV-1a, followed by the finalizer of SplitMix64.
#[must_use]
pub fn portable_hash(bytes: &[u8]) -> u64 {
    finalize(fnv(bytes.iter().copied()))
}

/// Returns the portable hash of the 4 or 16 bytes of an address.
#[must_use]
pub fn portable_address_hash(address: IpAddr) -> u64 {
    match address.to_canonical() {
        IpAddr::V4(address) => portable_hash(&address.octets()),
        IpAddr::V6(address) => portable_hash(&address.octets()),
    }
}

/// Returns the rendezvous hash of a key's and an instance's portable hashes.
#[must_use]
pub fn portable_score(key: u64, instance: u64) -> u64 {
    finalize(key ^ instance)
}

/// Spreads each bit over the whole value. FNV-1a alone gives similar hashes to `user1` and `user2`.
fn finalize(mut value: u64) -> u64 {
    value = (value ^ (value >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    value = (value ^ (value >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
    value ^ (value >> 31)
}

/// Returns the client group of a key's portable hash. These groups have their own numbers, so that the called gateway
/// can keep the mapping of callers that have not switched yet.
#[must_use]
pub fn portable_group(key: u64) -> u8 {
    CLIENT_GROUPS + Selection::group_of(key)
}

/// Returns the score by which a called gateway chooses the instance for a group of clients.
#[must_use]
pub fn group_score(group: u8, instance: SocketAddr) -> u64 {
    if group < CLIENT_GROUPS {
        return score(group, instance);
    }
    portable_score(portable_hash(&[group]), SidecarId::of(instance).0)
}

/// Scales a score, so that each instance wins a part of the clients in proportion to its `weight`.
#[must_use]
pub fn weighted_score(score: u64, weight: f64) -> f64 {
    let uniform = (score as f64 + 1.0) / (u64::MAX as f64 + 2.0);
    -weight / uniform.ln()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn portable_hashes_are_the_same_in_every_release() {
        assert_eq!(portable_hash(b"alice"), 14_254_268_223_963_220_572);
        for address in ["10.0.0.1", "::ffff:10.0.0.1"] {
            assert_eq!(portable_address_hash(address.parse().expect("valid")), 16_692_434_313_525_488_564);
        }
        assert_eq!(group_score(portable_group(7), ([10, 0, 0, 1], 80).into()), 7_693_575_508_213_407_210);
    }

    /// If a new Rust fails this test, `score` needs SipHash-1-3 with a zero key from a crate.
    #[test]
    fn scores_of_unexported_services_and_older_callers_are_unchanged() {
        assert_eq!(group_score(7, ([10, 0, 0, 1], 80).into()), 2_906_261_262_736_116_325);
    }
}
