//! Protocol detection, for ports that declare no protocol.
//!
//! HTTP/2 begins with its preface, HTTP/1 with a request line. Everything else is opaque bytes, which pass unparsed. A
//! server may speak first, so the wait for the client alone is brief. The first bytes of either side decide, however
//! late they come. If they stay ambiguous, they count as opaque too, and the [`guard`] makes sure that they hide no
//! request from rules, and no forged header from the application ([`xfcc`]).
//!
//! Each connection is classified by itself, because clients of one port may speak different protocols.

mod guard;
mod xfcc;

use std::io;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
pub(super) use guard::{deny_client_bytes, guard_routed, guard_stream, only_tls};
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::time::{Instant, sleep_until, timeout};

use crate::http::server::{DownstreamProtocol, HEAD_BYTES_MAX};
use crate::net::copy::IDLE_MAX;

/// How long to wait for the client before connecting to the server, which may speak first. A client that speaks first
/// does so with its first packet.
pub const CLIENT_FIRST_WITHIN: Duration = Duration::from_millis(100);
/// The detection timeout from the first byte, after which a connection counts as opaque. This is Linkerd's default.
pub const DETECT_WITHIN: Duration = Duration::from_secs(10);
/// How long a client may pause within a first line that does not begin with a usual method. This covers a
/// retransmission at Linux's minimum timeout of 200 ms (RFC 6298 §2.4 recommends a second), and is short enough for
/// protocols that send a word and wait for an answer.
pub const PAUSE_MAX: Duration = Duration::from_millis(500);
/// The longest registered method has 17 letters (`UPDATEREDIRECTREF`).
const METHOD_BYTES_MAX: usize = 24;
/// The client connection preface of HTTP/2 (RFC 9113 §3.4).
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// The bytes after the length in the header of a SETTINGS frame without flags (RFC 9113 §4.1).
const SETTINGS: [u8; 6] = [4, 0, 0, 0, 0, 0];
/// The buffer space reserved for each read.
const READ_BYTES: usize = 1_024;

/// Detects the protocol that begins with `read`. `None` if more bytes are needed.
#[must_use]
pub fn detect_protocol(read: &[u8]) -> Option<DownstreamProtocol> {
    FirstLine::default().scan(read)
}

/// Whether a client's first bytes, as far as they go, are those of a record with a ClientHello (RFC 8446 §5.1).
pub(crate) fn is_tls(read: &[u8]) -> bool {
    matches!(read, [0x16] | [0x16, 0x03, ..]) && read.get(5).is_none_or(|kind| *kind == 1)
}

/// The scan state of a client's first line. Each byte is examined once, however the line is fragmented.
#[derive(Debug, Default)]
struct FirstLine {
    /// The line's offset: empty lines may precede a request (RFC 9112 §2.2).
    start: usize,
    scanned: usize,
    /// Whether the method has ended.
    has_method: bool,
}

impl FirstLine {
    /// Continues the scan. `read` begins with the bytes scanned before.
    fn scan(&mut self, read: &[u8]) -> Option<DownstreamProtocol> {
        match is_http2(read) {
            Some(true) => return Some(DownstreamProtocol::Http2),
            None => return None,
            Some(false) => {}
        }
        while let Some(byte) = read.get(self.scanned) {
            let is_first = self.scanned == self.start;
            match byte {
                b'\r' | b'\n' if is_first => self.start += 1,
                b'\n' if self.has_method => {
                    let is_request = is_request_line(&read[self.start..self.scanned]);
                    return Some(if is_request { DownstreamProtocol::Http1 } else { DownstreamProtocol::Bytes });
                }
                b' ' if !is_first => self.has_method = true,
                _ if self.has_method && (!byte.is_ascii_control() || matches!(byte, b'\r' | b'\t')) => {}
                _ if !self.has_method && is_token(*byte) && self.scanned - self.start < METHOD_BYTES_MAX => {}
                _ => return Some(DownstreamProtocol::Bytes),
            }
            self.scanned += 1;
            if self.scanned > HEAD_BYTES_MAX {
                return Some(DownstreamProtocol::Bytes);
            }
        }
        None
    }

    /// Whether the line begins with a usual method and a space. No protocol waits for an answer within such a line.
    fn has_usual_method(&self, read: &[u8]) -> bool {
        let mut methods = guard::METHODS.into_iter().chain([b"CONNECT".as_slice(), b"PRI"]);
        methods.any(|method| read[self.start..].strip_prefix(method).is_some_and(|rest| rest.starts_with(b" ")))
    }
}

