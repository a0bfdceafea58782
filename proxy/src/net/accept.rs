//! Accepting connections: binding, limits and graceful shutdown. Every listener does this before it reads a byte,
//! except DNS, which has no data plane.

mod redirected;

use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use isthmus_model::rules::traffic::Keepalive;
pub use redirected::RedirectedPort;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use socket2::{Domain, Protocol, Socket, Type};
use tokio::net::{TcpListener, UnixListener, UnixStream, unix};
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::TaskTracker;

use super::tcp::{TcpStream, simulated_network};
use crate::memory;
use crate::metrics::{Direction, FailureReason, Metrics};
use crate::net::limits::{ConnectionLimit, ConnectionPermit, ListenerLimits};
use crate::net::open_connections::{OpenConnection, OpenConnections};
use crate::net::send_queue::limit_unsent;
use crate::net::socket::enable_keepalive;
use crate::on_wake::OnWake;
use crate::workers;

/// Pause after an accept that failed for lack of resources (file descriptors, memory), so that the loop
/// does not spin until some are freed.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// How long a process that was just killed may hold its addresses: the kernel closes its sockets only after it has
/// freed its memory.
const PREDECESSOR_PATIENCE: Duration = Duration::from_secs(2);
/// Pause between two attempts to bind.
const REBIND_PAUSE: Duration = Duration::from_millis(20);

/// How long a new connection may take for its handshake and first bytes once the listener drains. The client may have
/// sent a request already.
const LAST_OPENING_WITHIN: Duration = Duration::from_secs(1);

/// Retries `bind` for 2 s while the address is in use, because a predecessor may still be exiting.
///
/// # Errors
/// The last error of `bind`.
pub async fn retry_while_in_use<T, E>(mut bind: impl AsyncFnMut() -> Result<T, E>) -> Result<T, E>
where
    E: std::error::Error + 'static,
{
    let deadline = Instant::now() + PREDECESSOR_PATIENCE;
    loop {
        match bind().await {
            Err(error) if is_in_use(&error) && Instant::now() < deadline => tokio::time::sleep(REBIND_PAUSE).await,
            result => return result,
        }
    }
}

/// Whether `AddrInUse` is the cause.
fn is_in_use(error: &(dyn std::error::Error + 'static)) -> bool {
    std::iter::successors(Some(error), |error| error.source())
        .filter_map(|error| error.downcast_ref::<io::Error>())
        .any(|error| error.kind() == io::ErrorKind::AddrInUse)
}

/// Raises the limit of open files to the hard limit: the usual 1,024 are fewer than the unauthenticated connections
/// that a listener keeps. Each connection takes one file, each passed-through connection three.
pub fn raise_file_limit() {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    if current == maximum {
        return;
    }
    if let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }) {
        tracing::warn!(%error, ?current, "the limit of open files could not be raised");
    }
}

/// A listener could not be opened.
#[derive(Debug, thiserror::Error)]
#[error("cannot listen on {address}: {source}; check that the address is this machine's and the port is free")]
pub struct BindError {
    /// The configured address.
    pub address: SocketAddr,
    /// The system's error.
    pub source: io::Error,
}

/// The kind of a bound address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AddressKind {
    /// On an interface of the machine.
    Machine,
    /// In a range that is routed to the machine, on no interface.
    RoutedRange,
}

/// A bound listener with its limits.
#[derive(Debug)]
pub struct LimitedListener {
    listener: GatedListener,
    direction: Direction,
    /// A limit shared with other listeners, if any.
    gate: Option<ConnectionLimit>,
}

/// An accepted connection.
#[derive(Debug)]
pub struct AcceptedConnection {
    /// The connection.
    pub stream: TcpStream,
    /// The peer's address.
    pub peer: SocketAddr,
    /// The lifetime of the listener's tasks.
    pub life: Lifetime,
    /// Counts the connection. Every task that takes over the connection must hold it.
    pub permit: ConnectionPermit,
}

