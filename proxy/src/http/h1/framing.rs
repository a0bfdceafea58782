//! Finds the end of a body (RFC 9112 §6 and §7). Ambiguous framing is an error, to prevent request smuggling.

use bytes::{Buf, Bytes, BytesMut};
use http::HeaderMap;

use super::head::{HeadError, parse_trailers};

/// Bytes of all chunks' extensions in one body.
const EXTENSIONS_MAX: usize = 16 * 1024;
/// The most hexadecimal digits of a chunk's size: 64 bits.
const SIZE_DIGITS_MAX: usize = 16;
/// Bytes of the trailers. Envoy takes 60 KiB.
pub(super) const TRAILERS_MAX: usize = 64 * 1024;
/// Fields among the trailers, as in Envoy.
pub(super) const TRAILER_FIELDS_MAX: usize = 100;

/// The framing of an incoming body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Framing {
    /// A fixed number of bytes.
    Length(u64),
    Chunked,
    /// The body ends when the connection closes: responses only.
    UntilClose,
}

impl Framing {
    /// There is no body.
    pub(super) const NONE: Self = Self::Length(0);
}

/// Why a body's framing is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FramingError {
    /// The connection ended first.
    #[error("the connection ended before the body did")]
    Truncated,
    /// Not hexadecimal digits, or too many.
    #[error("a chunk's size is not a hexadecimal number")]
    Size,
    /// A CRLF is missing.
    #[error("a chunk's data is not followed by CRLF after the announced size")]
    End,
    /// More than [`EXTENSIONS_MAX`].
    #[error("the body has more than {EXTENSIONS_MAX} bytes of chunk extensions")]
    Extensions,
    /// Malformed, or more than [`TRAILERS_MAX`].
    #[error("trailers: {0}")]
    Trailers(#[from] HeadError),
}

/// A part of a body.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum BodyFrame {
    Data(Bytes),
    Trailers(HeaderMap),
}

/// Decodes a body from the input buffer.
#[derive(Debug)]
pub(super) struct Decoder {
    state: DecoderState,
    /// Bytes of extensions so far.
    extensions: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DecoderState {
    /// Bytes that are left.
    Length(u64),
    /// A chunk's size line is next.
    Size,
    /// Bytes of a chunk that are left.
    Chunk(u64),
    /// The CRLF after a chunk's data is next.
    ChunkEnd,
    Trailers,
    UntilClose,
    Ended,
}

impl Decoder {
    pub(super) fn new(framing: Framing) -> Self {
        let state = match framing {
            Framing::Length(0) => DecoderState::Ended,
            Framing::Length(length) => DecoderState::Length(length),
            Framing::Chunked => DecoderState::Size,
            Framing::UntilClose => DecoderState::UntilClose,
        };
        Self { state, extensions: 0 }
    }

    pub(super) fn is_ended(&self) -> bool {
        self.state == DecoderState::Ended
    }

    /// The number of remaining bytes, if known.
    pub(super) fn remaining(&self) -> Option<u64> {
        match self.state {
            DecoderState::Length(length) => Some(length),
            DecoderState::Ended => Some(0),
            _ => None,
        }
    }

    /// The number of bytes that can be read at once without going beyond the current part.
    pub(super) fn wanted(&self) -> usize {
        match self.state {
            DecoderState::Length(length) | DecoderState::Chunk(length) => usize::try_from(length).unwrap_or(usize::MAX),
            DecoderState::UntilClose => usize::MAX,
            _ => 0,
        }
    }

