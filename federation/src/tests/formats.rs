//! The formats that releases have written, as files in `tests/fixtures`. This version must read them, and write the same
//! bytes.
//!
//! If a test reports different bytes, the format has changed, and needs a new protocol or store format
//! ([`crate::raft::protocol`], [`crate::raft::store`]) with its own files. `WRITE_FIXTURES=1` writes the files.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::fs;
use std::path::{Path, PathBuf};

use isthmus_wire::peer::{RaftMessage, SnapshotPiece};
use openraft::RaftSnapshotBuilder;
use openraft::raft::AppendEntriesRequest;
use openraft::storage::{RaftLogReader, RaftLogStorage, RaftLogStorageExt, RaftStateMachine};
use prost::Message;
use redb::{Database, ReadableDatabase, ReadableTable, TableDefinition};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::every;
use crate::raft::codec;
use crate::raft::message::{ChunkResponse, Head};
use crate::raft::protocol::Spoken;
use crate::raft::store;
use crate::raft::types::{Encoded, LogEntry, RegistryRaft, SnapshotImage};

const LOG: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("log");
const META: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("meta");
/// Entries of [`every::entries`] that are in the snapshot.
const COMPACTED: usize = 20;

fn path(name: &str) -> PathBuf {
    let protocol = match name {
        "settings.json" | "keepers.json" | "exporters.json" | "releases.json" | "signed.json" => "protocol-4",
        "returns.json" | "taken-over.json" | "report.json" => "protocol-5",
        "members.json" => "protocol-6",
        _ => "protocol-3",
    };
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures").join(protocol).join(name)
}

fn fixture(name: &str) -> Vec<u8> {
    fs::read(path(name)).unwrap_or_else(|error| panic!("{name}: {error}"))
}

/// Asserts that this version writes the same bytes as the fixture.
#[track_caller]
fn assert_fixture(name: &str, written: &[u8]) {
    if std::env::var_os("WRITE_FIXTURES").is_some() {
        fs::write(path(name), written).expect("written");
    }
    let fixture = fixture(name);
    let fixture = String::from_utf8_lossy(&fixture);
    let written = String::from_utf8_lossy(written);
    assert_eq!(fixture, written, "the format of {name} has changed: see the module's documentation");
}

/// A registry's file as text.
#[derive(Serialize, Deserialize)]
struct Dump {
    log: BTreeMap<u64, String>,
    meta: BTreeMap<String, String>,
}

impl Dump {
    fn of(path: &Path) -> Self {
        let database = Database::open(path).expect("opens");
        let transaction = database.begin_read().expect("begins");
        let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).expect("text");
        let log = transaction.open_table(LOG).expect("there");
        let meta = transaction.open_table(META).expect("there");
        let log = log.iter().expect("rows").map(|row| row.expect("a row"));
        let meta = meta.iter().expect("rows").map(|row| row.expect("a row"));
        Self {
            log: log.map(|(index, entry)| (index.value(), text(entry.value()))).collect(),
            meta: meta.map(|(name, record)| (name.value().to_owned(), text(record.value()))).collect(),
        }
    }

    fn restore(&self, path: &Path) {
        let database = Database::create(path).expect("creates");
        let transaction = database.begin_write().expect("begins");
        {
            let mut log = transaction.open_table(LOG).expect("opens");
            let mut meta = transaction.open_table(META).expect("opens");
            for (index, entry) in &self.log {
                log.insert(index, entry.as_bytes()).expect("inserted");
            }
            for (name, record) in &self.meta {
                meta.insert(name.as_str(), record.as_bytes()).expect("inserted");
            }
        }
        transaction.commit().expect("committed");
    }
}

fn head(image: &Encoded) -> Head {
    Head { vote: every::vote(), meta: every::meta(), len: image.bytes.len() as u64, sha256: image.digest }
}

/// The first message of the last release to a gateway.
fn message() -> RaftMessage {
    RaftMessage {
        founded_at: None,
        quiet_for_ms: 0,
        format: 3,
        body: serde_json::to_vec(&every::vote_request()).expect("serializable"),
        quorum_age_ms: Some(12),
        lineage: vec![7; 32],
        clock_ms: Some(1_800_000_000_000),
        spoken: Some(isthmus_wire::peer::Spoken { earliest: 3, latest: 7, software: "0.5.0".to_owned() }),
        acknowledged: None,
        last_log: None,
    }
}

