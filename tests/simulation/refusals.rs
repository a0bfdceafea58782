//! A lasting refusal costs little traffic and is retried forever, and a passing one delays nothing.

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, SystemTime};

use isthmus_federation::dial::{ALPN_H2, Dialer, root_cause};
use isthmus_federation::link;
use isthmus_federation::member;
use isthmus_federation::raft::types::PeerAddress;
use isthmus_federation::route::{Connect, DialRoute};
use isthmus_federation::serve::{self, PeerStream, RpcLimits};
use isthmus_identity::{ClientAuth, LiveIdentity, PrivateKey, RootAuthority, TrustBundle};
use isthmus_model::name::host::HostPort;
use isthmus_model::name::spiffe::SpiffeId;
use isthmus_model::registry::command::Command;
use parking_lot::Mutex;
use tokio::io::DuplexStream;
use tokio::time::{Instant, sleep, timeout};
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::service::Routes;

use crate::host::{Host, PATIENCE, address, federation};
use crate::world::{World, simulate};

const MINUTE: Duration = Duration::from_secs(60);
/// 1 GB a month is 23 kB a minute, and a refused connection takes up to 7 kB.
const CONNECTIONS_PER_MINUTE_MAX: usize = 3;
/// Half of those 23 kB. The rest is for packet headers and health streams.
const PAYLOAD_PER_MINUTE_MAX: u64 = 11_500;
/// The time that docs/how-to/remove-a-cluster.md states for `fence --undo`, plus the time to add a replica.
const RETURN_TIME_MAX: Duration = Duration::from_secs(35);

/// Fences the cluster of `host`, checks what its retries cost, and lifts the fence.
async fn fence_and_undo(world: &mut World, host: usize, is_off: bool) {
    let cluster = world.hosts[host].name.cluster.clone();
    if is_off {
        world.hosts[host].crash(usize::MAX).await;
    }
    world.handle(0).propose(Command::Fence { cluster: cluster.clone(), why: "lost".to_owned() }).await.expect("agreed");
    if is_off {
        sleep(Duration::from_secs(5)).await;
        world.hosts[host].start().await;
    }

    sleep(MINUTE).await;
    world.hosts[host].dials.store(0, Ordering::Relaxed);
    sleep(2 * MINUTE).await;
    let dials = world.hosts[host].dials.load(Ordering::Relaxed);
    assert!((1..=2 * CONNECTIONS_PER_MINUTE_MAX).contains(&dials), "{dials} connections in two minutes");

    // A write shows that the gateway dials again; the leader's messages would reach it anyway.
    world.handle(0).propose(Command::Unfence { cluster }).await.expect("agreed");
    let took = world.write_everywhere("back").await;
    assert!(took < RETURN_TIME_MAX, "{took:?}");
}

#[test]
fn voter_that_was_fenced_while_off_dials_rarely_and_returns_after_undo() {
    simulate(1, async |world| {
        world.setting.follows_trust = true;
        world.found(4).await;
        sleep(Duration::from_secs(5)).await;
        let voter = world.handle(0).status().borrow().voters[1] as usize - 1;
        fence_and_undo(world, voter, true).await;
    });
}

#[test]
fn learner_that_is_fenced_while_running_dials_rarely_and_returns_after_undo() {
    simulate(2, async |world| {
        world.setting.follows_trust = true;
        world.found(4).await;
        sleep(Duration::from_secs(5)).await;
        let learner = world.handle(0).status().borrow().learners[0] as usize - 1;
        fence_and_undo(world, learner, false).await;
    });
}

#[test]
fn fenced_cluster_with_two_gateways_dials_no_more_than_with_one() {
    simulate(4, async |world| {
        world.setting.follows_trust = true;
        world.found(4).await;
        let mut sibling = Host::new(4, "c3", "gw-2", "r0", &world.setting);
        sibling.join(&world.mint(0, "c3", 1).await, PATIENCE).await.expect("it joins");
        sibling.start().await;
        world.hosts.push(sibling);
        sleep(Duration::from_secs(5)).await;

        let cluster = world.hosts[3].name.cluster.clone();
        let fence = Command::Fence { cluster: cluster.clone(), why: "lost".to_owned() };
        world.handle(0).propose(fence).await.expect("agreed");
        sleep(MINUTE).await;
        let dials = || world.hosts[3..].iter().map(|host| host.dials.load(Ordering::Relaxed)).sum::<usize>();
        let before = dials();
        sleep(2 * MINUTE).await;
        assert!((1..=2 * CONNECTIONS_PER_MINUTE_MAX).contains(&(dials() - before)), "{}", dials() - before);

        world.handle(0).propose(Command::Unfence { cluster }).await.expect("agreed");
        assert!(world.write_everywhere("back").await < 2 * RETURN_TIME_MAX);
    });
}

