//! Removes the scheme from an `:authority` such as `http://db:2379`, which old gRPC clients send: etcdctl 3.4 is one.
//! Their servers ignore the field, but `h2` refuses the request.
//!
//! The shorter value takes less room in HPACK's table, so the table keeps every entry that the client may refer to.

use bytes::Bytes;
use httlib_huffman::{DecoderSpeed, decode};

use super::frames::{FilteredStream, Frame, FrameFilter, FrameHeader, PREFACE_LEN};
use crate::http::server::FRAME_MAX;
use crate::net::socket::BoxedStream;

/// The type of a HEADERS frame (RFC 9113 §6.2).
const HEADERS: u8 = 1;
/// The PADDED and PRIORITY flags of a HEADERS frame. The affected gRPC clients set neither.
const PADDED_OR_PRIORITY: u8 = 0x28;
/// The index of `:authority` in HPACK's static table (RFC 7541, appendix A).
const AUTHORITY_INDEX: u8 = 1;
/// The maximum number of HPACK entries scanned: the pseudo-header fields, which come first, and two table size updates.
const SCANNED_FIELDS_MAX: usize = 7;
/// The longest string whose length takes one byte (RFC 7541 §5.2).
const ONE_BYTE_LENGTH_MAX: u8 = 126;

/// Wraps a client's connection in a filter that removes the scheme from `:authority`.
pub(super) fn with_authority_repair(client: BoxedStream) -> BoxedStream {
    Box::new(FilteredStream::new(client, PREFACE_LEN, AuthorityRepair { is_needed: None }))
}

struct AuthorityRepair {
    /// Whether the client's first request needed the repair; `None` before that request. If not, later frames are not
    /// inspected.
    is_needed: Option<bool>,
}

impl FrameFilter for AuthorityRepair {
    fn intercepts(&self, FrameHeader { kind, len, .. }: FrameHeader) -> bool {
        kind == HEADERS && len <= FRAME_MAX as usize && self.is_needed != Some(false)
    }

    fn rewrite_frame(&mut self, frame: Frame) -> Option<Frame> {
        let repaired = without_scheme(&frame.payload).filter(|_| frame.flags & PADDED_OR_PRIORITY == 0);
        self.is_needed.get_or_insert(repaired.is_some());
        Some(Frame { payload: repaired.unwrap_or(frame.payload), ..frame })
    }
}

/// Returns the header block with the scheme removed from `:authority`, or `None` if no scheme is found.
fn without_scheme(block: &[u8]) -> Option<Bytes> {
    let mut rest = block;
    for _ in 0..SCANNED_FIELDS_MAX {
        // RFC 7541 §6: the leading bits determine the width of the index prefix, and whether a value follows.
        let first = *rest.first()?;
        let (mask, has_value) = match first {
            0x80.. => (0x7f, false),
            0x40.. => (0x3f, true),
            0x20.. => (0x1f, false),
            _ => (0x0f, true),
        };
        let further = if first & mask == mask { rest[1..].iter().position(|byte| byte & 0x80 == 0)? + 1 } else { 0 };
        rest = &rest[1 + further..];
        if !has_value {
            continue;
        }
        let start = block.len() - rest.len();
        let length = *rest.first()?;
        if first & mask == 0 || length & 0x7f > ONE_BYTE_LENGTH_MAX {
            return None;
        }
        let (value, after) = rest[1..].split_at_checked(usize::from(length & 0x7f))?;
        if first & mask == AUTHORITY_INDEX {
            let host = host_of(value, length & 0x80 != 0)?;
            let length = u8::try_from(host.len()).ok().filter(|length| *length <= ONE_BYTE_LENGTH_MAX)?;
            return Some([&block[..start], &[length], host.as_bytes(), after].concat().into());
        }
        rest = after;
    }
    None
}

/// Returns the host and port of a URL, or `None` if `value` is not a URL.
fn host_of(value: &[u8], is_huffman: bool) -> Option<String> {
    let mut text = if is_huffman { Vec::new() } else { value.to_vec() };
    if is_huffman {
        decode(value, &mut text, DecoderSpeed::FourBits).ok()?;
    }
    let (_, rest) = std::str::from_utf8(&text).ok()?.split_once("://")?;
    rest.split('/').find(|part| !part.is_empty()).map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Encodes a header block with `:method: POST`, `:scheme: http`, a path, `authority`, and one more field.
    fn block(authority: &str, is_huffman: bool) -> Vec<u8> {
        let mut value = if is_huffman { Vec::new() } else { authority.as_bytes().to_vec() };
        if is_huffman {
            httlib_huffman::encode(authority.as_bytes(), &mut value).expect("encoded");
        }
        let length = u8::try_from(value.len()).expect("short") | if is_huffman { 0x80 } else { 0 };
        [b"\x3f\xe1\x1f\x83\x86\x45\x02/a\x41".as_slice(), &[length], &value, b"\xbe"].concat()
    }

    #[test]
    fn authority_is_rewritten_only_if_it_has_a_scheme() {
        for is_huffman in [false, true] {
            for url in ["http://db:2379", "https://db:2379/", "dns:///db:2379"] {
                assert_eq!(without_scheme(&block(url, is_huffman)), Some(block("db:2379", false).into()), "{url}");
            }
            for other in ["db:2379", "db/a", "http://", ""] {
                assert_eq!(without_scheme(&block(other, is_huffman)), None, "{other}");
            }
        }
    }

    proptest! {
        #[test]
        fn arbitrary_header_bytes_cause_no_panic(bytes in prop::collection::vec(prop_oneof![Just(0xff), any::<u8>()], 0..100)) {
            without_scheme(&bytes);
            host_of(&bytes, true);
        }
    }
}
