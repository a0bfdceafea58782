//! Requests whose client closes its connection right after the last byte, as beacons and senders of logs do.
//!
//! A close usually cancels a request, so that a write does not begin after its client has seen it fail. A client that
//! closes at once has not given up: its request is *detached*, and goes on for [`DELIVERY_WITHIN`]. The task that
//! serves the client still runs it, so it counts against the same limits, and a client that has closed only its sending
//! direction gets the response.
//!
//! Then the request is cancelled, whether or not it has arrived: the calling proxy cannot tell a slow application from
//! a queue in front of it. That cancellation says nothing about the instance, and sessions mark it as such.

use std::time::Duration;

use h2::Reason;
use tokio::time::Instant;

use crate::net::socket::close_times::CloseTimes;
use crate::net::tcp::TcpStream;

/// A client that closes within this time after its last byte has not waited for a response. Clients' timeouts are
/// longer, and the pause between a write and a close is shorter even on a busy machine.
pub const CLOSE_WITHIN: Duration = Duration::from_millis(20);
/// How long after its last byte a detached request may reach an instance. That is enough to open a session to another
/// continent.
pub const DELIVERY_WITHIN: Duration = Duration::from_secs(1);
/// The error that is allowed for in the kernel's times: two of its ticks, and a scheduling delay.
const KERNEL_TOLERANCE: Duration = Duration::from_millis(30);

/// Returns the deadline for a client whose last bytes were read at `read_at`, and its close right after them. `None` if
/// the kernel knows that the client has waited between them, which a proxy that reads late cannot see.
pub(super) fn deadline(socket: Option<&TcpStream>, read_at: Instant) -> Option<Instant> {
    let by_reading = read_at + DELIVERY_WITHIN;
    let Some(CloseTimes { since_data, since_close }) = socket.and_then(CloseTimes::of) else { return Some(by_reading) };
    let has_waited = since_data > since_close + CLOSE_WITHIN + KERNEL_TOLERANCE;
    let left = DELIVERY_WITHIN.checked_sub(since_data).filter(|_| !has_waited)?;
    Some(by_reading.min(Instant::now() + left))
}

/// Returns the HTTP/2 error code that cancels a detached request in a session. It is unregistered, and a peer that does
/// not know it sees an ordinary reset (RFC 9113 §7).
pub(super) fn reset_code() -> Reason {
    u32::from_be_bytes(*b"DTCH").into()
}
