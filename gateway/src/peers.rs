//! Direct exchange between gateways: liveness, and the capacity of their clusters.
//!
//! None of this needs the registry's quorum. A gateway watches a few others over a stream each, and takes the state of the rest
//! from summaries that its hubs pass on (`table`). A stream that breaks or falls silent marks its gateway down, until the next
//! update on it or on a new stream (`watch`). Its last known services are kept meanwhile.

mod demand;
mod link;
mod report;
mod serve;
mod successor;
mod table;
mod traffic;
mod watch;

use std::time::Duration;

pub(crate) use demand::follow_demand;
pub use link::LinkService;
pub(crate) use link::test_link;
pub(crate) use report::Reporter;
pub(crate) use serve::HealthService;
pub use successor::wait_for_successor;
pub(crate) use table::{PeerWatcher, doubt_lost_leader};
pub use traffic::{Answers, OtherGateways, TrafficService};

/// The heartbeat interval of a close watch.
const HEARTBEAT: Duration = Duration::from_millis(400);
/// The shortest interval of a quiet stream, for NATs that forget a flow after seconds. Changes are sent at once there too.
const QUIET_HEARTBEAT_MIN: Duration = Duration::from_secs(3);

/// The silence after which a gateway counts as down, besides the patience of its path: three heartbeats may be late. On
/// a fast link that is 1.4 s in all. Its stream stays open, and requests still go there if no other gateway is up.
const SILENCE_MIN: Duration = Duration::from_millis(1_100);