    /// Returns the next part, if `buffer` has it. `is_over`: the input has ended.
    pub(super) fn decode(&mut self, buffer: &mut BytesMut, is_over: bool) -> Result<Option<BodyFrame>, FramingError> {
        loop {
            match self.state {
                DecoderState::Ended => return Ok(None),
                DecoderState::Length(0) => self.state = DecoderState::Ended,
                DecoderState::Length(left) | DecoderState::Chunk(left) => {
                    if buffer.is_empty() {
                        return missing(is_over);
                    }
                    let count = buffer.len().min(usize::try_from(left).unwrap_or(usize::MAX));
                    let left = left - count as u64;
                    self.state = match self.state {
                        DecoderState::Length(_) if left == 0 => DecoderState::Ended,
                        DecoderState::Length(_) => DecoderState::Length(left),
                        _ if left == 0 => DecoderState::ChunkEnd,
                        _ => DecoderState::Chunk(left),
                    };
                    return Ok(Some(BodyFrame::Data(buffer.split_to(count).freeze())));
                }
                DecoderState::ChunkEnd => match buffer.get(..2) {
                    Some(b"\r\n") => {
                        buffer.advance(2);
                        self.state = DecoderState::Size;
                    }
                    None if b"\r".starts_with(buffer) => return missing(is_over),
                    _ => return Err(FramingError::End),
                },
                DecoderState::Size => {
                    let Some((size, length)) = self.chunk_size(buffer)? else { return missing(is_over) };
                    buffer.advance(length);
                    self.state = if size == 0 { DecoderState::Trailers } else { DecoderState::Chunk(size) };
                }
                DecoderState::Trailers => {
                    // Most bodies have none.
                    if buffer.starts_with(b"\r\n") {
                        buffer.advance(2);
                        self.state = DecoderState::Ended;
                        return Ok(None);
                    }
                    let Some(trailers) = parse_trailers(buffer)? else { return missing(is_over) };
                    self.state = DecoderState::Ended;
                    return Ok(Some(BodyFrame::Trailers(trailers)));
                }
                DecoderState::UntilClose if buffer.is_empty() => {
                    if is_over {
                        self.state = DecoderState::Ended;
                    }
                    return Ok(None);
                }
                DecoderState::UntilClose => return Ok(Some(BodyFrame::Data(buffer.split().freeze()))),
            }
        }
    }