/// The lifetime of a listener's tasks: `drain` asks them to finish; the end of their [`Tasks`] drops them.
#[derive(Clone, Debug)]
pub struct Lifetime {
    pub(crate) drain: CancellationToken,
    /// Ends the connections that are still pending, [`LAST_OPENING_WITHIN`] after `drain`.
    pub(crate) close_pending: CancellationToken,
    stop: CancellationToken,
    tasks: TaskTracker,
    /// The entry of the one connection that these tasks serve, if it is listed. Each task keeps it.
    listed: Option<Arc<OpenConnection>>,
}

/// Waits for the tasks of a [`Lifetime`]. Dropping it drops them, so that they also end when the wait is
/// cancelled.
#[derive(Debug)]
pub struct Tasks {
    life: Lifetime,
    _stop: DropGuard,
}

impl Lifetime {
    /// Returns the lifetime of one connection, which is in `list` while the result or a task of it exists.
    pub(crate) fn listed_in(self, list: &OpenConnections) -> Self {
        let listed = list.register(&self.drain);
        Self { drain: listed.drain().clone(), listed: Some(Arc::new(listed)), ..self }
    }

    /// Runs `task` until it ends or is stopped.
    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        // Boxed first: spawning moves a future a few times, and an async block has room for it twice. One type for all
        // also means that the code that runs tasks is compiled once.
        let task: Pin<Box<dyn Future<Output = ()> + Send>> = Box::pin(task);
        let stop = OnWake::new(self.stop.clone().cancelled_owned());
        let listed = self.listed.clone();
        workers::spawn(self.tasks.track_future(async move {
            tokio::select! {
                biased;
                () = task => {}
                () = stop => {}
            }
            drop(listed);
        }));
    }
}

impl Tasks {
    /// No tasks yet. `drain` asks them to finish.
    #[must_use]
    pub fn new(drain: CancellationToken) -> Self {
        let stop = CancellationToken::new();
        let tasks = TaskTracker::new();
        Self {
            _stop: stop.clone().drop_guard(),
            life: Lifetime { drain, close_pending: CancellationToken::new(), stop, tasks, listed: None },
        }
    }

    /// The handle that tasks get.
    #[must_use]
    pub fn life(&self) -> &Lifetime {
        &self.life
    }

    /// Waits until all tasks have ended. There is no timeout: the caller drops this future to stop waiting.
    pub async fn wait_for_tasks(self) {
        self.life.tasks.close();
        let opening_timeout = async {
            self.life.drain.cancelled().await;
            tokio::time::sleep(LAST_OPENING_WITHIN).await;
        };
        tokio::select! {
            () = self.life.tasks.wait() => return,
            () = opening_timeout => self.life.close_pending.cancel(),
        }
        self.life.tasks.wait().await;
    }
}

impl LimitedListener {
    /// Binds. Must be called within a Tokio runtime.
    ///
    /// # Errors
    /// [`BindError`].
    pub fn bind(address: SocketAddr, direction: Direction) -> Result<Self, BindError> {
        Self::bind_with_kind(address, AddressKind::Machine, direction)
    }

    /// As [`bind`](Self::bind), for an address that may be on no interface.
    ///
    /// # Errors
    /// [`BindError`].
    pub fn bind_with_kind(
        address: SocketAddr,
        address_kind: AddressKind,
        direction: Direction,
    ) -> Result<Self, BindError> {
        let listener = GatedListener::bind(address, address_kind).map_err(|source| BindError { address, source })?;
        Ok(Self { listener, direction, gate: None })
    }

    /// Listens only while `open` is true.
    #[must_use]
    pub fn only_while(self, open: watch::Receiver<bool>) -> Self {
        Self { listener: self.listener.only_while(open), ..self }
    }

    /// Counts this listener's connections against the given limit, which other listeners may share.
    #[must_use]
    pub fn with_connection_limit(self, gate: ConnectionLimit) -> Self {
        Self { gate: Some(gate), ..self }
    }

