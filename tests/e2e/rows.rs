//! Hostile and malformed input on the listeners that only the real processes have: the ports and sockets for operators
//! and scrapers, and the gRPC services. `tests/data_plane` replays the same input on listeners that forward to an
//! application.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::FutureExt;
use http::{HeaderMap, Request};
use http_body_util::{BodyExt, Full};
use hyper::client::conn::http2 as client;
use hyper_util::rt::{TokioExecutor, TokioIo};
use isthmus_federation::data_dir::DataDir;
use isthmus_identity::{GatewayCredentials, LiveIdentity, TrustBundle};
use isthmus_model::name::spiffe::SpiffeId;
use isthmus_tests::harness::{HANG_GUARD, http as plain, peak, wait_until};
use isthmus_tests::hostile::frames::{
    DATA, END_HEADERS, END_STREAM, HEADERS, Outcome, PING, Peer, Stream, field, frame, request,
};
use isthmus_tests::hostile::http2::Flood;
use isthmus_tests::hostile::{HIDDEN, Safe, grpc, http1, http2};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UnixStream};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::ServerName;

use crate::federation::{Cluster, DOMAIN, federate, metric, port, resident};
use crate::workload::Client;

/// The number of silent connections: several times a small server's connection limit.
const SILENT: usize = 300;
/// The most that a process may grow because of announced lengths or a flood.
const GROWTH_MAX: u64 = 24 << 20;
/// RESOURCE_EXHAUSTED, OUT_OF_RANGE, UNIMPLEMENTED and INTERNAL: too large, unsupported compression, and a malformed
/// message.
const REFUSED: [&str; 4] = ["8", "11", "12", "13"];
/// The duration of a flood that the server need not end.
const LASTS: Duration = Duration::from_millis(500);

/// A listener's address.
#[derive(Clone)]
enum At {
    Port(SocketAddr),
    Socket(PathBuf),
    /// A TLS address, with the client's identity and the server name.
    Tls(SocketAddr, LiveIdentity, String),
}

impl At {
    async fn open(&self) -> Box<dyn Stream> {
        match self {
            Self::Port(address) => Box::new(TcpStream::connect(address).await.expect("it listens")),
            Self::Socket(path) => Box::new(UnixStream::connect(path).await.expect("it listens")),
            Self::Tls(address, identity, sni) => {
                let config = identity.client_config(Arc::new(|_: &SpiffeId| true), &[b"h2"]);
                let name = ServerName::try_from(sni.clone()).expect("a name");
                let stream = TcpStream::connect(address).await.expect("it listens");
                Box::new(TlsConnector::from(config).connect(name, stream).await.expect("a handshake"))
            }
        }
    }
}

/// A listener that speaks HTTP/1.1 and answers itself.
struct Small {
    what: &'static str,
    at: At,
    /// The listener's host name, and a path that it answers with 200.
    host: &'static str,
    path: &'static str,
    pid: u32,
}

impl Small {
    async fn is_served(&self) -> bool {
        let asked = async {
            let mut stream = self.at.open().await;
            let Self { host, path, .. } = self;
            let text = format!("GET {path} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n");
            stream.write_all(text.as_bytes()).await.ok()?;
            let mut answer = Vec::new();
            stream.read_to_end(&mut answer).await.ok()?;
            Some(answer.starts_with(b"HTTP/1.1 200"))
        };
        timeout(HANG_GUARD, asked).await.is_ok_and(|served| served == Some(true))
    }

    /// Sends the bytes and returns the response, up to the end of the connection.
    async fn hears(&self, bytes: &[u8], what: &str) -> String {
        let (mut read, mut write) = tokio::io::split(self.at.open().await);
        let mut answer = Vec::new();
        let writing = async {
            let _ = write.write_all(bytes).await;
        };
        let reading = timeout(HANG_GUARD, read.read_to_end(&mut answer));
        let (closed, ()) = tokio::join!(reading, writing);
        assert!(closed.is_ok(), "{}, {what}: still open after {}", self.what, String::from_utf8_lossy(&answer));
        String::from_utf8_lossy(&answer).into_owned()
    }

