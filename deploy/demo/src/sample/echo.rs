//! A TCP echo server. It speaks first, so it would hang behind a proxy that waits for the client's first bytes.

use std::sync::Arc;
use std::time::Duration;

use isthmus_proxy::net::accept::accept_each;
use isthmus_proxy::net::tcp::TcpStream;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// The most concurrent connections; more wait in the backlog.
const CONNECTIONS_MAX: usize = 256;
/// How long a client may be silent.
const IDLE_TIMEOUT: Duration = Duration::from_secs(300);

pub(super) async fn serve(mut listener: TcpListener, greeting: String, shutdown: CancellationToken) {
    let slots = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    let connections = TaskTracker::new();
    accept_each(&mut listener, &shutdown, async |stream, _| {
        let slot = slots.clone().acquire_owned().await;
        let greeting = greeting.clone();
        let shutdown = shutdown.clone();
        connections.spawn(async move {
            tokio::select! {
                () = shutdown.cancelled() => {}
                echoed = converse(stream, &greeting) => if let Err(error) = echoed {
                    tracing::debug!(%error, "a connection broke");
                }
            }
            drop(slot);
        });
    })
    .await;
    connections.close();
    connections.wait().await;
}

async fn converse(mut stream: TcpStream, greeting: &str) -> std::io::Result<()> {
    stream.write_all(greeting.as_bytes()).await?;
    let mut buffer = vec![0; 4096];
    loop {
        let read = tokio::time::timeout(IDLE_TIMEOUT, stream.read(&mut buffer)).await??;
        if read == 0 {
            return Ok(());
        }
        stream.write_all(&buffer[..read]).await?;
    }
}
