//! A door in front of a cluster's API server, which can answer as an overloaded server does.

use std::net::SocketAddr;
use std::process::Stdio;

use serde_json::json;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};
use tokio::process::Child;
use tokio::sync::watch;

use super::Kubernetes;

const BUSY: &str = "HTTP/1.1 429 Too Many Requests\r\nRetry-After: 1\r\nConnection: close\r\n\r\nToo many requests";

pub(super) struct Door {
    address: SocketAddr,
    is_busy: watch::Sender<bool>,
    /// `kubectl proxy`, which adds TLS and the login.
    _proxy: Child,
}

impl Door {
    pub(super) async fn to(cluster: &Kubernetes) -> Self {
        let mut proxy = cluster.command("kubectl", ["proxy", "--port=0"]);
        let mut proxy = proxy.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().expect("kubectl runs");
        let mut line = String::new();
        BufReader::new(proxy.stdout.as_mut().expect("piped")).read_line(&mut line).await.expect("a line");
        let server: SocketAddr = line.split_whitespace().last().and_then(|word| word.parse().ok()).expect("an address");
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("bound");
        let (is_busy, seen) = watch::channel(false);
        let address = listener.local_addr().expect("bound");
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                tokio::spawn(pass(client, server, seen.clone()));
            }
        });
        Self { address, is_busy, _proxy: proxy }
    }

    /// While it is busy, open connections end, and requests get 429.
    pub(super) fn set_busy(&self, is_busy: bool) {
        self.is_busy.send_replace(is_busy);
    }

    pub(super) fn kubeconfig(&self) -> String {
        let cluster = json!({ "name": "door", "cluster": { "server": format!("http://{}", self.address) } });
        let context = json!({ "name": "door", "context": { "cluster": "door" } });
        json!({ "clusters": [cluster], "contexts": [context], "current-context": "door" }).to_string()
    }
}

async fn pass(mut client: TcpStream, server: SocketAddr, mut is_busy: watch::Receiver<bool>) -> std::io::Result<()> {
    if *is_busy.borrow() {
        let _head = client.read(&mut [0; 4096]).await?;
        return client.write_all(BUSY.as_bytes()).await;
    }
    let mut server = TcpStream::connect(server).await?;
    tokio::select! {
        copied = copy_bidirectional(&mut client, &mut server) => copied.map(drop),
        _ = is_busy.wait_for(|is_busy| *is_busy) => Ok(()),
    }
}