    async fn replay(&self) {
        for http1::Case { row, what, bytes, safe } in http1::messages(self.host, self.path) {
            let answer = self.hears(&bytes, what).await;
            let context = format!("row {row}, {what} at {}: {}", self.what, answer.get(..300).unwrap_or(&answer));
            assert!(answer.matches("HTTP/1.1 ").count() <= 1 && !answer.contains(HIDDEN), "{context}");
            let status = answer.split(' ').nth(1).unwrap_or_default();
            let refused = matches!(status, "400" | "414" | "431") || (answer.is_empty() && bytes.len() > 16 << 10);
            // An unread body need not be refused, as long as no further request is read after it.
            assert!(refused || !matches!(safe, Safe::Refused), "{context}");
        }
        assert!(self.is_served().await, "{}", self.what);
    }

    /// Checks that silent connections do not lock out new clients.
    async fn crowded(&self) {
        let (mut silent, most) = peak(self.pid, async {
            let mut silent = Vec::new();
            for _ in 0..SILENT {
                silent.push(self.at.open().await);
            }
            assert!(self.is_served().await, "{}: somebody new beside those who say nothing", self.what);
            silent
        })
        .await;
        println!("{}: {} MiB with {SILENT} who say nothing", self.what, most >> 20);
        // Only the oldest connections must be closed, which proves eviction: a timeout would have closed the newest
        // too.
        let oldest = timeout(HANG_GUARD, silent[0].read_u8()).await;
        assert!(oldest.is_ok_and(|read| read.is_err()), "{}: all of them have a place", self.what);
        assert!(silent[SILENT - 1].read_u8().now_or_never().is_none(), "{}: the newest one was closed", self.what);
    }
}

/// A listener that speaks gRPC.
struct Grpc {
    what: &'static str,
    at: At,
    calls: &'static [&'static str],
    pid: u32,
}

impl Grpc {
    /// Makes a call with that message, and returns the response's headers and trailers.
    async fn call(&self, path: &str, message: &grpc::Message) -> Result<HeaderMap, hyper::Error> {
        let io = TokioIo::new(self.at.open().await);
        let (mut send, connection) = client::handshake(TokioExecutor::new(), io).await?;
        tokio::spawn(connection);
        let request = Request::post(format!("http://gateway{path}"));
        let request = request.header("content-type", "application/grpc").header("te", "trailers");
        let request = request.header("workload.spiffe.io", "true");
        let request = message.encoding.into_iter().fold(request, |request, name| request.header("grpc-encoding", name));
        let body = Full::new(Bytes::from_static(message.bytes));
        let response = send.send_request(request.body(body).expect("a request")).await?;
        let mut metadata = response.headers().clone();
        if let Some(trailers) = response.into_body().collect().await?.trailers() {
            metadata.extend(trailers.clone());
        }
        Ok(metadata)
    }

    /// Row 8: every message is refused with a gRPC status.
    async fn announced_too_much(&self) {
        for path in self.calls {
            for message in &grpc::MESSAGES {
                let before = resident(self.pid);
                let (answer, most) = peak(self.pid, timeout(HANG_GUARD, self.call(path, message))).await;
                let context = format!("{} to {path} at {}: {answer:?}", message.what, self.what);
                let headers = answer.expect("an answer in time").expect("an answer");
                let status = headers.get("grpc-status").and_then(|status| status.to_str().ok());
                assert!(status.is_some_and(|status| REFUSED.contains(&status)), "{context}");
                assert!(most < before + GROWTH_MAX, "{context}: grew from {before} to {most}");
            }
        }
    }

