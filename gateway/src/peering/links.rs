//! The links from this gateway to the others: whom it watches, by which path, and whether they are up.
//!
//! `machine` makes all these decisions, without I/O or a clock. Its plan lists the tasks that should run. `driver` is
//! its shell: it starts and stops those tasks, feeds their events back, and is the only writer of the
//! [`PeerTable`](isthmus_model::health::PeerTable).
//!
//! | task | work | events |
//! | --- | --- | --- |
//! | `stream` | reads one gateway's health stream | opened, a report, broken, failed |
//! | `probe` | pings one address of a gateway | answered, stalled, failed |
//! | `lookup` | resolves one host name | addresses, or an error |
//! | `attach` | keeps this gateway attached to one relay, and dials back | attached, or an error |
//!
//! Raft and the other users of a gateway's channel are unaware of paths: the driver reroutes the channel under them.
//!
//! A gateway is down only after this gateway's own watch has failed. A hub adds only that a gateway is up, and that it
//! relays to it.

mod attach;
mod driver;
mod inputs;
mod lookup;
mod machine;
mod members;
mod probe;
mod stream;
mod task;

pub(crate) use attach::{Attacher, DialBackReceiver};
pub(crate) use driver::{LinkDriver, LinkDriverParts};
pub(crate) use inputs::InputChannels;
