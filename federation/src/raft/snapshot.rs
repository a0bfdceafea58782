//! The registry as a whole, from one replica to another: for a learner that joins, and for a replica that was away for
//! longer than the log is kept.
//!
//! `agreed` has them built, and compares them with those of others. `send` decides which piece is next, and paces all transfers of a gateway together; `partial` has what came, and `receive`
//! checks it whole and installs it. The receiver says with every answer where to go on, so that a transfer that broke, or
//! that another leader started anew, goes on where it was: a snapshot is known by the digest of its bytes, not by its sender.
//!
//! The Raft library's own transfer is not used: it sends each byte as up to four characters, begins again after every error,
//! and cannot tell a damaged snapshot from a good one.

mod agreed;
mod partial;
mod receive;
mod send;

pub(crate) use agreed::{Agreement, build};
pub(crate) use receive::Receiver;
pub use send::RATE_DEFAULT;
pub(crate) use send::{Sending, Transfer};
