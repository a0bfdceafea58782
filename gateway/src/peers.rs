//! Direct exchange between gateways: liveness, and the capacity of their clusters.
//!
//! None of this needs the registry's quorum. Each gateway watches every other one over a stream. A stream that breaks
//! or falls silent marks its gateway down, until the next update on it or on a new stream. Its last known services
//! are kept meanwhile.

mod link;
mod reach;
mod serve;
mod successor;
mod traffic;
mod watch;

use std::time::Duration;

pub use link::LinkService;
pub(crate) use link::test_link;
pub use reach::Watchers;
pub(crate) use serve::HealthService;
pub use successor::wait_for_successor;
pub use traffic::{Answers, OtherGateways, TrafficService};
pub use watch::PeerWatcher;

/// The heartbeat interval of a health stream.
const HEARTBEAT: Duration = Duration::from_millis(400);
/// The heartbeat interval on a [quiet](isthmus_federation::dial::Path::is_quiet) path. Changes are sent at once there too.
const QUIET_HEARTBEAT: Duration = Duration::from_secs(10);
/// The silence after which a gateway counts as down, besides the patience of its path: three heartbeats may be late. On
/// a fast link that is 1.4 s in all. Its stream stays open, and requests still go there if no other gateway is up.
const SILENCE_MIN: Duration = Duration::from_millis(1_100);
