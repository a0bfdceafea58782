//! The control port and socket: sidecars get their identity and their part of the view here.
//!
//! On the port a sidecar shows a workload token at first contact, or the still valid certificate that it got for one;
//! on the socket, which is for this machine's processes, the kernel says whose it is. Its identity is fixed when the
//! stream is attached and is the only one it can get certificates for.

mod attach;
mod listener;
mod module;
mod observe;
pub mod review;
mod socket;
mod warrant;

pub use attach::{ControlService, Inputs};
use isthmus_model::plugin::PLUGINS_MAX;
pub use listener::ControlListener;
pub use socket::bind;

/// Calls at once on one connection: a sidecar has the stream by which it is attached, one for reports, and fetches the programs of its plug-ins.
pub const STREAMS_PER_CONNECTION: u32 = 2 + PLUGINS_MAX as u32;
