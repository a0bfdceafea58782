//! Stops requests from passing as opaque bytes, on ports that declare no protocol.
//!
//! Applications accept more than a strict request line: tabs, long lines, pauses. Such a request would bypass plug-ins,
//! JWT rules and rate limits. The guard scans the client's first line as it passes, and breaks the connection before
//! the application gets the bytes that make it a request. It buffers nothing, so protocols that send a word and wait
//! for an answer still work.
//!
//! Where no rule inspects requests, such a request may pass, but not with a header that names its caller
//! ([`xfcc`](super::xfcc)).

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use isthmus_model::service::AppProtocol;
use isthmus_runtime::delegate_write;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::xfcc::XfccScan;
use super::{is_tls, is_token};
use crate::metrics::{FailureReason, Metrics};
use crate::net::socket::{BoxedStream, ByteStream};
use crate::net::tcp::TcpStream;
use crate::pipeline::authorize::opaque::http_only_reason;
use crate::pipeline::context::Connection;

/// Methods that some servers accept without a version (HTTP/0.9). Cache commands such as Redis's `GET` do not match:
/// they have other names, are in lower case, or have no path.
pub(super) const METHODS: [&[u8]; 8] = [b"GET", b"HEAD", b"POST", b"PUT", b"DELETE", b"PATCH", b"OPTIONS", b"TRACE"];
/// The markers of a request line's version and of an absolute target.
pub(super) const VERSION: &[u8] = b"http/";
const SCHEME: &[u8] = b"://";
/// Bytes that are kept of each word: the longest of [`METHODS`], or `https://`.
const KEPT_LEN: usize = 8;

/// The client's first line, as the most lenient server would read it. It takes constant memory, however long the line
/// is.
#[derive(Debug, Default)]
struct LenientLine {
    /// The number of complete words.
    words: usize,
    /// The first bytes of the current word.
    word: Vec<u8>,
    /// Whether the first word is one of [`METHODS`].
    has_method: bool,
}

impl LenientLine {
    /// Scans the next bytes. Returns whether the line is a request line, as soon as that is clear.
    fn scan(&mut self, bytes: &[u8]) -> Option<bool> {
        bytes.iter().find_map(|byte| self.scan_byte(*byte))
    }

    fn scan_byte(&mut self, byte: u8) -> Option<bool> {
        if is_blank(byte) {
            if !self.word.is_empty() {
                self.has_method |= self.words == 0 && METHODS.contains(&&*self.word);
                self.words += 1;
                self.word.clear();
            }
            return (byte == b'\n' && self.words > 0).then_some(false);
        }
        if self.word.len() < KEPT_LEN {
            self.word.push(byte);
        }
        match self.words {
            0 => (!is_token(byte)).then_some(false),
            1 if self.has_method && (self.word == b"/" || self.word.ends_with(SCHEME)) => Some(true),
            _ => self.word.eq_ignore_ascii_case(VERSION).then_some(true),
        }
    }
}

/// Whether `byte` is whitespace by RFC 9112 §3, or in Latin-1, at which Python's server also splits the line.
pub(super) fn is_blank(byte: u8) -> bool {
    matches!(byte, b' ' | b'\t'..=b'\r' | 0x1c..=0x1f | 0x85 | 0xa0)
}

/// A client's stream that fails if it begins like a request.
struct GuardedStream {
    client: BoxedStream,
    /// `None` once it is clear that the bytes are no request.
    watch: Option<GuardState>,
    /// `None` once it is clear that the server does not speak HTTP.
    xfcc: Option<Box<XfccWatch>>,
}

struct XfccWatch {
    scan: XfccScan,
    is_answered: bool,
    metrics: Arc<Metrics>,
}

impl XfccWatch {
    fn new(connection: &Connection) -> Box<Self> {
        Box::new(Self { scan: XfccScan::new(), is_answered: false, metrics: connection.plane.metrics().clone() })
    }
}

enum GuardState {
    /// The first line is a request only if rules or plug-ins apply to the requests of this connection for this port.
    FirstLine(LenientLine, Arc<Connection>, u16),
    /// A lenient server finds a request behind anything. All bytes are searched for [`VERSION`] after a blank, until
    /// the server answers with TLS. `matched` counts the bytes found of these.
    Handshake { matched: usize, is_answered: bool },
    /// No byte may pass to this port.
    Closed(u16),
    /// The client has sent `X-Forwarded-Client-Cert`, so no further byte may pass.
    Forged,
}

/// Wraps `client` so that any byte from it is an error. Used for tunnels to a `port` that another Service declares as
/// HTTP.
pub(in crate::pipeline) fn deny_client_bytes(client: BoxedStream, port: u16) -> BoxedStream {
    Box::new(GuardedStream { client, watch: Some(GuardState::Closed(port)), xfcc: None })
}

/// Guards the bytes that a client of `connection` sends to `port`.
pub(in crate::pipeline) fn guard_stream(client: BoxedStream, connection: &Arc<Connection>, port: u16) -> BoxedStream {
    Box::new(GuardedStream {
        client,
        watch: Some(GuardState::FirstLine(LenientLine::default(), connection.clone(), port)),
        xfcc: Some(XfccWatch::new(connection)),
    })
}

/// Guards the bytes that a route sends unread to a port with `protocol`. Its instance may have no sidecar to do so.
pub(in crate::pipeline) fn guard_routed(
    client: BoxedStream,
    connection: &Connection,
    protocol: AppProtocol,
) -> BoxedStream {
    if protocol != AppProtocol::Detect {
        return client;
    }
    Box::new(GuardedStream { client, watch: None, xfcc: Some(XfccWatch::new(connection)) })
}

