//! A federation of three gateways in one process, over real sockets on ports that the kernel chose.

#![allow(clippy::panic)]

mod declarations;
mod gateway;
mod signatures;
mod snapshots;
mod versions;

use std::sync::atomic::Ordering;
use std::time::{Duration, SystemTime};

use gateway::{Gateway, JOIN_TIMEOUTS, Place, founder, joined};
use isthmus_federation::member::{self, EnrollError};
use isthmus_federation::route::Connect;
use isthmus_federation::status::Role;
use isthmus_federation::{ProposeError, RegistryStatus};
use isthmus_identity::{BearerToken, GatewayKeys, OpeningKey, TokenSecret, sha256};
use isthmus_model::name::ServiceName;
use isthmus_model::registry::command::Command;
use isthmus_model::registry::node::Introduction;
use isthmus_model::registry::outcome::{Outcome, Refusal};
use isthmus_model::service::{AppProtocol, Export, ServicePort};
use isthmus_settings::registry::JoinTimeouts;
use isthmus_tests::harness::HANG_GUARD;
use tokio::net::TcpListener;

fn export(port: u16) -> Export {
    let port = ServicePort { name: None, port, protocol: AppProtocol::Http };
    Export { ports: vec![port], ..Export::default() }
}

fn reviews() -> ServiceName {
    "shop/reviews".parse().expect("valid")
}

fn set_export(port: u16) -> Command {
    Command::SetExport { service: reviews(), export: export(port) }
}

