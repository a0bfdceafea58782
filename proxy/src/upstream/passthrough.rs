//! Redirected connections that no rule applies to: they go to their original destination.
//!
//! A redirection that also catches the proxy's own connections leads each back to the proxy, which opens the next one,
//! until no descriptor is left. Flows are therefore recorded by source and destination, which two sockets cannot share:
//! a client with the flow of one of our own sockets is that socket, and the loop is cut. Scheduling decides which of
//! the two is recorded first, so each checks for the other.

use std::collections::HashSet;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use isthmus_model::rules::traffic::TcpSettings;
use parking_lot::Mutex;

use crate::net::copy::{CloseConditions, copy};
use crate::net::socket::{ByteStream, connect_with_keepalive, reset_on_close};
use crate::observe::Observer;
use crate::observe::flow::ConnectionEnds;
use crate::observe::pairs::{CallProtocol, CalledDestination, PairEnd};

/// The connect timeout for a destination without alternatives. The client has its own timeout; this only keeps abandoned
/// connections from piling up. Istio waits 10 s (`connectTimeout`).
pub(crate) const REDIRECTED_WITHIN: Duration = Duration::from_secs(30);

/// The passthrough connections of one listener; the listener's connection limit bounds them.
#[derive(Clone, Debug, Default)]
pub(crate) struct Passthrough(Arc<Mutex<Ends>>);

#[derive(Debug, Default)]
struct Ends {
    clients: HashSet<FlowTuple>,
    own: HashSet<FlowTuple>,
    /// Whether a loop was logged. Later ones come from the same redirection rule.
    is_loop_logged: bool,
}

/// A connection's source and original destination.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct FlowTuple {
    source: SocketAddr,
    original: SocketAddr,
}

/// The owner of a flow's socket.
#[derive(Clone, Copy, Debug)]
enum SocketOwner {
    Client,
    Own,
}

/// A guard that keeps a flow recorded until it is dropped.
pub(crate) struct Noted<'a> {
    passthrough: &'a Passthrough,
    side: SocketOwner,
    flow: FlowTuple,
}

impl Passthrough {
    /// Connects to the original destination of `flow`, which has the addresses of `client`, and copies until both sides
    /// have ended or `abort` completes. The connection is counted under `called`.
    pub(crate) async fn forward(
        &self,
        observer: &Observer,
        flow: FlowTuple,
        called: CalledDestination,
        mut client: impl ByteStream,
        abort: Option<BoxFuture<'static, ()>>,
    ) {
        let FlowTuple { source: peer, original } = flow;
        let pair = observer.outbound_pair(CallProtocol::Tcp, called, PairEnd::default());
        let telemetry = observer.telemetry().clone();
        let source = Some(peer.ip());
        let ends = ConnectionEnds { pair, telemetry, client: source, upstream: Some(original), port: original.port() };
        if let Err(error) = self.copy(flow, &mut client, ends, abort).await {
            tracing::debug!(%error, %original, %peer, "redirected connection ended");
        }
    }

    async fn copy(
        &self,
        flow: FlowTuple,
        client: &mut dyn ByteStream,
        ends: ConnectionEnds,
        abort: Option<BoxFuture<'static, ()>>,
    ) -> io::Result<()> {
        let tcp = TcpSettings::default();
        let _client = self.register_client(flow)?;
        let connected = connect_with_keepalive(flow.original, tcp.keepalive, REDIRECTED_WITHIN).await;
        let mut upstream = connected.inspect_err(|_| reset_on_close(client.socket()))?;
        let _own = self.register_own(FlowTuple::new(upstream.local_addr()?, flow.original))?;
        let counted = ends.begin();
        let until = CloseConditions { idle: tcp.idle_timeout, abort };
        copy(client, &mut upstream, until, Some(counted.bytes())).await
    }

    /// Records the flow of a client's connection. Fails in a redirection loop.
    pub(crate) fn register_client(&self, flow: FlowTuple) -> io::Result<Noted<'_>> {
        self.register_flow(SocketOwner::Client, flow)
    }

    /// Records the flow of a connection that this proxy has opened. Fails in a redirection loop.
    pub(crate) fn register_own(&self, flow: FlowTuple) -> io::Result<Noted<'_>> {
        self.register_flow(SocketOwner::Own, flow)
    }

    /// Records a flow of one side.
    ///
    /// # Errors
    /// When the other side has the same flow, which means a redirection loop.
    fn register_flow(&self, side: SocketOwner, flow: FlowTuple) -> io::Result<Noted<'_>> {
        let mut ends = self.0.lock();
        let other = match side {
            SocketOwner::Client => &ends.own,
            SocketOwner::Own => &ends.clients,
        };
        if !other.contains(&flow) {
            ends.flows_of(side).insert(flow);
            return Ok(Noted { passthrough: self, side, flow });
        }
        if !std::mem::replace(&mut ends.is_loop_logged, true) {
            tracing::warn!(
                "the proxy's own connections are redirected to itself and are cut; \
                 exempt its user from the redirection (isthmus-proxy redirect --uid)"
            );
        }
        Err(io::Error::other("the sidecar's own connection was redirected back to it"))
    }
}

impl FlowTuple {
    /// Creates a flow with canonical addresses, because a dual-stack listener sees IPv4 addresses as IPv4-mapped.
    pub(crate) fn new(source: SocketAddr, original: SocketAddr) -> Self {
        let canonical = |address: SocketAddr| SocketAddr::new(address.ip().to_canonical(), address.port());
        Self { source: canonical(source), original: canonical(original) }
    }
}

impl Ends {
    fn flows_of(&mut self, side: SocketOwner) -> &mut HashSet<FlowTuple> {
        match side {
            SocketOwner::Client => &mut self.clients,
            SocketOwner::Own => &mut self.own,
        }
    }
}

impl Drop for Noted<'_> {
    fn drop(&mut self) {
        self.passthrough.0.lock().flows_of(self.side).remove(&self.flow);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn flow(source: &str, original: &str) -> FlowTuple {
        FlowTuple::new(source.parse().expect("an address"), original.parse().expect("an address"))
    }

    #[test]
    fn forwarding_loop_is_detected_whichever_end_registers_first() {
        let passthrough = Passthrough::default();
        let there = flow("10.0.0.1:40000", "10.9.9.9:80");
        for (first, second) in [(SocketOwner::Client, SocketOwner::Own), (SocketOwner::Own, SocketOwner::Client)] {
            let noted = passthrough.register_flow(first, there).expect("the first");
            assert!(passthrough.register_flow(second, there).is_err());
            assert!(
                passthrough.register_flow(second, flow("[::ffff:10.0.0.1]:40000", "[::ffff:10.9.9.9]:80")).is_err()
            );
            drop(noted);
            drop(passthrough.register_flow(second, there).expect("the port is another's now"));
        }
    }

    /// Linux gives sockets to different destinations the same ephemeral port.
    #[test]
    fn a_source_port_may_be_shared_by_different_destinations() {
        let passthrough = Passthrough::default();
        let _own = passthrough.register_flow(SocketOwner::Own, flow("10.0.0.1:40000", "10.9.9.9:80")).expect("ours");
        assert!(passthrough.register_flow(SocketOwner::Client, flow("10.0.0.1:40000", "10.8.8.8:80")).is_ok());
    }
}
