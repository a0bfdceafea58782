//! The plug-in state of a request, and the connection properties that plug-ins can read.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use isthmus_wire::plugin::Reply;
use parking_lot::Mutex;

use super::{Connection, ConnectionScope, DownstreamPeer, Error, InboundTarget};
use crate::metrics::Direction;
use crate::plugins::PluginProcess;
use crate::plugins::link::{PluginLink, Properties};

/// The plug-ins that have processed a request, and the plug-ins that have yet to run.
pub(crate) struct Extensions {
    pub(crate) passed: Vec<PluginStream>,
    pub(crate) remaining: VecDeque<Arc<PluginProcess>>,
    /// Whether a plug-in of the most recent phase changed the target, method or host.
    pub(crate) is_target_changed: bool,
}

/// One plug-in's stream context for a request. It ends once this handle and the request and response bodies are all
/// dropped.
pub(crate) struct PluginStream {
    pub(crate) visit: Arc<PluginStreamState>,
    pub(crate) response: crate::plugins::link::Inbox,
}

/// The state of one plug-in stream, shared by the request and its response.
pub(crate) struct PluginStreamState {
    pub(crate) link: Arc<PluginLink>,
    pub(crate) stream_id: u32,
    pub(crate) running: Arc<PluginProcess>,
    /// Whether the plug-in has seen the end of the response.
    pub(crate) is_response_complete: AtomicBool,
    /// A response or error that the plug-in produced after the request was forwarded.
    pub(crate) outcome: Mutex<Option<Result<Reply, Error>>>,
}

impl PluginStreamState {
    pub(crate) fn set_outcome(&self, outcome: Result<Reply, Error>) {
        *self.outcome.lock() = Some(outcome);
    }
}

impl Drop for PluginStreamState {
    fn drop(&mut self) {
        self.link.end(self.stream_id, self.is_response_complete.load(Ordering::Relaxed));
    }
}

/// Returns true if this sidecar's workload sends the connection's requests, and false if it receives them. Returns
/// `None` at a gateway, whose plug-ins apply to the routes of its Gateways and must not see calls forwarded for other
/// namespaces.
pub(crate) fn is_sent_by_workload(connection: &Connection) -> Option<bool> {
    match (&connection.peer, &connection.scope) {
        (DownstreamPeer::OwnWorkload, _) => Some(true),
        (_, ConnectionScope::Session(_, InboundTarget::Workload(_)) | ConnectionScope::Application(_)) => Some(false),
        _ => None,
    }
}

/// Whether a plug-in of the workload would see the connection's requests for `port`.
pub(crate) fn has_plugins_for(connection: &Connection, port: u16) -> bool {
    let running = is_sent_by_workload(connection).zip(connection.plane.plugins().current());
    running.is_some_and(|(is_sent, running)| running.iter().any(|running| running.plugin.sees(is_sent, port)))
}

impl Properties for Connection {
    /// Returns a property for a plug-in. Zero bytes separate the segments of `path`. Integers and booleans are encoded
    /// as in Envoy.
    fn property(&self, path: &[u8]) -> Option<Bytes> {
        let number = |number: i64| Some(Bytes::copy_from_slice(&number.to_le_bytes()));
        let text = |text: String| Some(Bytes::from(text));
        let own = || self.plane.identity().id().map(|id| id.to_string());
        let peer = || self.caller().map(ToString::to_string);
        match path {
            b"source\0address" => text(format!("{}:0", self.peer.remote_address()?)),
            b"destination\0port" => number(self.listener.port().into()),
            b"connection\0mtls" => Some(Bytes::copy_from_slice(&[u8::from(peer().is_some())])),
            b"connection\0uri_san_peer_certificate" => text(peer()?),
            b"connection\0uri_san_local_certificate" => text(own()?),
            b"listener_direction" => number(if self.listener.direction() == Direction::Inbound { 1 } else { 2 }),
            _ => None,
        }
    }
}
