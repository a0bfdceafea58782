//! A byte stream that can migrate to another connection without losing bytes and without a retransmission buffer.
//!
//! On the new connection, each end first sends the number of bytes that it wrote to the old connection, and then writes
//! only to the new one. It reads the old connection until it reaches the peer's byte count. A half-close would mark the
//! same point, but many HTTP proxies and load balancers then close the other direction too.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, BytesMut};
use isthmus_runtime::delegate_write;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::mpsc;
use tokio_util::io::poll_read_buf;

use super::flow_control::growth::WINDOW_MAX;

/// The maximum number of bytes buffered from the old connection while writes are blocked. Without this read-ahead, two
/// ends that write before they read would deadlock. Only bytes that were already in flight can arrive.
const READ_AHEAD_MAX: usize = WINDOW_MAX as usize;
/// The buffer space reserved for each read-ahead call, in bytes.
const READ_AHEAD_CHUNK_LEN: usize = 16 * 1024;

/// Hands a [`Movable`] its next connection. The peer's [`Movable`] must get the other end of that connection.
pub(crate) struct MoveSender<S>(mpsc::Sender<Box<S>>);

impl<S> MoveSender<S> {
    /// Moves the stream to the connection `next`. Returns whether the stream still exists.
    pub(crate) async fn move_to(&self, next: S) -> bool {
        self.0.send(Box::new(next)).await.is_ok()
    }
}

/// A byte stream that can migrate to another connection.
pub(crate) struct Movable<S> {
    current: S,
    /// The bytes of the stream that were read from and written to the current connection.
    read: u64,
    written: u64,
    is_shut_down: bool,
    next: Option<mpsc::Receiver<Box<S>>>,
    migration: Option<Box<StreamMigration<S>>>,
}

/// The state of a migration from the old connection to the current one.
struct StreamMigration<S> {
    old: S,
    /// The number of bytes read from `old`, including the bytes buffered in `ahead`.
    read: u64,
    ahead: BytesMut,
    /// The unsent part of the header that says how many bytes this end wrote to `old`.
    own_count: BytesMut,
    /// The received part of the header that says how many bytes the peer wrote to `old`.
    peer_count: Vec<u8>,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Movable<S> {
    pub(crate) fn new(current: S) -> Self {
        Self { current, read: 0, written: 0, is_shut_down: false, next: None, migration: None }
    }

    pub(crate) fn get_ref(&self) -> &S {
        &self.current
    }

    pub(crate) fn get_mut(&mut self) -> &mut S {
        &mut self.current
    }

    /// Returns the current connection. The stream must not have moved.
    pub(crate) fn into_inner(self) -> S {
        self.current
    }

    /// Enables migration, and returns the handle that supplies the next connection.
    pub(crate) fn enable_migration(&mut self) -> MoveSender<S> {
        let (switch, next) = mpsc::channel(1);
        self.next = Some(next);
        MoveSender(switch)
    }

    /// Switches to the next connection, if one was supplied. Ready when stream data can be written to the current
    /// connection.
    fn poll_switch(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.migration.is_none()
            && let Some(Poll::Ready(Some(next))) = self.next.as_mut().map(|next| next.poll_recv(cx))
        {
            let old = std::mem::replace(&mut self.current, *next);
            let read = std::mem::take(&mut self.read);
            let own_count = BytesMut::from(&std::mem::take(&mut self.written).to_be_bytes()[..]);
            self.migration = Some(Box::new(StreamMigration {
                old,
                read,
                ahead: BytesMut::new(),
                own_count,
                peer_count: Vec::new(),
            }));
        }
        let Some(StreamMigration { own_count, .. }) = self.migration.as_deref_mut() else { return Poll::Ready(Ok(())) };
        while !own_count.is_empty() {
            match ready!(Pin::new(&mut self.current).poll_write(cx, own_count))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                count => own_count.advance(count),
            }
        }
        if self.is_shut_down { Pin::new(&mut self.current).poll_shutdown(cx) } else { Poll::Ready(Ok(())) }
    }

