//! Receives and sends datagrams in batches: the system calls for a query cost more than answering it.

use std::cell::RefCell;
use std::io::{self, ErrorKind, IoSlice, IoSliceMut};
use std::net::SocketAddr;
use std::os::fd::{AsRawFd, RawFd};

use nix::sys::socket::{MsgFlags, MultiHeaders, SockaddrStorage, recvmmsg};
use rustix::net::{MMsgHdr, SendAncillaryBuffer, SendFlags, SocketAddrAny, sendmmsg};
use tokio::io::Interest;
use tokio::net::UdpSocket;
use tokio::task::coop::consume_budget;
use tracing::debug;

use crate::tcp::REQUEST_LEN_MAX;

/// Datagrams per batch. Larger batches bring no measurable gain.
const AT_ONCE_MAX: usize = 16;

type MmsgHeaders = MultiHeaders<SockaddrStorage>;

thread_local! {
    /// The headers into which the kernel writes sender addresses, one set for IPv4 and one for IPv6: the kernel leaves
    /// the length of the last address there, and would truncate a longer address to it.
    static SENDERS: [RefCell<MmsgHeaders>; 2] = [preallocate_headers(), preallocate_headers()];
}

fn preallocate_headers() -> RefCell<MmsgHeaders> {
    RefCell::new(MultiHeaders::preallocate(AT_ONCE_MAX, None))
}

/// A batch of received datagrams.
pub(crate) struct ReceiveBatch {
    is_ipv6: bool,
    buffers: Box<[[u8; REQUEST_LEN_MAX]]>,
    /// The length and sender of each datagram.
    arrived: Vec<(usize, SocketAddr)>,
}

impl ReceiveBatch {
    /// Creates buffers for use with this socket only.
    pub(crate) fn of(socket: &UdpSocket) -> Self {
        Self {
            is_ipv6: socket.local_addr().is_ok_and(|address| address.is_ipv6()),
            buffers: vec![[0; REQUEST_LEN_MAX]; AT_ONCE_MAX].into(),
            arrived: Vec::with_capacity(AT_ONCE_MAX),
        }
    }

    /// Waits for datagrams, which replace the previous batch. Datagrams longer than any query are truncated.
    pub(crate) async fn receive(&mut self, socket: &UdpSocket) -> io::Result<()> {
        // Yield to other tasks as often as if each datagram had been received alone.
        for _ in self.arrived.drain(..) {
            consume_budget().await;
        }
        while self.arrived.is_empty() {
            socket.readable().await?;
            match socket.try_io(Interest::READABLE, || self.try_receive(socket.as_raw_fd())) {
                Err(error) if error.kind() != ErrorKind::WouldBlock => return Err(error),
                _ => {}
            }
        }
        Ok(())
    }

    /// Receives one batch. Returns `WouldBlock` once the socket is drained, even if some datagrams arrived: tokio then
    /// waits for the next without another system call.
    fn try_receive(&mut self, socket: RawFd) -> io::Result<()> {
        let address = |sender: SockaddrStorage| {
            let v4 = sender.as_sockaddr_in().map(|sender| SocketAddr::from(*sender));
            v4.or_else(|| sender.as_sockaddr_in6().map(|sender| SocketAddr::from(*sender)))
        };
        SENDERS.with(|senders| {
            let mut headers = senders[usize::from(self.is_ipv6)].borrow_mut();
            let mut buffers = self.buffers.iter_mut();
            let mut slices: [_; AT_ONCE_MAX] =
                std::array::from_fn(|_| [IoSliceMut::new(buffers.next().map_or(&mut [], |buffer| &mut buffer[..]))]);
            let received = recvmmsg(socket, &mut headers, &mut slices, MsgFlags::MSG_DONTWAIT, None)?;
            self.arrived.extend(received.filter_map(|one| Some((one.bytes, address(one.address?)?))));
            io::Result::Ok(())
        })?;
        if self.arrived.len() < AT_ONCE_MAX { Err(ErrorKind::WouldBlock.into()) } else { Ok(()) }
    }

    /// Iterates over the datagrams and their senders.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&[u8], SocketAddr)> {
        self.buffers.iter().zip(&self.arrived).map(|(buffer, (length, sender))| (&buffer[..*length], *sender))
    }
}

