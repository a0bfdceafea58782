//! Direct exchange between gateways: liveness, and the capacity of their clusters.
//!
//! None of this needs the registry's quorum. A gateway watches a few peers over one health stream each, and takes the
//! state of the rest from summaries that its hubs forward (`table`). When a stream breaks or times out, the peer is
//! marked down until its next update arrives (`watch`). The peer's last known services are kept meanwhile.
//!
//! `demand` derives the clusters in use from the reported calls. `report` builds this gateway's report once and signs
//! its summary, and `serve` sends the differences.
//!
//! Hubs forward all summaries, not only those of services in use, so that DNS, ServiceImports and a first call need no
//! request of their own. In return, a summary is renewed at once only if routing depends on it.
//! docs/explanation/hubs.md has the rules.

mod demand;
mod link_test;
mod protocols;
mod report;
mod serve;
mod sibling;
mod successor;
mod table;
mod traffic;
mod watch;

use std::time::Duration;

pub(crate) use demand::publish_demand;
pub use link_test::LinkService;
pub(crate) use link_test::test_link;
pub(crate) use protocols::adopt_voters_reports;
pub(crate) use report::HealthReporter;
pub(crate) use serve::HealthService;
pub(crate) use sibling::{SiblingService, copy_catalog, copy_token_keys};
pub(crate) use successor::wait_for_successor;
pub(crate) use table::{PeerWatcher, notify_when_leader_is_down};
pub use traffic::{OtherGateways, PeerResponses, TrafficService};

/// The heartbeat interval for a closely watched gateway, whose failure must be detected quickly.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(400);
/// The minimum heartbeat interval of a quiet (low-rate) stream, for NATs that drop an idle flow after seconds. Quiet
/// streams still send changes immediately.
const QUIET_HEARTBEAT_MIN: Duration = Duration::from_secs(3);

/// The base time without updates after which a gateway is marked down: three heartbeats may be late. The path's
/// round-trip allowance is added, for a total of 1.4 s on a fast link. The stream stays open, and the gateway still
/// gets requests if no other gateway is up.
const HEARTBEAT_TIMEOUT_BASE: Duration = Duration::from_millis(1_100);
