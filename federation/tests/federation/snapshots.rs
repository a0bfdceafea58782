//! Snapshot transfer: to a learner that joins a large registry during writes, and from senders that must be refused.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime};

use isthmus_federation::dial::Dialer;
use isthmus_federation::member;
use isthmus_federation::raft::types::{PeerAddress, RaftPeer};
use isthmus_federation::route::Connect;
use isthmus_federation::status::Role;
use isthmus_federation::{Handle, store};
use isthmus_identity::{TrustBundle, random_digest, sha256};
use isthmus_model::fixture;
use isthmus_model::name::ServiceName;
use isthmus_model::registry::Registry;
use isthmus_model::registry::command::{Command, RegistryEntry};
use isthmus_model::registry::token::ClusterRole;
use isthmus_model::value::digest::Digest;
use isthmus_settings::registry::SNAPSHOT_RATE_DEFAULT;
use isthmus_tests::harness::wait_until;
use isthmus_wire::peer::raft_client::RaftClient;
use isthmus_wire::peer::{RaftMessage, SnapshotPiece, Spoken};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::Code;

use super::{Gateway, JOIN_TIMEOUTS, Place, export, joined, set_export};

/// The size of a large registry. One cluster's quota allows this many exports.
const EXPORTS: usize = 50_000;

fn service(number: usize) -> ServiceName {
    format!("shop/service-{number}").parse().expect("valid")
}

fn set_keeper_role() -> Command {
    Command::SetRole { cluster: "us-east".parse().expect("valid"), role: ClusterRole::Keeper }
}

/// Starts a founding gateway whose registry already has `EXPORTS` exports. They are inserted into the registry's JSON,
/// because proposing them through Raft is too slow for a test.
async fn founder_with_many_exports() -> (Place, Gateway) {
    let (place, listener) = Place::new("us-east").await;
    let mut member = member::found_federation(&place.name, &place.data()).expect("founds");
    fixture::disable_roles(&mut member.founding);
    let mut registry = Registry::default();
    for command in [member.founding.clone().expect("the founding"), set_keeper_role(), set_export(9080)] {
        let entry = RegistryEntry::new(place.name.cluster.clone(), SystemTime::now().into(), command);
        registry.apply(&entry).expect("taken");
    }
    let mut value = serde_json::to_value(&registry).expect("serializable");
    let offers = value["exports"]["shop/reviews"].clone();
    for number in 1..EXPORTS {
        let name = service(number).to_string();
        value["vips"]["assigned"][&name] = json!(number + 1);
        value["exports"][name] = offers.clone();
    }
    println!("the registry has {} bytes as JSON", value.to_string().len());
    let registry: Registry = serde_json::from_value(value).expect("a registry");
    assert_eq!(registry.exports().len(), EXPORTS);
    let cluster = place.name.cluster.clone();
    let gateway = place.name.gateway.clone();
    let peer = RaftPeer(Some(PeerAddress { cluster, gateway, east_west: place.name.east_west }));
    let id = random_digest().expect("drawn");
    store::seed_from_registry(&place.data().registry_path(), id, member.node, peer, &registry).expect("seeded");
    let gateway = Gateway::run(member, listener).await;
    gateway.stands("it leads", |status| status.role == Role::Leader).await;
    (place, gateway)
}

/// Writes one export after the other until `stop` is cancelled. Returns their number.
async fn write_until_cancelled(handle: Handle, stop: CancellationToken) -> usize {
    let mut writes = 0;
    for port in (1_000..60_000).cycle().take_while(|_| !stop.is_cancelled()) {
        let command = Command::SetExport { service: service(1 + writes % (EXPORTS - 1)), export: export(port) };
        handle.propose(command).await.expect("every write is agreed");
        writes += 1;
    }
    writes
}

#[tokio::test(flavor = "multi_thread")]
async fn learner_catches_up_with_a_large_registry_during_concurrent_writes() {
    let (_east_place, east) = founder_with_many_exports().await;
    let stop = CancellationToken::new();
    let writing = tokio::spawn(write_until_cancelled(east.handle.clone(), stop.clone()));

    let (_west_place, west) = joined("us-west", &east).await;
    west.sees("all the exports", |registry| registry.exports().len() >= EXPORTS).await;
    // The learner catches up with the writes made meanwhile.
    let written = east.handle.registry().borrow().revision();
    west.sees("what was written meanwhile", |registry| registry.revision() >= written).await;
    stop.cancel();
    let writes = writing.await.expect("no panic");
    let registry = |gateway: &Gateway| gateway.handle.registry().borrow().clone();
    wait_until("the same registry", async || registry(&west) == registry(&east)).await;
    assert!(writes > 1, "{writes} writes during the transfer");
    west.stop().await;
    east.stop().await;
}

