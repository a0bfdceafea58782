//! Probes one address of a gateway with pings on a dedicated connection.

use std::pin::pin;
use std::time::Duration;

use isthmus_federation::dial::root_cause;
use isthmus_federation::link::{PeerLink, QUIET_HEARTBEAT};
use isthmus_model::decision::paths::ProbeStatus;
use tokio::time::timeout;

use super::task::TaskReporter;

/// The ping interval on an urgent link, and the base ping timeout, to which the path's round-trip allowance is added.
/// Their sum is below the timeout that marks a gateway down, so that another address can take over first.
const PING_INTERVAL: Duration = Duration::from_millis(300);
const PING_TIMEOUT_BASE: Duration = Duration::from_millis(400);
/// The extra timeout for a ping that has to open the connection.
const CONNECT_ALLOWANCE: Duration = Duration::from_secs(1);

pub(super) const NO_ANSWER: &str = "no answer";

/// Pings `probed` forever, with the urgency and backoff of the gateway's `main` link. `has_failed` is whether the
/// address starts as failed.
pub(super) async fn run(probed: PeerLink, main: PeerLink, mut has_failed: bool, verdict: TaskReporter<ProbeStatus>) {
    let (mut was_open, mut backoff) = (false, main.backoff());
    loop {
        let opening = if was_open { Duration::ZERO } else { probed.call_timeout(CONNECT_ALLOWANCE) };
        let mut pinged = pin!(probed.measure_round_trip());
        let pinged = match timeout(PING_TIMEOUT_BASE + probed.round_trip().hedge_delay() + opening, &mut pinged).await {
            Ok(pinged) => pinged,
            Err(_) => {
                if !has_failed {
                    verdict.report(ProbeStatus::Failed(NO_ANSWER.to_owned()));
                }
                pinged.await
            }
        };
        match (std::mem::replace(&mut was_open, pinged.is_ok()), pinged) {
            (_, Ok(_)) => {
                has_failed = false;
                verdict.report(ProbeStatus::Answers);
                backoff.reset();
                backoff
                    .sleep_unless_woken(if main.is_urgent() { PING_INTERVAL } else { main.jitter(QUIET_HEARTBEAT) })
                    .await;
            }
            // An open connection has closed, as happens when its certificate ends. Report a failure only if
            // reconnecting fails too.
            (true, Err(_)) => {}
            (false, Err(status)) => {
                has_failed = true;
                verdict.report(ProbeStatus::Failed(root_cause(&status)));
                // A sign of life ends the wait. Otherwise, a restarted relay that is first found through another relay
                // would depend on that one for the whole interval.
                backoff.wait_after_failure_at_least(verdict.wait_interval()).await;
            }
        }
    }
}
