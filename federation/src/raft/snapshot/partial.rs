//! A partially received snapshot.

use isthmus_identity::sha256;
use isthmus_model::value::digest::Digest;
use tokio::time::Instant;
use tonic::Status;

use crate::raft::message::Head;
use crate::raft::types::Encoded;

/// The maximum snapshot size, in bytes. A registry with 50,000 exports takes about 10 MB, and a federation a few times
/// as much.
pub(crate) const SNAPSHOT_LEN_MAX: u64 = 512 << 20;

/// The reason that a chunk is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Refused {
    #[error("a snapshot of {0} bytes exceeds the limit of {SNAPSHOT_LEN_MAX} bytes")]
    TooLong(u64),
    #[error("the chunk ends beyond the snapshot's announced length of {0} bytes")]
    ChunkPastEnd(u64),
}

impl From<Refused> for Status {
    fn from(refused: Refused) -> Self {
        match refused {
            Refused::TooLong(_) => Self::resource_exhausted(refused.to_string()),
            Refused::ChunkPastEnd(_) => Self::invalid_argument(refused.to_string()),
        }
    }
}

/// The result of receiving a chunk.
#[derive(Debug)]
pub(super) enum ChunkOutcome {
    /// The offset at which the sender should continue.
    Next(u64),
    /// The snapshot is complete.
    Whole(Unchecked),
    /// The snapshot was already installed.
    Installed,
}

/// A complete snapshot whose digest has not been verified.
#[derive(Debug)]
pub(super) struct Unchecked {
    bytes: Vec<u8>,
    announced: Digest,
}

impl Unchecked {
    /// Returns the snapshot if its digest is the announced one, and the actual digest otherwise.
    pub(super) fn verify_digest(self) -> Result<Encoded, Digest> {
        let found = sha256(&self.bytes);
        if found == self.announced { Ok(Encoded::new(self.bytes)) } else { Err(found) }
    }
}

/// The beginning of a snapshot.
#[derive(Debug)]
struct Partial {
    digest: Digest,
    len: u64,
    bytes: Vec<u8>,
    touched: Instant,
}

impl Partial {
    fn begin(head: &Head, now: Instant) -> Self {
        Self { digest: head.sha256, len: head.len, bytes: Vec::new(), touched: now }
    }

    /// Appends `data`. The buffer grows with the received bytes, at most doubling, regardless of the announced size.
    fn append(&mut self, data: &[u8]) {
        if self.bytes.capacity() - self.bytes.len() < data.len() {
            let missing = usize::try_from(self.len).unwrap_or(usize::MAX).saturating_sub(self.bytes.len());
            self.bytes.reserve_exact(missing.min(self.bytes.len().max(data.len())));
        }
        self.bytes.extend_from_slice(data);
    }
}

/// At most one snapshot in transfer, and the digest of the last one installed.
#[derive(Debug, Default)]
pub(super) struct Receiving {
    partial: Option<Partial>,
    installed: Option<Digest>,
}

impl Receiving {
    /// Appends a chunk if it starts at the expected offset. A chunk of another snapshot replaces the partial one: it
    /// comes from the current leader, which supersedes any earlier transfer.
    pub(super) fn accept_chunk(
        &mut self,
        head: &Head,
        offset: u64,
        data: &[u8],
        now: Instant,
    ) -> Result<ChunkOutcome, Refused> {
        if head.len > SNAPSHOT_LEN_MAX {
            return Err(Refused::TooLong(head.len));
        }
        if offset.saturating_add(data.len() as u64) > head.len {
            return Err(Refused::ChunkPastEnd(head.len));
        }
        if self.installed == Some(head.sha256) {
            return Ok(ChunkOutcome::Installed);
        }
        let known = self.partial.take().filter(|known| known.digest == head.sha256 && known.len == head.len);
        let mut partial = known.unwrap_or_else(|| Partial::begin(head, now));
        partial.touched = now;
        if offset == partial.bytes.len() as u64 {
            partial.append(data);
        }
        let have = partial.bytes.len() as u64;
        if have == partial.len {
            return Ok(ChunkOutcome::Whole(Unchecked { bytes: partial.bytes, announced: partial.digest }));
        }
        self.partial = Some(partial);
        Ok(ChunkOutcome::Next(have))
    }