/// A TCP proxy to a gateway. A cut closes all open connections; new ones succeed.
struct Link {
    cut: watch::Sender<()>,
    /// Bytes that went to the gateway.
    inward: Arc<AtomicU64>,
}

impl Link {
    /// Forwards from `listener` to the gateway at `to`.
    fn new(listener: TcpListener, to: SocketAddr) -> Self {
        let (cut, cuts) = watch::channel(());
        let inward = Arc::<AtomicU64>::default();
        let counted = inward.clone();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let mut cuts = cuts.clone();
                let counted = counted.clone();
                cuts.mark_unchanged();
                tokio::spawn(async move {
                    tokio::select! {
                        _ = cuts.changed() => {}
                        () = carry(stream, to, counted) => {}
                    }
                });
            }
        });
        Self { cut, inward }
    }
}

async fn carry(outer: TcpStream, to: SocketAddr, counted: Arc<AtomicU64>) {
    let Ok(inner) = TcpStream::connect(to).await else { return };
    let (mut from, mut back) = outer.into_split();
    let (mut answers, mut on) = inner.into_split();
    let inwards = async move {
        let mut buffer = vec![0; 16 << 10];
        while let Ok(len @ 1..) = from.read(&mut buffer).await {
            counted.fetch_add(len as u64, Ordering::Relaxed);
            if on.write_all(&buffer[..len]).await.is_err() {
                return;
            }
        }
    };
    tokio::select! {
        () = inwards => {}
        _ = tokio::io::copy(&mut answers, &mut back) => {}
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_transfer_resumes_each_time_its_link_is_cut() {
    let (_east_place, east) = founder_with_many_exports().await;
    let (mut place, listener) = Place::new("us-west").await;
    let outside = TcpListener::bind("127.0.0.1:0").await.expect("binds");
    place.name.east_west = outside.local_addr().expect("bound");
    let link = Link::new(outside, listener.local_addr().expect("bound"));
    let token = east.mint(&place, Duration::from_secs(60)).await;
    let member =
        member::join(&place.name, &place.data(), &token, JOIN_TIMEOUTS, &[Connect::tcp()]).await.expect("joins");
    let started = Instant::now();
    let west = Gateway::run(member, listener).await;

    let len = serde_json::to_vec(&*east.handle.registry().borrow()).expect("serializable").len() as u64;
    for part in 1..=5 {
        let there = async || link.inward.load(Ordering::Relaxed) >= len * part / 6;
        wait_until("the transfer to go on", there).await;
        link.cut.send_replace(());
    }
    west.sees("all the exports", |registry| registry.exports().len() >= EXPORTS).await;
    let took = started.elapsed();
    let sent = link.inward.load(Ordering::Relaxed);
    println!("{len} bytes of registry through a link that was cut five times: {sent} bytes sent in {took:?}");
    assert!(sent < len + len / 3, "{sent} bytes were sent for {len}: it starts over");
    assert!(took.as_secs_f64() > len as f64 / SNAPSHOT_RATE_DEFAULT.get() as f64, "{took:?}: faster than the pace");
    west.stop().await;
    east.stop().await;
}

/// Sends the first chunk to `to`, over a new connection, as `from`.
async fn send_piece(from: &Gateway, to: &Gateway, head: &Value, data: &[u8]) -> Result<Value, tonic::Status> {
    send_piece_at(0, from, to, head, data).await
}

async fn send_piece_at(
    offset: u64,
    from: &Gateway,
    to: &Gateway,
    head: &Value,
    data: &[u8],
) -> Result<Value, tonic::Status> {
    let registry = to.handle.registry().borrow().clone();
    let node = to.handle.status().borrow().node;
    let address = PeerAddress::from(&registry.nodes()[&node]);
    let spoken = Some(Spoken { earliest: 3, latest: 7, software: "0.5.0".to_owned() });
    let message = RaftMessage { format: 3, body: head.to_string().into_bytes(), spoken, ..RaftMessage::default() };
    let piece = SnapshotPiece { message: Some(message), offset, data: data.to_vec() };
    let mut client = RaftClient::new(
        Dialer::new(from.handle.dialer().federation().clone(), from.identity.clone(), Connect::tcp()).channel(&address),
    );
    let reply = client.snapshot(piece).await?.into_inner();
    Ok(serde_json::from_slice(&reply.body).expect("JSON"))
}

fn head(term: u64, node: u64, len: u64, sha256: Digest) -> Value {
    let vote = json!({"leader_id": {"term": term, "node_id": node}, "committed": true});
    let membership = json!({"log_id": null, "membership": {"configs": [], "nodes": {}}});
    let meta = json!({"last_log_id": null, "last_membership": membership, "snapshot_id": "made-up"});
    json!({"vote": vote, "meta": meta, "len": len, "sha256": sha256.to_string()})
}

#[tokio::test(flavor = "multi_thread")]
async fn snapshot_is_installed_only_if_complete_and_sent_by_the_leader() {
    // An upgraded federation, whose changes are not signed yet.
    let (place, listener) = Place::new("us-east").await;
    let mut member = member::found_federation(&place.name, &place.data()).expect("founds");
    fixture::disable_roles(&mut member.founding);
    let east = Gateway::run(member, listener).await;
    east.sees("the founding", |registry| registry.federation().is_some()).await;
    east.handle.propose(set_keeper_role()).await.expect("taken");
    let (_west_place, west) = joined("us-west", &east).await;
    let (_eu_place, eu) = joined("eu-central", &east).await;
    for gateway in [&east, &west, &eu] {
        gateway.stands("three voters", |status| status.voters == [1, 2, 3]).await;
    }
    let term = eu.handle.status().borrow().term;
    let code = |sent: Result<Value, tonic::Status>| sent.expect_err("refused").code();

    // A sender with a stale term is answered with the current vote; a sender that claims another node's id is denied.
    let stale = send_piece(&west, &eu, &head(0, 2, 3, sha256(b"abc")), b"abc").await.expect("an answer");
    assert!(stale["Ok"]["settled"]["leader_id"]["term"].as_u64() >= Some(1), "{stale}");
    assert_eq!(
        code(send_piece(&west, &eu, &head(term + 1, 1, 3, sha256(b"abc")), b"abc").await),
        Code::PermissionDenied
    );

    // A gateway that claims to lead can send arbitrary bytes: nothing is installed, and nothing breaks.
    let claims = term + 1;
    let far = head(u64::MAX, 2, 3, sha256(b"abc"));
    assert_eq!(code(send_piece(&west, &eu, &far, b"abc").await), Code::InvalidArgument);
    let endless = head(claims, 2, u64::MAX, sha256(b"abc"));
    assert_eq!(code(send_piece(&west, &eu, &endless, b"abc").await), Code::ResourceExhausted);
    assert_eq!(code(send_piece(&west, &eu, &head(claims, 2, 2, sha256(b"abc")), b"abc").await), Code::InvalidArgument);
    let begun = send_piece(&west, &eu, &head(claims, 2, 5, sha256(b"abcde")), b"abc").await.expect("begins");
    assert_eq!(begun["Ok"]["next"], 3);
    let asked = send_piece(&west, &eu, &head(claims, 2, 5, sha256(b"abcde")), b"").await.expect("resumes");
    assert_eq!(asked["Ok"]["next"], 3, "over another connection too");
    let rest = send_piece_at(3, &west, &eu, &head(claims, 2, 5, sha256(b"abcde")), b"de").await;
    assert_eq!(code(rest), Code::FailedPrecondition, "it is whole, and no registry");
    assert_eq!(code(send_piece(&west, &eu, &head(claims, 2, 3, sha256(b"abd")), b"abc").await), Code::DataLoss);
    assert_eq!(
        code(send_piece(&west, &eu, &head(claims, 2, 3, sha256(b"abc")), b"abc").await),
        Code::FailedPrecondition
    );
    let of_a_newer = br#"{"meta":{},"registry":{},"quotas":5}"#;
    let newer = head(claims, 2, of_a_newer.len() as u64, sha256(of_a_newer));
    assert_eq!(code(send_piece(&west, &eu, &newer, of_a_newer).await), Code::FailedPrecondition);

    // Once changes are signed, other gateways have to know the snapshot too.
    east.handle.propose(Command::RequireSignatures).await.expect("all gateways can sign");
    eu.sees("it", |registry| registry.requires_signatures()).await;
    assert_eq!(code(send_piece(&west, &eu, &head(claims, 2, 5, sha256(b"fghij")), b"fgh").await), Code::Unavailable);

    // A fenced gateway is refused outright.
    let fence = Command::Fence { cluster: "us-west".parse().expect("valid"), why: "a test".to_owned() };
    east.handle.propose(fence).await.expect("fenced");
    eu.sees("the fence", |registry| !registry.denied().is_empty()).await;
    let denied = eu.handle.registry().borrow().denied().keys().copied().collect();
    let trust = TrustBundle::clone(&eu.identity.trust().expect("it trusts"));
    eu.identity.set_trust(trust.with_denied(Arc::new(denied)));
    let refused = send_piece(&west, &eu, &head(claims, 2, 3, sha256(b"abc")), b"abc").await.expect_err("refused");
    assert_ne!(refused.code(), Code::FailedPrecondition, "it does not come as far as its bytes: {refused}");
    eu.handle.propose(set_export(9080)).await.expect("agreed, as ever");
    assert_eq!(eu.handle.status().borrow().term, term, "the leader was not disturbed");
    for gateway in [west, eu, east] {
        gateway.stop().await;
    }
}
