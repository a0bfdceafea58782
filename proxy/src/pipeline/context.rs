//! The types that all pipeline stages share: the [`Connection`], the [`Exchange`] of one request, its
//! [`RequestRecord`], and the [`Error`] that ends it. This module depends on no stage.

mod connection;
mod destination;
mod error;
mod exchange;
mod extensions;
mod ingress_port;
mod listener;
mod peer;
mod record;
mod workload;

pub(crate) use connection::{Connection, ConnectionScope, original_client_ip};
pub(crate) use destination::{LastDestination, ServiceDestination};
pub(crate) use error::{Error, FAULT_INJECTED, NO_CAPACITY};
pub(crate) use exchange::{
    DRY_RUN_HOST, EXTERNAL_CHECK_STATUS, Exchange, IsDryRun, dry_run_authority, is_dry_run, is_grpc,
};
pub(crate) use extensions::{Extensions, PluginStream, PluginStreamState, has_plugins_for, is_sent_by_workload};
pub(crate) use ingress_port::IngressHandshake;
pub use ingress_port::{ChainCertificates, GatewayPorts, IngressSecurity};
pub(crate) use listener::{Listener, UNREAD_PEER_MAX};
pub use listener::{ListenerRole, OutboundPolicy};
pub use peer::ClientSources;
pub(crate) use peer::{DownstreamPeer, PeerSession};
pub(crate) use record::{RequestPeer, RequestRecord};
pub(crate) use workload::ApplicationPort;
pub use workload::{Inbound, InboundTarget, Workload};
