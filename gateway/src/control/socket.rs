//! The control socket: sidecars of this machine, by the user that they run as.
//!
//! It speaks HTTP/2 without TLS, because both ends are on this machine and the kernel tells which user the client is.

use isthmus_config::ControlSocketConfig;
use isthmus_proxy::net::unix::{BindError, Bounds, Callers, UnixServer};

use super::STREAMS_PER_CONNECTION;

/// A machine runs some hundreds of workloads, a user's in some dozens of instances. Messages of sidecars are small.
const BOUNDS: Bounds =
    Bounds { connections: 2_048, per_user: 64, streams: STREAMS_PER_CONNECTION, stream_window: 64 * 1024 };

/// Binds the socket, for the users that are listed.
///
/// # Errors
/// [`BindError`].
pub fn bind(config: &ControlSocketConfig) -> Result<UnixServer, BindError> {
    let uids = config.workloads.keys().copied().collect();
    UnixServer::bind(config.path.clone(), Callers::Uids(uids), BOUNDS)
}
