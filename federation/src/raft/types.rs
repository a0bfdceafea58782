//! The registry in the Raft library's terms: its types, the entries of its log, and its snapshots.

use std::fmt;
use std::sync::Arc;

use isthmus_identity::sha256;
use isthmus_model::registry::Registry;
use isthmus_model::registry::command::RegistryEntry;
use isthmus_model::registry::node::NodeId;
use isthmus_model::registry::outcome::{Outcome, Refusal};
use isthmus_model::value::digest::Digest;
use openraft::SnapshotMeta;
use serde::de::value::{MapAccessDeserializer, SeqAccessDeserializer};
use serde::de::{MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::codec::{self, NotUnderstood};

pub use crate::rpc::peer::{PeerAddress, RaftPeer};

/// The Raft library's async runtime.
#[cfg(not(feature = "simulation"))]
pub type Runtime = openraft::TokioRuntime;
/// The Raft library's async runtime.
#[cfg(feature = "simulation")]
pub type Runtime = crate::simulation::SeedableRuntime;

openraft::declare_raft_types!(
    /// The registry as a replicated state machine.
    pub RegistryRaft:
        D = WriteBatch,
        R = Applied,
        NodeId = NodeId,
        Node = RaftPeer,
        SnapshotData = Encoded,
        AsyncRuntime = Runtime,
);

/// A running replica.
pub type Raft = openraft::Raft<RegistryRaft>;
/// A log entry with its log id.
pub type LogEntry = openraft::Entry<RegistryRaft>;
/// A position in the log.
pub type LogId = openraft::LogId<NodeId>;
/// A read or write error of the store.
pub type StorageError = openraft::StorageError<NodeId>;
/// The last membership in the log.
pub type StoredMembership = openraft::StoredMembership<NodeId, RaftPeer>;

/// The result of applying a committed entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Applied {
    /// A blank or membership entry.
    Nothing,
    /// The result of each write in the entry.
    Each(Vec<Result<Outcome, Refusal>>),
}

/// A snapshot in its disk and wire form: JSON of [`SnapshotImage`], with the digest that identifies it. Transfers share
/// one copy.
#[derive(Clone, Debug)]
pub struct Encoded {
    pub(crate) bytes: Arc<Vec<u8>>,
    pub(crate) digest: Digest,
    /// The decoded registry, if the bytes were just parsed.
    pub(crate) registry: Option<Arc<Registry>>,
}

/// The content of a snapshot.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct SnapshotImage {
    pub(crate) meta: SnapshotMeta<NodeId, RaftPeer>,
    pub(crate) registry: Arc<Registry>,
}

impl Encoded {
    pub(crate) fn new(bytes: Vec<u8>) -> Self {
        Self { digest: sha256(&bytes), bytes: Arc::new(bytes), registry: None }
    }

    /// The snapshot of a registry.
    pub(crate) fn from_image(image: &SnapshotImage) -> Result<Self, serde_json::Error> {
        serde_json::to_vec(image).map(Self::new)
    }

    /// Decodes the snapshot, if this version understands all of it.
    pub(crate) fn decode_image(&self) -> Result<SnapshotImage, NotUnderstood> {
        codec::read(&self.bytes)
    }
}

/// The writes of one log entry, in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WriteBatch(Vec<RegistryEntry>);

impl WriteBatch {
    pub(crate) fn new(entries: Vec<RegistryEntry>) -> Self {
        Self(entries)
    }

    /// Its writes.
    #[must_use]
    pub fn entries(&self) -> &[RegistryEntry] {
        &self.0
    }
}

impl From<RegistryEntry> for WriteBatch {
    fn from(entry: RegistryEntry) -> Self {
        Self(vec![entry])
    }
}

impl Serialize for WriteBatch {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match &self.0[..] {
            [one] => one.serialize(serializer),
            several => several.serialize(serializer),
        }
    }
}

impl<'de> Deserialize<'de> for WriteBatch {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(OneOrSeveral)
    }
}

struct OneOrSeveral;

impl<'de> Visitor<'de> for OneOrSeveral {
    type Value = WriteBatch;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a write of the registry, or a list of them")
    }

    fn visit_map<A: MapAccess<'de>>(self, one: A) -> Result<WriteBatch, A::Error> {
        RegistryEntry::deserialize(MapAccessDeserializer::new(one)).map(WriteBatch::from)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, several: A) -> Result<WriteBatch, A::Error> {
        Vec::deserialize(SeqAccessDeserializer::new(several)).map(WriteBatch)
    }
}

#[cfg(test)]
mod tests {
    use isthmus_model::registry::command::Command;
    use isthmus_model::value::time::UnixMillis;

    use super::*;

    fn entry(at: u64) -> RegistryEntry {
        let command = Command::WithdrawExport { service: "shop/reviews".parse().expect("valid") };
        RegistryEntry::new("us-east".parse().expect("valid"), UnixMillis(at), command)
    }

    #[test]
    fn single_write_serializes_as_an_entry_and_a_batch_as_a_list() {
        let one = serde_json::to_string(&WriteBatch::from(entry(1))).expect("serializable");
        assert_eq!(one, serde_json::to_string(&entry(1)).expect("serializable"));
        let several = WriteBatch::new(vec![entry(1), entry(2)]);
        let written = serde_json::to_string(&several).expect("serializable");
        assert!(written.starts_with('['), "{written}");
        assert_eq!(serde_json::from_str::<WriteBatch>(&written).expect("reads"), several);
        assert_eq!(serde_json::from_str::<WriteBatch>(&one).expect("reads"), WriteBatch::from(entry(1)));
        assert!(serde_json::from_str::<WriteBatch>("7").is_err());
    }
}