/// Guards a client's own TLS to a port that declares HTTP, whose application trusts the headers that name the caller.
pub(in crate::pipeline) fn only_tls(client: BoxedStream) -> BoxedStream {
    Box::new(GuardedStream {
        client,
        watch: Some(GuardState::Handshake { matched: 0, is_answered: false }),
        xfcc: None,
    })
}

impl GuardedStream {
    fn check_bytes(&mut self, read: &[u8]) -> io::Result<()> {
        let refused = |reason: &str| Err(io::Error::new(io::ErrorKind::PermissionDenied, reason));
        if let Some(xfcc) = &mut self.xfcc
            && xfcc.scan.finds_header(read)
        {
            xfcc.metrics.count_refusal(FailureReason::Policy);
            self.watch = Some(GuardState::Forged);
            self.xfcc = None;
        }
        match &mut self.watch {
            None => Ok(()),
            Some(GuardState::Forged) => refused(
                "its bytes hide a request with the client's own X-Forwarded-Client-Cert: declare the port's protocol",
            ),
            Some(GuardState::Closed(_)) if read.is_empty() => Ok(()),
            Some(GuardState::Closed(port)) => refused(&http_only_reason(*port)),
            Some(GuardState::Handshake { matched, .. }) => {
                for byte in read {
                    let goes_on = *matched > 0 && VERSION[*matched - 1] == byte.to_ascii_lowercase();
                    *matched = if goes_on { *matched + 1 } else { usize::from(is_blank(*byte)) };
                    if *matched > VERSION.len() {
                        *matched = VERSION.len();
                        return refused("the client's bytes begin like TLS, and continue as an HTTP request");
                    }
                }
                Ok(())
            }
            Some(GuardState::FirstLine(line, connection, port)) => {
                let Some(is_request) = line.scan(read) else { return Ok(()) };
                // Checked only now, so that a plug-in that was added while the client was silent counts too.
                if !is_request || !connection.inspects_requests(*port) {
                    self.watch = None;
                    return Ok(());
                }
                connection.plane.metrics().count_refusal(FailureReason::Policy);
                refused(
                    "its bytes begin like a request, and requests to this port are checked: declare the port's protocol",
                )
            }
        }
    }
}

impl AsyncRead for GuardedStream {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        ready!(Pin::new(&mut self.client).poll_read(cx, buf))?;
        Poll::Ready(self.check_bytes(&buf.filled()[before..]).inspect_err(|_| buf.set_filled(before)))
    }
}

impl AsyncWrite for GuardedStream {
    delegate_write!(client: poll_flush, poll_shutdown);

    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        if let Some(GuardState::Handshake { is_answered, .. }) = self.watch.as_mut().filter(|_| !buf.is_empty())
            && !std::mem::replace(is_answered, true)
            && is_tls(&buf[..1])
        {
            self.watch = None;
        }
        if let Some(xfcc) = self.xfcc.as_mut().filter(|_| !buf.is_empty())
            && !std::mem::replace(&mut xfcc.is_answered, true)
            && !xfcc.scan.goes_on_after(buf)
        {
            self.xfcc = None;
        }
        Pin::new(&mut self.client).poll_write(cx, buf)
    }
}

impl ByteStream for GuardedStream {
    fn socket(&self) -> Option<&TcpStream> {
        self.client.socket()
    }

    fn poll_reset(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.client.poll_reset(cx)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::detect_protocol;
    use super::*;
    use crate::http::server::DownstreamProtocol;

    fn is_request(bytes: &[u8]) -> Option<bool> {
        LenientLine::default().scan(bytes)
    }

    #[test]
    fn requests_of_lenient_servers_are_recognized() {
        let long = [b"QUERY a".as_slice(), &[b'a'; 100_000], b" HTTP/1.1\r\n"].concat();
        for line in [
            b"GET\t/admin\tHTTP/1.1\r\n".as_slice(),
            b" \r\n\x0cpost admin http/1.1\r\n",
            b"GET\xa0admin\x1fHTTP/1.0\n",
            b"GET admin\0 HTTP/01.10\r\n",
            b"A-METHOD-OF-MORE-THAN-24-LETTERS * HTTP/1.1\r\n",
            b"PRI * HTTP/2.0\r\n",
            b"GET /",
            b"DELETE https://a/b\r\n",
            &long,
        ] {
            assert_eq!(is_request(line), Some(true), "{}", line[..line.len().min(60)].escape_ascii());
        }
    }

    #[test]
    fn other_protocols_are_not_recognized_as_requests() {
        for first in [
            b"\x16\x03\x01\x02\0\x01".as_slice(),
            b"\0\0\0\x08\x04\xd2\x16\x2f",
            b"*2\r\n$3\r\nGET\r\n$10\r\n/ HTTP/1.1\r\n",
            b"GET key\r\n",
            b"get /cache/key\r\n",
            b"SET /key value\r\nGET / HTTP/1.1\r\n",
            b"EHLO mail.example.com\r\n",
            b"CONNECT {\"verbose\":false}\r\n",
            b"OPTIONS sip:a@example.com SIP/2.0\r\n",
            b"\x20\x01\0\0\x01\0\0\0",
            b"AMQP\0\0\x09\x01",
            b"SSH-2.0-OpenSSH_9\r\n",
        ] {
            assert_eq!(is_request(first), Some(false), "{}", first.escape_ascii());
        }
        assert_eq!(is_request(b"JDWP-Handshake"), None);
    }

    proptest! {
        #[test]
        fn every_strict_request_line_is_recognized(text in "(\r\n)?(GET|get|\\*|[a-z]{0,3}) [ -~]{0,20} HTTP/1\\.[01]\r?\n") {
            prop_assume!(detect_protocol(text.as_bytes()) == Some(DownstreamProtocol::Http1));
            prop_assert_eq!(is_request(text.as_bytes()), Some(true));
        }
    }
}
