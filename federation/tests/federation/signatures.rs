//! Signed changes: the registry's leader cannot write in the name of another cluster.

use std::path::Path;

use futures_util::future::join_all;
use isthmus_federation::member;
use isthmus_federation::raft::types::{Applied, LogEntry};
use isthmus_federation::store::{self, Disk, LogStore, OpenError, StateMachine};
use isthmus_model::registry::attribution::{Attribution, SignedAttribution};
use isthmus_model::registry::command::{Command, RegistryEntry, Signature};
use isthmus_model::registry::outcome::Refusal;
use isthmus_tests::harness::HANG_GUARD;
use openraft::EntryPayload;
use openraft::storage::{RaftLogReader, RaftStateMachine};
use tokio::net::TcpListener;
use tokio::time::Instant;

use super::{Gateway, export, founder, joined, set_export};

/// Concurrent writes: more than the number of signatures that the registry remembers for one gateway.
const WRITES: usize = 200;

/// Opens the registry of a stopped gateway. openraft's `shutdown` does not wait for the task of the state machine,
/// which holds the file.
async fn open_when_released(path: &Path) -> (LogStore, StateMachine) {
    let deadline = Instant::now() + HANG_GUARD;
    loop {
        match store::open(path, &Disk::Real) {
            Err(OpenError::InUse { .. }) if Instant::now() < deadline => tokio::task::yield_now().await,
            result => return result.expect("opens"),
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn leader_cannot_forge_entries_of_another_cluster() {
    let (east_place, east) = founder().await;
    let (west_place, west) = joined("us-west", &east).await;
    west.sees("that a new federation signs", |registry| registry.requires_signatures()).await;

    // Concurrent writes from one gateway arrive out of order.
    let set = |number: usize| {
        let command =
            Command::SetExport { service: format!("shop/s{number}").parse().expect("valid"), export: export(9080) };
        let handle = west.handle.clone();
        async move { handle.propose(command).await }
    };
    for written in join_all((0..WRITES).map(set)).await {
        written.expect("agreed");
    }

    // A restarted gateway continues its sequence numbers.
    let address = west.address;
    west.stop().await;
    let listener = TcpListener::bind(address).await.expect("binds again");
    let member = member::load_enrollment(&west_place.name, &west_place.data()).expect("reads").expect("a member");
    let west = Gateway::run(member, listener).await;
    west.handle.propose(set_export(9081)).await.expect("agreed");
    east.handle.propose(set_export(9082)).await.expect("agreed");
    west.stop().await;
    east.stop().await;

    // Apply entries as a leader with modified software would send them.
    let (mut log, mut machine) = open_when_released(&east_place.data().registry_path()).await;
    let entries = log.try_get_log_entries(..).await.expect("read");
    let is_wests = |entry: &&RegistryEntry| entry.origin == west_place.name.cluster;
    let writes = entries
        .iter()
        .filter_map(|entry| if let EntryPayload::Normal(batch) = &entry.payload { Some(batch) } else { None });
    let genuine = writes.flat_map(|batch| batch.entries()).rfind(is_wests).expect("its last one").clone();
    let signature = genuine.signature.clone().expect("signed");
    let at = entries.last().expect("an entry").log_id;
    // Earlier entries are in the snapshot that was built when signatures became required.
    let (last, _) = machine.applied_state().await.expect("read");
    machine.apply(entries.into_iter().filter(|entry| Some(entry.log_id) > last)).await.expect("applied");

    let next = Signature { number: signature.number + 1, ..signature.clone() };
    let withdrawal = Command::WithdrawExport { service: "shop/reviews".parse().expect("valid") };
    for (what, forged) in [
        ("the same again", genuine.clone()),
        ("the same with another number", RegistryEntry { signature: Some(next.clone()), ..genuine.clone() }),
        ("another command", RegistryEntry { command: withdrawal.clone(), signature: Some(next), ..genuine.clone() }),
        ("no signature", RegistryEntry { command: withdrawal, signature: None, ..genuine.clone() }),
        (
            "the leader's gateway",
            RegistryEntry { signature: Some(Signature { node: 1, ..signature }), ..genuine.clone() },
        ),
    ] {
        let entry = LogEntry { log_id: at, payload: EntryPayload::Normal(forged.into()) };
        let refused = Refusal::NotSigned { origin: west_place.name.cluster.clone() };
        assert_eq!(machine.apply([entry]).await.expect("applied"), [Applied::Each(vec![Err(refused)])], "{what}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn leader_cannot_forge_the_attribution_of_a_command() {
    let (east_place, east) = founder().await;
    let (west_place, west) = joined("us-west", &east).await;
    west.sees("that a new federation signs", |registry| registry.requires_signatures()).await;
    let because = |reason: &str| Attribution { reason: Some(reason.to_owned()), ..Attribution::default() };
    for (draining, reason) in [(true, "maintenance"), (false, "it is over")] {
        let drain = Command::Drain { cluster: west_place.name.cluster.clone(), draining };
        west.handle.propose_for(drain, &because(reason)).await.expect("agreed");
    }
    west.stop().await;
    east.stop().await;

    // Replay the log up to the last command, in an empty registry: the gateway's own can start from a checkpoint that
    // has that command.
    let (mut log, _) = open_when_released(&east_place.data().registry_path()).await;
    let (_, mut machine) = store::open(&east_place.dir.path().join("replayed"), &Disk::Real).expect("opens");
    let entries = log.try_get_log_entries(..).await.expect("read");
    let attributed = |entry: &LogEntry| match &entry.payload {
        EntryPayload::Normal(batch) => {
            batch.entries().iter().find(|write| write.attribution.is_some()).map(|write| (entry.log_id, write.clone()))
        }
        _ => None,
    };
    let writes: Vec<_> = entries.iter().filter_map(attributed).collect();
    let [(_, first), (at, genuine)] = &writes[..] else { panic!("not two attributions: {writes:?}") };
    machine.apply(entries.into_iter().filter(|entry| entry.log_id < *at)).await.expect("applied");

    let signed = *genuine.attribution.clone().expect("attributed");
    for (what, attribution, is_accepted) in [
        ("another reason", Some(SignedAttribution { by: because("forged"), ..signed.clone() }.into()), false),
        ("that of another command", first.attribution.clone(), false),
        ("no signature", Some(SignedAttribution { signature: Default::default(), ..signed }.into()), false),
        ("none, as old entries have", None, true),
    ] {
        let write = RegistryEntry { attribution, ..genuine.clone() };
        let entry = LogEntry { log_id: *at, payload: EntryPayload::Normal(write.into()) };
        let applied = machine.apply([entry]).await.expect("applied");
        let refused = Refusal::NotSigned { origin: west_place.name.cluster.clone() };
        assert_eq!(applied != [Applied::Each(vec![Err(refused)])], is_accepted, "{what}");
    }
}