    /// Rows 6 and 7.
    async fn no_requests(&self) {
        for http2::Case { row, what, frames, .. } in http2::messages("POST", self.calls[0], "gateway") {
            let mut peer = Peer::open(self.at.open().await).await;
            peer.send(&frames).await;
            let outcome = peer.outcome(1).await;
            let context = format!("row {row}, {what} at {}: {outcome:?}", self.what);
            assert!(!matches!(outcome, Outcome::Answered(200) | Outcome::Silence), "{context}");
        }
    }

    /// Row 5.
    async fn flooded(&self) {
        for Flood { what, frames, ends } in http2::floods(self.calls[0], "gateway") {
            let before = resident(self.pid);
            let began = Instant::now();
            let flooding = async {
                let mut peer = Peer::open(self.at.open().await).await;
                if ends {
                    peer.send(&frames).await;
                    return peer.outcome(u32::MAX).await;
                }
                let sending = async { while peer.send(&frames).await {} };
                let _ = timeout(LASTS, sending).await;
                // The listener also answers during the flood.
                assert!(self.is_alive().await, "{what} at {}", self.what);
                Outcome::Silence
            };
            let (outcome, most) = peak(self.pid, flooding).await;
            let grown = most.saturating_sub(before);
            println!("{what} at {}: {outcome:?} after {:?}, {} KiB", self.what, began.elapsed(), grown >> 10);
            assert!(
                !ends || matches!(outcome, Outcome::GoAway(_) | Outcome::Closed),
                "{what} at {}: {outcome:?}",
                self.what
            );
            assert!(grown < GROWTH_MAX, "{what} at {}: grew by {grown}", self.what);
            assert!(self.is_alive().await, "{what} at {}", self.what);
        }
    }

    /// Whether a new client is answered.
    async fn is_alive(&self) -> bool {
        let mut peer = Peer::open(self.at.open().await).await;
        peer.send(&frame(HEADERS, END_HEADERS | END_STREAM, 1, &request("POST", "/nobody", "gateway"))).await;
        matches!(peer.outcome(1).await, Outcome::Answered(_))
    }
}

fn own_uid() -> u32 {
    rustix::process::getuid().as_raw()
}

/// Starts one cluster with every listener, including `us-east.sock` and `workload.sock`.
async fn cluster() -> (Cluster, Client) {
    let socket = format!("control_socket:\n  path: us-east.sock\n  workloads:\n    {}: shop/productpage\n", own_uid());
    let mut clusters = [Cluster::new("us-east", &format!("found: true\n{socket}"))];
    federate(&mut clusters).await;
    let [cluster] = clusters;
    let workload_api = format!("workload_api:\n  socket: {}\n", cluster.path("workload.sock").display());
    let client = Client::run_with(&cluster, "productpage", 30, &workload_api).await;
    (cluster, client)
}

#[tokio::test(flavor = "multi_thread")]
async fn hostile_requests_to_admin_metrics_and_status_ports_are_refused() {
    let (mut east, client) = cluster().await;
    let gateway = east.process().pid().expect("it runs");
    let small = |what, at, host, path| Small { what, at, host, path, pid: gateway };
    let all = [
        small("admin", At::Port(east.at(port::ADMIN)), "localhost", "/v1/status"),
        small("the admin socket", At::Socket(east.path("data/admin.sock")), "localhost", "/v1/status"),
        small("metrics", At::Port(east.at(port::METRICS)), "gateway", "/metrics"),
        small("readiness", At::Port(east.at(port::READINESS)), "gateway", "/readyz"),
        Small { pid: client.pid(), ..small("a sidecar's status", At::Port(client.status()), "sidecar", "/readyz") },
    ];
    for small in &all {
        assert!(small.is_served().await, "{}", small.what);
        small.replay().await;
        small.crowded().await;
    }
    // Row 4: the admin port requires its own address as the host; the other ports serve the same content to any host.
    for host in ["evil.example", "localhost, localhost", "localhost@evil.example"] {
        let answer = plain::get_as(east.at(port::ADMIN), host, "/v1/status").await.expect("an answer");
        assert_eq!(answer.status, 403, "{host}");
    }
    assert!(east.status().await["registry"].is_object() && client.is_ready().await);
}

