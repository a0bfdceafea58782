//! Asks a gateway for the state of its replica, which needs no quorum.

use std::time::Duration;

use isthmus_wire::peer::peering_client::PeeringClient;
use isthmus_wire::peer::{Greeting, ReplicaState};
use tokio::time::timeout;

use super::dial::Dialer;
use super::peer::PeerAddress;

/// The timeout for connecting and receiving the response, excluding network round trips.
const GREET_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum response size, in bytes: one kilobyte for each recorded takeover, plus a margin.
const RESPONSE_LEN_MAX: usize = 32 << 10;

/// The result of a greeting.
pub(crate) enum GreetingResult {
    State(ReplicaState),
    NoResponse,
}

pub(crate) async fn send_greeting(dialer: &Dialer, peer: &PeerAddress, greeting: Greeting) -> GreetingResult {
    let mut client = PeeringClient::new(dialer.channel(peer)).max_decoding_message_size(RESPONSE_LEN_MAX);
    match timeout(dialer.link(peer).call_timeout(GREET_TIMEOUT), client.greet(greeting)).await {
        Ok(Ok(state)) => GreetingResult::State(state.into_inner()),
        Ok(Err(_)) | Err(_) => GreetingResult::NoResponse,
    }
}
