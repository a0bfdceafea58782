//! The federation's shared state: a registry that gateways replicate with Raft.
//!
//! Each module uses only those of earlier rows:
//!
//! | layer | contents |
//! | --- | --- |
//! | `simulation` | a disk for tests |
//! | `rpc` | gRPC between gateways: the server, client channels, the caller's identity |
//! | `raft` | the replicated registry: log, state machine, network, elections, snapshots, writes |
//! | `member` | founding, joining, restoring and recovering a federation; signing of gateway certificates |
//! | `node` | one running replica, assembled from these parts |
//! | `own_identity` | renews the gateway's certificates, also after a long absence |
//! | `addresses`, `exports`, `migration`, `publish` | tasks: release addresses, write exports, convert a stored registry, build the view |
//!
//! A join: [`member::join()`] (newcomer) → `member::admission` (federation) → [`raft::propose`] → `Registry::apply` →
//! `member::custody` (certificates) → [`raft::membership`] (learner, then voter). A catalog change: [`exports`] →
//! [`raft::propose`] → [`raft::network`] → [`raft::store`] → `Registry::apply` → [`publish`].
//!
//! Health and capacity are not replicated: gateways exchange them directly, so that failover does not wait for a
//! quorum.

pub mod addresses;
pub mod exports;
pub mod member;
pub mod migration;
pub mod node;
pub mod own_identity;
pub mod publish;
pub mod raft;
pub mod rpc;
#[cfg(feature = "simulation")]
pub mod simulation;
#[cfg(test)]
mod tests;

pub use member::{backup, data_dir};
pub use node::{Handle, LocalReplica};
pub use raft::config::ReplicaOptions;
pub use raft::election::NotHandedOver;
pub use raft::lineage::{BootstrapTrust, second_founding_message};
pub use raft::propose::ProposeError;
pub use raft::status::RegistryStatus;
pub use raft::{clocks, protocol, replicas, snapshot, status, store};
pub use rpc::{caller, dial, link, route, serve, timers};