    /// The bound address.
    #[must_use]
    pub fn local_addr(&self) -> SocketAddr {
        self.listener.local_addr()
    }

    /// Accepts until `shutdown`, with one task per connection, then waits for the tasks. Dropping this drops them.
    pub async fn run<F>(
        mut self,
        metrics: &Metrics,
        shutdown: CancellationToken,
        handle: impl Fn(AcceptedConnection) -> F,
    ) where
        F: Future<Output = ()> + Send + 'static,
    {
        let tasks = Tasks::new(shutdown.clone());
        let gate = self.gate.take().unwrap_or_else(|| {
            ConnectionLimit::with_gauge(ListenerLimits::for_direction(self.direction), self.direction, metrics)
        });
        accept_each(&mut self.listener, &shutdown, |stream, peer| {
            match check_memory(self.direction).and_then(|()| gate.try_admit(peer.ip())) {
                Ok(permit) => {
                    let accepted = AcceptedConnection { stream, peer, life: tasks.life().clone(), permit };
                    tasks.life().spawn(handle(accepted));
                }
                Err(reason) => metrics.count_refusal(reason),
            }
            std::future::ready(())
        })
        .await;
        drop(self.listener);
        tasks.wait_for_tasks().await;
    }
}

/// Refuses clients while the container is full. Other proxies are still admitted, because they would take a refused
/// connection for a dead instance or cluster. Their requests are refused one by one.
fn check_memory(direction: Direction) -> Result<(), FailureReason> {
    match direction {
        Direction::Outbound | Direction::Ingress => memory::admit_connection().map_err(|_| FailureReason::Memory),
        Direction::Inbound | Direction::EastWest | Direction::Relay | Direction::Control => Ok(()),
    }
}

/// A listening TCP or Unix socket.
pub trait ListenSocket: Send {
    /// A connection.
    type Stream: Send;
    /// The peer's address.
    type Peer: Send;

    /// The next connection. Nothing is lost if the wait is cancelled.
    fn accept(&mut self) -> impl Future<Output = io::Result<(Self::Stream, Self::Peer)>> + Send;
}

impl ListenSocket for TcpListener {
    type Stream = TcpStream;
    type Peer = SocketAddr;

    async fn accept(&mut self) -> io::Result<(TcpStream, SocketAddr)> {
        Self::accept(self).await.map(|(socket, peer)| (socket.into(), peer))
    }
}

impl ListenSocket for UnixListener {
    type Stream = UnixStream;
    type Peer = unix::SocketAddr;

    async fn accept(&mut self) -> io::Result<(UnixStream, unix::SocketAddr)> {
        Self::accept(self).await
    }
}

