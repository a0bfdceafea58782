//! Clients of every kind. Each waits for a response, pauses, and sends its next request.

mod bytes;
mod requests;

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::federation::port;
use crate::stage::{FAR, HTTP, NEAR, Stage};
use crate::workload::TCP;

/// A request that takes longer has failed, whatever its result.
const DONE_WITHIN: Duration = Duration::from_secs(30);

/// The operation that a client repeats.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Kind {
    /// GETs on one HTTP/1.1 connection.
    Kept,
    /// A GET on a new connection.
    Fresh,
    /// GETs as streams of an HTTP/2 connection.
    Streams,
    /// POSTs of 16 KiB on the same HTTP/2 connections.
    StreamUpload,
    /// A POST of 1 MiB.
    Upload,
    /// A GET of 4 MiB.
    Download,
    /// A GET of 4 MiB, read slowly through a small buffer.
    SlowReader,
    /// A client that disconnects in the middle of a download or an upload.
    Aborted,
    /// GETs through the gateway's forward proxy.
    Egress,
    /// GETs at the service's virtual address.
    VirtualHttp,
    /// A line-based conversation in a CONNECT tunnel.
    Tunnel,
    /// A line-based conversation at the virtual address.
    VirtualTcp,
    /// A line-based conversation in a WebSocket.
    WebSocket,
}

impl Kind {
    /// Every kind, with its number of clients and their pause in milliseconds.
    const ALL: [(Self, usize, u64); 13] = [
        (Self::Kept, 4, 20),
        (Self::Fresh, 2, 20),
        (Self::Streams, 16, 80),
        (Self::StreamUpload, 8, 200),
        (Self::Upload, 1, 200),
        (Self::Download, 1, 300),
        (Self::SlowReader, 2, 100),
        (Self::Aborted, 2, 100),
        (Self::Egress, 1, 20),
        (Self::VirtualHttp, 1, 20),
        (Self::Tunnel, 3, 50),
        (Self::VirtualTcp, 2, 50),
        (Self::WebSocket, 2, 50),
    ];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Kept => "HTTP/1.1, kept connections",
            Self::Fresh => "HTTP/1.1, new connections",
            Self::Streams => "HTTP/2, streams",
            Self::StreamUpload => "HTTP/2, POST of 16 KiB",
            Self::Upload => "POST of 1 MiB",
            Self::Download => "GET of 4 MiB",
            Self::SlowReader => "GET of 4 MiB, read slowly",
            Self::Aborted => "clients that leave",
            Self::Egress => "HTTP by the egress",
            Self::VirtualHttp => "HTTP at the virtual address",
            Self::Tunnel => "TCP by CONNECT, 20 lines",
            Self::VirtualTcp => "TCP at the virtual address, 20 lines",
            Self::WebSocket => "WebSocket, 20 lines",
        }
    }

    /// Whether a request may be retried, and must therefore be answered even when a process is killed.
    pub(crate) fn is_idempotent(self) -> bool {
        !matches!(self, Self::StreamUpload | Self::Upload | Self::Tunnel | Self::VirtualTcp | Self::WebSocket)
    }
}

/// The addresses to which clients send requests.
#[derive(Clone)]
pub(crate) struct Places {
    outbound: SocketAddr,
    egress: SocketAddr,
    /// The services, with their virtual addresses at the client's gateway.
    services: [(&'static str, std::net::IpAddr); 2],
}

impl Places {
    pub(crate) async fn of(stage: &Stage) -> Self {
        let gateway = &stage.clusters[0];
        let services = [(FAR, gateway.vip(FAR).await), (NEAR, gateway.vip(NEAR).await)];
        Self { outbound: stage.client.outbound(), egress: gateway.at(port::EGRESS), services }
    }
}

/// The reason why a request or conversation failed.
#[derive(Debug)]
pub(crate) enum Failure {
    /// There was no response, or a wrong one.
    Unanswered(String),
    /// A response or a conversation broke off.
    CutShort(String),
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unanswered(why) => write!(f, "unanswered: {why}"),
            Self::CutShort(why) => write!(f, "cut short: {why}"),
        }
    }
}

/// The outcome of a request or conversation.
#[derive(Debug)]
pub(crate) struct Done {
    pub(crate) began: Instant,
    pub(crate) took: Duration,
    pub(crate) failed: Option<Failure>,
}

type Records = Arc<Mutex<BTreeMap<Kind, Vec<Done>>>>;

/// The running clients.
pub(crate) struct Load {
    clients: JoinSet<()>,
    records: Records,
    stop: CancellationToken,
}

impl Load {
    pub(crate) fn start(places: Places) -> Self {
        let records = Records::default();
        let stop = CancellationToken::new();
        let connections = [(); 2].map(|()| requests::SharedConnection::default());
        let mut clients = JoinSet::new();
        for (kind, count, pause) in Kind::ALL {
            for number in 0..count {
                let client = Client {
                    kind,
                    places: places.clone(),
                    turn: number,
                    kept: None,
                    shared: connections[number % connections.len()].clone(),
                };
                clients.spawn(client.run(Duration::from_millis(pause), records.clone(), stop.clone()));
            }
        }
        Self { clients, records, stop }
    }

    /// Waits for requests in flight, closes all connections, and returns all outcomes.
    pub(crate) async fn stop(self) -> BTreeMap<Kind, Vec<Done>> {
        self.stop.cancel();
        self.clients.join_all().await;
        std::mem::take(&mut self.records.lock())
    }
}

struct Client {
    kind: Kind,
    places: Places,
    turn: usize,
    kept: Option<requests::Kept>,
    shared: requests::SharedConnection,
}

impl Client {
    async fn run(mut self, pause: Duration, records: Records, stop: CancellationToken) {
        while !stop.is_cancelled() {
            let began = Instant::now();
            let done = timeout(DONE_WITHIN, Box::pin(self.once())).await;
            let failed = done.unwrap_or_else(|_| Err(Failure::Unanswered(format!("not done within {DONE_WITHIN:?}"))));
            let done = Done { began, took: began.elapsed(), failed: failed.err() };
            records.lock().entry(self.kind).or_default().push(done);
            self.turn += 1;
            sleep(pause).await;
        }
    }

    async fn once(&mut self) -> Result<(), Failure> {
        let Places { outbound, egress, services } = self.places;
        // Two of three requests go to the remote service.
        let (service, vip) = services[usize::from(self.turn % 3 == 2)];
        match self.kind {
            Kind::Kept => requests::kept(&mut self.kept, outbound, service).await,
            Kind::Egress => requests::kept(&mut self.kept, egress, service).await,
            // One connection leads to one service.
            Kind::VirtualHttp => requests::kept(&mut self.kept, (services[0].1, HTTP).into(), services[0].0).await,
            Kind::Fresh => requests::fresh(outbound, service).await,
            Kind::Streams => requests::stream(&self.shared, outbound, service, None).await,
            Kind::StreamUpload => requests::stream(&self.shared, outbound, service, Some(16 << 10)).await,
            Kind::Upload => requests::upload(outbound, service, 1 << 20).await,
            Kind::Download => bytes::download(outbound, service, 4 << 20, Duration::ZERO).await,
            Kind::SlowReader => bytes::download(outbound, service, 4 << 20, Duration::from_millis(50)).await,
            Kind::Aborted => bytes::abort(outbound, service, self.turn.is_multiple_of(2)).await,
            Kind::Tunnel => bytes::tunnel(outbound, service).await,
            Kind::VirtualTcp => bytes::direct((vip, TCP).into()).await,
            Kind::WebSocket => bytes::websocket(outbound, service).await,
        }
    }
}