/// Waits until any two of these gateways are a quorum. The first is the founder, at `place`.
async fn wait_for_three_voters(place: &Place, gateways: [&Gateway; 3]) {
    for gateway in gateways {
        gateway.stands("three voters", |status| status.voters == [1, 2, 3]).await;
    }
    // Write twice to wait for the end of joint consensus, which lists the same voters but still needs the first gateway
    // for a quorum.
    for _ in 0..2 {
        gateways[0].mint(place, Duration::from_secs(60)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn three_gateways_become_voters_and_replicate_a_followers_write() {
    // A founder, and two that join through it.
    let (_east_place, east) = founder().await;
    let (_west_place, west) = joined("us-west", &east).await;
    let (_eu_place, eu) = joined("eu-central", &east).await;
    // With three clusters, all three vote.
    for gateway in [&east, &west, &eu] {
        gateway.stands("three voters", |status| status.voters == [1, 2, 3]).await;
    }
    // A follower's write goes through the leader and is read everywhere, under the writer's name.
    west.handle.propose(set_export(9080)).await.expect("agreed");
    for gateway in [&east, &west, &eu] {
        gateway
            .sees("the export", |registry| {
                registry.exports_of(&"us-west".parse().expect("valid")).contains_key(&reviews())
            })
            .await;
    }
    for gateway in [eu, west, east] {
        gateway.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_survive_one_lost_voter_and_state_is_stale_after_two() {
    let (east_place, east) = founder().await;
    let (_west_place, west) = joined("us-west", &east).await;
    let (_eu_place, eu) = joined("eu-central", &east).await;
    wait_for_three_voters(&east_place, [&east, &west, &eu]).await;
    // The leader stops; the other two elect a new one and accept writes.
    let east_address = east.address;
    east.stop().await;
    west.handle.propose(set_export(9080)).await.expect("two of three agree");
    // The other gateway may be the leader, and a follower learns of the commit only with the next message.
    west.sees("the export", |registry| registry.exports().contains_key(&reviews())).await;
    // A second gateway stops; committed state stays readable, and is reported as stale.
    eu.stop().await;
    west.stands("staleness", |status| status.stale_since.is_some()).await;
    assert!(west.handle.registry().borrow().exports().contains_key(&reviews()));
    let refused = tokio::time::timeout(HANG_GUARD, west.handle.propose(set_export(9081))).await.expect("gives up");
    assert!(matches!(refused, Err(ProposeError::NoQuorum { .. })), "{refused:?}");
    // The first gateway returns with its data: there is a quorum again, and nothing committed is lost.
    let listener = TcpListener::bind(east_address).await.expect("binds again");
    let member = member::load_enrollment(&east_place.name, &east_place.data()).expect("reads").expect("a member");
    let east = Gateway::run(member, listener).await;
    west.stands("a quorum", |status| status.stale_since.is_none()).await;
    east.sees("the export made without it", |registry| registry.exports().contains_key(&reviews())).await;
    west.handle.propose(set_export(9082)).await.expect("agreed");
    east.stop().await;
    west.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn lost_voter_is_replaced_so_that_quorum_survives_a_second_loss() {
    let (_east_place, east) = founder().await;
    let (_west_place, west) = joined("us-west", &east).await;
    let (_eu_place, eu) = joined("eu-central", &east).await;
    east.stands("three voters", |status| status.voters == [1, 2, 3]).await;
    let (_ap_place, ap) = joined("ap-south", &east).await;
    for gateway in [&east, &west, &eu, &ap] {
        gateway.stands("three voters", |status| status.voters == [1, 2, 3]).await;
    }
    eu.stop().await;
    // Until the survivors have the change's last entry, they also need a majority of the former voters.
    for gateway in [&east, &west, &ap] {
        gateway.stands("another one votes", |status| status.voters == [1, 2, 4]).await;
    }
    ap.stands("it knows", |status| status.role == Role::Follower).await;
    // The root key is sealed to the new voter, so that a gateway can still sign after the next loss.
    east.sees("the root sealed to it", |registry| {
        registry.trust().is_some_and(|trust| trust.is_keeper(&trust.issuer().key, 4))
    })
    .await;
    east.stop().await;
    west.handle.propose(set_export(9080)).await.expect("two of three agree");
    for gateway in [ap, west] {
        gateway.stop().await;
    }
}

/// By naming the keepers of the root key, administrators also choose the voters. A leader that is not among them
/// transfers leadership.
#[tokio::test(flavor = "multi_thread")]
async fn leadership_and_votes_move_to_the_designated_keepers() {
    let (_east_place, east) = founder().await;
    let mut others = Vec::new();
    for name in ["us-west", "eu-central", "ap-south"] {
        others.push(joined(name, &east).await);
    }
    east.stands("three voters, this one included", |status| status.voters.len() == 3).await;
    let clusters = others.iter().map(|(place, _)| place.name.cluster.clone()).collect();
    east.handle.propose(Command::SetKeepers { clusters }).await.expect("agreed");
    let has_made_way = |status: &RegistryStatus| {
        let is_out = |leader| leader != status.node && !status.voters.contains(&status.node);
        status.voters.len() == 3 && status.leader.is_some_and(is_out)
    };
    east.stands("another leader", has_made_way).await;
    east.handle.propose(set_export(9080)).await.expect("writes go on");
    for (_, gateway) in others {
        gateway.stop().await;
    }
    east.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn leader_whose_clock_jumps_ahead_steps_down_without_writing_future_timestamps() {
    let (_east_place, east) = founder().await;
    let (_west_place, west) = joined("us-west", &east).await;
    let (_eu_place, eu) = joined("eu-central", &east).await;
    for gateway in [&east, &west, &eu] {
        gateway.stands("three voters", |status| status.voters == [1, 2, 3]).await;
    }
    east.stands("it leads", |status| status.role == Role::Leader).await;
    // The status lists all three in the joint configuration already, where nobody is elected without the founder's vote.
    // These writes outlast that: the second begins after it was committed, when its successor is appended.
    for port in [9078, 9079] {
        east.handle.propose(set_export(port)).await.expect("agreed");
    }
    let last_log = east.handle.status().borrow().last_log;
    for gateway in [&west, &eu] {
        gateway.stands("the leader's whole log", |status| status.applied >= last_log).await;
    }
    let year = 365 * 24 * 3600;
    east.ahead.store(year, Ordering::Relaxed);

    // Its own writes and those of others are still committed, by a leader whose clock is right.
    east.handle.propose(set_export(9080)).await.expect("agreed");
    west.handle.propose(set_export(9081)).await.expect("agreed");
    west.stands("another leader", |status| status.leader.is_some_and(|leader| leader != 1)).await;
    for gateway in [&east, &west] {
        gateway
            .sees("both exports", |registry| registry.exports().get(&reviews()).is_some_and(|by| by.len() == 2))
            .await;
        let registry = gateway.handle.registry().borrow().clone();
        let latest = registry.exports()[&reviews()].values().map(|exported| exported.since).max();
        assert!(latest < Some((SystemTime::now() + Duration::from_secs(60)).into()), "{latest:?}");
    }

    // The gateway follows meanwhile, and is an ordinary replica again once its clock is right.
    east.ahead.store(0, Ordering::Relaxed);
    eu.stop().await;
    east.handle.propose(set_export(9082)).await.expect("its vote is needed, and counts");
    for gateway in [west, east] {
        gateway.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn gateway_restarted_at_a_new_address_updates_the_registry() {
    let (_east_place, east) = founder().await;
    let (mut place, listener) = Place::new("us-west").await;
    let token = east.mint(&place, Duration::from_secs(60)).await;
    let member =
        member::join(&place.name, &place.data(), &token, JOIN_TIMEOUTS, &[Connect::tcp()]).await.expect("joins");
    let west = Gateway::run(member, listener).await;
    west.stands("replication", |status| status.applied > 0 && status.role == Role::Learner).await;
    west.stop().await;
    // The gateway restarts at another address.
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("binds");
    let moved = listener.local_addr().expect("bound");
    place.name.east_west = moved;
    let member = member::load_enrollment(&place.name, &place.data()).expect("reads").expect("a member");
    let west = Gateway::run(member, listener).await;
    east.sees("the new address", |registry| registry.nodes().values().any(|node| node.east_west == moved)).await;
    // Replication resumes at the new address.
    east.handle.propose(set_export(9080)).await.expect("agreed");
    west.sees("the export", |registry| registry.exports().contains_key(&reviews())).await;
    west.stop().await;
    east.stop().await;
}

async fn refusal(place: &Place, token: &BearerToken) -> EnrollError {
    match member::join(&place.name, &place.data(), token, JOIN_TIMEOUTS, &[Connect::tcp()]).await {
        Ok(_) => panic!("the token was accepted"),
        Err(error) => error,
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn each_invalid_token_gets_a_distinct_error_and_causes_no_write() {
    let (_east_place, east) = founder().await;
    let (place, _listener) = Place::new("us-west").await;
    let good = east.mint(&place, Duration::from_secs(60)).await;
    let expired = east.mint(&place, Duration::ZERO).await;
    let revoked = east.mint(&place, Duration::from_secs(60)).await;
    east.handle.propose(Command::RevokeToken { id: revoked.id.clone() }).await.expect("revokes");
    let before = east.handle.registry().borrow().revision();

    // A token that does not match the configuration is refused locally.
    let mut elsewhere = Place::new("eu-central").await.0;
    assert!(matches!(refusal(&elsewhere, &good).await, EnrollError::WrongCluster { .. }));
    elsewhere.name.federation = "other.mesh".parse().expect("valid");
    assert!(matches!(refusal(&elsewhere, &good).await, EnrollError::WrongFederation { .. }));
    // A root that is not the federation's is detected before the secret is sent.
    let foreign = BearerToken { root: sha256(b"another root"), ..good.clone() };
    assert!(matches!(refusal(&place, &foreign).await, EnrollError::WrongRoot { .. }));
    // The registry refuses these.
    let tampered = BearerToken { secret: TokenSecret::from_slice(&[7; 32]).expect("32 bytes"), ..good.clone() };
    assert!(matches!(refusal(&place, &tampered).await, EnrollError::Refused(Refusal::TokenSecretMismatch)));
    let unknown = BearerToken { id: "00000000000000ff".parse().expect("valid"), ..good.clone() };
    assert!(matches!(refusal(&place, &unknown).await, EnrollError::Refused(Refusal::TokenUnknown)));
    assert!(matches!(refusal(&place, &expired).await, EnrollError::Refused(Refusal::TokenExpired)));
    assert!(matches!(refusal(&place, &revoked).await, EnrollError::Refused(Refusal::TokenRevoked)));
    // The contact is unreachable.
    let nowhere = BearerToken { contacts: vec!["127.0.0.1:1".parse().expect("valid")], ..good.clone() };
    assert!(matches!(refusal(&place, &nowhere).await, EnrollError::Unreachable { .. }));
    assert_eq!(east.handle.registry().borrow().revision(), before, "nothing was written");

    // The good token works once; for another key it is refused as used.
    let joined =
        member::join(&place.name, &place.data(), &good, JOIN_TIMEOUTS, &[Connect::tcp()]).await.expect("joins");
    assert_eq!(joined.node, 2);
    let (other, _listener) = Place::new("us-west").await;
    assert!(matches!(refusal(&other, &good).await, EnrollError::Refused(Refusal::TokenUsed)));
    east.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn exactly_one_concurrent_redemption_succeeds() {
    let (_east_place, east) = founder().await;
    let (place, _listener) = Place::new("us-west").await;
    let token = east.mint(&place, Duration::from_secs(60)).await;
    let attempts = (0..100).map(|_| {
        let token = token.clone();
        tokio::spawn(async move {
            let (place, _listener) = Place::new("us-west").await;
            member::join(&place.name, &place.data(), &token, JOIN_TIMEOUTS, &[Connect::tcp()])
                .await
                .map(|member| member.node)
        })
    });
    let mut admitted = Vec::new();
    for attempt in attempts.collect::<Vec<_>>() {
        match attempt.await.expect("no panic") {
            Ok(node) => admitted.push(node),
            // Attempts that hit the limit on concurrent joins gave up after their deadline.
            Err(EnrollError::Refused(Refusal::TokenUsed) | EnrollError::Unreachable { .. }) => {}
            Err(error) => panic!("{error}"),
        }
    }
    assert_eq!(admitted, [2], "exactly one certificate");
    let registry = east.handle.registry().borrow().clone();
    assert_eq!(registry.nodes().len(), 2);
    assert_eq!(registry.token(&token.id).expect("known").redemptions.len(), 1);
    east.stop().await;
}

/// Builds a newcomer's introduction, and stores its keys on disk.
fn introduction(place: &Place) -> Introduction {
    let keys = GatewayKeys::load_or_generate(&place.data().next_identity()).expect("saves");
    let opening_key = OpeningKey::generate().expect("generates");
    opening_key.save(&place.data().sealing_key()).expect("saves");
    Introduction {
        cluster: place.name.cluster.clone(),
        gateway: place.name.gateway.clone(),
        locality: place.name.locality.clone(),
        east_west: place.name.east_west,
        sealing_key: opening_key.public(),
        requests: keys.requests().expect("requests"),
        advertised: Vec::new(),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn join_retried_after_a_lost_response_is_idempotent() {
    let (_east_place, east) = founder().await;
    let (place, _listener) = Place::new("us-west").await;
    let token = east.mint(&place, Duration::from_secs(60)).await;
    // The newcomer's keys are on disk before it asks. Its redemption is committed, but it crashes before the reply.
    let newcomer = introduction(&place);
    let redeem = Command::RedeemToken { id: token.id.clone(), secret_hash: token.secret.hash(), newcomer, from: None };
    let first = east.handle.propose(redeem).await.expect("redeems");
    assert_eq!(first, Outcome::Admitted { node: 2 });
    // The newcomer restarts with the same token.
    let member =
        member::join(&place.name, &place.data(), &token, JOIN_TIMEOUTS, &[Connect::tcp()]).await.expect("joins");
    assert_eq!(member.node, 2);
    assert_eq!(east.handle.registry().borrow().nodes().len(), 2);
    east.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn join_completes_after_the_leader_that_accepted_it_stops() {
    // Three voters, each of which can open the root's key.
    let (east_place, east) = founder().await;
    let (_west_place, west) = joined("us-west", &east).await;
    let (_eu_place, eu) = joined("eu-central", &east).await;
    wait_for_three_voters(&east_place, [&east, &west, &eu]).await;
    for gateway in [&west, &eu] {
        gateway
            .sees("the root's key sealed to all three", |registry| {
                let keeps = |node| registry.trust().is_some_and(|trust| trust.is_keeper(&trust.issuer().key, node));
                [1, 2, 3].into_iter().all(keeps)
            })
            .await;
    }
    // The redemption is committed, and then the leader stops.
    let (place, _listener) = Place::new("ap-south").await;
    let mut token = east.mint(&place, Duration::from_secs(60)).await;
    let newcomer = introduction(&place);
    let redeem = Command::RedeemToken { id: token.id.clone(), secret_hash: token.secret.hash(), newcomer, from: None };
    assert_eq!(east.handle.propose(redeem).await.expect("redeems"), Outcome::Admitted { node: 4 });
    eu.sees("the redemption", |registry| registry.nodes().contains_key(&4)).await;
    east.stop().await;
    // Another gateway finishes the same join. If the old leader had not signed yet, another keeper does.
    token.contacts = vec![eu.address.into()];
    let patience = JoinTimeouts { attempt: Duration::from_secs(10), deadline: HANG_GUARD };
    let member = member::join(&place.name, &place.data(), &token, patience, &[Connect::tcp()]).await.expect("joins");
    assert_eq!(member.node, 4);
    let registry = eu.handle.registry().borrow().clone();
    assert_eq!(registry.token(&token.id).expect("known").redemptions.len(), 1);
    assert!(registry.nodes()[&4].pending.is_none() && registry.nodes().len() == 4);
    west.stop().await;
    eu.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn token_guessing_is_rate_limited_and_causes_no_write() {
    let (_east_place, east) = founder().await;
    let (place, _listener) = Place::new("us-west").await;
    let good = east.mint(&place, Duration::from_secs(60)).await;
    let before = east.handle.registry().borrow().revision();
    let guess = BearerToken { secret: TokenSecret::from_slice(&[7; 32]).expect("32 bytes"), ..good.clone() };
    // Each join makes one attempt: retries would last until the limiter forgives a failure.
    let once = JoinTimeouts { deadline: Duration::ZERO, ..JOIN_TIMEOUTS };
    let attempt = async |token| member::join(&place.name, &place.data(), token, once, &[Connect::tcp()]).await.err();
    let mut guesses = 0;
    let held_off = loop {
        match attempt(&guess).await.expect("refused") {
            EnrollError::Refused(Refusal::TokenSecretMismatch) if guesses < 100 => guesses += 1,
            EnrollError::Unreachable { last } => break last,
            error => panic!("after {guesses} guesses: {error}"),
        }
    };
    assert!(guesses >= 10 && held_off.contains("too many failed joins"), "after {guesses} guesses: {held_off}");
    // A valid token from the same address is limited too: it cannot be distinguished from a guess before it is checked.
    assert!(matches!(attempt(&good).await, Some(EnrollError::Unreachable { .. })));
    assert_eq!(east.handle.registry().borrow().revision(), before, "nothing was written");
    east.stop().await;
}
