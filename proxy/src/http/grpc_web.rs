//! Translates gRPC-Web for a server that speaks only gRPC, like Envoy's `grpc_web` filter.
//!
//! The messages are the same. Browsers cannot read trailers, so these become the last message of the body. In the text
//! variant, the body is in base64 (grpc/grpc, `doc/PROTOCOL-WEB.md`).

use bytes::{BufMut, Bytes, BytesMut};
use data_encoding::BASE64;
use futures_util::{TryStreamExt, future};
use http::header::{ACCEPT, CONTENT_LENGTH, CONTENT_TYPE, TE};
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode};
use http_body::{Body as _, Frame};
use http_body_util::BodyStream;

use super::Body;
use super::body::{BodyError, IncomingBody, Made};

const GRPC: &str = "application/grpc";
const WEB: &str = "application/grpc-web";
const TEXT: &str = "application/grpc-web-text";
/// The flag of the message with the trailers.
const TRAILERS: u8 = 0x80;

/// Whether a request is one of gRPC-Web.
pub(crate) fn is_grpc_web(headers: &HeaderMap) -> bool {
    begins(headers.get(CONTENT_TYPE), WEB)
}

/// Whether an HTTP/1 response may be that of a gRPC server which takes no gRPC-Web: Kestrel answers 400, and grpc-go
/// behind `net/http` 415 or 505.
pub(crate) fn may_be_refusal(response: &Response<Body>) -> bool {
    use StatusCode as Status;
    matches!(
        response.status(),
        Status::BAD_REQUEST | Status::UNSUPPORTED_MEDIA_TYPE | Status::HTTP_VERSION_NOT_SUPPORTED
    ) && !response.headers().contains_key("grpc-status")
}

fn begins(value: Option<&HeaderValue>, kind: &str) -> bool {
    value.is_some_and(|value| value.as_bytes().starts_with(kind.as_bytes()))
}

/// The translation of one call.
#[derive(Clone, Copy)]
pub(crate) struct GrpcWebTranslation {
    sends_text: bool,
    wants_text: bool,
}

impl GrpcWebTranslation {
    /// Returns the translation for a request with these headers, if it is one of gRPC-Web.
    pub(crate) fn of(headers: &HeaderMap) -> Option<Self> {
        let sends_text = begins(headers.get(CONTENT_TYPE), TEXT);
        let accept = headers.get(ACCEPT);
        let wants_text = if begins(accept, WEB) { begins(accept, TEXT) } else { sends_text };
        is_grpc_web(headers).then_some(Self { sends_text, wants_text })
    }

    pub(crate) fn request(self, mut request: Request<Body>) -> Request<Body> {
        let headers = request.headers_mut();
        retype(headers, if self.sends_text { TEXT } else { WEB }, GRPC);
        headers.remove(CONTENT_LENGTH);
        headers.insert(TE, HeaderValue::from_static("trailers"));
        // Browsers cannot decompress messages.
        headers.entry("grpc-accept-encoding").or_insert(HeaderValue::from_static("identity"));
        let mut rest = Vec::new();
        let decode = move |frame: Frame<Bytes>| match frame.data_ref() {
            Some(text) => decoded(&mut rest, text).map(Frame::data),
            None => Ok(frame),
        };
        if self.sends_text { request.map(|body| changed(body, decode)) } else { request }
    }

    /// Translates a response. A status in its headers stays there, and a response that is not gRPC stays as it is.
    pub(crate) fn response(self, mut response: Response<Body>) -> Response<Body> {
        if !begins(response.headers().get(CONTENT_TYPE), GRPC) {
            return response;
        }
        retype(response.headers_mut(), GRPC, if self.wants_text { TEXT } else { WEB });
        response.headers_mut().remove(CONTENT_LENGTH);
        let encode = move |frame: Frame<Bytes>| {
            let data = frame.into_data().unwrap_or_else(|last| trailers(last.trailers_ref()));
            // Each piece is padded, so that a stream's message does not wait for the next one.
            Ok(Frame::data(if self.wants_text { BASE64.encode(&data).into() } else { data }))
        };
        response.map(|body| changed(body, encode))
    }
}

/// Replaces the beginning of the content type, and keeps the format of the messages, such as `+json`.
fn retype(headers: &mut HeaderMap, from: &str, to: &str) {
    let format = headers.get(CONTENT_TYPE).and_then(|kind| kind.to_str().ok()?.strip_prefix(from));
    let format = format.filter(|format| format.starts_with('+') && *format != "+proto");
    let usual = if to == GRPC { "" } else { "+proto" };
    if let Ok(kind) = HeaderValue::try_from(format!("{to}{}", format.unwrap_or(usual))) {
        headers.insert(CONTENT_TYPE, kind);
    }
}

fn changed(
    body: Body,
    mut change: impl FnMut(Frame<Bytes>) -> Result<Frame<Bytes>, BodyError> + Send + 'static,
) -> Body {
    if body.is_end_stream() {
        return body;
    }
    let frames = BodyStream::new(body).and_then(move |frame| future::ready(change(frame)));
    Body::streamed(IncomingBody::Made(Made::new(Box::pin(frames), None)))
}

/// Decodes the whole groups of four characters in `rest` and `text`, and leaves the others in `rest`.
fn decoded(rest: &mut Vec<u8>, text: &[u8]) -> Result<Bytes, BodyError> {
    rest.extend_from_slice(text);
    let whole = rest.len() - rest.len() % 4;
    let data = BASE64.decode(rest.drain(..whole).as_slice());
    data.map(Bytes::from).map_err(|error| BodyError::Broken(error.into()))
}

fn trailers(fields: Option<&HeaderMap>) -> Bytes {
    let lines = fields
        .into_iter()
        .flatten()
        .map(|(name, value)| [name.as_str().as_bytes(), b":", value.as_bytes(), b"\r\n"].concat());
    let lines = lines.collect::<Vec<_>>().concat();
    let mut message = BytesMut::new();
    message.put_u8(TRAILERS);
    message.put_u32(u32::try_from(lines.len()).unwrap_or(u32::MAX));
    message.put_slice(&lines);
    message.freeze()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn base64_is_decoded_across_chunk_boundaries_and_padding() {
        let text = b"AAAAAAE=YQ==";
        for cut in 0..text.len() {
            let mut rest = Vec::new();
            let pieces = [&text[..cut], &text[cut..]].map(|piece| decoded(&mut rest, piece).expect("base64"));
            assert_eq!(pieces.concat(), b"\0\0\0\0\x01a", "cut at {cut}");
        }
        assert!(decoded(&mut Vec::new(), b"!!!!").is_err());
    }
}