#[test]
fn the_format_of_a_batched_entry_is_unchanged() {
    assert_fixture("several.json", &serde_json::to_vec(&every::several()).expect("serializable"));
    let read: LogEntry = codec::read(&fixture("several.json")).expect("understood");
    assert_eq!(read, every::several());
}

#[test]
fn the_format_of_entries_of_protocol_4_is_unchanged() {
    for (name, entry) in [
        ("settings.json", every::settings()),
        ("keepers.json", every::keepers()),
        ("exporters.json", every::exporters()),
        ("releases.json", every::releases()),
        ("signed.json", every::signed()),
    ] {
        assert_fixture(name, &serde_json::to_vec(&entry).expect("serializable"));
        assert_eq!(codec::read::<LogEntry>(&fixture(name)).expect("understood"), entry);
    }
}

#[test]
fn the_formats_of_protocols_5_to_8_are_unchanged() {
    fn check<T: Serialize + DeserializeOwned + PartialEq + Debug>(name: &str, record: &T) {
        assert_fixture(name, &serde_json::to_vec(record).expect("serializable"));
        assert_eq!(codec::read::<T>(&fixture(name)).expect("understood"), *record);
    }
    check("returns.json", &every::protocol_5_entry());
    check("taken-over.json", &every::registry_after_takeover());
    check("report.json", &every::registry_after_takeover().merge_report(7));
    check("members.json", &every::protocol_6_entry());
    check("recorded-roles.json", &every::protocol_8_entry());
}

#[test]
fn the_format_of_messages_is_unchanged() {
    assert_fixture("append.json", &serde_json::to_vec(&every::append()).expect("serializable"));
    assert_fixture("vote.json", &serde_json::to_vec(&every::vote_request()).expect("serializable"));
    let image = Encoded::from_image(&SnapshotImage { meta: every::meta(), registry: every::registry().into() })
        .expect("serializable");
    assert_fixture("snapshot.json", &image.bytes);
    assert_eq!(*image.decode_image().expect("understood").registry, every::registry());
    let head = head(&image);
    let head_bytes = serde_json::to_vec(&head).expect("serializable");
    assert_fixture("head.json", &head_bytes);
    assert_eq!(codec::read::<Head>(&head_bytes).expect("understood"), head);
    let answers = [ChunkResponse::Next(262_144), ChunkResponse::Settled(every::vote())];
    assert_fixture("answers.json", &serde_json::to_vec(&answers).expect("serializable"));
    let message = message();
    assert_eq!(Spoken::supported().latest_common_version(&Spoken::from_wire(message.spoken.clone())), Some(7));
    assert_fixture("message.bin", &message.encode_to_vec());
    let piece = SnapshotPiece { message: Some(message), offset: 262_144, data: b"bytes".to_vec() };
    assert_fixture("piece.bin", &piece.encode_to_vec());
}

#[test]
fn fields_that_a_newer_version_adds_to_a_message_do_not_break_it() {
    // Append an unknown string field with number 99.
    let mut newer = message().encode_to_vec();
    newer.extend_from_slice(&[0x9a, 0x06, 3, b'n', b'e', b'w']);
    let read = RaftMessage::decode(newer.as_slice()).expect("decodes");
    assert_eq!(read, message());
}

