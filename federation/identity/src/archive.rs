//! A stream of bytes sealed to one recipient, for files that leave the federation's machines.
//!
//! ```text
//! header   "isthmus archive1", encapsulated key (32 bytes), sealed file key (48 bytes)
//! chunks   64 KiB each, the last one shorter or as long, each followed by its tag (16 bytes)
//! ```
//!
//! A fresh 256-bit key is sealed to the recipient with HPKE, and encrypts the chunks with AES-256-GCM. A chunk's nonce
//! holds its number and whether it is the last (the STREAM construction, Hoang et al. 2015), and the header is each
//! chunk's associated data. A file that was truncated, extended, reordered or given another header fails to decrypt.
//! The reader returns only authenticated bytes, but the content is known to be complete only at EOF.

use std::fmt;
use std::io::{self, Read, Write};
use std::str::FromStr;

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use aws_lc_rs::rand;
use data_encoding::BASE64URL_NOPAD;
use isthmus_model::registry::node::SealingKey;
use isthmus_model::registry::trust::Envelope;
use isthmus_model::value::digest::Digest;
use zeroize::Zeroizing;

use crate::error::IdentityError;
use crate::key::sha256;
use crate::sealing::{OpeningKey, seal};

/// The first bytes of an archive: file type and format version.
const MAGIC: &[u8; 16] = b"isthmus archive1";
/// Bytes of an encapsulated X25519 key (RFC 9180 §7.1).
const ENCAPSULATED_LEN: usize = 32;
/// Bytes of the key that the chunks are sealed with.
const KEY_LEN: usize = 32;
/// Bytes that AES-GCM adds.
const TAG_LEN: usize = 16;
const HEADER_LEN: usize = MAGIC.len() + ENCAPSULATED_LEN + KEY_LEN + TAG_LEN;
/// Plaintext bytes per chunk: small enough to buffer, large enough that the tag's overhead is negligible.
const CHUNK_LEN: usize = 64 << 10;
const SEALED_CHUNK_LEN: usize = CHUNK_LEN + TAG_LEN;
/// Leading nonce bytes that stay zero. No random prefix is needed, because each archive has its own key.
const NONCE_ZEROS: usize = 7;

/// The prefix of a recipient's text form.
const RECIPIENT_PREFIX: &str = "isthmus-recipient1.";
/// Bytes of checksum at the end of a recipient's text form. Any 32 bytes are a valid X25519 key, so a typo would
/// otherwise go unnoticed.
const CHECK_LEN: usize = 4;

/// The reason why an archive cannot be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ArchiveError {
    /// Another kind of file.
    #[error("it is not an archive of this version")]
    NotAnArchive,
    /// The file key cannot be decrypted.
    #[error("it is sealed to another key, or its beginning was altered")]
    NotOurs,
    /// A chunk fails authentication.
    #[error("it was altered or cut short: nothing in it can be relied on; use another copy")]
    Damaged,
}

impl From<ArchiveError> for io::Error {
    fn from(error: ArchiveError) -> Self {
        Self::new(io::ErrorKind::InvalidData, error)
    }
}

/// The recipient of an archive: the public half of an [`OpeningKey`], with a text form for operators.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Recipient(pub SealingKey);

impl fmt::Display for Recipient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let key = self.0.0.0;
        let text = BASE64URL_NOPAD.encode(&[&key, &sha256(&key).0[..CHECK_LEN]].concat());
        write!(f, "{RECIPIENT_PREFIX}{text}")
    }
}

impl FromStr for Recipient {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let bad = || {
            format!(
                "not a recipient: it is one line, {RECIPIENT_PREFIX}..., as `isthmus backup create-key` prints it; copy it whole"
            )
        };
        let encoded = text.trim().strip_prefix(RECIPIENT_PREFIX).ok_or_else(bad)?;
        let bytes = BASE64URL_NOPAD.decode(encoded.as_bytes()).map_err(|_| bad())?;
        let (key, check) = bytes.split_first_chunk::<32>().ok_or_else(bad)?;
        if check == &sha256(key).0[..CHECK_LEN] { Ok(Self(SealingKey(Digest(*key)))) } else { Err(bad()) }
    }
}