    fn poll_write_with(
        &mut self,
        cx: &mut Context<'_>,
        write: impl FnOnce(Pin<&mut S>, &mut Context<'_>) -> Poll<io::Result<usize>>,
    ) -> Poll<io::Result<usize>> {
        let written = match self.poll_switch(cx)? {
            Poll::Ready(()) => write(Pin::new(&mut self.current), cx)?,
            Poll::Pending => Poll::Pending,
        };
        match (written, &mut self.migration) {
            (Poll::Ready(count), _) => self.written += count as u64,
            (Poll::Pending, Some(leaving)) => leaving.read_ahead(cx),
            (Poll::Pending, None) => {}
        }
        written.map(Ok)
    }
}

impl<S: AsyncRead + Unpin> StreamMigration<S> {
    fn read_ahead(&mut self, cx: &mut Context<'_>) {
        while self.ahead.len() < READ_AHEAD_MAX {
            self.ahead.reserve(READ_AHEAD_CHUNK_LEN);
            // EOF and errors can be ignored here, because the next read returns them again.
            let Poll::Ready(Ok(count @ 1..)) = poll_read_buf(Pin::new(&mut self.old), cx, &mut self.ahead) else {
                return;
            };
            self.read += count as u64;
            // Wake the task: the socket will not signal readiness for bytes that are already buffered.
            cx.waker().wake_by_ref();
        }
    }

