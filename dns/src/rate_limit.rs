//! Response rate limiting. The source of a UDP query can be forged, and an answer larger than its query then makes this
//! server an amplifier against a third party. Each network has a byte budget for such answers; beyond it, answers are
//! truncated to no more than the query's size, and a real client retries over TCP.

use std::hash::{BuildHasher, RandomState};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Instant;

use parking_lot::Mutex;

/// Answers up to this multiple of the query's length are not limited. RFC 9000 §8.1 uses the same factor for
/// unvalidated addresses. Nearly all answers about services are below it.
const FACTOR_MAX: usize = 3;
/// The rate of larger answers to one network, in bytes per second. Ordinary answers have 100 to 200 bytes, so a node
/// with a hundred pods behind one address stays below it.
const RATE: u64 = 64 << 10;
/// The burst size, in bytes.
const BURST: u64 = 4 * RATE;
/// Hash slots for networks. Networks that share a slot share its allowance, which at worst costs them a retry over TCP.
const SLOTS: usize = 4_096;

/// The bytes recently sent to each network.
#[derive(Debug)]
pub(crate) struct ResponseRateLimit {
    began: Instant,
    /// Randomly seeded, so that an attacker cannot choose which network's slot to share.
    hasher: RandomState,
    slots: Mutex<Box<[Allowance]>>,
}

/// A leaky bucket.
#[derive(Clone, Copy, Debug, Default)]
struct Allowance {
    spent: u64,
    at_ms: u64,
}

impl Default for ResponseRateLimit {
    fn default() -> Self {
        let slots = Mutex::new(vec![Allowance::default(); SLOTS].into_boxed_slice());
        Self { began: Instant::now(), hasher: RandomState::new(), slots }
    }
}

impl ResponseRateLimit {
    /// Whether `source` may be sent the untruncated answer over UDP. If so, a large answer is charged to its network.
    pub(crate) fn admit(&self, source: IpAddr, query_len: usize, answer_len: usize) -> bool {
        if answer_len <= FACTOR_MAX * query_len {
            return true;
        }
        let slot = self.hasher.hash_one(network(source)) as usize % SLOTS;
        let now_ms = u64::try_from(self.began.elapsed().as_millis()).unwrap_or(u64::MAX);
        let mut slots = self.slots.lock();
        slots[slot].spend(answer_len as u64, now_ms)
    }
}

impl Allowance {
    fn spend(&mut self, bytes: u64, now_ms: u64) -> bool {
        let regained = now_ms.saturating_sub(self.at_ms).saturating_mul(RATE) / 1_000;
        let spent = self.spent.saturating_sub(regained) + bytes;
        if spent > BURST {
            return false;
        }
        *self = Self { spent, at_ms: now_ms };
        true
    }
}

/// Returns the network that an address is counted under: a /24 or a /56, as in other name servers.
fn network(source: IpAddr) -> IpAddr {
    match source.to_canonical() {
        IpAddr::V4(address) => Ipv4Addr::from_bits(address.to_bits() & (u32::MAX << 8)).into(),
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() & (u128::MAX << 72)).into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allowance_permits_a_bounded_burst_and_refills_over_time() {
        let mut allowance = Allowance::default();
        let answers = |allowance: &mut Allowance, now_ms| (0..1_000).filter(|_| allowance.spend(1_024, now_ms)).count();
        assert_eq!(answers(&mut allowance, 0), 256);
        assert_eq!(answers(&mut allowance, 500), 32);
        assert_eq!(answers(&mut allowance, 3_600_000), 256, "no more than a burst is saved up");
    }

    #[test]
    fn rate_limit_is_per_network_and_exempts_small_answers() {
        let limit = ResponseRateLimit::default();
        let flood =
            |source: &str| (0..10_000).filter(|_| limit.admit(source.parse().expect("valid"), 50, 1_024)).count();
        assert!((256..300).contains(&flood("192.0.2.1")));
        assert!(flood("192.0.2.200") < 40, "of the same network");
        assert!(limit.admit([192, 0, 2, 1].into(), 50, 150));
        assert_eq!(
            network("2001:db8:0:1ff::1".parse().expect("valid")),
            "2001:db8:0:100::".parse::<IpAddr>().expect("valid")
        );
    }
}