/// The cipher of one archive.
struct Cipher {
    key: LessSafeKey,
    header: [u8; HEADER_LEN],
    chunk: u32,
}

impl Cipher {
    fn new(key: &[u8], header: [u8; HEADER_LEN]) -> Result<Self, IdentityError> {
        let key = UnboundKey::new(&AES_256_GCM, key).map_err(|_| IdentityError::Crypto("an archive's key"))?;
        Ok(Self { key: LessSafeKey::new(key), header, chunk: 0 })
    }

    /// The next chunk's nonce. Each is used once: there are at most 2^32 chunks.
    fn nonce(&mut self, last: bool) -> io::Result<Nonce> {
        let mut nonce = [0; 12];
        nonce[NONCE_ZEROS..11].copy_from_slice(&self.chunk.to_be_bytes());
        nonce[11] = u8::from(last);
        self.chunk = self.chunk.checked_add(1).ok_or_else(|| io::Error::other("the archive is too long"))?;
        Ok(Nonce::assume_unique_for_key(nonce))
    }

    fn seal(&mut self, chunk: &mut Vec<u8>, last: bool) -> io::Result<()> {
        let nonce = self.nonce(last)?;
        let sealed = self.key.seal_in_place_append_tag(nonce, Aad::from(&self.header), chunk);
        sealed.map_err(|_| io::Error::other("sealing failed in the cryptographic library"))
    }

    /// Decrypts a chunk in place and returns the plaintext's length.
    fn open(&mut self, chunk: &mut [u8], last: bool) -> io::Result<usize> {
        let nonce = self.nonce(last)?;
        let opened = self.key.open_in_place(nonce, Aad::from(&self.header), chunk);
        Ok(opened.map_err(|_| ArchiveError::Damaged)?.len())
    }
}

/// A writer that encrypts its input. The archive is incomplete until [`finish`](Self::finish) is called.
pub struct ArchiveWriter<W> {
    sink: W,
    cipher: Cipher,
    /// Zeroized on drop. Never reallocated: it has room for a chunk and its tag from the start.
    buffer: Zeroizing<Vec<u8>>,
}

impl<W: Write> ArchiveWriter<W> {
    /// Starts an archive for `recipient` in `sink`.
    ///
    /// # Errors
    /// When sealing fails, or writing to the sink fails.
    pub fn new(mut sink: W, recipient: Recipient) -> Result<Self, IdentityError> {
        let mut key = Zeroizing::new([0; KEY_LEN]);
        rand::fill(&mut *key).map_err(|_| IdentityError::Crypto("key generation"))?;
        let envelope = seal(&recipient.0, &*key, MAGIC)?;
        let header = [MAGIC.as_slice(), &envelope.encapsulated.0, &envelope.ciphertext.0].concat();
        let header: [u8; HEADER_LEN] = header.try_into().map_err(|_| IdentityError::Crypto("sealing a key"))?;
        let cipher = Cipher::new(&*key, header)?;
        sink.write_all(&header).map_err(IdentityError::Archive)?;
        Ok(Self { sink, cipher, buffer: Zeroizing::new(Vec::with_capacity(SEALED_CHUNK_LEN)) })
    }

    fn flush_chunk(&mut self, last: bool) -> io::Result<()> {
        self.cipher.seal(&mut self.buffer, last)?;
        self.sink.write_all(&self.buffer)?;
        self.buffer.clear();
        Ok(())
    }

    /// Writes the last chunk and returns the sink.
    ///
    /// # Errors
    /// When sealing fails, or writing to the sink fails.
    pub fn finish(mut self) -> io::Result<W> {
        self.flush_chunk(true)?;
        self.sink.flush()?;
        Ok(self.sink)
    }
}