#[test]
fn an_entry_of_a_newer_version_is_refused_and_never_skipped() {
    let known = String::from_utf8(fixture("append.json")).expect("text");
    for (newer, what) in [
        (known.replace(r#""kind":"drain""#, r#""kind":"hibernate""#), "unknown variant `hibernate`"),
        (known.replace(r#""draining":true"#, r#""draining":true,"percent":30"#), "percent`"),
        (known.replace(r#""terminated":true"#, r#""terminated":true,"weight":5"#), "weight`"),
        (known.replace(r#""payload":"Blank""#, r#""payload":"Barrier""#), "unknown variant `Barrier`"),
    ] {
        assert_ne!(newer, known);
        let read = codec::read::<AppendEntriesRequest<RegistryRaft>>(newer.as_bytes());
        let refused = read.expect_err(what).to_string();
        assert!(refused.contains(what) && refused.contains("upgrade this gateway"), "{refused}");
    }
}

#[tokio::test]
async fn the_format_of_the_store_file_is_unchanged() {
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("registry.redb");
    {
        let (mut log, mut machine) = store::open(&path, &store::Disk::Real).expect("opens");
        log.blocking_append(every::entries()).await.expect("appended");
        machine.apply(every::entries()[..COMPACTED].to_vec()).await.expect("applied");
        machine.get_snapshot_builder().await.build_snapshot().await.expect("built");
        log.save_vote(&every::vote()).await.expect("saved");
        log.purge(every::log_id(COMPACTED as u64)).await.expect("purged");
        log.save_committed(Some(every::log_id(22))).await.expect("saved");
    }
    let mut dump = Dump::of(&path);
    dump.meta.remove("id");
    assert_fixture("store.json", &serde_json::to_vec_pretty(&dump).expect("serializable"));

    let (mut log, machine) = store::open(&path, &store::Disk::Real).expect("opens again");
    assert_eq!(log.read_vote().await.expect("readable"), Some(every::vote()));
    assert_eq!(log.read_committed().await.expect("readable"), Some(every::log_id(22)));
    assert_eq!(log.try_get_log_entries(..).await.expect("readable"), every::entries()[COMPACTED..]);
    assert_eq!(*machine.watch().borrow().as_ref(), every::registry_after(&every::entries()[..COMPACTED]));
    drop((log, machine));
    let survey = store::inspect_file(&path).expect("readable");
    assert_eq!((survey.registry, survey.last.1), (every::registry(), every::entries().len() as u64));
}

#[tokio::test]
async fn a_file_of_a_newer_version_is_refused_with_a_remedy() {
    let dump = || {
        let mut dump: Dump = serde_json::from_slice(&fixture("store.json")).expect("a dump");
        // The snapshot's chunks are not in the dump.
        dump.meta.retain(|name, _| name != "snapshot" && name != "purged");
        dump
    };
    let refusal = |dump: &Dump| {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("registry.redb");
        dump.restore(&path);
        let refusal = store::open(&path, &store::Disk::Real).map(|_| ()).expect_err("refused");
        assert_eq!(Dump::of(&path).meta, dump.meta, "it is left alone");
        refusal.to_string()
    };
    for format in ["2", "4"] {
        let mut other = dump();
        other.meta.insert("format".to_owned(), format.to_owned());
        assert!(refusal(&other).contains("use the version that wrote it"), "{}", refusal(&other));
    }
    // Written by a newer version that kept the layout.
    let mut newer = dump();
    let entry = newer.log.values_mut().next().expect("an entry");
    *entry = entry.replacen(r#""kind":"#, r#""urgent":true,"kind":"#, 1);
    assert!(refusal(&newer).contains("`payload.Normal.command.urgent`"), "{}", refusal(&newer));
    let image = String::from_utf8(fixture("snapshot.json")).expect("text");
    let newer = image.replacen(r#""registry":{"#, r#""registry":{"quotas":{"us-east":5},"#, 1);
    let refused = Encoded::new(newer.into_bytes()).decode_image().map(drop).expect_err("refused").to_string();
    assert!(refused.contains("`registry.quotas`"), "{refused}");
}

#[tokio::test]
async fn corrupted_snapshot_is_detected_on_open() {
    const PIECES: TableDefinition<'_, (u64, u64), &[u8]> = TableDefinition::new("snapshot");
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("registry.redb");
    {
        let (_, mut machine) = store::open(&path, &store::Disk::Real).expect("opens");
        machine.apply(every::entries()).await.expect("applied");
        machine.get_snapshot_builder().await.build_snapshot().await.expect("built");
    }
    {
        let database = Database::open(&path).expect("opens");
        let transaction = database.begin_write().expect("begins");
        {
            let mut pieces = transaction.open_table(PIECES).expect("opens");
            let piece = pieces.get((0, 0)).expect("readable").expect("there").value().to_vec();
            // Change a port, so that the snapshot is still valid JSON of a registry.
            let changed = String::from_utf8(piece).expect("text").replacen("5432", "5433", 1);
            pieces.insert((0, 0), changed.as_bytes()).expect("inserted");
        }
        transaction.commit().expect("committed");
    }
    let refused = store::open(&path, &store::Disk::Real).map(|_| ()).expect_err("damaged").to_string();
    assert!(refused.contains("the snapshot in the registry's file is damaged"), "{refused}");
}
