//! Finds out whether a gateway answers at one address, by pings on a connection of their own.

use std::pin::pin;
use std::time::Duration;

use isthmus_federation::dial::root_cause;
use isthmus_federation::link::{Link, QUIET_HEARTBEAT};
use isthmus_model::decision::paths::Verdict;
use tokio::time::timeout;

use super::task::Outlet;

/// The pause between urgent pings, and the least time for an answer besides the patience of the path. Together they are
/// shorter than the silence after which a gateway is down, so that another address can take over first.
const PING_PAUSE: Duration = Duration::from_millis(300);
const ANSWER_WITHIN: Duration = Duration::from_millis(400);
/// The further time for a ping that opens the connection.
const CONNECTED_WITHIN: Duration = Duration::from_secs(1);

pub(super) const NO_ANSWER: &str = "no answer";

/// Pings for ever, at the pace of the gateway's `main` link. `has_failed` is whether the address counts as failed to begin with.
pub(super) async fn run(probed: Link, main: Link, mut has_failed: bool, verdict: Outlet<Verdict>) {
    let (mut was_open, mut backoff) = (false, main.backoff());
    loop {
        let opening = if was_open { Duration::ZERO } else { probed.allow(CONNECTED_WITHIN) };
        let mut pinged = pin!(probed.measure());
        let pinged = match timeout(ANSWER_WITHIN + probed.round_trip().patience() + opening, &mut pinged).await {
            Ok(pinged) => pinged,
            Err(_) => {
                if !has_failed {
                    verdict.report(Verdict::Failed(NO_ANSWER.to_owned()));
                }
                pinged.await
            }
        };
        match (std::mem::replace(&mut was_open, pinged.is_ok()), pinged) {
            (_, Ok(_)) => {
                has_failed = false;
                verdict.report(Verdict::Answers);
                backoff.reset();
                backoff.pause(if main.is_urgent() { PING_PAUSE } else { main.jitter(QUIET_HEARTBEAT) }).await;
            }
            // One connection has ended, as it does with a certificate. The next one decides.
            (true, Err(_)) => {}
            (false, Err(status)) => {
                has_failed = true;
                verdict.report(Verdict::Failed(root_cause(&status)));
                tokio::join!(verdict.pause(), backoff.after_failure());
            }
        }
    }
}
