//! A single listener for many virtual addresses. nftables redirects their connections to its port.
//!
//! Linux refuses to bind `0.0.0.0:22` while any other address has a listener on port 22. With a socket for each virtual
//! address, another cluster's export could therefore keep a server on this machine from starting.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use ipnet::IpNet;
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::{AddressKind, BACKLOG, BindError, GatedListener, LimitedListener, ListenSocket, accept_each, listen};
use crate::metrics::Direction;
use crate::net::redirect_check;
use crate::net::socket::{original_destination, reset_on_close};
use crate::net::tcp::TcpStream;

/// The timeout of the connection that tests the nftables rules. With the rules installed, it never leaves the machine.
const TEST_CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// The listening port that nftables redirects to, with a queue of connections for each address that it serves.
pub struct RedirectedPort {
    range: IpNet,
    queues: Mutex<HashMap<SocketAddr, mpsc::Sender<TcpStream>>>,
}

impl RedirectedPort {
    /// Accepts the connections to `range` at `port`, until `shutdown`.
    ///
    /// # Errors
    /// [`BindError`].
    pub fn start(range: IpNet, port: u16, shutdown: CancellationToken) -> Result<Arc<Self>, BindError> {
        // Bind the wildcard address: the nftables rules rewrite only the port, so connections arrive at any address of
        // the range.
        let any: IpAddr =
            if range.addr().is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
        let address = SocketAddr::new(any, port);
        let mut listener = listen(address, AddressKind::Machine).map_err(|source| BindError { address, source })?;
        let port = Arc::new(Self { range, queues: Mutex::default() });
        let shared = port.clone();
        tokio::spawn(async move { accept_each(&mut listener, &shutdown, |stream, _| shared.dispatch(stream)).await });
        Ok(port)
    }

    /// Passes a connection to the listener of its destination, or resets it.
    async fn dispatch(&self, stream: TcpStream) {
        // Fall back to the local address: a service may use this same port number, which needs no translation.
        let destination = original_destination(&stream).or_else(|| stream.local_addr().ok());
        let queue = destination.and_then(|to| self.queues.lock().get(&SocketAddr::new(to.ip(), to.port())).cloned());
        let unserved = match queue {
            Some(queue) => queue.send(stream).await.err().map(|closed| closed.0),
            None => Some(stream),
        };
        reset_on_close(unserved.as_ref());
    }

    /// Returns the listener for `address`, which replaces an earlier one.
    #[must_use]
    pub fn open(&self, address: SocketAddr) -> LimitedListener {
        let (sender, queue) = mpsc::channel(BACKLOG as usize);
        self.queues.lock().insert(address, sender);
        LimitedListener {
            listener: GatedListener::with_queue(address, queue),
            direction: Direction::Outbound,
            gate: None,
        }
    }

    /// Stops serving `address`.
    pub fn close(&self, address: SocketAddr) {
        self.queues.lock().remove(&address);
    }

    /// Whether the nftables rules are installed. Tests this by connecting to the range's first address, which no
    /// service has.
    pub async fn has_rules(&self) -> bool {
        let address = SocketAddr::new(self.range.network(), redirect_check::PORT);
        let mut own = self.open(address).listener;
        let returned = async {
            let _sent = redirect_check::connect_one_hop(address).await?;
            own.accept().await
        };
        let returned = timeout(TEST_CONNECT_TIMEOUT, returned).await;
        self.close(address);
        matches!(returned, Ok(Ok(_)))
    }
}
