//! Sends hostile connections to every TLS port. Each must be refused or time out, while memory stays bounded and
//! legitimate traffic continues.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use isthmus_federation::data_dir::DataDir;
use isthmus_identity::{LiveIdentity, PrivateKey, RootAuthority, TrustBundle};
use isthmus_model::name::spiffe::SpiffeId;
use isthmus_proxy::net::accept::raise_file_limit;
use isthmus_tests::harness::{HANG_GUARD, Loopback};
use isthmus_tests::hostile::client_hello::{self, Interpretation};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::{interval, timeout};
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::ClientConfig;
use tokio_rustls::rustls::pki_types::ServerName;

use crate::federation::{Cluster, DOMAIN, metric, port, resident, start};
use crate::load::Load;
use crate::workload::{Client, INBOUND, Workload, answers_from, call};

/// The most bytes that a port may send instead of a handshake: a TLS alert or two.
const ALERT_LEN_MAX: usize = 64;
/// The content type of a record with a ServerHello (RFC 8446 §5.1).
const HANDSHAKE: u8 = 22;
/// The number of silent connections.
const IDLE: usize = 10_000;
/// The number of source addresses for them.
const SOURCES: usize = 8;
/// The most that a process may grow during the test. It holds 1,024 unauthenticated connections and their buffers.
const GROWTH_MAX: u64 = 64 << 20;