    /// Records that the snapshot is installed, because a sender that missed the response may ask again.
    pub(super) fn mark_installed(&mut self, digest: Digest) {
        self.installed = Some(digest);
    }

    /// The arrival time of the partial snapshot's last chunk.
    pub(super) fn last_chunk_at(&self) -> Option<Instant> {
        self.partial.as_ref().map(|partial| partial.touched)
    }

    /// Drops the partial snapshot. Returns its size in bytes.
    pub(super) fn discard_partial(&mut self) -> usize {
        self.partial.take().map_or(0, |partial| partial.bytes.len())
    }
}

#[cfg(test)]
mod tests {
    use openraft::{SnapshotMeta, Vote};

    use super::*;
    use crate::raft::snapshot::send::{PIECE_LEN, Transfer};

    fn head(bytes: &[u8]) -> Head {
        let meta = SnapshotMeta { snapshot_id: "1-1-7".to_owned(), ..SnapshotMeta::default() };
        Head { vote: Vote::new_committed(1, 1), meta, len: bytes.len() as u64, sha256: sha256(bytes) }
    }

    fn bytes(len: usize, seed: u8) -> Vec<u8> {
        (0..len).map(|place| (place % 251) as u8 ^ seed).collect()
    }

    fn take(receiving: &mut Receiving, head: &Head, offset: u64, data: &[u8]) -> Result<ChunkOutcome, Refused> {
        receiving.accept_chunk(head, offset, data, Instant::now())
    }

    fn next(receiving: &mut Receiving, head: &Head, offset: u64, data: &[u8]) -> u64 {
        match take(receiving, head, offset, data) {
            Ok(ChunkOutcome::Next(next)) => next,
            other => panic!("{other:?}"),
        }
    }

    /// Sends `snapshot`. `lost(n)` decides whether the n-th exchange fails: `Some(true)` after the receiver took the
    /// chunk, `Some(false)` before. Returns the received snapshot and the number of bytes sent.
    fn send(
        receiving: &mut Receiving,
        snapshot: &[u8],
        mut lost: impl FnMut(usize) -> Option<bool>,
    ) -> (Option<Encoded>, usize) {
        let head = head(snapshot);
        let mut sent = 0;
        let mut exchanges = 0;
        // A new transfer, as by another leader or the same one, starts each time that this one gives up.
        let mut transfer = Transfer::new(head.len);
        loop {
            let piece = transfer.next_range();
            let data = &snapshot[piece.start as usize..piece.end as usize];
            sent += data.len();
            exchanges += 1;
            let fate = lost(exchanges);
            let answer = (fate != Some(false)).then(|| take(receiving, &head, piece.start, data).expect("taken"));
            match (answer, fate) {
                (Some(ChunkOutcome::Whole(whole)), _) => return (whole.verify_digest().ok(), sent),
                (Some(ChunkOutcome::Next(next)), None) => transfer.resume_at(next).expect("goes on"),
                (Some(ChunkOutcome::Installed), _) => return (None, sent),
                _ if transfer.record_failure().is_err() => transfer = Transfer::new(head.len),
                _ => {}
            }
        }
    }

    #[test]
    fn a_transfer_resumes_at_any_offset() {
        let snapshot = bytes(9 * PIECE_LEN + 123, 0);
        for cut in 1..=11 {
            for after in [false, true] {
                let mut receiving = Receiving::default();
                let (whole, sent) = send(&mut receiving, &snapshot, |n| (n == cut).then_some(after));
                assert_eq!(*whole.expect("whole").bytes, snapshot, "cut at {cut}");
                assert!(sent <= snapshot.len() + PIECE_LEN, "cut at {cut}: {sent} bytes sent");
            }
        }
    }

    #[test]
    fn transfer_completes_even_if_the_sender_restarts_after_every_chunk() {
        let snapshot = bytes(5 * PIECE_LEN, 0);
        let mut receiving = Receiving::default();
        let head = head(&bytes(5 * PIECE_LEN, 0));
        let mut pieces = 0;
        let whole = loop {
            let mut transfer = Transfer::new(head.len);
            transfer.resume_at(next(&mut receiving, &head, 0, &[])).expect("resumes");
            let piece = transfer.next_range();
            pieces += 1;
            let taken = take(&mut receiving, &head, piece.start, &snapshot[piece.start as usize..piece.end as usize]);
            if let Ok(ChunkOutcome::Whole(whole)) = taken {
                break whole;
            }
        };
        assert_eq!((pieces, *whole.verify_digest().expect("good").bytes == snapshot), (5, true));
    }