/// A batch of replies: at most one for each received datagram.
#[derive(Default)]
pub(crate) struct SendBatch {
    replies: Vec<Vec<u8>>,
    clients: Vec<SocketAddrAny>,
}

impl SendBatch {
    /// Queues a reply to `client`.
    pub(crate) fn add(&mut self, reply: Vec<u8>, client: SocketAddr) {
        self.replies.push(reply);
        self.clients.push(client.into());
    }

    /// Sends all replies. An unreachable client does not affect the others.
    pub(crate) async fn send(&mut self, socket: &UdpSocket) {
        let mut first = 0;
        while first < self.clients.len() {
            let sent = socket.async_io(Interest::WRITABLE, || self.try_send(socket, first)).await;
            // An error refers to the first unsent reply.
            first += sent.unwrap_or_else(|error| {
                debug!(%error, "cannot send a DNS response");
                1
            });
        }
        self.replies.clear();
        self.clients.clear();
    }

    /// Sends the replies from `first` on, and returns how many the kernel took.
    fn try_send(&self, socket: &UdpSocket, first: usize) -> io::Result<usize> {
        let mut slices = [[IoSlice::new(&[])]; AT_ONCE_MAX];
        for (slice, reply) in slices.iter_mut().zip(&self.replies[first..]) {
            *slice = [IoSlice::new(reply)];
        }
        let mut nothing: [SendAncillaryBuffer<'_, '_, '_>; AT_ONCE_MAX] = Default::default();
        let messages = self.clients[first..].iter().zip(&slices).zip(&mut nothing);
        let mut messages: Vec<MMsgHdr<'_>> =
            messages.map(|((client, text), control)| MMsgHdr::new_with_addr(client, text, control)).collect();
        Ok(sendmmsg(socket, &mut messages, SendFlags::DONTWAIT)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn receive_and_answer(local: &str) {
        let server = UdpSocket::bind(local).await.expect("a port");
        let client = UdpSocket::bind(local).await.expect("a port");
        client.connect(server.local_addr().expect("bound")).await.expect("an address");
        let mut incoming = ReceiveBatch::of(&server);
        let mut outgoing = SendBatch::default();
        // Batches that are partial, exactly full and overfull. Each starts with an empty datagram.
        for count in [1, AT_ONCE_MAX, AT_ONCE_MAX + 1, 3] {
            for number in 0..count {
                client.send(&vec![7; number]).await.expect("sent");
            }
            let mut lengths = Vec::new();
            while lengths.len() < count {
                incoming.receive(&server).await.expect("received");
                for (message, sender) in incoming.iter() {
                    assert_eq!(sender, client.local_addr().expect("bound"));
                    assert!(message.iter().all(|byte| *byte == 7));
                    lengths.push(message.len());
                    outgoing.add(message.to_vec(), sender);
                }
                outgoing.send(&server).await;
            }
            assert!(lengths.iter().copied().eq(0..count), "{lengths:?}");
            let mut buffer = [0; REQUEST_LEN_MAX];
            for number in 0..count {
                assert_eq!(client.recv(&mut buffer).await.expect("a reply"), number);
            }
        }
    }

    #[tokio::test]
    async fn every_datagram_is_received_once_and_answered() {
        receive_and_answer("127.0.0.1:0").await;
    }

    #[tokio::test]
    #[ignore = "needs IPv6"]
    async fn every_datagram_is_received_once_and_answered_over_ipv6() {
        receive_and_answer("[::1]:0").await;
    }

    #[tokio::test]
    async fn unreachable_client_does_not_block_replies_to_other_clients() {
        let server = UdpSocket::bind("127.0.0.1:0").await.expect("a port");
        let client = UdpSocket::bind("127.0.0.1:0").await.expect("a port");
        let mut outgoing = SendBatch::default();
        let reachable = client.local_addr().expect("bound");
        // The kernel refuses port 0.
        for (text, to) in [("a", reachable), ("b", ([127, 0, 0, 1], 0).into()), ("c", reachable)] {
            outgoing.add(text.into(), to);
        }
        outgoing.send(&server).await;
        let mut buffer = [0; 9];
        for expected in ["a", "c"] {
            let length = client.recv(&mut buffer).await.expect("a reply");
            assert_eq!(&buffer[..length], expected.as_bytes());
        }
    }
}
