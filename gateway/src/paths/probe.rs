//! Finds out whether a gateway answers at one address, by pings on a connection of their own.

use std::pin::pin;
use std::time::Duration;

use isthmus_federation::dial::{self, root_cause};
use isthmus_model::decision::paths::Verdict;
use isthmus_wire::peer::Filler;
use isthmus_wire::peer::link_client::LinkClient;
use tokio::time::{Instant, sleep, timeout};
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::task::Outlet;

/// The pause between two pings, and the least time for an answer besides the patience of the path. Together they are
/// shorter than the silence after which a gateway is down, so that another address can take over first.
const PING_PAUSE: Duration = Duration::from_millis(300);
const ANSWER_WITHIN: Duration = Duration::from_millis(400);
/// The further time for a ping that opens the connection.
const CONNECTED_WITHIN: Duration = Duration::from_secs(1);

pub(super) const NO_ANSWER: &str = "no answer";

/// Returns the round trip of one ping.
///
/// # Errors
/// If the gateway cannot be reached.
pub(crate) async fn ping(channel: Channel) -> Result<Duration, Status> {
    let sent = Instant::now();
    match LinkClient::new(channel).ping(Filler::default()).await {
        // A gateway of protocol 4 takes as long to say that it knows no pings.
        Err(status) if status.code() != Code::Unimplemented => Err(status),
        _ => Ok(sent.elapsed()),
    }
}

/// Pings for ever. `has_failed` is whether the address counts as failed to begin with.
pub(super) async fn run((channel, path): (Channel, dial::Path), mut has_failed: bool, verdict: Outlet<Verdict>) {
    let mut was_open = false;
    loop {
        let opening = if was_open { Duration::ZERO } else { path.allow(CONNECTED_WITHIN) };
        let mut pinged = pin!(ping(channel.clone()));
        let pinged = match timeout(ANSWER_WITHIN + path.round_trip().patience() + opening, &mut pinged).await {
            Ok(pinged) => pinged,
            Err(_) => {
                if !has_failed {
                    verdict.report(Verdict::Failed(NO_ANSWER.to_owned()));
                }
                pinged.await
            }
        };
        match (std::mem::replace(&mut was_open, pinged.is_ok()), pinged) {
            (is_measured, Ok(took)) => {
                if is_measured {
                    path.record(took);
                }
                has_failed = false;
                verdict.report(Verdict::Answers);
                sleep(PING_PAUSE).await;
            }
            // One connection has ended, as it does with a certificate. The next one decides.
            (true, Err(_)) => {}
            (false, Err(status)) => {
                has_failed = true;
                verdict.report(Verdict::Failed(root_cause(&status)));
                verdict.pause().await;
            }
        }
    }
}