/// The server name of a gateway of us-east.
const OWN_SNI: &str = "gateway.us-east.acme.mesh";

/// Returns an identity that trusts the cluster's federation and has no certificate.
fn newcomer(cluster: &Cluster) -> LiveIdentity {
    let data = DataDir::open(&cluster.path("data")).expect("the gateway's");
    let roots = data.read_node().expect("readable").expect("a member's").roots().expect("they decode");
    let identity = LiveIdentity::new();
    identity.set_trust(TrustBundle::new(DOMAIN.parse().expect("valid"), roots).expect("a bundle"));
    identity
}

/// Returns the identity of a compromised member.
fn member(cluster: &Cluster) -> LiveIdentity {
    let identity = newcomer(cluster);
    let credentials = GatewayCredentials::load(&cluster.path("data/identity")).expect("a member's");
    identity.set_credentials(credentials.chain(), credentials.key().clone()).expect("they match");
    identity
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs more time"]
async fn a_member_that_reads_nothing_is_disconnected() {
    let (east, _client) = cluster().await;
    let open = async || metric(east.at(port::METRICS), "isthmus_connections", "east_west").await;
    let before = open().await.expect("an answer");
    let at = At::Tls(east.at(port::EAST_WEST), member(&east), OWN_SNI.to_owned());
    let mut peer = Peer::open(at.open().await).await;
    // The member makes a permitted call, so that its connection may stay; then it requests responses and does not read
    // them.
    let call = [request("POST", grpc::GATEWAYS[1], "gateway"), field("content-type", b"application/grpc")].concat();
    peer.send(&frame(HEADERS, END_HEADERS, 1, &call)).await;
    peer.send(&frame(DATA, END_STREAM, 1, &[0; 5])).await;
    assert!(matches!(peer.outcome(1).await, Outcome::Answered(_)));
    assert!(open().await.expect("an answer") > before, "it is counted");
    let pings = frame(PING, 0, 0, &[0; 8]).repeat(100_000);
    let sending = async { while peer.send(&pings).await {} };
    let given_up =
        async { wait_until("it to be given up", async || open().await.is_some_and(|open| open <= before)).await };
    tokio::join!(sending, given_up);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs more time"]
async fn grpc_services_survive_hostile_calls_with_bounded_memory() {
    let (mut east, client) = cluster().await;
    let gateway = east.process().pid().expect("it runs");
    let east_west = east.at(port::EAST_WEST);
    let own = OWN_SNI.to_owned();
    let member = member(&east);
    let trusting = || newcomer(&east);
    let grpc = |what, at, calls| Grpc { what, at, calls, pid: gateway };
    let all = [
        grpc("east-west, of a member", At::Tls(east_west, member, own.clone()), &grpc::GATEWAYS),
        grpc("east-west, of a newcomer", At::Tls(east_west, trusting(), format!("join.{DOMAIN}")), &grpc::NEWCOMERS),
        grpc("control", At::Tls(east.at(port::CONTROL), trusting(), own), &grpc::SIDECARS),
        grpc("the control socket", At::Socket(east.path("us-east.sock")), &grpc::SIDECARS),
        Grpc {
            pid: client.pid(),
            ..grpc("the Workload API", At::Socket(east.path("workload.sock")), &grpc::APPLICATIONS)
        },
    ];
    for grpc in &all {
        assert!(grpc.is_alive().await, "{}", grpc.what);
        grpc.announced_too_much().await;
        grpc.no_requests().await;
        grpc.flooded().await;
    }
    assert!(east.status().await["registry"]["stale_since"].is_null() && client.is_ready().await);
}
