//! The control port and socket, where sidecars get their certificates and their part of the view.
//!
//! On the port, a sidecar presents a workload token at first contact, and later the certificate that was issued for
//! that token. On the Unix socket, the kernel reports the client's user. The identity is fixed when the stream
//! attaches, and the sidecar gets certificates for that identity only.

mod attach;
mod credential;
mod listener;
mod module;
mod observe;
pub mod review;
mod socket;

pub use attach::{ControlContext, ControlService};
use isthmus_model::rules::plugin::PLUGINS_MAX;
pub use listener::ControlListener;
pub use socket::bind;

/// Concurrent streams per connection: a sidecar has its `Attach` stream, its `Observe` stream, and one for each plug-in
/// that it fetches.
pub const STREAMS_PER_CONNECTION: u32 = 2 + PLUGINS_MAX as u32;
