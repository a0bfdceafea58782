//! Direct exchange between gateways: liveness, and the capacity of their clusters.
//!
//! None of this needs the registry's quorum. Each gateway watches every other one over a stream. A stream that breaks
//! or falls silent marks its gateway down at once, and reconnection attempts detect its return. Its last known services
//! are kept meanwhile.

mod reach;
mod serve;
mod successor;
mod traffic;
mod watch;

use std::time::Duration;

pub use reach::Watchers;
pub use serve::HealthService;
pub use successor::wait_for_successor;
pub use traffic::{Answers, OtherGateways, TrafficService};
pub use watch::PeerWatcher;

/// The heartbeat interval of a health stream.
const HEARTBEAT: Duration = Duration::from_millis(400);
/// The silence after which a gateway counts as down: three heartbeats and a margin. It is longer than a brief network
/// disturbance, and shorter than a data plane's timeout for a TLS handshake with that gateway (1.5 s).
const SILENCE_MAX: Duration = Duration::from_millis(1_400);