/// Whether a line has a method, a target and an HTTP/1 version.
fn is_request_line(line: &[u8]) -> bool {
    let mut words = line.trim_ascii_end().rsplitn(2, |byte| *byte == b' ');
    let version = words.next().and_then(|last| last.strip_prefix(b"HTTP/1."));
    let target = words.next().and_then(|rest| rest.split(|byte| *byte == b' ').nth(1));
    version.is_some_and(|minor| matches!(minor, [b'0'..=b'9'])) && target.is_some()
}

/// Whether `byte` is a token character (RFC 9110 §5.6.2).
fn is_token(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&byte)
}

/// Whether `read` begins with the HTTP/2 preface. `None` if more bytes are needed.
fn is_http2(read: &[u8]) -> Option<bool> {
    let compared = read.len().min(PREFACE.len());
    if read[..compared] != PREFACE[..compared] {
        return Some(false);
    }
    (compared == PREFACE.len()).then_some(true)
}

/// Whether a server's first bytes begin an HTTP/2 SETTINGS frame. `None` if more bytes are needed.
fn is_http2_server(said: &[u8]) -> Option<bool> {
    // Settings have six bytes each, and are few: only the last byte of the length is not zero.
    let known = |index: usize, byte: u8| match index {
        0 | 1 => byte == 0,
        2 => byte.is_multiple_of(6),
        _ => byte == SETTINGS[index - 3],
    };
    let head = 3 + SETTINGS.len();
    if said.iter().take(head).enumerate().any(|(index, byte)| !known(index, *byte)) {
        return Some(false);
    }
    (said.len() >= head).then_some(true)
}

/// Detects a connection's protocol.
#[derive(Debug, Default)]
pub(crate) struct Detector {
    read: BytesMut,
    first_line: FirstLine,
    said: BytesMut,
    protocol: Option<DownstreamProtocol>,
}

/// The detected protocol, and the bytes to put back.
#[derive(Debug)]
pub(crate) struct Detected {
    pub(crate) protocol: DownstreamProtocol,
    /// The bytes read from the client.
    pub(crate) read: Bytes,
    /// The bytes read from the server.
    pub(crate) said: Bytes,
}

impl Detector {
    /// Whether the client speaks HTTP.
    pub(crate) fn is_http(&self) -> bool {
        matches!(self.protocol, Some(DownstreamProtocol::Http1 | DownstreamProtocol::Http2))
    }

    /// Whether the client speaks TLS.
    pub(crate) fn is_tls(&self) -> bool {
        is_tls(&self.read)
    }

    /// Whether the client has sent nothing yet.
    pub(crate) fn is_silent(&self) -> bool {
        self.read.is_empty()
    }

    /// Reads from the client alone, for at most [`CLIENT_FIRST_WITHIN`].
    ///
    /// # Errors
    /// When reading from the client fails.
    pub(crate) async fn client_first<C: AsyncRead + Unpin>(&mut self, client: &mut C) -> io::Result<()> {
        self.read_client(client, CLIENT_FIRST_WITHIN).await
    }

    /// Reads from the client alone, for at most [`DETECT_WITHIN`]. Used where no connection to the server may be opened
    /// yet.
    ///
    /// # Errors
    /// When reading from the client fails.
    pub(crate) async fn client_only<C: AsyncRead + Unpin>(&mut self, client: &mut C) -> io::Result<()> {
        self.read_client(client, DETECT_WITHIN).await
    }

    /// Reads from the client, without watching the server, until the protocol is detected or `within` has elapsed.
    pub(crate) async fn read_client<C: AsyncRead + Unpin>(
        &mut self,
        client: &mut C,
        within: Duration,
    ) -> io::Result<()> {
        let until = Instant::now() + within;
        while self.protocol.is_none() {
            self.read.reserve(READ_BYTES);
            tokio::select! {
                count = client.read_buf(&mut self.read) => self.client_spoke(count?),
                () = sleep_until(until) => return Ok(()),
            }
        }
        Ok(())
    }

    /// Reads from a client that speaks HTTP, until its version is known.
    ///
    /// # Errors
    /// When reading fails, the connection ends, or `within` passes.
    pub(crate) async fn read_http_version<C: AsyncRead + Unpin>(
        &mut self,
        client: &mut C,
        within: Duration,
    ) -> io::Result<()> {
        let reading = async {
            loop {
                self.read.reserve(READ_BYTES);
                if client.read_buf(&mut self.read).await? == 0 {
                    return Err(io::Error::from(io::ErrorKind::UnexpectedEof));
                }
                if let Some(is_http2) = is_http2(&self.read) {
                    return Ok(if is_http2 { DownstreamProtocol::Http2 } else { DownstreamProtocol::Http1 });
                }
            }
        };
        let protocol = timeout(within, reading).await;
        self.protocol = Some(protocol.unwrap_or_else(|_| Err(io::Error::from(io::ErrorKind::TimedOut)))?);
        Ok(())
    }

