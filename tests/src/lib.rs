//! The test kit: tools that tests of running processes need and no crate under test should contain.
//!
//! [`wan`] adds latency and faults between clusters, [`harness`] runs the real binaries on addresses of their own,
//! [`bench`] measures them, and [`hostile`] has the input that they must withstand. Only networks of namespaces need
//! privileges. The rest runs wherever the code builds (on Linux: the harness relies on the whole of
//! 127.0.0.0/8 being local). The kit deliberately depends on no crate under test, so that a client here cannot share a
//! bug with the server there.

pub mod bench;
pub mod harness;
pub mod history;
pub mod hostile;
pub mod plugins;
pub mod wan;
