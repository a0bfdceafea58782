//! Shows operators what the gateway knows: its status and problems, events, metrics, explanations and the dashboard.
//!
//! Each module uses only those of earlier rows:
//!
//! | layer | contents |
//! | --- | --- |
//! | `audit`, `warnings` | the audit trail in the log; the log's last warnings |
//! | `state` | the status and the problems |
//! | `dashboard`, `events`, `explain`, `own_telemetry`, `telemetry` | readers of that state |

pub(crate) mod audit;
pub(crate) mod dashboard;
pub(crate) mod events;
pub(crate) mod explain;
pub(crate) mod own_telemetry;
pub mod state;
pub mod telemetry;
pub mod warnings;
