//! An emulated link that carries IP packets between two network namespaces, so that the kernel's TCP sees real delay,
//! loss and queueing.

use std::collections::VecDeque;
use std::io;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tappers::{Interface, Tun};

use crate::harness::Netns;

/// The interval at which queued packets are forwarded. Batches cost far less CPU time than a wake-up for each packet.
const TICK: Duration = Duration::from_micros(500);
/// The MTU of both ends.
const PACKET_MAX: usize = 1_500;

/// The properties of an emulated link. Each applies to both directions.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Conditions {
    /// The round-trip time without queueing.
    pub round_trip: Duration,
    /// The rate in Mbit/s, if it is limited.
    pub mbit: Option<u32>,
    /// The maximum queueing delay at the rate limit. Packets that would wait longer are dropped.
    pub queue_delay_max: Duration,
    /// The share of packets that are lost at random.
    pub loss: f64,
    /// The path MTU. Larger packets are dropped without an ICMP error.
    pub mtu: usize,
}

impl Conditions {
    /// Returns conditions with a round trip of `round_trip` milliseconds, and no rate limit or loss.
    #[must_use]
    pub const fn millis(round_trip: u64) -> Self {
        let round_trip = Duration::from_millis(round_trip);
        Self { round_trip, mbit: None, queue_delay_max: Duration::from_millis(50), loss: 0.0, mtu: PACKET_MAX }
    }

    /// Returns these conditions with a limited rate.
    #[must_use]
    pub const fn mbit(self, mbit: u32) -> Self {
        Self { mbit: Some(mbit), ..self }
    }
}

/// An emulated link between two network namespaces. It stops forwarding on drop.
#[derive(Debug)]
pub struct Line(Arc<Mutex<Conditions>>);

impl Line {
    /// Connects two namespaces. Each gets an interface of the given name, which is down and has no address.
    pub(super) fn start(ends: [(&Netns, &str); 2]) -> io::Result<Self> {
        let [near, far] = ends.map(|(netns, name)| {
            netns.within(|| {
                let mut tun = Tun::new_named(Interface::new(name)?)?;
                tun.set_nonblocking(true).map(|()| tun)
            })?
        });
        let ends = [near?, far?];
        let conditions = Arc::new(Mutex::new(Conditions::millis(0)));
        let watched = Arc::downgrade(&conditions);
        std::thread::spawn(move || forward_packets(&ends, &watched));
        Ok(Self(conditions))
    }

    /// Changes the conditions of further packets.
    pub fn set(&self, conditions: Conditions) {
        *self.0.lock() = conditions;
    }
}

fn forward_packets([near, far]: &[Tun; 2], conditions: &Weak<Mutex<Conditions>>) {
    let mut directions = [(near, far, Packets::new(1)), (far, near, Packets::new(2))];
    let mut packet = [0; PACKET_MAX];
    while let Some(conditions) = conditions.upgrade().map(|now| *now.lock()) {
        for (from, to, packets) in &mut directions {
            let now = Instant::now();
            while let Ok(len) = from.recv(&mut packet) {
                packets.enqueue(&packet[..len], &conditions, now);
            }
            while let Some(arrived) = packets.dequeue(now) {
                // Fails while the interface is down, which loses the packet.
                let _ = to.send(&arrived);
            }
        }
        std::thread::sleep(TICK);
    }
}

/// The packets of one direction.
struct Packets {
    /// The packets in flight, each with its arrival time.
    in_flight: VecDeque<(Instant, Vec<u8>)>,
    /// The time at which the queue is empty.
    free_at: Option<Instant>,
    /// The state of a linear congruential generator (Knuth's MMIX), which makes packet loss reproducible across runs.
    rng_state: u64,
}

impl Packets {
    fn new(seed: u64) -> Self {
        Self { in_flight: VecDeque::new(), free_at: None, rng_state: seed }
    }

    fn enqueue(&mut self, packet: &[u8], conditions: &Conditions, now: Instant) {
        self.rng_state = self.rng_state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        let is_lost = (self.rng_state as f64) < conditions.loss * u64::MAX as f64;
        let start = self.free_at.unwrap_or(now).max(now);
        if is_lost || packet.len() > conditions.mtu || start - now > conditions.queue_delay_max {
            return;
        }
        let nanos = conditions.mbit.map_or(0, |mbit| packet.len() as u64 * 8_000 / u64::from(mbit));
        let sent = *self.free_at.insert(start + Duration::from_nanos(nanos));
        self.in_flight.push_back((sent + conditions.round_trip / 2, packet.to_vec()));
    }

    fn dequeue(&mut self, now: Instant) -> Option<Vec<u8>> {
        self.in_flight.pop_front_if(|(due, _)| *due <= now).map(|(_, packet)| packet)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sends `count` packets of `len` bytes at once, and returns how many have arrived after `millis`.
    fn arrived(conditions: Conditions, count: usize, len: usize, millis: u64) -> usize {
        let mut packets = Packets::new(1);
        let start = Instant::now();
        (0..count).for_each(|_| packets.enqueue(&vec![0; len], &conditions, start));
        std::iter::from_fn(|| packets.dequeue(start + Duration::from_millis(millis))).count()
    }

    #[test]
    fn packets_are_delayed_queued_and_lost() {
        let far = Conditions::millis(80);
        assert_eq!([39, 40].map(|millis| arrived(far, 10, 1_250, millis)), [0, 10]);
        assert_eq!([50, 1_000].map(|millis| arrived(far.mbit(10), 100, 1_250, millis)), [10, 51], "a millisecond each");
        assert_eq!([1_380, 1_381].map(|len| arrived(Conditions { mtu: 1_380, ..far }, 1, len, 40)), [1, 0]);
        assert!((9_400..9_600).contains(&arrived(Conditions { loss: 0.05, ..far }, 10_000, 100, 40)));
    }
}
