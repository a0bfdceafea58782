//! The registry as a Raft group. Each file imports only from files that stand before it here:
//!
//! | files | content |
//! | --- | --- |
//! | [`codec`], [`types`] | records that are understood whole; the Raft library's types |
//! | [`problems`], [`peer_state`], [`protocol`], [`clocks`], [`lineage`], [`message`] | what replicas tell each other, and check, with every message |
//! | [`signature`], [`store`], [`writer`], [`propose`] | signed commands; log and state machine on disk; group commit; writes through the leader |
//! | [`replicas`], [`status`] | how the replicas stand |
//! | [`snapshot`], [`config`] | snapshots: when they are built, and their transfer; what an operator sets |
//! | [`leadership`], [`election`], [`membership`] | who may lead, and who does; who replicates and votes |
//! | [`network`], [`service`] | Raft messages out, and in |

pub mod clocks;
pub mod codec;
pub mod config;
pub mod election;
pub mod leadership;
pub mod lineage;
pub mod membership;
pub mod message;
pub mod network;
pub mod peer_state;
pub mod problems;
pub mod propose;
pub mod protocol;
pub mod quota;
pub mod replicas;
pub mod service;
pub mod signature;
pub mod snapshot;
pub mod status;
pub mod store;
pub mod types;
pub mod writer;