    #[test]
    fn out_of_order_and_duplicate_chunks_are_ignored() {
        let snapshot = bytes(100, 0);
        let mut receiving = Receiving::default();
        let head = head(&snapshot);
        assert_eq!(next(&mut receiving, &head, 10, &snapshot[10..20]), 0, "a hole at the beginning");
        assert_eq!(next(&mut receiving, &head, 0, &snapshot[..30]), 30);
        assert_eq!(next(&mut receiving, &head, 31, &snapshot[31..60]), 30, "a hole");
        assert_eq!(next(&mut receiving, &head, 0, &snapshot[..30]), 30, "the answer was lost");
        assert_eq!(next(&mut receiving, &head, 20, &snapshot[20..60]), 30, "an overlap");
        let whole = take(&mut receiving, &head, 30, &snapshot[30..]);
        assert!(matches!(whole, Ok(ChunkOutcome::Whole(whole)) if *whole.bytes == snapshot));
    }

    #[test]
    fn digest_mismatch_discards_the_snapshot_and_restarts_the_transfer() {
        let snapshot = bytes(100, 0);
        let mut receiving = Receiving::default();
        let head = head(&snapshot);
        let mut damaged = snapshot.clone();
        damaged[40] ^= 1;
        let Ok(ChunkOutcome::Whole(whole)) = take(&mut receiving, &head, 0, &damaged) else { panic!("not whole") };
        assert_eq!(whole.verify_digest().expect_err("damaged"), sha256(&damaged));
        assert_eq!(next(&mut receiving, &head, 0, &[]), 0);
        let Ok(ChunkOutcome::Whole(whole)) = take(&mut receiving, &head, 0, &snapshot) else { panic!("not whole") };
        let encoded = whole.verify_digest().expect("good");
        receiving.mark_installed(encoded.digest);
        assert!(matches!(take(&mut receiving, &head, 50, &snapshot[50..]), Ok(ChunkOutcome::Installed)));
    }

    #[test]
    fn a_new_snapshot_replaces_a_partial_one() {
        let one = bytes(100, 0);
        let other = bytes(100, 1);
        let mut receiving = Receiving::default();
        assert_eq!(next(&mut receiving, &head(&one), 0, &one[..60]), 60);
        assert_eq!(next(&mut receiving, &head(&other), 60, &other[60..70]), 0, "nothing of it is here");
        assert_eq!(next(&mut receiving, &head(&other), 0, &other[..10]), 10);
        assert_eq!(next(&mut receiving, &head(&one), 60, &one[60..70]), 0, "only one is kept");
        // The same digest with another length is another snapshot too.
        assert_eq!(next(&mut receiving, &head(&one), 0, &one[..60]), 60);
        let longer = Head { len: 101, ..head(&one) };
        assert_eq!(next(&mut receiving, &longer, 60, &one[60..]), 0);
    }

    #[test]
    fn announced_snapshot_length_is_limited_and_not_preallocated() {
        let mut receiving = Receiving::default();
        let huge = Head { len: SNAPSHOT_LEN_MAX, ..head(b"") };
        assert_eq!(next(&mut receiving, &huge, 0, &[1; 1_000]), 1_000);
        let held = receiving.partial.as_ref().map(|partial| partial.bytes.capacity());
        assert!(held.is_some_and(|held| held <= 4_000), "{held:?}");
        let longer = Head { len: SNAPSHOT_LEN_MAX + 1, ..huge.clone() };
        assert!(matches!(take(&mut receiving, &longer, 0, &[]), Err(Refused::TooLong(_))));
        for offset in [SNAPSHOT_LEN_MAX, u64::MAX] {
            assert!(matches!(take(&mut receiving, &huge, offset, &[1]), Err(Refused::ChunkPastEnd(_))));
        }
        let short = Head { len: 10, ..huge };
        assert!(matches!(take(&mut receiving, &short, 0, &[1; 11]), Err(Refused::ChunkPastEnd(10))));
    }
}
