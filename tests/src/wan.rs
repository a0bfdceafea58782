//! A wide area network on one machine: a TCP relay per directed pair of clusters, with latency and faults.
//!
//! A [`Link`] works on byte streams, not on packets, which needs no privileges and makes runs repeatable. This has two
//! limits. The TCP handshake completes at once for the client, and its round trip delays the first bytes instead.
//! Nothing is lost or reordered *within* a connection. Jitter is derived from a seed.
//!
//! | fault | bytes in flight | established connections | new connections | after `heal` |
//! | --- | --- | --- | --- | --- |
//! | `cut` | lost | reset | refused | new connections succeed |
//! | `stall` | held | open, silent, with backpressure | accepted, silent | connections resume without loss |
//! | `blackhole` | discarded | open, silent, without backpressure | accepted, silent | connections are reset, having lost bytes |
//!
//! A [`Line`] of a [`RoutedWan`] works on packets, and needs root.

mod lane;
mod line;
mod link;
mod mesh;
mod pair;
mod pipe;
mod routed;
mod timer;
mod traffic;
mod r#virtual;

pub use lane::{Direction, Fault, Shape};
pub use line::{Conditions, Line};
pub use link::Link;
pub use mesh::{Site, Wan};
pub use pair::{Pair, Way};
pub use routed::RoutedWan;
pub use traffic::{Application, Route, Transfer};
pub use r#virtual::{Accepted, MachineId, VirtualWan};

#[cfg(test)]
mod tests;