    /// A chunk's size, and the length of its line.
    fn chunk_size(&mut self, buffer: &[u8]) -> Result<Option<(u64, usize)>, FramingError> {
        let digits = buffer.iter().take_while(|byte| byte.is_ascii_hexdigit()).count();
        if digits > SIZE_DIGITS_MAX || (digits == 0 && !buffer.is_empty()) {
            return Err(FramingError::Size);
        }
        let rest = &buffer[digits..];
        let end = rest.iter().position(|byte| matches!(byte, b'\r' | b'\n'));
        let extension = &rest[..end.unwrap_or(rest.len())];
        // Some servers pad sizes with spaces.
        let is_extension = |text: &[u8]| {
            let padding = text.iter().take_while(|byte| matches!(byte, b' ' | b'\t')).count();
            matches!(text.get(padding), None | Some(b';'))
                && !text.iter().any(|byte| byte.is_ascii_control() && *byte != b'\t')
        };
        if !is_extension(extension) {
            return Err(FramingError::Size);
        }
        if self.extensions + extension.len() > EXTENSIONS_MAX {
            return Err(FramingError::Extensions);
        }
        let Some(end) = end else { return Ok(None) };
        match &rest[end..] {
            [b'\r', b'\n', ..] => {}
            [b'\r'] => return Ok(None),
            _ => return Err(FramingError::End),
        }
        self.extensions += extension.len();
        let values = buffer[..digits].iter().map(|digit| char::from(*digit).to_digit(16).unwrap_or_default());
        Ok(Some((values.fold(0_u64, |size, digit| size << 4 | u64::from(digit)), digits + end + 2)))
    }
}

/// The result for incomplete input: an error if the input has ended.
fn missing<T>(is_over: bool) -> Result<Option<T>, FramingError> {
    if is_over { Err(FramingError::Truncated) } else { Ok(None) }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Decodes a body that arrives in pieces of `step` bytes. Returns its data, the number of trailers, and the bytes
    /// after it.
    fn decode(framing: Framing, bytes: &[u8], step: usize) -> Result<(Vec<u8>, usize, Vec<u8>), FramingError> {
        let mut decoder = Decoder::new(framing);
        let mut buffer = BytesMut::new();
        let mut data = Vec::new();
        let mut trailers = 0;
        let mut pieces = bytes.chunks(step.max(1));
        loop {
            let piece = pieces.next();
            buffer.extend_from_slice(piece.unwrap_or_default());
            while let Some(part) = decoder.decode(&mut buffer, piece.is_none())? {
                match part {
                    BodyFrame::Data(more) => data.extend_from_slice(&more),
                    BodyFrame::Trailers(more) => trailers += more.len(),
                }
            }
            if decoder.is_ended() {
                pieces.for_each(|piece| buffer.extend_from_slice(piece));
                return Ok((data, trailers, buffer.to_vec()));
            }
            assert!(piece.is_some(), "it ends or fails");
        }
    }

    #[test]
    fn body_framing_is_decoded_at_any_read_size() {
        let chunked = b"5;a=b\r\nhello\r\n1  \r\n!\r\n0\r\nX-Sum: 1\r\n\r\nGET";
        for step in 1..=chunked.len() {
            let expected = (b"hello!".to_vec(), 1, b"GET".to_vec());
            assert_eq!(decode(Framing::Chunked, chunked, step), Ok(expected), "{step}");
            let expected = (b"hel".to_vec(), 0, b"loGET".to_vec());
            assert_eq!(decode(Framing::Length(3), b"helloGET", step), Ok(expected));
            assert_eq!(decode(Framing::UntilClose, b"hello", step), Ok((b"hello".to_vec(), 0, Vec::new())));
        }
        assert_eq!(decode(Framing::NONE, b"GET", 1), Ok((Vec::new(), 0, b"GET".to_vec())));
    }

    #[test]
    fn invalid_chunks_are_refused_at_any_read_size() {
        let long = format!("5;{}\r\nhello\r\n0\r\n\r\n", "a".repeat(EXTENSIONS_MAX));
        for (body, expected) in [
            ("0x5\r\nhello\r\n0\r\n\r\n", FramingError::Size),
            ("5_\r\nhello\r\n0\r\n\r\n", FramingError::Size),
            ("+5\r\nhello\r\n0\r\n\r\n", FramingError::Size),
            ("fffffffffffffffff\r\n", FramingError::Size),
            ("\r\nhello\r\n0\r\n\r\n", FramingError::Size),
            ("5 x\r\nhello\r\n0\r\n\r\n", FramingError::Size),
            ("5\0\r\nhello\r\n0\r\n\r\n", FramingError::Size),
            ("5\nhello\r\n0\r\n\r\n", FramingError::End),
            ("5;a\nhello\r\n0\r\n\r\n", FramingError::End),
            ("5\r\rhello\r\n0\r\n\r\n", FramingError::End),
            ("2\r\nhello\r\n0\r\n\r\n", FramingError::End),
            ("5\r\nhello0\r\n\r\n", FramingError::End),
            ("5\r\nhel", FramingError::Truncated),
            ("5\r\nhello\r\n0\r\n", FramingError::Truncated),
            ("5", FramingError::Truncated),
            (&long, FramingError::Extensions),
        ] {
            for step in [1, 2, 3, body.len()] {
                assert_eq!(decode(Framing::Chunked, body.as_bytes(), step), Err(expected), "{body:.40} {step}");
            }
        }
        assert_eq!(decode(Framing::Length(6), b"hello", 5), Err(FramingError::Truncated));
        for trailers in ["\nGET / HTTP/1.1\r\n\r\n", "A: b\n\r\n", "A: b\r\n\n"] {
            let decoded = decode(Framing::Chunked, format!("0\r\n{trailers}").as_bytes(), 1);
            assert!(matches!(decoded, Err(FramingError::Trailers(_))), "{trailers:?}: {decoded:?}");
        }
    }
}
