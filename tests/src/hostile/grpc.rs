//! gRPC messages that announce more than they contain, and the methods to send them to: row 8.

use super::frames::{DATA, END_HEADERS, END_STREAM, HEADERS, field, frame, request};

/// The bytes of one call.
#[derive(Clone, Copy, Debug)]
pub struct Message {
    /// A description of the defect.
    pub what: &'static str,
    /// The call's `grpc-encoding`.
    pub encoding: Option<&'static str>,
    /// The compression flag, the length, and as much of the message as is sent.
    pub bytes: &'static [u8],
}

impl Message {
    /// Encodes a call as frames on stream 1, for proxies between a client and a service.
    #[must_use]
    pub fn in_http2(&self, path: &str, authority: &str) -> Vec<u8> {
        let fields = self.fields().flat_map(|(name, value)| field(name, value.as_bytes()));
        let head = request("POST", path, authority).into_iter().chain(fields).collect::<Vec<u8>>();
        [frame(HEADERS, END_HEADERS, 1, &head), frame(DATA, END_STREAM, 1, self.bytes)].concat()
    }

    /// Encodes a call as an HTTP/1.1 request, for listeners without HTTP/2.
    #[must_use]
    pub fn in_http1(&self, path: &str, authority: &str) -> Vec<u8> {
        let fields: String = self.fields().map(|(name, value)| format!("{name}: {value}\r\n")).collect();
        let length = self.bytes.len();
        let framing = format!("Host: {authority}\r\nContent-Length: {length}\r\nConnection: close\r\n");
        let head = format!("POST {path} HTTP/1.1\r\n{framing}{fields}\r\n");
        [head.as_bytes(), self.bytes].concat()
    }

    fn fields(&self) -> impl Iterator<Item = (&'static str, &'static str)> {
        let encoding = self.encoding.map(|encoding| ("grpc-encoding", encoding));
        [("content-type", CONTENT_TYPE), ("te", "trailers")].into_iter().chain(encoding)
    }
}

/// The content type of every call.
pub const CONTENT_TYPE: &str = "application/grpc";

/// All messages. None may be accepted, and none may cost the memory that it announces.
pub const MESSAGES: [Message; 5] = [
    Message { what: "4 GiB", encoding: None, bytes: b"\0\xff\xff\xff\xff" },
    Message { what: "1 GiB", encoding: None, bytes: b"\0\x40\0\0\0abc" },
    Message { what: "packed without saying how", encoding: None, bytes: b"\x01\0\0\0\x04\x1f\x8b\x08\0" },
    Message { what: "a bomb", encoding: Some("gzip"), bytes: BOMB },
    Message { what: "an unknown flag", encoding: None, bytes: b"\x07\0\0\0\0" },
];

/// The start of a gzip stream of arbitrarily many zeros (RFC 1952). A receiver that inspects it has begun to
/// decompress.
const BOMB: &[u8] = b"\x01\0\0\0\x14\x1f\x8b\x08\0\0\0\0\0\x02\x03\xec\xc1\x01\x0d\0\0\0\xc2\xa0\xf7";

/// The methods that gateways serve to other gateways.
pub const GATEWAYS: [&str; 8] = [
    "/isthmus.peer.v1.Raft/Append",
    "/isthmus.peer.v1.Raft/Vote",
    "/isthmus.peer.v1.Raft/Snapshot",
    "/isthmus.peer.v1.Election/Canvass",
    "/isthmus.peer.v1.Election/Stand",
    "/isthmus.peer.v1.Registry/Propose",
    "/isthmus.peer.v1.Join/Redeem",
    "/isthmus.peer.v1.Health/Watch",
];
/// The method that gateways serve to joining gateways.
pub const NEWCOMERS: [&str; 1] = ["/isthmus.peer.v1.Join/Redeem"];
/// The method that gateways serve to sidecars.
pub const SIDECARS: [&str; 1] = ["/isthmus.control.v1.Control/Attach"];
/// The methods that sidecars serve to applications.
pub const APPLICATIONS: [&str; 2] = ["/SpiffeWorkloadAPI/FetchX509SVID", "/SpiffeWorkloadAPI/FetchX509Bundles"];