/// Gives each connection to `admit` until `shutdown`, one at a time: further ones wait in the kernel's queue while
/// `admit` does.
pub async fn accept_each<L: ListenSocket, F: Future<Output = ()>>(
    listener: &mut L,
    shutdown: &CancellationToken,
    admit: impl Fn(L::Stream, L::Peer) -> F,
) {
    let mut is_failing = false;
    let accepting = async {
        loop {
            match listener.accept().await {
                Ok((stream, peer)) => {
                    is_failing = false;
                    admit(stream, peer).await;
                }
                Err(error) if lost_before_accept(&error) => {}
                Err(error) => {
                    // Logged once: the next attempts fail alike.
                    if !std::mem::replace(&mut is_failing, true) {
                        tracing::warn!(%error, "cannot accept connections; check the limit of open files");
                    }
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    };
    shutdown.run_until_cancelled(accepting).await;
}

/// Whether the client gave up while it was queued, which is not the listener's error.
fn lost_before_accept(error: &io::Error) -> bool {
    use io::ErrorKind::{ConnectionAborted, ConnectionRefused, ConnectionReset};
    matches!(error.kind(), ConnectionAborted | ConnectionRefused | ConnectionReset)
}

/// Connections that the kernel queues until we accept them. nginx queues 511 on Linux.
const BACKLOG: i32 = 1_024;
/// Pause before binding is retried. Another process may have taken the address while the listener was closed.
const REOPEN_PAUSE: Duration = Duration::from_secs(1);

/// Listens always, or only while `open` is true. While it is closed, the address is not bound and connections are
/// refused.
#[derive(Debug)]
pub(super) struct GatedListener {
    local: SocketAddr,
    owner: AddressKind,
    listener: Option<TcpListener>,
    /// If set, connections come from this queue instead of a socket. A [`RedirectedPort`] or a simulated network fills
    /// it.
    queue: Option<mpsc::Receiver<TcpStream>>,
    open: Option<watch::Receiver<bool>>,
}

impl GatedListener {
    pub(super) fn bind(address: SocketAddr, address_kind: AddressKind) -> io::Result<Self> {
        if let Some(network) = simulated_network() {
            return Ok(Self::with_queue(address, network.listen(address)));
        }
        let listener = listen(address, address_kind)?;
        Ok(Self {
            local: listener.local_addr()?,
            owner: address_kind,
            listener: Some(listener),
            queue: None,
            open: None,
        })
    }

    fn with_queue(local: SocketAddr, queue: mpsc::Receiver<TcpStream>) -> Self {
        Self { local, owner: AddressKind::RoutedRange, listener: None, queue: Some(queue), open: None }
    }

    pub(super) fn only_while(mut self, open: watch::Receiver<bool>) -> Self {
        if !*open.borrow() {
            self.listener = None;
        }
        Self { open: Some(open), ..self }
    }

    pub(super) fn local_addr(&self) -> SocketAddr {
        self.local
    }
}

impl ListenSocket for GatedListener {
    type Stream = TcpStream;
    type Peer = SocketAddr;

    async fn accept(&mut self) -> io::Result<(TcpStream, SocketAddr)> {
        if let Some(queue) = &mut self.queue {
            let Some(stream) = queue.recv().await else { return std::future::pending().await };
            let peer = stream.peer_addr().map_err(|_| io::ErrorKind::ConnectionAborted)?;
            return Ok((stream, peer));
        }
        loop {
            let open = self.open.as_mut().is_none_or(|open| *open.borrow_and_update());
            if !open {
                self.listener = None;
            } else if self.listener.is_none() {
                match listen(self.local, self.owner) {
                    Ok(listener) => self.listener = Some(listener),
                    Err(error) => tracing::warn!(%error, address = %self.local, "cannot reopen the listener; retrying"),
                }
            }
            let next = async {
                match &mut self.listener {
                    Some(listener) => Some(ListenSocket::accept(listener).await),
                    None if open => {
                        tokio::time::sleep(REOPEN_PAUSE).await;
                        None
                    }
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                accepted = next => if let Some(accepted) = accepted { return accepted },
                () = wait_for_change(&mut self.open) => {}
            }
        }
    }
}

/// Returns when the value in the `open` channel changes.
async fn wait_for_change(open: &mut Option<watch::Receiver<bool>>) {
    let has_changed = match open {
        Some(open) => open.changed().await.is_ok(),
        None => false,
    };
    if !has_changed {
        std::future::pending::<()>().await;
    }
}

fn listen(address: SocketAddr, address_kind: AddressKind) -> io::Result<TcpListener> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
    // A restart must not wait for the connections of the last process to time out.
    socket.set_reuse_address(true)?;
    // Linux lets an IPv4 socket bind any address of a local route, but an IPv6 socket only an interface's. IPv4 does
    // not need the option; without it, a range that is not routed here is an error.
    if address_kind == AddressKind::RoutedRange && address.is_ipv6() {
        socket.set_freebind_v6(true)?;
    }
    // Requests and responses are written whole: Nagle's algorithm only adds delay. Connections inherit this option.
    socket.set_tcp_nodelay(true)?;
    enable_keepalive(&socket, Keepalive::DEFAULT);
    limit_unsent(&socket);
    socket.set_nonblocking(true)?;
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    TcpListener::from_std(socket.into())
}

#[cfg(test)]
mod tests;