impl<W: Write> Write for ArchiveWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        // A full chunk is held back until more data arrives, because only then is it known not to be the last.
        if self.buffer.len() == CHUNK_LEN && !bytes.is_empty() {
            self.flush_chunk(false)?;
        }
        let taken = bytes.len().min(CHUNK_LEN - self.buffer.len());
        self.buffer.extend_from_slice(&bytes[..taken]);
        Ok(taken)
    }

    /// Does nothing. Only full chunks and the last one are written, so chunk lengths do not reveal the pattern of
    /// writes.
    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A reader that decrypts an archive. I/O errors caused by the content wrap an [`ArchiveError`].
pub struct ArchiveReader<R> {
    source: R,
    cipher: Cipher,
    /// The decrypted current chunk, followed by encrypted bytes that were read ahead.
    buffer: Zeroizing<Vec<u8>>,
    /// Bytes of the current chunk already returned; `opened` is the chunk's plaintext length.
    given: usize,
    opened: usize,
    ended: bool,
}

impl<R: Read> ArchiveReader<R> {
    /// Reads the header.
    ///
    /// # Errors
    /// A wrapped [`ArchiveError`] when the input is not an archive or is sealed to another key; otherwise the source's
    /// error.
    pub fn new(mut source: R, identity: &OpeningKey) -> io::Result<Self> {
        let mut header = [0; HEADER_LEN];
        source.read_exact(&mut header).map_err(|error| match error.kind() {
            io::ErrorKind::UnexpectedEof => ArchiveError::NotAnArchive.into(),
            _ => error,
        })?;
        let Some((encapsulated, ciphertext)) =
            header.strip_prefix(MAGIC.as_slice()).and_then(|sealed| sealed.split_at_checked(ENCAPSULATED_LEN))
        else {
            return Err(ArchiveError::NotAnArchive.into());
        };
        let envelope = Envelope { encapsulated: encapsulated.to_vec().into(), ciphertext: ciphertext.to_vec().into() };
        let key = identity.open(&envelope, MAGIC).map_err(|_| ArchiveError::NotOurs)?;
        let cipher = Cipher::new(&key, header).map_err(|_| ArchiveError::NotOurs)?;
        let buffer = Zeroizing::new(Vec::with_capacity(SEALED_CHUNK_LEN + 1));
        Ok(Self { source, cipher, buffer, given: 0, opened: 0, ended: false })
    }

    /// Decrypts the next chunk. Reads one byte ahead to detect the last chunk.
    fn next_chunk(&mut self) -> io::Result<()> {
        let ahead = self.buffer.len().saturating_sub(SEALED_CHUNK_LEN);
        let keep = self.buffer.len() - ahead;
        self.buffer.drain(..keep);
        let wanted = (SEALED_CHUNK_LEN + 1 - self.buffer.len()) as u64;
        (&mut self.source).take(wanted).read_to_end(&mut self.buffer)?;
        let last = self.buffer.len() <= SEALED_CHUNK_LEN;
        let sealed = self.buffer.len().min(SEALED_CHUNK_LEN);
        self.given = 0;
        self.opened = 0;
        self.opened = self.cipher.open(&mut self.buffer[..sealed], last)?;
        // Set only after decryption succeeded, so that a damaged archive fails again instead of reporting EOF.
        self.ended = last;
        Ok(())
    }
}

