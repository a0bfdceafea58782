//! HTTP/2 (RFC 9113), as server and as client, with the `h2` library.
//!
//! The task that sends a message also sends its body: a request needs no task besides the one that waits for its
//! response.

mod authority;
mod batch;
mod body;
pub(crate) mod client;
mod close;
mod data;
pub(crate) mod flow;
mod frames;
mod length;
mod pacing;
pub(crate) mod ping;
mod queue;
pub(crate) mod server;
pub(crate) mod signals;
pub(crate) mod successor;
pub(crate) mod transfers;
mod transport;
mod tunnel;
mod wear;
mod window;
mod writer;

pub use body::Http2BodyReader;
pub use successor::SESSION_ALPN;