    /// Reads from client and server until the protocol is clear, or the client seems to wait for an answer.
    ///
    /// # Errors
    /// When reading from the client fails.
    pub(crate) async fn read_client_and_server<C, S>(&mut self, client: &mut C, server: &mut S) -> io::Result<()>
    where
        C: AsyncRead + Unpin,
        S: AsyncRead + Unpin,
    {
        // Among HTTP servers, only HTTP/2 ones may speak first. The client's bytes then decide.
        let mut server_may_decide = true;
        let idle_end = Instant::now() + IDLE_MAX;
        let mut deadline = None;
        let mut pause_end = Instant::now() + PAUSE_MAX;
        while self.protocol.is_none() {
            if !self.read.is_empty() || (server_may_decide && !self.said.is_empty()) {
                deadline.get_or_insert_with(|| Instant::now() + DETECT_WITHIN);
            }
            let end = deadline.unwrap_or(idle_end);
            let may_pause = self.read.is_empty() || self.first_line.has_usual_method(&self.read);
            let due = if may_pause { end } else { end.min(pause_end) };
            self.read.reserve(READ_BYTES);
            self.said.reserve(READ_BYTES);
            tokio::select! {
                biased;
                count = client.read_buf(&mut self.read) => {
                    self.client_spoke(count?);
                    pause_end = Instant::now() + PAUSE_MAX;
                }
                // A server's error is not returned here: it recurs when the bytes are copied.
                count = server.read_buf(&mut self.said), if server_may_decide => match is_http2_server(&self.said) {
                    _ if !matches!(count, Ok(1..)) => self.protocol = Some(DownstreamProtocol::Bytes),
                    Some(true) => server_may_decide = false,
                    Some(false) => self.protocol = Some(DownstreamProtocol::Bytes),
                    None => {}
                },
                () = sleep_until(due) => self.protocol = Some(DownstreamProtocol::Bytes),
            }
        }
        Ok(())
    }

    fn client_spoke(&mut self, count: usize) {
        self.protocol = if count == 0 { Some(DownstreamProtocol::Bytes) } else { self.first_line.scan(&self.read) };
    }

