//! The east-west port, which receives all traffic between clusters and routes it by SNI.
//!
//! The gateway reads the ClientHello. A session for a service passes through to a workload's sidecar, so that mutual
//! TLS is end to end. TLS is terminated here only for the gateway itself and for instances without a sidecar. A
//! connection with an unknown name is closed.
//!
//! Several gateways may share a load balancer. A connection for another one of them is forwarded to it.
//!
//! If the load balancer sends a PROXY header, that is read first, and the connection is attributed to the client that
//! it names.
//!
//! A connection for a cluster that has attached itself to this gateway goes to the relay in [`crate::peering::paths`].

mod listener;
mod load;
mod sni;

pub(crate) use listener::{EastWestListener, EastWestTargets};