    fn poll_peer_count(&mut self, cx: &mut Context<'_>, new: &mut S) -> Poll<io::Result<u64>> {
        loop {
            if let Some(count) = self.peer_count.first_chunk() {
                return Poll::Ready(Ok(u64::from_be_bytes(*count)));
            }
            let mut space = [0; size_of::<u64>()];
            let mut part = ReadBuf::new(&mut space[self.peer_count.len()..]);
            ready!(Pin::new(&mut *new).poll_read(cx, &mut part))?;
            if part.filled().is_empty() {
                return Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into()));
            }
            self.peer_count.extend_from_slice(part.filled());
        }
    }

    /// Reads remaining bytes of the old connection into `buf`. Returns whether any were left.
    fn poll_read_old(&mut self, cx: &mut Context<'_>, new: &mut S, buf: &mut ReadBuf<'_>) -> Poll<io::Result<bool>> {
        if !self.ahead.is_empty() {
            buf.put_slice(&self.ahead.split_to(self.ahead.len().min(buf.remaining())));
            return Poll::Ready(Ok(true));
        }
        let before = buf.filled().len();
        let old = Pin::new(&mut self.old).poll_read(cx, buf);
        if let count @ 1.. = buf.filled().len() - before {
            self.read += count as u64;
            return Poll::Ready(Ok(true));
        }
        // The peer closes the old connection once it has read everything, so EOF may arrive before the peer's byte
        // count.
        match ready!(self.poll_peer_count(cx, new)) {
            Ok(count) if count == self.read => Poll::Ready(Ok(false)),
            _ if old.is_pending() => Poll::Pending,
            _ => Poll::Ready(Err(io::Error::new(
                io::ErrorKind::UnexpectedEof,
                "bytes were lost while the session moved to a new connection",
            ))),
        }
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for Movable<S> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        loop {
            let switched = this.poll_switch(cx);
            let Some(leaving) = &mut this.migration else { break };
            if buf.remaining() == 0 || ready!(leaving.poll_read_old(cx, &mut this.current, buf))? {
                return Poll::Ready(Ok(()));
            }
            ready!(switched)?;
            this.migration = None;
        }
        let before = buf.filled().len();
        ready!(Pin::new(&mut this.current).poll_read(cx, buf))?;
        this.read += (buf.filled().len() - before) as u64;
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for Movable<S> {
    delegate_write!(current: is_write_vectored, poll_flush);

    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_with(cx, |current, cx| current.poll_write(cx, buf))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_with(cx, |current, cx| current.poll_write_vectored(cx, bufs))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_switch(cx))?;
        self.is_shut_down = true;
        Pin::new(&mut self.current).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use proptest::prelude::*;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex, split};
    use tokio::time::{sleep, timeout};

    use super::*;

    /// One end's traffic: the size of each write with the milliseconds before it, and the size of its reads.
    type Traffic = (Vec<(usize, u64)>, usize);

    fn traffic() -> impl Strategy<Value = Traffic> {
        (prop::collection::vec((1..3_000_usize, 0..20_u64), 0..30), 1..2_000_usize)
    }

    fn bytes_of((writes, _): &Traffic) -> Vec<u8> {
        (0..writes.iter().map(|(size, _)| size).sum()).map(|index: usize| (index % 251) as u8).collect()
    }

    /// Sends the traffic, and returns all that the peer sends.
    async fn send_and_receive(stream: &mut Movable<DuplexStream>, traffic: &Traffic) -> io::Result<Vec<u8>> {
        let (mut reader, mut writer) = split(stream);
        let sending = async {
            let mut rest = &bytes_of(traffic)[..];
            for (size, pause) in &traffic.0 {
                sleep(Duration::from_millis(*pause)).await;
                writer.write_all(rest.split_off(..*size).expect("summed")).await?;
            }
            // Keep the stream open until all migrations are done.
            sleep(Duration::from_secs(10)).await;
            writer.shutdown().await
        };
        let receiving = async {
            let mut heard = Vec::new();
            let mut piece = vec![0; traffic.1];
            while let count @ 1.. = reader.read(&mut piece).await? {
                heard.extend_from_slice(&piece[..count]);
            }
            Ok(heard)
        };
        Ok(tokio::try_join!(sending, receiving)?.1)
    }

    proptest! {
        #[test]
        fn migration_at_any_point_preserves_bytes_in_both_directions(
            (there, back) in (traffic(), traffic()),
            moves in prop::collection::vec((0..100_u64, 0..30_u64, 1..5_000_usize), 1..6),
        ) {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
            let heard = runtime.expect("a runtime").block_on(async {
                let [mut near, mut far] = <[_; 2]>::from(duplex(700)).map(Movable::new);
                let near_switch = near.enable_migration();
                let far_switch = far.enable_migration();
                let moving = async {
                    for (pause, lag, room) in moves {
                        let (near, far) = duplex(room);
                        sleep(Duration::from_millis(pause)).await;
                        assert!(near_switch.move_to(near).await);
                        sleep(Duration::from_millis(lag)).await;
                        assert!(far_switch.move_to(far).await);
                    }
                    Ok(())
                };
                let all = async { tokio::try_join!(send_and_receive(&mut near, &there), send_and_receive(&mut far, &back), moving) };
                timeout(Duration::from_secs(60), all).await.expect("no end waits for the other").expect("unbroken")
            });
            prop_assert!(heard.0 == bytes_of(&back) && heard.1 == bytes_of(&there));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn blocked_writer_drains_old_connection_and_missing_byte_is_an_error() {
        let (old, mut old_peer) = duplex(64);
        let (new, mut new_peer) = duplex(64);
        let mut stream = Movable::new(old);
        assert!(stream.enable_migration().move_to(new).await);
        tokio::select! {
            _ = stream.write_all(&[0; 1_000]) => panic!("nothing reads the new connection"),
            written = old_peer.write_all(&[1; 1_000]) => written.expect("taken"),
        }
        new_peer.write_u64(1_001).await.expect("written");
        drop(old_peer);
        let mut heard = Vec::new();
        let error = stream.read_to_end(&mut heard).await.expect_err("a byte is missing");
        assert_eq!((heard.len(), error.kind()), (1_000, io::ErrorKind::UnexpectedEof));
    }
}