    /// Returns the result. An undetected protocol counts as opaque bytes.
    pub(crate) fn into_detected(self) -> Detected {
        let protocol = self.protocol.unwrap_or(DownstreamProtocol::Bytes);
        Detected { protocol, read: self.read.freeze(), said: self.said.freeze() }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use tokio::io::{AsyncWriteExt, duplex};

    use super::*;

    #[test]
    fn request_line_or_preface_is_detected_as_http_and_all_else_as_tcp() {
        use DownstreamProtocol::{Bytes, Http1, Http2};
        for (text, expected) in [
            ("GET / HTTP/1.1\r\n", Http1),
            ("OPTIONS * HTTP/1.0\n", Http1),
            ("\r\n\r\nPOST /a HTTP/1.1\r\nHost: a\r\n", Http1),
            ("GET /a b HTTP/1.1 \r\n", Http1),
            ("PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0", Http2),
            ("PRI * HTTP/2.0\r\n\r\nno", Bytes),
            ("PING\r\n", Bytes),
            ("GET key\r\n", Bytes),
            ("GET HTTP/1.1\r\n", Bytes),
            ("HTTP/1.1 200 OK\r\n", Bytes),
            ("GET / HTTP/1.1 more\r\n", Bytes),
            ("DESCRIBE rtsp://a/b RTSP/1.0\r\n", Bytes),
            ("PROXY TCP4 192.0.2.1 192.0.2.2 1 2\r\nGET / HTTP/1.1\r\n", Bytes),
            ("SSH-2.0-OpenSSH_9\r\n", Bytes),
            ("\x16\x03\x01\x02\0\x01", Bytes),
            ("\0\0\0\x2a", Bytes),
            ("{\"a\": 1}", Bytes),
            (" GET / HTTP/1.1\r\n", Bytes),
            ("GET /\0 HTTP/1.1\r\n", Bytes),
            (&"A".repeat(METHOD_BYTES_MAX + 1), Bytes),
            (&format!("GET /{}", "a".repeat(HEAD_BYTES_MAX)), Bytes),
        ] {
            assert_eq!(detect_protocol(text.as_bytes()), Some(expected), "{text:?}");
        }
        for text in ["", "\r\n", "GET", "GET / HTTP/1.1", "PRI * HTTP/2.0\r\n\r\n", "PING"] {
            assert_eq!(detect_protocol(text.as_bytes()), None, "{text:?}");
        }
    }

    proptest! {
        /// Fragmentation does not change the result.
        #[test]
        fn detected_protocol_does_not_change_with_more_bytes(text in "(\r\n)?(GET|PRI|\\*|[a-z]{0,3}) ?[ -~\r\n]{0,30}(HTTP/[12]\\.[01])?\r?\n?", more in "[ -~\r\n]{0,9}") {
            let whole = [text.as_bytes(), more.as_bytes()].concat();
            if let Some(clear) = detect_protocol(text.as_bytes()) {
                prop_assert_eq!(detect_protocol(&whole), Some(clear));
            }
        }
    }

    #[test]
    fn http2_server_is_detected_by_its_settings_frame() {
        for (said, expected) in [
            (&b"\0\0\x12\x04\0\0\0\0\0\0\x03"[..], Some(true)),
            (b"\0\0\x12\x04", None),
            (b"", None),
            (b"220 mail", Some(false)),
            (b"\0\0\x12\x04\0\0\0\0\x01", Some(false)),
            (b"+OK", Some(false)),
        ] {
            assert_eq!(is_http2_server(said), expected, "{said:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn protocol_is_detected_from_whichever_side_sends_first() {
        for (client_says, server_says, expected) in [
            (&b"GET / HTTP/1.1\r\n"[..], &b""[..], DownstreamProtocol::Http1),
            (b"hello\n", b"", DownstreamProtocol::Bytes),
            (b"", b"220 mail\r\n", DownstreamProtocol::Bytes),
            (PREFACE, b"\0\0\x00\x04\0\0\0\0\0", DownstreamProtocol::Http2),
            (b"GET", b"", DownstreamProtocol::Bytes),
        ] {
            let (mut client, mut near) = duplex(1_024);
            let (mut far, mut server) = duplex(1_024);
            let start = Instant::now();
            let mut detector = Detector::default();
            server.write_all(server_says).await.expect("written");
            let speak = async {
                tokio::time::sleep(Duration::from_secs(1)).await;
                client.write_all(client_says).await.expect("written");
            };
            let (read, ()) = tokio::join!(detector.read_client_and_server(&mut near, &mut far), speak);
            read.expect("no error");
            let detected = detector.into_detected();
            assert_eq!(detected.protocol, expected, "{client_says:?} {server_says:?}");
            assert!(start.elapsed() <= DETECT_WITHIN, "{client_says:?} {server_says:?}");
            assert_eq!(detected.said, server_says, "nothing is lost");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn long_pause_ends_detection_only_before_a_usual_method_is_complete() {
        const REQUEST: &[u8] = b"\r\nGET / HTTP/1.1\r\n";
        for (server_says, bytes, at, pause, expected) in [
            (&b""[..], REQUEST, 5, DETECT_WITHIN / 2, DownstreamProtocol::Bytes),
            (b"", REQUEST, 6, DETECT_WITHIN / 2, DownstreamProtocol::Http1),
            (b"", REQUEST, 6, DETECT_WITHIN * 2, DownstreamProtocol::Bytes),
            (b"", PREFACE, 18, DETECT_WITHIN / 2, DownstreamProtocol::Http2),
            (b"\0\0\0\x04\0\0\0\0\0", PREFACE, 0, DETECT_WITHIN * 2, DownstreamProtocol::Http2),
        ] {
            let (mut client, mut near) = duplex(1_024);
            let (mut far, mut server) = duplex(1_024);
            let mut detector = Detector::default();
            server.write_all(server_says).await.expect("written");
            let speak = async {
                client.write_all(&bytes[..at]).await.expect("written");
                tokio::time::sleep(pause).await;
                client.write_all(&bytes[at..]).await.expect("written");
            };
            let (read, ()) = tokio::join!(detector.read_client_and_server(&mut near, &mut far), speak);
            read.expect("no error");
            assert_eq!(detector.into_detected().protocol, expected, "{pause:?} after {at} bytes");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn delayed_request_is_detected_as_http_until_the_idle_timeout() {
        for (silence, expected) in
            [(IDLE_MAX / 2, DownstreamProtocol::Http1), (2 * IDLE_MAX, DownstreamProtocol::Bytes)]
        {
            let (mut client, mut near) = duplex(1_024);
            let (mut far, _server) = duplex(1_024);
            let mut detector = Detector::default();
            let speak = async {
                tokio::time::sleep(silence).await;
                client.write_all(b"GET / HTTP/1.1\r\n").await.expect("written");
            };
            let (read, ()) = tokio::join!(detector.read_client_and_server(&mut near, &mut far), speak);
            read.expect("no error");
            assert_eq!(detector.into_detected().protocol, expected);
        }
    }
}
