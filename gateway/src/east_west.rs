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
//! A gateway that cannot be dialed attaches itself to others (`attach`), and opens its connections from the inside. Those
//! others pass a connection on to it if the server name is of its cluster (`relay`).

mod attach;
mod connect;
mod http_proxy;
mod listener;
mod load;
mod relay;
mod sni;

pub(crate) use attach::{Attacher, DialedBack};
pub(crate) use connect::{Connector, resolve};
pub(crate) use listener::{EastWestListener, Targets};
pub(crate) use relay::{Relay, RelayService};