#[test]
fn voter_that_missed_a_recovery_exchanges_few_bytes_and_keeps_reporting_it() {
    simulate(3, async |world| {
        world.setting.follows_trust = true;
        world.found(3).await;
        sleep(Duration::from_secs(5)).await;
        world.hosts[2].crash(usize::MAX).await;
        world.hosts[0].crash(usize::MAX).await;
        member::recover(&world.hosts[0].name, &world.hosts[0].data()).expect("recovered");
        world.hosts[0].start().await;

        sleep(MINUTE).await;
        let bytes = || world.setting.wan.carried(0, 1) + world.setting.wan.carried(1, 0);
        let before = bytes();
        for _ in 0..120 {
            sleep(Duration::from_secs(1)).await;
            assert!(world.handle(1).status().borrow().problems.concat().contains("registry discard"));
        }
        assert!(bytes() - before < 2 * PAYLOAD_PER_MINUTE_MAX, "{} bytes in two minutes", bytes() - before);
    });
}

/// The behaviour of the server at every address.
#[derive(Clone, Copy, Debug)]
enum Server {
    Accepts,
    /// It rejects the client's certificate, which TLS 1.3 reports only after the client's handshake.
    Rejects,
    /// It has a certificate of another root.
    Foreign,
    /// It closes the connection without an answer, as a relay or a load balancer does for a gateway that is down.
    Closes,
    Down,
}

/// A dialer, and the server that it reaches.
struct Network {
    dialer: Dialer,
    server: Arc<Mutex<Server>>,
    dialed: Arc<Mutex<Vec<HostPort>>>,
}

fn identity(cluster: &str, issuer: &RootAuthority, trusted: &RootAuthority) -> LiveIdentity {
    let domain = federation().trust_domain(&cluster.parse().expect("valid"));
    let id = SpiffeId::gateway(domain, "gw-1".parse().expect("valid"));
    let key = PrivateKey::generate().expect("a key");
    let leaf = issuer.sign_gateway(&key.csr().expect("a request"), &id, 60 * MINUTE, SystemTime::now());

    let identity = LiveIdentity::new();
    identity.set_trust(TrustBundle::new(federation(), vec![trusted.certificate().to_vec()]).expect("a bundle"));
    identity.set_credentials(vec![leaf.expect("signed")], key).expect("credentials");
    identity
}

fn peer(number: usize) -> PeerAddress {
    let cluster = format!("c{number}").parse().expect("valid");
    PeerAddress { cluster, gateway: "gw-1".parse().expect("valid"), east_west: address(number) }
}

async fn serve_connection(stream: DuplexStream, identity: LiveIdentity) {
    let acceptor = TlsAcceptor::from(identity.server_config(ClientAuth::Required, &[ALPN_H2]));
    let Ok(stream) = acceptor.accept(stream).await else { return };
    let server = serve::start(Routes::default(), RpcLimits::GATEWAYS, &TaskTracker::new(), CancellationToken::new());
    server.send(PeerStream::new(stream, &identity, None)).await.expect("it serves");
    server.closed().await;
}

impl Network {
    fn new(server: Server) -> (Self, Connect) {
        let root = RootAuthority::create(&federation(), SystemTime::now()).expect("a root");
        let other_root = RootAuthority::create(&federation(), SystemTime::now()).expect("a root");
        let accepting = identity("c1", &root, &root);
        let rejecting = identity("c1", &root, &other_root);
        let foreign = identity("c1", &other_root, &other_root);
        let server = Arc::new(Mutex::new(server));
        let dialed = Arc::new(Mutex::new(Vec::new()));

        let behaviour = Arc::clone(&server);
        let log = Arc::clone(&dialed);
        let connect = Connect::from_fn(move |host, _| {
            log.lock().push(host);
            let (near, far) = tokio::io::duplex(1 << 16);
            match *behaviour.lock() {
                Server::Accepts => drop(tokio::spawn(serve_connection(far, accepting.clone()))),
                Server::Rejects => drop(tokio::spawn(serve_connection(far, rejecting.clone()))),
                Server::Foreign => drop(tokio::spawn(serve_connection(far, foreign.clone()))),
                Server::Closes => drop(far),
                Server::Down => return std::future::ready(Err(io::ErrorKind::ConnectionRefused.into())),
            }
            std::future::ready(Ok(near))
        });
        let dialer = Dialer::new(federation(), identity("c0", &root, &root), connect.clone());
        (Self { dialer, server, dialed }, connect)
    }

    /// Calls the peers 1 to `peers` once a second. Returns the addresses that were dialed.
    async fn fail_for(&self, duration: Duration, peers: usize) -> Vec<HostPort> {
        let began = Instant::now();
        while began.elapsed() < duration {
            for number in 1..=peers {
                ping(self.dialer.channel(&peer(number))).await.expect_err("it fails");
            }
            sleep(Duration::from_secs(1)).await;
        }
        std::mem::take(&mut self.dialed.lock())
    }

