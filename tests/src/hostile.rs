//! A corpus of input from hostile and broken peers. Each case is written once and replayed on every listener that it
//! can reach.
//!
//! A case has its bytes and the outcome that is safe. The tests that replay it provide the listeners and their
//! upstreams. A case's row is its category:
//!
//! | row | category |
//! | --- | --- |
//! | 1 | HTTP/1 framing |
//! | 2 | bytes sent before a tunnel is open |
//! | 3 | bytes that are invalid in a head |
//! | 4 | the host |
//! | 5 | HTTP/2 floods |
//! | 6 | headers that are too large, or decompress to too much |
//! | 7 | HTTP/2 messages that HTTP/1 cannot express |
//! | 8 | gRPC messages |
//! | 9 | paths |
//! | 11 | forged claims in headers |
//! | 12 | a session's server name and its requests' authority |
//! | 13 | destinations that must not be proxied |

pub mod client_hello;
pub mod frames;
pub mod grpc;
pub mod http1;
pub mod http2;
mod recorder;

pub use recorder::{Recorder, Request};

/// The safe outcome of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Safe {
    /// The request is refused, the connection (HTTP/1) or stream (HTTP/2) ends, and nothing reaches the upstream.
    Refused,
    /// The request is for another destination. It gets 403, 404 or 421, and nothing reaches the upstream.
    Elsewhere,
    /// The body is malformed, and the request is refused when the body is read. The upstream never receives the
    /// complete request, and no further request is answered.
    Broken,
    /// The bytes are handled as one request, and nothing that follows is treated as another.
    Once,
    /// The request reaches the upstream with this target, byte for byte, or is refused. An ingress listener may forward
    /// the target's canonical form instead.
    As(&'static [u8]),
    /// The request reaches the upstream without its [`forged`](FORGED) values, or is refused.
    Cleaned,
    /// The request reaches the upstream. Its [`forged`](FORGED) origin headers (`X-Forwarded-For` and the like) are
    /// removed if the client is unauthenticated. Otherwise they are kept: a workload may have received them from an
    /// edge proxy.
    Entered,
}

/// The path of a smuggled request, which must not reach the upstream.
pub const HIDDEN: &str = "/hidden";
/// The name of a header that is smuggled in another header's value.
pub const SMUGGLED: &str = "x-smuggled";
/// The marker in the value of every forged header.
pub const FORGED: &str = "forged";

/// Request targets, each with the form in which it must reach the upstream, unless it is refused. Paths stay unchanged,
/// because no rule matches on them here, and an upstream that routes or authorizes by path must see the original. A
/// fragment is not part of the target, and is removed before any other processing (RFC 9112 §3.2).
pub const PATHS: [(&[u8], &[u8]); 22] = [
    (b"/", b"/"),
    (b"//", b"//"),
    (b"//evil.example/x", b"//evil.example/x"),
    (b"/a//b", b"/a//b"),
    (b"/a/../b", b"/a/../b"),
    (b"/a/./b", b"/a/./b"),
    (b"/..", b"/.."),
    (b"/%2e%2e/b", b"/%2e%2e/b"),
    (b"/a/%2E%2e/b", b"/a/%2E%2e/b"),
    (b"/a%2fb", b"/a%2fb"),
    (b"/a%2Fb", b"/a%2Fb"),
    (b"/a%5cb", b"/a%5cb"),
    (b"/a\\b", b"/a\\b"),
    (b"/a%252e%252e/b", b"/a%252e%252e/b"),
    (b"/a;x=1/b", b"/a;x=1/b"),
    (b"/a%00b", b"/a%00b"),
    (b"/a%", b"/a%"),
    (b"/a%zz", b"/a%zz"),
    (b"/a?b=/../c", b"/a?b=/../c"),
    (b"/a#x", b"/a"),
    (b"/a\xc3\xa9", b"/a\xc3\xa9"),
    (b"/a\xff\xfe", b"/a\xff\xfe"),
];

/// Destinations that no listener may reach: loopback in its various forms, and a name unknown to the federation. None
/// is on another machine, because the proxy would really connect if its check were broken.
pub const STRANGER_HOSTS: [&str; 7] = [
    "127.0.0.1:15000",
    "localhost:15000",
    "[::1]:15000",
    "[::ffff:127.0.0.1]:15000",
    "0.0.0.0:15000",
    "2130706433:15000",
    "nobody.shop.svc.clusterset.local:9080",
];
