//! Snapshot transfer between replicas: for a new learner, and for a replica that was away for longer than the log is
//! kept.
//!
//! `verification` triggers snapshots and compares them with those of other replicas. `send` chooses the next chunk and
//! paces all of a gateway's transfers together. `partial` holds the received bytes, and `receive` verifies and installs
//! the complete snapshot. Every response carries the offset to continue at, so a transfer resumes after an interruption
//! or a change of leader: a snapshot is identified by its digest, not by its sender.
//!
//! The Raft library's own transfer is not used: it sends each byte as up to four characters, restarts after every
//! error, and cannot detect a damaged snapshot.

mod partial;
mod receive;
mod send;
mod verification;

pub(crate) use partial::SNAPSHOT_LEN_MAX;
pub(crate) use receive::Receiver;
pub(crate) use send::{Transfer, TransferLimits};
pub(crate) use verification::{SnapshotVerifier, build_due_snapshots};
