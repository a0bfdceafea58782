//! Fault injection for a simulation run. Several fault sequences run concurrently, so that faults overlap.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{Instant, sleep};

use super::applications::ApplicationFault;
use super::federation::{GATEWAYS, Host, Program};
use super::ledger::{Fault, Roles};
use super::network::Outage;
use super::world::{MACHINES, READER, WRITERS, World};

/// The time at which all faults have ended.
pub(super) const FAULTS_UNTIL: Duration = Duration::from_secs(30);
/// The fault durations, in milliseconds: shorter than the hedge delay, shorter than a severe stall, and up to longer
/// than the dial timeout.
const FAULT_DURATIONS_MS: [u64; 7] = [200, 600, 1_000, 1_000, 2_000, 4_000, 9_000];

pub(super) async fn run(world: &Arc<World>) {
    let series = async |_| loop {
        sleep(Duration::from_millis(world.network.random_below(4_000) as u64)).await;
        let Some(left) = FAULTS_UNTIL.checked_sub(world.now()) else { return };
        let fault_secs = Duration::from_millis(world.network.one_of(&FAULT_DURATIONS_MS)).min(left);
        match world.network.random_below(10) {
            0..4 => world.break_link(fault_secs).await,
            4..7 => world.break_process(fault_secs).await,
            7 => world.break_application(fault_secs).await,
            _ => world.change_roles(fault_secs).await,
        }
    };
    join_all((0..2 + world.network.random_below(3)).map(series)).await;
}

impl World {
    fn record(&self, host: Host, fault_secs: Duration, what: String) {
        self.ledger().faults.push(Fault { host, during: self.now()..self.now() + fault_secs, what });
    }

    /// Breaks the links of a gateway to the other clusters, or those of a sidecar's machine to all hosts.
    async fn break_link(&self, fault_secs: Duration) {
        let host = self.network.one_of(&[&GATEWAYS[1..3], &GATEWAYS[..], &self.meshed].concat());
        let others = || {
            GATEWAYS.into_iter().chain([WRITERS, READER]).filter(|other| other.0 != host.0 || MACHINES.contains(&host))
        };
        let (inwards, outwards) =
            self.network.one_of(&[(true, true), (true, false), (true, false), (false, true), (false, false)]);
        let drops = self.network.random_below(2) == 0;
        let resets = self.network.random_below(3) == 0 || !(inwards || outwards);
        let outage = Outage { until: Instant::now() + fault_secs, drops };
        self.record(
            host,
            fault_secs,
            format!("{} in: {inwards}, out: {outwards}", if drops { "cut" } else { "held back" }),
        );
        others().filter(|_| inwards).for_each(|other| self.network.interrupt(other.ip(), host.ip(), outage));
        others().filter(|_| outwards).for_each(|other| self.network.interrupt(host.ip(), other.ip(), outage));
        sleep(fault_secs / 4).await;
        if resets {
            self.record(host, Duration::ZERO, "connections reset".to_owned());
            others().for_each(|other| self.network.reset(other.ip(), host.ip()));
        }
        sleep(fault_secs * 3 / 4).await;
    }

    /// Freezes or restarts a gateway or a sidecar, or restarts an application.
    async fn break_process(self: &Arc<Self>, fault_secs: Duration) {
        let (program, host) = match self.network.random_below(6) {
            0..3 => (Program::Gateway, self.network.one_of(&GATEWAYS)),
            3..5 => (Program::Sidecar, self.network.one_of(&[&[WRITERS][..], &self.meshed].concat())),
            _ => (Program::Application, self.network.one_of(&MACHINES)),
        };
        let pid = self.running().pids[&(program, host)];
        let is_stopping = self.running().gateways.get(&host).is_some_and(|(_, shutdown)| shutdown.is_cancelled());
        if !self.network.is_running(pid) || is_stopping {
            return;
        }
        match (program, self.network.random_below(3)) {
            (Program::Gateway | Program::Sidecar, 0) if host != WRITERS => {
                self.record(host, fault_secs, format!("{program:?} frozen"));
                self.network.freeze(pid, Instant::now() + fault_secs);
                return sleep(fault_secs).await;
            }
            (Program::Gateway, 1) => {
                self.record(host, fault_secs, "Gateway stopped".to_owned());
                self.running().gateways[&host].1.cancel();
            }
            _ => {
                self.record(host, fault_secs, format!("{program:?} killed"));
                self.network.kill(pid);
            }
        }
        sleep(fault_secs).await;
        self.network.kill(pid);
        self.launch(program, host);
    }

    async fn break_application(&self, fault_secs: Duration) {
        let host = self.network.one_of(&MACHINES);
        let (mood, what) = self.network.one_of(&[
            (ApplicationFault::Hangs(Instant::now() + fault_secs), "hangs"),
            (ApplicationFault::Closes, "closes connections"),
        ]);
        self.record(host, fault_secs, format!("Application {what}"));
        self.running().application_faults.insert(host, mood);
        sleep(fault_secs).await;
        self.running().application_faults.remove(&host);
    }

    /// Injects one role change: moves the primary after a period without a primary, swaps the host names in the service
    /// `set`, or temporarily removes a machine from the service `kv`.
    async fn change_roles(&self, fault_secs: Duration) {
        let change = |change: &dyn Fn(&mut Roles)| {
            let mut roles = self.ledger().present_roles().clone();
            change(&mut roles);
            roles.members.sort_unstable();
            roles.members.dedup();
            self.set_roles(roles);
        };
        let host = self.network.one_of(&MACHINES[1..]);
        match self.network.random_below(3) {
            0 => {
                change(&|roles| roles.primary = None);
                sleep(fault_secs).await;
                change(&|roles| roles.primary = Some(host));
            }
            1 => change(&|roles| roles.first_of_set = MACHINES[1 + usize::from(roles.first_of_set == MACHINES[1])]),
            _ => {
                self.record(host, fault_secs, "leaves kv".to_owned());
                change(&|roles| roles.members.retain(|member| *member != host));
                sleep(fault_secs).await;
                change(&|roles| roles.members.push(host));
            }
        }
    }
}
