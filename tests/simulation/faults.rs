//! Faults, drawn from the seed and injected one after the other.

use std::fmt;
use std::sync::atomic::Ordering;
use std::time::Duration;

use isthmus_federation::status::Role;
use isthmus_tests::wan::{Fault as Lane, MachineId, Shape};
use rand::Rng;

use crate::world::World;

/// A fault to inject.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Fault {
    /// A machine loses power; the first `kept` unsynced changes reach its disk.
    Crash { host: MachineId, kept: usize },
    /// A gateway is stopped gracefully, and started again.
    Restart { host: MachineId },
    /// All machines lose their power.
    Blackout,
    /// One machine is silently partitioned from all others.
    Isolated { host: MachineId, lane: Lane },
    /// The machines are partitioned into two halves.
    Halves { side: Vec<MachineId>, lane: Lane },
    /// One machine can receive but not send.
    OneWay { from: MachineId, lane: Lane },
    /// One machine can send but not receive.
    Deaf { host: MachineId, lane: Lane },
    /// A machine is repeatedly partitioned and reconnected.
    Flapping { host: MachineId },
    /// A machine's round trips take 300 ms, and its links stall now and then.
    Slow { host: MachineId },
    /// All machines are partitioned from each other.
    Dark { lane: Lane },
    /// A machine's clock is off by `seconds`.
    Clock { host: MachineId, seconds: i64 },
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self:?}")
    }
}

impl World {
    fn leader(&mut self) -> MachineId {
        let leads = |host: &crate::host::Host| {
            host.handle().is_some_and(|handle| handle.status().borrow().role == Role::Leader)
        };
        let leader = self.hosts.iter().find(|host| leads(host)).map(|host| host.machine);
        leader.unwrap_or_else(|| self.chance.gen_range(0..self.hosts.len()))
    }

    /// Picks the leader half of the time, because its faults matter most, and a random machine otherwise.
    fn victim(&mut self) -> MachineId {
        if self.chance.r#gen() { self.leader() } else { self.chance.gen_range(0..self.hosts.len()) }
    }

    /// Draws the next fault.
    pub(crate) fn draw_fault(&mut self) -> Fault {
        let lane = if self.chance.r#gen() { Lane::Stall } else { Lane::Blackhole };
        let host = self.victim();
        match self.chance.gen_range(0..14) {
            12 => Fault::Restart { host },
            13 => Fault::Deaf { host, lane },
            0..3 => Fault::Crash { host, kept: self.chance.gen_range(0..8) },
            3 => Fault::Blackout,
            4 => Fault::Isolated { host: self.leader(), lane },
            5 => Fault::Halves { side: self.half(), lane },
            6 => Fault::OneWay { from: host, lane },
            7 => Fault::Flapping { host },
            8 => Fault::Slow { host },
            9 => Fault::Dark { lane },
            _ => Fault::Clock { host, seconds: if self.chance.r#gen() { 3_600 } else { -3_600 } },
        }
    }

    fn half(&mut self) -> Vec<MachineId> {
        let mut machines: Vec<MachineId> = (0..self.hosts.len()).collect();
        for last in (1..machines.len()).rev() {
            machines.swap(last, self.chance.gen_range(0..=last));
        }
        machines.truncate(self.hosts.len() / 2);
        machines.sort_unstable();
        machines
    }

    /// Sets a fault on all links from the machines in `from` to the others, and on the reverse links if `both_ways`.
    pub(crate) fn block(&self, from: &[MachineId], lane: Lane, both_ways: bool) {
        let outside = (0..self.hosts.len()).filter(|machine| !from.contains(machine));
        for other in outside {
            for machine in from {
                self.setting.wan.fault(*machine, other, lane);
                if both_ways {
                    self.setting.wan.fault(other, *machine, lane);
                }
            }
        }
    }

    /// Injects a fault, waits for a random time, and heals it.
    pub(crate) async fn suffer(&mut self, fault: &Fault) {
        let lasts = Duration::from_millis(self.chance.gen_range(500..12_000));
        self.setting.events.record(format!("for {} ms: {fault}", lasts.as_millis()));
        match fault {
            Fault::Crash { host, kept } => {
                self.hosts[*host].crash(*kept).await;
                tokio::time::sleep(lasts).await;
                self.hosts[*host].start().await;
            }
            Fault::Restart { host } => {
                // The transfer fails harmlessly if this gateway is not the leader.
                let handed_over = self.handle(*host).hand_over().await;
                self.setting.events.record(format!("handed over: {handed_over:?}"));
                self.hosts[*host].crash(usize::MAX).await;
                tokio::time::sleep(lasts).await;
                self.hosts[*host].start().await;
            }
            Fault::Blackout => {
                for host in &mut self.hosts {
                    host.crash(0).await;
                }
                tokio::time::sleep(lasts).await;
                for host in &mut self.hosts {
                    host.start().await;
                }
            }
            Fault::Isolated { host, lane } => self.blocked(&[*host], *lane, true, lasts).await,
            Fault::Halves { side, lane } => self.blocked(side, *lane, true, lasts).await,
            Fault::OneWay { from, lane } => self.blocked(&[*from], *lane, false, lasts).await,
            Fault::Deaf { host, lane } => {
                let others: Vec<MachineId> = (0..self.hosts.len()).filter(|other| other != host).collect();
                self.blocked(&others, *lane, false, lasts).await;
            }
            Fault::Flapping { host } => {
                for _ in 0..5 {
                    self.blocked(&[*host], Lane::Blackhole, true, lasts / 10).await;
                    tokio::time::sleep(lasts / 10).await;
                }
            }
            Fault::Slow { host } => self.slow(*host, lasts).await,
            Fault::Dark { lane } => {
                for machine in 0..self.hosts.len() {
                    self.block(&[machine], *lane, true);
                }
                tokio::time::sleep(lasts).await;
                self.setting.wan.heal();
            }
            Fault::Clock { host, seconds } => {
                self.hosts[*host].skew.store(*seconds, Ordering::Relaxed);
                tokio::time::sleep(lasts).await;
                self.hosts[*host].skew.store(0, Ordering::Relaxed);
            }
        }
        self.setting.events.record("it is over");
    }

    async fn blocked(&self, from: &[MachineId], lane: Lane, both_ways: bool, lasts: Duration) {
        self.block(from, lane, both_ways);
        tokio::time::sleep(lasts).await;
        self.setting.wan.heal();
    }

    async fn slow(&mut self, host: MachineId, lasts: Duration) {
        let others: Vec<MachineId> = (0..self.hosts.len()).filter(|other| *other != host).collect();
        let far = Shape { delay: Duration::from_millis(150), jitter: Duration::from_millis(30), bandwidth: None };
        let was: Vec<Shape> = others.iter().map(|other| self.setting.wan.shape_of(host, *other)).collect();
        let shape = |to: &MachineId, shape: Shape| {
            self.setting.wan.shape(host, *to, shape);
            self.setting.wan.shape(*to, host, shape);
        };
        others.iter().for_each(|other| shape(other, far));
        for _ in 0..10 {
            // Stall for as long as TCP takes to retransmit a lost segment.
            let stuck = others[self.chance.gen_range(0..others.len())];
            self.setting.wan.fault(host, stuck, Lane::Stall);
            tokio::time::sleep(Duration::from_millis(300)).await;
            self.setting.wan.fault(host, stuck, Lane::None);
            tokio::time::sleep(lasts / 10).await;
        }
        others.iter().zip(was).for_each(|(other, was)| shape(other, was));
    }
}
