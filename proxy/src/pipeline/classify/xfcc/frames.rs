//! Finds the header's name in the frames of HTTP/2.
//!
//! No HPACK decoder is needed: the name is not in the static table, so a client has to spell it out once before it can
//! refer to it (RFC 7541 §2.3).

use super::{NAME, folded};

/// The frame header, and the types and flag that matter here (RFC 9113 §4.1, §6.2, §6.10).
const FRAME_HEADER_LEN: usize = 9;
const HEADERS: u8 = 1;
const CONTINUATION: u8 = 9;
const PADDED: u8 = 8;
/// The flag in the length of a Huffman-coded string (RFC 7541 §5.2).
const HUFFMAN: usize = 0x80;
/// Each symbol that the name can have, with its Huffman code and that code's bits (RFC 7541, Appendix B).
#[rustfmt::skip]
const CODES: [(u8, u8, usize); 28] = [
    (b'-', 0x16, 6), (b'_', 0x22, 6),
    (b'a', 0x03, 5), (b'c', 0x04, 5), (b'd', 0x24, 6), (b'e', 0x05, 5), (b'f', 0x25, 6), (b'i', 0x06, 5),
    (b'l', 0x28, 6), (b'n', 0x2a, 6), (b'o', 0x07, 5), (b'r', 0x2c, 6), (b't', 0x09, 5), (b'w', 0x78, 7),
    (b'x', 0x79, 7),
    (b'A', 0x21, 6), (b'C', 0x5e, 7), (b'D', 0x5f, 7), (b'E', 0x60, 7), (b'F', 0x61, 7), (b'I', 0x64, 7),
    (b'L', 0x67, 7), (b'N', 0x69, 7), (b'O', 0x6a, 7), (b'R', 0x6d, 7), (b'T', 0x6f, 7), (b'W', 0x72, 7),
    (b'X', 0xfc, 8),
];
/// The bytes of the name's shortest Huffman coding, which is in lower case.
const CODED_LEN_MIN: usize = 17;

/// The scan of a client's frames.
#[derive(Debug, Default)]
pub(in crate::pipeline::classify) struct FrameScan {
    /// The part of the next frame header that has come.
    header: Vec<u8>,
    /// The remaining bytes of the current payload.
    left: usize,
    /// Whether that payload has a part of a field block.
    has_fields: bool,
    /// The bytes of padding at its end. `None` until the byte that states them has come.
    padding: Option<usize>,
    /// The last bytes of field blocks: enough for the name and its length.
    recent: Vec<u8>,
}

impl FrameScan {
    /// Scans the next bytes. Returns whether they complete the name.
    pub(super) fn finds_header(&mut self, mut bytes: &[u8]) -> bool {
        while let Some(byte) = bytes.first() {
            let mut scanned = 1;
            if self.left == 0 {
                self.scan_frame_header(*byte);
            } else if !self.has_fields {
                scanned = self.left.min(bytes.len());
                self.left -= scanned;
            } else if self.ends_name(*byte) {
                return true;
            }
            bytes = &bytes[scanned..];
        }
        false
    }

    fn scan_frame_header(&mut self, byte: u8) {
        self.header.push(byte);
        let Some(&[high, middle, low, kind, flags, ..]) = self.header.first_chunk::<FRAME_HEADER_LEN>() else { return };
        self.left = (usize::from(high) << 16) | (usize::from(middle) << 8) | usize::from(low);
        self.has_fields = matches!(kind, HEADERS | CONTINUATION);
        self.padding = if kind == HEADERS && flags & PADDED != 0 { None } else { Some(0) };
        self.header.clear();
    }

    /// Scans a byte of a payload with fields.
    fn ends_name(&mut self, byte: u8) -> bool {
        self.left -= 1;
        let Some(padding) = self.padding else {
            self.padding = Some(byte.into());
            return false;
        };
        if self.left < padding {
            return false;
        }

        if self.recent.len() > NAME.len() {
            self.recent.remove(0);
        }
        self.recent.push(byte);
        (CODED_LEN_MIN..self.recent.len()).any(|len| is_name(&self.recent[self.recent.len() - len - 1..]))
    }
}

/// Whether `literal` is the name as a string literal, which begins with its length.
fn is_name(literal: &[u8]) -> bool {
    let Some((len, text)) = literal.split_first() else { return false };
    if usize::from(*len) == HUFFMAN | text.len() {
        return is_coded_name(text);
    }
    usize::from(*len) == text.len() && text.iter().map(|byte| folded(*byte)).eq(NAME.iter().copied())
}

fn is_coded_name(coded: &[u8]) -> bool {
    let bit = |at: usize| coded.get(at / 8).map(|byte| (byte >> (7 - at % 8)) & 1);
    let code_at = |at: usize, bits: usize| (at..at + bits).try_fold(0_u8, |code, at| Some((code << 1) | bit(at)?));
    let end = NAME.iter().try_fold(0, |at, letter| {
        let mut spellings = CODES.iter().filter(|(symbol, ..)| folded(*symbol) == *letter);
        spellings.find(|(_, code, bits)| code_at(at, *bits) == Some(*code)).map(|(.., bits)| at + bits)
    });
    // The padding consists of ones.
    end.is_some_and(|end| (end..8 * coded.len()).all(|at| bit(at) == Some(1)))
}