impl<R: Read> Read for ArchiveReader<R> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        if self.given == self.opened && !self.ended {
            self.next_chunk()?;
        }
        let taken = out.len().min(self.opened - self.given);
        out[..taken].copy_from_slice(&self.buffer[self.given..self.given + taken]);
        self.given += taken;
        Ok(taken)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn sealed(key: &OpeningKey, content: &[u8]) -> Vec<u8> {
        let mut writer = ArchiveWriter::new(Vec::new(), Recipient(key.public())).expect("begun");
        writer.write_all(content).expect("written");
        writer.finish().expect("finished")
    }

    fn opened(key: &OpeningKey, archive: &[u8]) -> io::Result<Vec<u8>> {
        let mut content = Vec::new();
        ArchiveReader::new(archive, key)?.read_to_end(&mut content)?;
        Ok(content)
    }

    fn refusal(key: &OpeningKey, archive: &[u8]) -> ArchiveError {
        let error = opened(key, archive).expect_err("refused");
        *error.get_ref().and_then(|inner| inner.downcast_ref()).expect("the content is at fault")
    }

    #[test]
    fn content_of_any_length_round_trips() {
        let key = OpeningKey::generate().expect("made");
        for length in [0, 1, CHUNK_LEN - 1, CHUNK_LEN, CHUNK_LEN + 1, 3 * CHUNK_LEN, 3 * CHUNK_LEN + 7] {
            let content: Vec<u8> = (0..length).map(|at| (at % 251) as u8).collect();
            let archive = sealed(&key, &content);
            let chunks = length.div_ceil(CHUNK_LEN).max(1);
            assert_eq!(archive.len(), HEADER_LEN + length + chunks * TAG_LEN);
            assert!(opened(&key, &archive).expect("opens") == content, "{length}");
        }
    }

    #[test]
    fn truncated_extended_or_reordered_archive_is_rejected() {
        let key = OpeningKey::generate().expect("made");
        let other = OpeningKey::generate().expect("made");
        let archive = sealed(&key, &[7; 3 * CHUNK_LEN]);
        assert_eq!(refusal(&other, &archive), ArchiveError::NotOurs);
        assert_eq!(refusal(&key, b"something else"), ArchiveError::NotAnArchive);
        assert_eq!(refusal(&key, &[b'x'; HEADER_LEN]), ArchiveError::NotAnArchive);
        let (header, chunks) = archive.split_at(HEADER_LEN);
        let chunks: Vec<&[u8]> = chunks.chunks(SEALED_CHUNK_LEN).collect();
        let put_together = |order: &[usize]| {
            let chunks = order.iter().flat_map(|at| chunks[*at].iter());
            header.iter().chain(chunks).copied().collect::<Vec<u8>>()
        };
        assert!(opened(&key, &put_together(&[0, 1, 2])).is_ok());
        for order in [&[0, 1][..], &[0], &[], &[1, 0, 2], &[0, 2], &[1, 2], &[0, 1, 2, 2], &[0, 1, 1, 2]] {
            assert_eq!(refusal(&key, &put_together(order)), ArchiveError::Damaged, "{order:?}");
        }
        let foreign = sealed(&key, &[7; 3 * CHUNK_LEN]);
        let mixed = [&foreign[..HEADER_LEN], &archive[HEADER_LEN..]].concat();
        assert_eq!(refusal(&key, &mixed), ArchiveError::Damaged, "chunks of another archive");
        assert_eq!(refusal(&key, &[&archive[..], b"x"].concat()), ArchiveError::Damaged);
    }

    #[test]
    fn a_mistyped_recipient_is_refused() {
        let recipient = Recipient(OpeningKey::generate().expect("made").public());
        let text = recipient.to_string();
        assert_eq!(text.parse::<Recipient>().expect("reads"), recipient);
        assert_eq!(format!(" {text}\n").parse::<Recipient>().expect("reads"), recipient);
        let at = RECIPIENT_PREFIX.len() + 5;
        let mistyped = if text.as_bytes()[at] == b'A' { "B" } else { "A" };
        for bad in [
            "",
            "isthmus1.AAAA",
            &text[1..],
            &text[..text.len() - 1],
            &[&text[..at], mistyped, &text[at + 1..]].concat(),
        ] {
            assert!(bad.parse::<Recipient>().is_err(), "{bad}");
        }
    }

    proptest! {
        #[test]
        fn any_bit_flip_or_truncation_is_detected(at in 0_usize..70_000, bit in 0_u8..8, length in 1_usize..69_000) {
            let key = OpeningKey::generate().expect("made");
            let mut archive = sealed(&key, &vec![1; length]);
            let at = at % archive.len();
            prop_assert!(opened(&key, &archive[..at]).is_err());
            archive[at] ^= 1 << bit;
            prop_assert!(opened(&key, &archive).is_err());
        }
    }
}
