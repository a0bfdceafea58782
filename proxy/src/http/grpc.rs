//! The framing of gRPC messages in a body, and the trailers for a stream whose connection has failed.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use http::{HeaderMap, HeaderName, HeaderValue};

/// The length of a message's prefix: the compression flag and the message length.
const PREFIX_LEN: usize = 5;

/// The trailers for a stream whose connection has failed: UNAVAILABLE, which a client without a proxy would report.
pub(crate) fn connection_lost_trailers() -> HeaderMap {
    let fields = [("grpc-status", "14"), ("grpc-message", "the connection to the server was lost")];
    fields.into_iter().map(|(name, value)| (HeaderName::from_static(name), HeaderValue::from_static(value))).collect()
}

/// Returns a body that consists of one length-prefixed gRPC message.
pub(crate) fn framed(message: &[u8]) -> Bytes {
    let mut body = BytesMut::with_capacity(PREFIX_LEN + message.len());
    body.put_u8(0);
    body.put_u32(u32::try_from(message.len()).unwrap_or(u32::MAX));
    body.put_slice(message);
    body.freeze()
}

/// Returns the message of a single-message body. `None` if it is compressed or missing.
pub(crate) fn message(body: &Bytes) -> Option<Bytes> {
    (body.first() == Some(&0) && body.len() >= PREFIX_LEN).then(|| body.slice(PREFIX_LEN..))
}

/// The reason why a message of a stream is refused.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum MessageError {
    #[error("the gRPC message is compressed, which is not supported")]
    Compressed,
    #[error("the gRPC message has {length} bytes, and the limit is {len_max}")]
    TooLong { length: usize, len_max: usize },
}

/// Removes the next complete message from a stream's buffered `input`.
///
/// # Errors
/// When the message is compressed, or longer than `len_max`.
pub(crate) fn next_message(input: &mut BytesMut, len_max: usize) -> Result<Option<Bytes>, MessageError> {
    let Some((mut prefix, rest)) = input.split_at_checked(PREFIX_LEN) else { return Ok(None) };
    let is_compressed = prefix.get_u8();
    let length = prefix.get_u32() as usize;
    if is_compressed != 0 {
        return Err(MessageError::Compressed);
    }
    if length > len_max {
        return Err(MessageError::TooLong { length, len_max });
    }
    if rest.len() < length {
        return Ok(None);
    }
    input.advance(PREFIX_LEN);
    Ok(Some(input.split_to(length).freeze()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_are_decoded_incrementally() {
        let framed = framed(b"hello");
        let mut input = BytesMut::from(&framed[..7]);
        assert_eq!(next_message(&mut input, 5), Ok(None));
        input.extend_from_slice(&framed[7..]);
        assert_eq!(next_message(&mut input, 5), Ok(Some(Bytes::from_static(b"hello"))));
        assert_eq!(next_message(&mut input, 5), Ok(None));
        assert!(next_message(&mut BytesMut::from(&framed[..]), 4).is_err());
        assert_eq!(message(&framed), Some(Bytes::from_static(b"hello")));
    }
}
