//! Connections below HTTP: accepting, limits, the first bytes, TLS handshakes, and copying bytes.

pub mod accept;
pub(crate) mod bulk_reader;
pub mod client_hello;
pub mod copy;
pub(crate) mod flow_control;
pub(crate) mod grpc;
pub mod handshake;
pub mod limits;
pub(crate) mod movable;
pub mod open_connections;
pub(crate) mod original_source;
pub mod ports;
pub mod preface;
pub mod proxy_protocol;
pub mod redirect_check;
pub mod send_queue;
pub mod socket;
pub mod splice;
pub mod system_roots;
pub mod tcp;
pub mod unix;