/// One TLS port of the process with that id.
struct Surface {
    what: &'static str,
    address: SocketAddr,
    /// A server name that is valid for this port.
    sni: &'static str,
    /// Whether other names are refused.
    routes_by_name: bool,
    /// Whether the server name is checked before TLS is terminated. On other ports the library may begin a handshake
    /// with a name that it reads as absent or as different. That is safe: `inbound` accepts sessions only for its own
    /// services' names, without a trailing dot, and `control` accepts any client with a certificate or a token,
    /// whatever name it sends.
    looks_first: bool,
    pid: u32,
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs 12000 open files, a full run"]
async fn hostile_handshakes_are_refused_without_affecting_valid_traffic() {
    let [mut east, mut west] = start(["us-east", "us-west"]).await;
    let details = Workload::exported(&west, "details", 20).await;
    let client = Client::run(&east, "productpage", 30).await;
    let neighbour = Client::run(&west, "ratings", 31).await;
    answers_from(client.outbound(), "details", "us-west").await;
    let gateway = west.process().pid().expect("it runs");
    let surfaces = [
        Surface {
            what: "east-west",
            address: west.at(port::EAST_WEST),
            sni: "gateway.us-west.acme.mesh",
            routes_by_name: true,
            looks_first: true,
            pid: gateway,
        },
        Surface {
            what: "inbound",
            address: details.at(INBOUND),
            sni: "details.shop.svc.us-west.acme.mesh",
            routes_by_name: true,
            looks_first: false,
            pid: details.sidecar.as_ref().and_then(|sidecar| sidecar.pid()).expect("it runs"),
        },
        Surface {
            what: "control",
            address: west.at(port::CONTROL),
            sni: "gateway.us-west.acme.mesh",
            routes_by_name: false,
            looks_first: false,
            pid: gateway,
        },
    ];
    let load = Load::start(client.outbound(), "details", 40);
    load.reaches("us-west").await;
    let strangers = Strangers::new(&east);
    for surface in &surfaces {
        let before = resident(surface.pid);
        let Surface { what, address, sni, looks_first, .. } = *surface;
        let odd = odd_names(what, address, sni, looks_first);
        tokio::join!(broken_hellos(surface), odd, slow_hellos(surface), strangers.try_all(surface));
        grown_little(surface, before);
    }

    // Ten thousand silent connections to each port; a new client still gets through.
    raise_file_limit();
    let sources = Loopback::block();
    let crowd = Crowd::gather(&surfaces[0], &sources).await;
    let story = call(east.at(port::EGRESS), "details").await.expect("a first session through the crowd");
    assert_eq!(story["cluster"], "us-west");
    crowd.assert_all_closed(&surfaces[0]).await;
    let crowd = Crowd::gather(&surfaces[1], &sources).await;
    call(neighbour.outbound(), "details").await.expect("a first session through the crowd");
    crowd.assert_all_closed(&surfaces[1]).await;
    let crowd = Crowd::gather(&surfaces[2], &sources).await;
    let late = Client::run(&west, "late", 32).await;
    call(late.outbound(), "details").await.expect("a sidecar that attached through the crowd");
    crowd.assert_all_closed(&surfaces[2]).await;

    // Valid traffic was unaffected, no process ran out of descriptors, and every refusal was counted.
    for process in [west.process(), details.sidecar.as_ref().expect("it runs")] {
        assert!(!process.stderr().contains("cannot accept"), "{}", process.stderr());
    }
    let report = load.stop().await;
    assert!(report.failed.is_empty(), "{:#?}", report.failed);
    for reason in ["timeout", "tls", "name", "displaced"] {
        let counted = metric(west.at(port::METRICS), "isthmus_handshakes_failed_total", reason).await;
        assert!(counted > Some(0.0), "{reason}: {counted:?}");
    }
    assert!(east.process().pid().is_some() && west.status().await["clusters"]["up"] == 2);
}

/// Waits for the peer to close, and returns the bytes that it sent.
async fn read_until_closed(stream: &mut TcpStream, what: &str) -> Vec<u8> {
    let mut heard = Vec::new();
    let read = timeout(HANG_GUARD, stream.take(1 << 20).read_to_end(&mut heard)).await;
    assert!(read.is_ok(), "{what}: still open after {HANG_GUARD:?}");
    heard
}

/// A ClientHello with 64 KiB of extensions, in as many records as that takes (RFC 8446 §5.1).
fn swollen_hello() -> Vec<u8> {
    const RECORD: usize = 1 << 14;
    let head = [&[3, 3][..], &[0x5a; 32], &[0, 0, 2, 0x13, 0x01, 1, 0, 0xff, 0xff]].concat();
    // One unknown extension that takes all.
    let hello = [&head[..], &[0xfa, 0xfa, 0xff, 0xfb], &[0; 0xfffb]].concat();
    let length = u32::try_from(hello.len()).expect("it fits").to_be_bytes();
    let message = [&[1][..], &length[1..], &hello].concat();
    let record = |piece: &[u8]| {
        let length = u16::try_from(piece.len()).expect("it fits").to_be_bytes();
        [&[22, 3, 1][..], &length, piece].concat()
    };
    message.chunks(RECORD).flat_map(record).collect()
}

/// Sends bytes that are not a ClientHello, and an oversized ClientHello.
async fn broken_hellos(surface: &Surface) {
    let swollen = swollen_hello();
    for (what, bytes) in [
        ("64 KiB of extensions", &swollen[..]),
        ("plaintext HTTP/1", &b"GET / HTTP/1.1\r\nHost: details.shop.svc.clusterset.local\r\n\r\n"[..]),
        ("plaintext HTTP/2", b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0"),
        ("16 KiB of zeros", &[0; 16 * 1024]),
        ("a record that is too long", &[22, 3, 1, 0xff, 0xff, 1, 0, 0xff, 0xff]),
    ] {
        let began = Instant::now();
        let mut stream = TcpStream::connect(surface.address).await.expect("it listens");
        // The other side may close before it has read everything.
        let _ = stream.write_all(bytes).await;
        let heard = read_until_closed(&mut stream, what).await;
        let alert_only = heard.len() <= ALERT_LEN_MAX && !heard.starts_with(b"HTTP");
        assert!(alert_only, "{} {what}: {:?}", surface.what, String::from_utf8_lossy(&heard));
        println!("{}: {what}: closed after {:?}", surface.what, began.elapsed());
    }
}

/// Row 12: ClientHellos that are valid except for their server names. `looks_first` as in [`Surface`].
pub(crate) async fn odd_names(at: &str, address: SocketAddr, sni: &str, looks_first: bool) {
    let hello = client_hello(sni).await;
    for client_hello::Case { what, names, reading } in client_hello::cases(sni) {
        let mut stream = TcpStream::connect(address).await.expect("it listens");
        // The other side may close before it has read everything.
        let _ = stream.write_all(&client_hello::with_names(&hello, &names)).await;
        let mut kind = [0];
        let first = timeout(HANG_GUARD, stream.read(&mut kind)).await;
        assert!(first.is_ok(), "{at}: {what}: nothing after {HANG_GUARD:?}");
        let begins = matches!(first, Ok(Ok(1))) && kind == [HANDSHAKE];
        println!("{at}: {what}: {}", if begins { "a handshake" } else { "refused" });
        match reading {
            Interpretation::Right => assert!(begins, "{at}: {what}: {first:?} {kind:?}"),
            Interpretation::Lenient if !looks_first => {}
            Interpretation::Lenient | Interpretation::NoName => {
                assert!(!begins, "{at}: {what}: a handshake began");
                let heard = read_until_closed(&mut stream, what).await;
                assert!(heard.len() < ALERT_LEN_MAX, "{at}: {what}: {heard:?}");
            }
        }
    }
}

/// Sends ClientHellos that never complete: half of one and then silence, and one byte at a time.
async fn slow_hellos(surface: &Surface) {
    let hello = client_hello(surface.sni).await;
    let half = async {
        let mut stream = TcpStream::connect(surface.address).await.expect("it listens");
        stream.write_all(&hello[..hello.len() / 2]).await.expect("written");
        read_until_closed(&mut stream, "half a ClientHello").await;
    };
    let silence = async {
        let mut stream = TcpStream::connect(surface.address).await.expect("it listens");
        read_until_closed(&mut stream, "silence").await;
    };
    let dribble = async {
        let stream = TcpStream::connect(surface.address).await.expect("it listens");
        let (mut reader, mut writer) = stream.into_split();
        let mut heard = Vec::new();
        let bytes = async {
            let mut turn = interval(Duration::from_millis(20));
            for byte in &hello {
                turn.tick().await;
                if writer.write_all(&[*byte]).await.is_err() {
                    break;
                }
            }
        };
        let closed = timeout(HANG_GUARD, reader.read_to_end(&mut heard));
        let (closed, ()) = tokio::join!(closed, bytes);
        assert!(closed.is_ok(), "{}: byte by byte: still open", surface.what);
        assert!(heard.len() <= ALERT_LEN_MAX, "{}: it never became a handshake", surface.what);
    };
    tokio::join!(half, silence, dribble);
}

/// A real ClientHello, as a client of ours sends it.
async fn client_hello(sni: &str) -> Vec<u8> {
    let (mut ours, theirs) = tokio::io::duplex(1 << 16);
    let config = LiveIdentity::new().client_config(Arc::new(|_: &SpiffeId| true), &[b"h2"]);
    let name = ServerName::try_from(sni.to_owned()).expect("a name");
    let connecting = tokio::spawn(async move { TlsConnector::from(config).connect(name, theirs).await.is_ok() });
    let mut hello = vec![0; 5];
    ours.read_exact(&mut hello).await.expect("a record's header");
    let length = usize::from(u16::from_be_bytes([hello[3], hello[4]]));
    hello.resize(5 + length, 0);
    ours.read_exact(&mut hello[5..]).await.expect("the record");
    connecting.abort();
    hello
}

/// Clients that trust this federation and are not trusted by it.
struct Strangers {
    roots: Vec<Vec<u8>>,
}

impl Strangers {
    fn new(founder: &Cluster) -> Self {
        let data = DataDir::open(&founder.path("data")).expect("the founder's");
        let node = data.read_node().expect("readable").expect("a member's");
        Self { roots: node.roots().expect("they decode") }
    }

    /// Returns an identity without a certificate.
    fn nobody(&self) -> LiveIdentity {
        let identity = LiveIdentity::new();
        let domain = DOMAIN.parse().expect("valid");
        identity.set_trust(TrustBundle::new(domain, self.roots.clone()).expect("a bundle"));
        identity
    }

    /// Returns an identity for `us-east` from a federation with the same name and another root.
    fn impostor(&self) -> LiveIdentity {
        let domain = DOMAIN.parse().expect("valid");
        let now = SystemTime::now();
        let root = RootAuthority::create(&domain, now).expect("a root");
        let trust_domain = domain.trust_domain(&"us-east".parse().expect("valid"));
        let id = SpiffeId::gateway(trust_domain, "gw-1".parse().expect("valid"));
        let own = PrivateKey::generate().expect("a key");
        let csr = own.csr().expect("a request");
        let leaf = root.sign_gateway(&csr, &id, Duration::from_secs(3600), now).expect("signed");
        let identity = self.nobody();
        identity.set_credentials(vec![leaf], own).expect("credentials");
        identity
    }

    async fn try_all(&self, surface: &Surface) {
        let Surface { sni, routes_by_name, .. } = *surface;
        assert!(!session(surface, &self.impostor(), sni).await, "a certificate from another root");
        if !routes_by_name {
            return;
        }
        assert!(!session(surface, &self.nobody(), sni).await, "no certificate");
        // rustls sends no name for an address.
        for name in
            ["127.0.0.1", "ghost.shop.svc.us-west.acme.mesh", "details.shop.svc.us-east.acme.mesh", "www.example.com"]
        {
            assert!(!session(surface, &self.nobody(), name).await, "{}: {name}", surface.what);
        }
    }
}

/// Whether the port takes an HTTP/2 session from that identity: it then answers with its SETTINGS frame.
async fn session(surface: &Surface, identity: &LiveIdentity, name: &str) -> bool {
    takes_session(surface.address, identity.client_config(Arc::new(|_: &SpiffeId| true), &[b"h2"]), name).await
}

/// The same for any TLS client.
pub(crate) async fn takes_session(address: SocketAddr, config: Arc<ClientConfig>, name: &str) -> bool {
    let attempt = async {
        let stream = TcpStream::connect(address).await?;
        let name = ServerName::try_from(name.to_owned()).expect("a name");
        let mut tls = TlsConnector::from(config).connect(name, stream).await?;
        tls.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0").await?;
        tls.read_u8().await
    };
    timeout(HANG_GUARD, attempt).await.expect("a session is taken or refused, it does not hang").is_ok()
}

/// Open connections that send nothing.
struct Crowd {
    silent: Vec<TcpStream>,
    before: u64,
}

impl Crowd {
    async fn gather(surface: &Surface, sources: &Loopback) -> Self {
        let before = resident(surface.pid);
        let began = Instant::now();
        let mut silent = Vec::with_capacity(IDLE);
        for number in 0..IDLE {
            let source: IpAddr = sources.ip(1 + u8::try_from(number % SOURCES).expect("few")).into();
            let socket = TcpSocket::new_v4().expect("a socket");
            socket.bind((source, 0).into()).expect("a free port");
            let connected = timeout(HANG_GUARD, socket.connect(surface.address)).await.expect("the port accepts");
            silent.push(connected.expect("the port accepts"));
        }
        println!("{}: {IDLE} silent connections in {:?}", surface.what, began.elapsed());
        Self { silent, before }
    }

    /// Checks that the peer closes every connection, whatever its capacity.
    async fn assert_all_closed(self, surface: &Surface) {
        grown_little(surface, self.before);
        for mut stream in self.silent {
            let mut byte = [0];
            let read = timeout(HANG_GUARD, stream.read(&mut byte)).await;
            assert!(matches!(read, Ok(Ok(0) | Err(_))), "{}: a silent connection is still open", surface.what);
        }
        grown_little(surface, self.before);
    }
}

fn grown_little(surface: &Surface, before: u64) {
    let now = resident(surface.pid);
    println!("{}: {} MiB, before {} MiB", surface.what, now >> 20, before >> 20);
    assert!(now < before + GROWTH_MAX, "{}: grew from {before} to {now}", surface.what);
}
