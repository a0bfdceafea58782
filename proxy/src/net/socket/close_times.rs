//! Asks the kernel when a peer sent its last bytes and its close. Reading both tells nothing about that if the proxy
//! was stopped, or had not begun to read.
//!
//! The times are in `TCP_INFO`, for which no library has a safe function. sock_diag(7) returns it without privileges.

use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use socket2::{Domain, Protocol, Socket, Type};

use crate::net::tcp::TcpStream;

/// The numbers of netlink(7) and sock_diag(7).
const AF_NETLINK: i32 = 16;
const NETLINK_SOCK_DIAG: i32 = 4;
const SOCK_DIAG_BY_FAMILY: u16 = 20;
const NLM_F_REQUEST: u16 = 1;
const AF_INET: u8 = 2;
const AF_INET6: u8 = 10;
const IPPROTO_TCP: u8 = 6;
const INET_DIAG_INFO: u16 = 2;
const TCP_CLOSE_WAIT: u8 = 8;
/// The bytes of the request: `nlmsghdr` and `inet_diag_req_v2`.
const REQUEST_LEN: u32 = 72;
/// The offsets in the reply of its type, of `idiag_state`, and of the attributes after `inet_diag_msg`.
const TYPE_AT: usize = 4;
const STATE_AT: usize = 17;
const ATTRIBUTES_AT: usize = 88;
/// The offsets of `tcpi_last_data_recv` and `tcpi_last_ack_recv` in their attribute.
const LAST_DATA_AT: usize = 56;
const LAST_ACK_AT: usize = 60;
/// The room for the reply, which has about 400 bytes.
const REPLY_LEN_MAX: usize = 1024;

/// The ages of a peer's last packets, to within a tick of the kernel: 10 ms at most.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CloseTimes {
    pub(crate) since_data: Duration,
    pub(crate) since_close: Duration,
}

impl CloseTimes {
    /// `None` if the peer has not closed its direction, or the kernel does not tell.
    pub(crate) fn of(stream: &TcpStream) -> Option<Self> {
        let stream = stream.kernel_socket()?;
        let request = request(stream.local_addr().ok()?, stream.peer_addr().ok()?);
        let protocol = Protocol::from(NETLINK_SOCK_DIAG);
        let mut kernel = Socket::new(Domain::from(AF_NETLINK), Type::DGRAM, Some(protocol)).ok()?;
        // The kernel queues its reply before the write returns.
        kernel.set_nonblocking(true).ok()?;
        kernel.write_all(&request).ok()?;
        let mut reply = [0; REPLY_LEN_MAX];
        let len = kernel.read(&mut reply).ok()?;
        Self::parse(&reply[..len])
    }

    fn parse(reply: &[u8]) -> Option<Self> {
        if u16::from_ne_bytes(bytes_at(reply, TYPE_AT)?) != SOCK_DIAG_BY_FAMILY
            || *reply.get(STATE_AT)? != TCP_CLOSE_WAIT
        {
            return None;
        }
        // An attribute begins with its length and its type, and is padded to four bytes.
        let mut attribute = reply.get(ATTRIBUTES_AT..)?;
        while u16::from_ne_bytes(bytes_at(attribute, 2)?) != INET_DIAG_INFO {
            let len = usize::from(u16::from_ne_bytes(bytes_at(attribute, 0)?));
            attribute = attribute.get(len.max(1).next_multiple_of(4)..)?;
        }
        let age = |at| Some(Duration::from_millis(u32::from_ne_bytes(bytes_at(attribute, at)?).into()));
        Some(Self { since_data: age(LAST_DATA_AT)?, since_close: age(LAST_ACK_AT)? })
    }
}

fn bytes_at<const N: usize>(bytes: &[u8], at: usize) -> Option<[u8; N]> {
    bytes.get(at..)?.first_chunk().copied()
}

/// Returns the request for one connection.
fn request(local: SocketAddr, peer: SocketAddr) -> Vec<u8> {
    let family = if local.is_ipv4() { AF_INET } else { AF_INET6 };
    let mut request = Vec::new();
    request.extend(REQUEST_LEN.to_ne_bytes());
    request.extend(SOCK_DIAG_BY_FAMILY.to_ne_bytes());
    request.extend(NLM_F_REQUEST.to_ne_bytes());
    // No sequence number and port.
    request.extend([0; 8]);

    request.extend([family, IPPROTO_TCP, 1 << (INET_DIAG_INFO - 1), 0]);
    // Any state.
    request.extend([0xff; 4]);
    request.extend(local.port().to_be_bytes());
    request.extend(peer.port().to_be_bytes());
    for address in [local.ip(), peer.ip()] {
        match address {
            IpAddr::V4(address) => request.extend(address.octets().into_iter().chain([0; 12])),
            IpAddr::V6(address) => request.extend(address.octets()),
        }
    }
    // Any interface, and no cookie.
    request.extend([0; 4]);
    request.extend([0xff; 8]);
    request
}
