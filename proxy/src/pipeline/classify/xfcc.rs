//! Finds a client's own `X-Forwarded-Client-Cert` in the opaque bytes of a port that declares no protocol.
//!
//! A request that detection misses reaches the application unparsed, and the application trusts that header. Closing
//! every connection that begins like a request would break Redis's `GET /key`, and HTTP behind a TCPRoute. So only the
//! header ends a connection, and only if an HTTP server could take it for one. Databases and brokers may carry the same
//! text as data.
//!
//! The scan needs no knowledge of the port, and so holds from the first connection on. It buffers nothing.

mod frames;

use frames::FrameScan;

use super::guard::{VERSION, is_blank};
use super::{PREFACE, is_http2_server, is_token};
use crate::http::server::HEAD_BYTES_MAX;
use crate::net::proxy_protocol::SIGNATURE;

const NAME: &[u8] = b"x-forwarded-client-cert";
/// The end of the HTTP/2 preface. Go's server reads the part before it as a request, and accepts other line ends there.
const PREFACE_END: &[u8] = b"\nSM\r\n\r\n";
/// The first word of a PROXY header of version 1.
const PROXY: &[u8] = b"proxy";

/// Returns a byte of a header's name as CGI applications read it.
fn folded(byte: u8) -> u8 {
    if byte == b'_' { b'-' } else { byte.to_ascii_lowercase() }
}

/// The scan of a client's bytes.
#[derive(Debug)]
pub(super) enum XfccScan {
    /// The bytes may be HTTP/1.
    Text(TextScan),
    /// A PROXY header of version 2 has this many more bytes.
    ProxyHeader(usize),
    /// The bytes began with the HTTP/2 preface.
    Frames(FrameScan),
    /// No HTTP server takes the first line for a request.
    Other,
}

impl XfccScan {
    pub(super) fn new() -> Self {
        Self::Text(TextScan { first_line: Some(RequestLineShape::default()), ..TextScan::default() })
    }

    /// Scans the client's next bytes. Returns whether they would let the application read the header.
    pub(super) fn finds_header(&mut self, mut bytes: &[u8]) -> bool {
        while let Some((byte, rest)) = self.skip_harmless(bytes).split_first() {
            match self {
                Self::Text(text) => match text.scan_byte(*byte) {
                    TextStep::Continue => {}
                    TextStep::Found => return true,
                    TextStep::Switch(next) => *self = *next,
                },
                Self::ProxyHeader(0) => {
                    *self = Self::new();
                    continue;
                }
                Self::ProxyHeader(left) => *left -= 1,
                Self::Frames(frames) => return frames.finds_header(bytes),
                Self::Other => return false,
            }
            bytes = rest;
        }
        false
    }

    /// Skips most of a line that does not begin with the name, as in a body. [`TextScan::recent`] needs its end.
    fn skip_harmless<'a>(&self, bytes: &'a [u8]) -> &'a [u8] {
        match self {
            Self::Text(TextScan { first_line: None, matched: None, frames: None, opening, .. })
                if opening.len() == PREFACE.len() =>
            {
                let line_len = bytes.iter().position(|byte| matches!(byte, b'\r' | b'\n')).unwrap_or(bytes.len());
                &bytes[line_len.saturating_sub(size_of::<u64>())..]
            }
            _ => bytes,
        }
    }

    /// Takes the server's first bytes. Returns whether the scan has to go on.
    pub(super) fn goes_on_after(&mut self, said: &[u8]) -> bool {
        let is_http1 = said.starts_with(b"HTTP/1.");
        match self {
            Self::Other if is_http1 => {
                *self = Self::Text(TextScan::default());
                true
            }
            Self::Other => false,
            // A response of HTTP/0.9 has no status line, and some servers keep the connection after it.
            Self::Text(text) if text.has_whole_head => true,
            Self::Text(_) => is_http1 || b"HTTP/1.".starts_with(said) || is_http2_server(said) != Some(false),
            Self::ProxyHeader(_) | Self::Frames(_) => true,
        }
    }
}

/// The scan of bytes that may be HTTP/1. It does not follow the framing, which servers read differently: the name
/// counts at the start of any line.
#[derive(Debug, Default)]
pub(super) struct TextScan {
    /// The first bytes, up to the length of the preface.
    opening: Vec<u8>,
    /// `None` once the first line has ended as a request line.
    first_line: Option<RequestLineShape>,
    /// The last eight bytes, in big-endian order.
    recent: u64,
    /// The bytes of [`NAME`] with which the current line begins. `None` if it begins otherwise.
    matched: Option<usize>,
    /// Whether an empty line has followed the request line.
    has_whole_head: bool,
    /// Set after a preface, which may follow an upgrade to `h2c` or be part of a body.
    frames: Option<Box<FrameScan>>,
}

