//! Probes one address of a gateway with pings on a dedicated connection.

use std::pin::pin;
use std::time::Duration;

use isthmus_federation::dial::root_cause;
use isthmus_federation::link::PeerLink;
use isthmus_federation::timers::QUIET_HEARTBEAT;
use tokio::sync::watch;
use tokio::time::timeout;
use tonic::Status;

use super::machine::{LinkEvent, ProbeEvent, ProbeKey};
use super::task::{EventSender, wait_for_interval};
use crate::peering::timers::{PROBE_CONNECT_ALLOWANCE, PROBE_INTERVAL, PROBE_TIMEOUT};

pub(super) struct ProbeTask {
    pub(super) key: ProbeKey,
    /// The link to the probed address.
    pub(super) probed: PeerLink,
    /// The gateway's shared link, whose urgency and backoff apply.
    pub(super) main: PeerLink,
    pub(super) events: EventSender,
}

impl ProbeTask {
    /// Pings until dropped. `retry_delay` is the least time between two failures.
    pub(super) async fn run(self, mut retry_delay: watch::Receiver<Duration>) {
        let mut backoff = self.main.backoff();
        let mut is_open = false;
        loop {
            let result = self.ping(is_open).await;
            let was_open = std::mem::replace(&mut is_open, result.is_ok());
            match result {
                Ok(_) => {
                    self.report(ProbeEvent::Answered).await;
                    backoff.reset();
                    let pause = if self.main.is_urgent() { PROBE_INTERVAL } else { self.main.jitter(QUIET_HEARTBEAT) };
                    backoff.sleep_unless_woken(pause).await;
                }
                // An open connection has closed, as happens when its certificate ends. Report a failure only if
                // reconnecting fails too.
                Err(_) if was_open => {}
                Err(status) => {
                    self.report(ProbeEvent::Failed(root_cause(&status))).await;
                    // A sign of life ends the wait. Otherwise, a restarted relay that is first found through another
                    // relay would depend on that one for the whole delay.
                    backoff.wait_after_failure_at_least(wait_for_interval(&mut retry_delay)).await;
                }
            }
        }
    }

    /// Pings once. A stall is reported, and the answer is still awaited.
    async fn ping(&self, is_open: bool) -> Result<Duration, Status> {
        let opening = if is_open { Duration::ZERO } else { self.probed.call_timeout(PROBE_CONNECT_ALLOWANCE) };
        let mut answer = pin!(self.probed.measure_round_trip());
        if let Ok(result) = timeout(PROBE_TIMEOUT + self.probed.round_trip().hedge_delay() + opening, &mut answer).await
        {
            return result;
        }
        self.report(ProbeEvent::Stalled).await;
        answer.await
    }

    async fn report(&self, event: ProbeEvent) {
        self.events.send(LinkEvent::Probe(self.key.clone(), event)).await;
    }
}