    async fn is_reached(&self) -> bool {
        ping(self.dialer.channel(&peer(1))).await.is_ok()
    }
}

/// Pings a server without services, whose answer is UNIMPLEMENTED.
async fn ping(channel: tonic::transport::Channel) -> Result<(), tonic::Status> {
    match link::ping(channel).await {
        Err(status) if status.code() != tonic::Code::Unimplemented => Err(status),
        _ => Ok(()),
    }
}

#[tokio::test(start_paused = true)]
async fn peers_that_keep_refusing_share_one_attempt_a_minute_and_each_gets_its_turn() {
    for (server, peers) in [(Server::Rejects, 1), (Server::Foreign, 12)] {
        let (network, _) = Network::new(server);
        network.fail_for(MINUTE, peers).await;
        let dialed = network.fail_for(15 * MINUTE, peers).await;
        assert!(dialed.len() <= 15, "{server:?}: {} connections", dialed.len());
        assert_eq!(BTreeSet::from_iter(dialed).len(), peers);
    }
}

#[tokio::test(start_paused = true)]
async fn call_to_a_refusing_peer_fails_with_the_last_reason_until_a_retry_succeeds() {
    let (network, _) = Network::new(Server::Foreign);
    let first = ping(network.dialer.channel(&peer(1))).await.expect_err("foreign");
    network.fail_for(MINUTE, 1).await;

    // A link that becomes urgent says nothing about its peer.
    *network.server.lock() = Server::Accepts;
    network.dialer.link(&peer(1)).set_urgent(true);
    let cached = ping(network.dialer.channel(&peer(1))).await.expect_err("not dialed");
    assert_eq!(root_cause(&cached), root_cause(&first));

    let retrying = async {
        while !network.is_reached().await {
            sleep(Duration::from_secs(1)).await;
        }
    };
    timeout(MINUTE, retrying).await.expect("it is retried");
}

#[tokio::test(start_paused = true)]
async fn short_refusal_or_long_outage_does_not_delay_the_next_attempt() {
    for (server, secs) in [(Server::Rejects, 25), (Server::Foreign, 25), (Server::Closes, 600), (Server::Down, 600)] {
        let (network, _) = Network::new(server);
        network.fail_for(Duration::from_secs(secs), 1).await;
        *network.server.lock() = Server::Accepts;
        assert!(network.is_reached().await, "{server:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn peer_that_is_down_after_a_lasting_refusal_is_retried_as_usual() {
    let (network, _) = Network::new(Server::Foreign);
    network.fail_for(MINUTE, 1).await;
    *network.server.lock() = Server::Down;
    network.fail_for(MINUTE, 1).await;
    *network.server.lock() = Server::Accepts;
    assert!(network.is_reached().await);
}

#[tokio::test(start_paused = true)]
async fn sign_of_life_allows_one_attempt_at_once() {
    let (network, _) = Network::new(Server::Rejects);
    network.fail_for(MINUTE, 1).await;
    network.dialer.link(&peer(1)).wake();
    assert_eq!(network.fail_for(MINUTE / 4, 1).await.len(), 1);

    *network.server.lock() = Server::Accepts;
    network.dialer.link(&peer(1)).wake();
    assert!(network.is_reached().await);
}

#[tokio::test(start_paused = true)]
async fn first_success_after_a_lasting_refusal_allows_one_attempt_to_every_peer() {
    const PEERS: usize = 12;
    let (network, _) = Network::new(Server::Foreign);
    network.fail_for(MINUTE, PEERS).await;
    *network.server.lock() = Server::Accepts;
    network.dialer.link(&peer(1)).wake();
    assert!(network.is_reached().await);

    *network.server.lock() = Server::Foreign;
    network.dialed.lock().clear();
    for number in (2..=PEERS).chain(2..=PEERS) {
        ping(network.dialer.channel(&peer(number))).await.expect_err("foreign");
    }
    let dialed = network.dialed.lock().clone();
    assert_eq!(BTreeSet::from_iter(&dialed).len(), PEERS - 1);
    assert!(dialed.len() <= PEERS, "one more may have had its turn: {dialed:?}");
}

#[tokio::test(start_paused = true)]
async fn refusal_at_one_address_does_not_delay_another_route() {
    let (network, connect) = Network::new(Server::Foreign);
    network.fail_for(MINUTE, 1).await;
    *network.server.lock() = Server::Accepts;
    let relay = SocketAddr::from(([10, 9, 0, 1], 15_443));
    network.dialer.set_route(&peer(1), Some(DialRoute::relayed(connect, relay)));
    assert!(network.is_reached().await);
}
