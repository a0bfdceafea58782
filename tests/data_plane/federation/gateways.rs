//! Gateways that pass every session to one workload, and what may happen to them.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use isthmus_model::name::Label;
use isthmus_model::service::selection::{Selection, SidecarId};
use isthmus_proxy::net::preface::Preface;
use isthmus_proxy::net::splice::relay;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

use super::{ANY_PORT, metrics};

/// The maximum number of chunks in flight.
const IN_FLIGHT: usize = 1024;

/// A gateway that freezes while its switch is on, and then resumes.
pub(crate) async fn gateway(workload: SocketAddr) -> (SocketAddr, watch::Sender<bool>) {
    distant_gateway(workload, Duration::ZERO).await
}

/// Like `gateway`, with `delay` in each direction.
pub(crate) async fn distant_gateway(workload: SocketAddr, delay: Duration) -> (SocketAddr, watch::Sender<bool>) {
    let listener = TcpListener::bind(ANY_PORT).await.expect("bound");
    let address = listener.local_addr().expect("bound");
    let (freeze, frozen) = watch::channel(false);
    let line = Line { delay, frozen };
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            tokio::spawn(line.clone().pass(client, workload));
        }
    });
    (address, freeze)
}

/// A gateway whose every socket closes at once when the returned token is cancelled, like a killed process.
pub(crate) async fn mortal_gateway(workload: SocketAddr) -> (SocketAddr, CancellationToken) {
    let listener = TcpListener::bind(ANY_PORT).await.expect("bound");
    let address = listener.local_addr().expect("bound");
    let killed = CancellationToken::new();
    let line = Line { delay: Duration::ZERO, frozen: watch::channel(false).1 };
    let token = killed.clone();
    tokio::spawn(async move {
        let mut sessions = JoinSet::new();
        loop {
            tokio::select! {
                accepted = listener.accept() => {
                    let (client, _) = accepted.expect("accepted");
                    sessions.spawn(line.clone().pass(client, workload));
                }
                () = token.cancelled() => break,
            }
        }
        drop((listener, sessions));
    });
    (address, killed)
}

/// A gateway that splices, as the real one does.
pub(crate) async fn splicing_gateway(workload: SocketAddr) -> SocketAddr {
    naming_gateway(vec![workload]).await
}

/// Passes each session to the workload that its server name means, or to the first one.
pub(crate) async fn naming_gateway(workloads: Vec<SocketAddr>) -> SocketAddr {
    let listener = TcpListener::bind(ANY_PORT).await.expect("bound");
    let address = listener.local_addr().expect("bound");
    let workloads: Arc<[SocketAddr]> = workloads.into();
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            let workloads = workloads.clone();
            tokio::spawn(async move {
                let Ok(hello) = Preface::new(&mut client, Duration::from_secs(5)).client_hello().await else { return };
                let label = hello.sni.split('.').next().and_then(|label| label.parse::<Label>().ok());
                let is_meant = |address: &&SocketAddr| {
                    let selection = label.clone().map(Selection::from);
                    matches!(selection, Some(Selection::Sidecar { id, .. }) if id == SidecarId::of(**address))
                };
                let workload = workloads.iter().find(is_meant).unwrap_or(&workloads[0]);
                let Ok(upstream) = TcpStream::connect(workload).await else { return };
                // As in a real gateway. Delayed ACKs would add latencies that depend on the machine's load.
                for stream in [&client, &upstream] {
                    stream.set_nodelay(true).expect("set");
                }
                let _ = relay(client.into(), hello.bytes, upstream.into(), &metrics()).await;
            });
        }
    });
    address
}

/// The line between a client and a workload.
#[derive(Clone)]
struct Line {
    delay: Duration,
    frozen: watch::Receiver<bool>,
}

impl Line {
    /// Passes a session until either side breaks off or both have ended.
    async fn pass(self, mut client: TcpStream, workload: SocketAddr) -> io::Result<()> {
        let hello = Preface::new(&mut client, Duration::from_secs(5)).client_hello().await.map_err(io::Error::other)?;
        let mut upstream = TcpStream::connect(workload).await?;
        upstream.write_all(&hello.bytes).await?;
        let (from_client, to_client) = client.into_split();
        let (from_upstream, to_upstream) = upstream.into_split();
        let there = self.clone().carry(from_client, to_upstream);
        tokio::try_join!(there, self.carry(from_upstream, to_client)).map(drop)
    }

    async fn carry(self, mut from: impl AsyncRead + Unpin, mut to: impl AsyncWrite + Unpin) -> io::Result<()> {
        let Self { delay, mut frozen } = self;
        let (departed, mut arriving) = mpsc::channel::<(Instant, Vec<u8>)>(IN_FLIGHT);
        let reading = async move {
            let mut buffer = vec![0; 64 << 10];
            loop {
                let count = from.read(&mut buffer).await?;
                let piece = (Instant::now() + delay, buffer[..count].to_vec());
                if count == 0 || departed.send(piece).await.is_err() {
                    return io::Result::Ok(());
                }
            }
        };
        let writing = async move {
            while let Some((at, piece)) = arriving.recv().await {
                sleep_until(at).await;
                // Fails once nobody can switch it any more.
                let _ = frozen.wait_for(|frozen| !frozen).await;
                to.write_all(&piece).await?;
            }
            to.shutdown().await
        };
        tokio::try_join!(reading, writing).map(drop)
    }
}
