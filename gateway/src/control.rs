//! The control port and socket: sidecars get their identity and their part of the view here.
//!
//! On the port a sidecar shows a workload token at first contact, or the still valid certificate that it got for one;
//! on the socket, which is for this machine's processes, the kernel says whose it is. Its identity is fixed when the
//! stream is attached and is the only one it can get certificates for.

mod attach;
mod attached;
mod listener;
mod module;
mod observe;
mod plaintext;
mod refused;
pub mod review;
mod socket;
mod warrant;

use isthmus_model::plugin::PLUGINS_MAX;

pub use attach::{ControlService, Inputs};
pub use attached::{Attached, AttachedSidecar, Requirement};
pub use listener::ControlListener;
pub use plaintext::PlaintextCalls;
pub use refused::RefusedSidecars;
pub use socket::{ControlSocketConfig, bind};
pub use warrant::Users;

/// Calls at once on one connection: a sidecar has the stream by which it is attached, one for reports, and fetches the programs of its plug-ins.
pub const STREAMS_PER_CONNECTION: u32 = 2 + PLUGINS_MAX as u32;
