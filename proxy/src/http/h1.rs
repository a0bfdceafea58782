//! HTTP/1.0 and 1.1 (RFC 9112), as server and as client.
//!
//! One task serves a client and calls the application for it: there are no queues between the two connections. A
//! message with ambiguous framing is refused, to prevent request smuggling.

mod body;
mod channel;
pub mod client;
mod departure;
mod framing;
mod head;
pub mod server;
mod write;

pub use channel::{BodyReadError, Http1BodyReader};
