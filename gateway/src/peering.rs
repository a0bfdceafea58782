//! Keeps in touch with the other gateways, outside Raft.
//!
//! Each module uses only those of earlier rows:
//!
//! | layer | contents |
//! | --- | --- |
//! | `timers` | the timers of all that follows |
//! | `paths` | how to reach a gateway: directly, through a proxy, by a dial-back or through a relay |
//! | `links` | whom this gateway watches, which of those paths it takes, and who is up |
//! | `exchange` | what it offers the others: health reports, call statistics, and copies for siblings |

pub mod exchange;
pub(crate) mod links;
pub mod paths;
pub(crate) mod timers;
