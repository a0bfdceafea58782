//! Gateways of other versions, imitated with handcrafted messages over real gateway connections.

use isthmus_federation::protocol::{EARLIEST, LATEST};
use isthmus_federation::raft::types::PeerAddress;
use isthmus_wire::peer::raft_client::RaftClient;
use isthmus_wire::peer::{RaftMessage, Spoken};
use serde_json::{Value, json};
use tonic::{Code, Status};

use super::{Gateway, founder, joined, reviews, set_export};

fn spoken(earliest: u32, latest: u32) -> Option<Spoken> {
    Some(Spoken { earliest, latest, software: "9.0.0".to_owned() })
}

/// A client of `from` to `to`.
fn client(from: &Gateway, to: &Gateway) -> RaftClient<tonic::transport::Channel> {
    let registry = to.handle.registry().borrow().clone();
    let node = to.handle.status().borrow().node;
    RaftClient::new(from.handle.dialer().channel(&PeerAddress::from(&registry.nodes()[&node])))
}

/// A vote request with a stale term: it is answered, and changes nothing.
fn stale_vote() -> Value {
    json!({"vote": {"leader_id": {"term": 0, "node_id": 2}, "committed": false}, "last_log_id": null})
}

fn message(format: u32, spoken: Option<Spoken>, body: &Value) -> RaftMessage {
    RaftMessage { format, spoken, body: body.to_string().into_bytes(), ..RaftMessage::default() }
}

async fn vote(from: &Gateway, to: &Gateway, format: u32, spoken: Option<Spoken>) -> Result<RaftMessage, Status> {
    let reply = client(from, to).vote(message(format, spoken, &stale_vote())).await?.into_inner();
    let answer: Value = serde_json::from_slice(&reply.body).expect("JSON");
    assert!(answer["Ok"]["vote"].is_object(), "{answer}");
    Ok(reply)
}

#[tokio::test(flavor = "multi_thread")]
async fn previous_protocol_is_accepted_and_incompatible_protocol_is_refused_with_advice() {
    let (_east_place, east) = founder().await;
    let (_west_place, west) = joined("us-west", &east).await;
    west.stands("replication", |status| status.applied > 0).await;

    // The last release labels its first message with its earliest protocol.
    let reply = vote(&west, &east, 3, spoken(3, EARLIEST)).await.expect("an answer");
    assert_eq!(
        (reply.format, reply.spoken.map(|own| (own.earliest, own.latest))),
        (EARLIEST, Some((EARLIEST, LATEST)))
    );
    assert_eq!(vote(&west, &east, LATEST, spoken(LATEST, LATEST + 1)).await.expect("an answer").format, LATEST);
    // A sender that assumed a later version here is refused with the supported range, so that it can retry.
    let mistaken = vote(&west, &east, LATEST + 1, spoken(LATEST, LATEST + 1)).await.expect_err("refused");
    assert_eq!(mistaken.code(), Code::FailedPrecondition);

    let too_new = vote(&west, &east, LATEST + 1, spoken(LATEST + 1, LATEST + 2)).await.expect_err("refused");
    assert_eq!(too_new.code(), Code::FailedPrecondition);
    let version = env!("CARGO_PKG_VERSION");
    assert_eq!(
        too_new.message(),
        format!(
            "us-east/gw-1 (isthmus {version}) speaks protocols {EARLIEST} to {LATEST}, us-west/gw-1 (isthmus 9.0.0) speaks \
             protocols {} to {}: upgrade us-east/gw-1",
            LATEST + 1,
            LATEST + 2
        )
    );
    for too_old in [spoken(3, EARLIEST - 1), None] {
        let refused = vote(&west, &east, 3, too_old).await.expect_err("refused");
        assert!(refused.message().ends_with(": upgrade us-west/gw-1 to 0.5.0 first"), "{refused}");
    }
    west.stop().await;
    east.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn entry_with_an_unknown_command_is_refused_with_advice_to_upgrade() {
    let (_east_place, east) = founder().await;
    let (_west_place, west) = joined("us-west", &east).await;
    // Wait for the log to settle: after a join, the leader appends entries until the root's key is sealed to the new
    // gateway.
    west.sees("the root's key", |registry| {
        registry.trust().is_some_and(|trust| trust.is_keeper(&trust.issuer().key, 2))
    })
    .await;
    let before = west.handle.registry().borrow().clone();
    let status = west.handle.status().borrow().clone();
    let term = status.term;
    let last = status.last_log;

    let id = |index: u64| json!({"leader_id": {"term": term, "node_id": 1}, "index": index});
    let command = json!({"kind": "hibernate", "cluster": "us-west"});
    let entry =
        json!({"log_id": id(last + 1), "payload": {"Normal": {"origin": "us-east", "at": 1, "command": command}}});
    let vote = json!({"leader_id": {"term": term, "node_id": 1}, "committed": true});
    let append = json!({"vote": vote, "prev_log_id": id(last), "entries": [entry], "leader_commit": id(last + 1)});
    let refused =
        client(&east, &west).append(message(LATEST, spoken(LATEST, LATEST), &append)).await.expect_err("refused");
    assert_eq!(refused.code(), Code::FailedPrecondition);
    assert!(refused.message().contains("unknown variant `hibernate`"), "{refused}");
    assert!(refused.message().contains("upgrade this gateway"), "{refused}");

    // The entry is not in the log, and the real leader's writes still replicate.
    assert_eq!(*west.handle.registry().borrow(), before);
    east.handle.propose(set_export(9080)).await.expect("agreed");
    west.sees("the export", |registry| registry.exports().contains_key(&reviews())).await;
    west.stop().await;
    east.stop().await;
}
