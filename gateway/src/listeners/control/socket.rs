//! The control socket, which identifies local sidecars by their user.
//!
//! The protocol is HTTP/2 without TLS, because both ends are on this machine and the kernel reports the client's user.

use isthmus_config::ControlSocketConfig;
use isthmus_proxy::net::unix::{AllowedUsers, Bounds, UnixBindError, UnixServer};

use super::STREAMS_PER_CONNECTION;

/// The socket's limits, sized for some hundred workloads per machine and some dozen instances per user. Sidecars send
/// small messages.
const BOUNDS: Bounds =
    Bounds { connections: 2_048, per_user: 64, streams: STREAMS_PER_CONNECTION, stream_window: 64 * 1024 };

/// Binds the socket for the users in `control_socket.workloads`.
///
/// # Errors
/// [`UnixBindError`].
pub fn bind(config: &ControlSocketConfig) -> Result<UnixServer, UnixBindError> {
    let uids = config.workloads.keys().copied().collect();
    UnixServer::bind(config.path.clone(), AllowedUsers::Uids(uids), BOUNDS)
}
