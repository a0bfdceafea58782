//! The registry as a Raft group. Each file imports only from files listed before it:
//!
//! | files | content |
//! | --- | --- |
//! | [`codec`], [`types`] | lossless decoding of records; the Raft library's types |
//! | [`problems`], [`peer_state`], [`resignations`], [`protocol`], [`clocks`], [`lineage`], [`message`] | metadata that replicas send and check with every message |
//! | [`signature`], [`store`], [`writer`], `in_flight`, `attribution`, [`propose`] | signed commands; log and state machine on disk; group commit; checks against unapplied entries; when people are recorded; writes through the leader |
//! | [`replicas`], [`status`] | replication progress and status |
//! | [`snapshot`], [`config`] | building and transferring snapshots; the operator's settings |
//! | [`leadership`], [`election`], [`membership`] | eligibility to lead; elections; learners and voters |
//! | [`network`], [`service`] | outgoing and incoming Raft messages |

mod batch_limit;
pub mod clocks;
pub mod codec;
pub mod config;
pub mod election;
pub(crate) mod in_flight;
pub mod leadership;
mod learner;
pub mod lineage;
pub mod membership;
pub mod message;
pub mod network;
pub(crate) mod pace;
pub mod peer_state;
pub mod problems;
pub mod propose;
pub mod protocol;
pub mod quota;
pub mod replicas;
pub mod resignations;
pub mod service;
pub mod signature;
pub mod snapshot;
pub mod status;
pub mod store;
pub mod types;
pub mod writer;