enum TextStep {
    Continue,
    Found,
    Switch(Box<XfccScan>),
}

impl TextScan {
    fn scan_byte(&mut self, byte: u8) -> TextStep {
        if self.opening.len() < PREFACE.len() {
            self.opening.push(byte);
            if self.opening == PREFACE {
                return TextStep::Switch(Box::new(XfccScan::Frames(FrameScan::default())));
            }
            match self.opening.strip_prefix(SIGNATURE) {
                Some(&[_, _, high, low]) => {
                    return TextStep::Switch(Box::new(XfccScan::ProxyHeader(u16::from_be_bytes([high, low]).into())));
                }
                Some(_) => return TextStep::Continue,
                None if SIGNATURE.starts_with(&self.opening) => return TextStep::Continue,
                None => {}
            }
        }

        self.recent = (self.recent << 8) | u64::from(byte);
        let is_in_text = self.ends_name(byte) && self.first_line.as_ref().is_none_or(RequestLineShape::is_request);
        if is_in_text || self.frames.as_mut().is_some_and(|frames| frames.finds_header(&[byte])) {
            return TextStep::Found;
        }
        match &mut self.first_line {
            Some(line) => match line.scan_byte(byte) {
                None => {}
                Some(true) => self.first_line = None,
                Some(false) if line.is_proxy_header => return TextStep::Switch(Box::new(XfccScan::new())),
                Some(false) => return TextStep::Switch(Box::new(XfccScan::Other)),
            },
            None if byte == b'\n' => return self.end_line(),
            None => {}
        }
        TextStep::Continue
    }

    /// Whether `byte` follows [`NAME`] at the start of a line. Some servers end a line at a bare CR, or skip blanks.
    fn ends_name(&mut self, byte: u8) -> bool {
        let is_end = self.matched == Some(NAME.len()) && !byte.is_ascii_alphanumeric() && folded(byte) != b'-';
        self.matched = match self.matched {
            _ if matches!(byte, b'\r' | b'\n') => Some(0),
            // A line of JSON may begin with the name in quotes.
            Some(0) if !is_token(byte) && byte != b'"' => Some(0),
            Some(matched) if NAME.get(matched) == Some(&folded(byte)) => Some(matched + 1),
            _ => None,
        };
        is_end
    }

    fn end_line(&mut self) -> TextStep {
        let recent = self.recent.to_be_bytes();
        self.has_whole_head |= recent.ends_with(b"\n\n") || recent.ends_with(b"\n\r\n");
        // Of two prefaces, one is data. It could hide the frames of the other.
        if recent.ends_with(PREFACE_END) && self.frames.replace(Box::default()).is_some() {
            return TextStep::Found;
        }
        TextStep::Continue
    }
}

/// The properties of a first line by which some server takes it for a request.
#[derive(Debug, Default)]
struct RequestLineShape {
    len: usize,
    /// The number of complete words.
    words: usize,
    /// The first bytes of the current word, in lower case: one more than [`PROXY`] has.
    word: Vec<u8>,
    is_proxy_header: bool,
    /// Whether the first word is no token.
    has_binary_method: bool,
    /// Whether a later word has a slash.
    has_slash: bool,
    /// Whether a word after the second is a version of HTTP.
    has_version: bool,
}

impl RequestLineShape {
    /// Returns whether the line is a request line, once that is clear.
    fn scan_byte(&mut self, byte: u8) -> Option<bool> {
        self.len = self.len.saturating_add(1);
        if !is_blank(byte) {
            self.has_binary_method |= self.words == 0 && !is_token(byte);
            self.has_slash |= self.words > 0 && byte == b'/';
            if self.word.len() <= PROXY.len() {
                self.word.push(byte.to_ascii_lowercase());
            }
        } else if !self.word.is_empty() {
            self.is_proxy_header |= self.words == 0 && self.word == PROXY;
            self.has_version |= self.words >= 2 && self.word.starts_with(VERSION);
            self.words += 1;
            self.word.clear();
        }
        let is_hopeless = self.has_binary_method && (self.words > 3 || self.len > HEAD_BYTES_MAX);
        (is_hopeless || (byte == b'\n' && self.words > 0)).then(|| !is_hopeless && self.is_request())
    }

    /// Python's servers accept any bytes as a method. They and Node's read headers after a line without a version, and
    /// Node's after versions such as `RTSP/1.0`.
    fn is_request(&self) -> bool {
        if self.has_binary_method {
            return self.words == 3 && self.has_version;
        }
        self.has_version || self.words == 2 || (self.words == 3 && self.has_slash)
    }
}

#[cfg(test)]
mod tests;
