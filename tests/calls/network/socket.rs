//! One end of an in-memory connection, as a process reads and writes it.

use std::io::{self, ErrorKind, IoSlice};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use isthmus_proxy::net::tcp::SimulatedStream;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep};

use super::{Network, Segment, State};

pub(super) struct Socket {
    pub(super) network: Network,
    pub(super) id: u64,
    pub(super) addresses: (SocketAddr, SocketAddr),
    pub(super) timer: Mutex<Pin<Box<Sleep>>>,
    pub(super) _token: Option<Arc<()>>,
}

impl std::fmt::Debug for Socket {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.addresses.fmt(f)
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        self.network.lock().close(self.id);
    }
}

impl SimulatedStream for Socket {
    fn addresses(&self) -> (SocketAddr, SocketAddr) {
        self.addresses
    }

    fn poll_has_data(&self, cx: &mut Context<'_>) -> Poll<io::Result<bool>> {
        let State { ends, processes, .. } = &mut *self.network.lock();
        let end = ends.get_mut(&self.id).ok_or(ErrorKind::NotConnected)?;
        end.reader = Some(cx.waker().clone());
        let Some((at, segment, _)) = end.incoming.front() else { return Poll::Pending };
        let at = processes[end.process].frozen_until.max(*at);
        if at > Instant::now() {
            let mut timer = self.timer.lock();
            timer.as_mut().reset(at);
            ready!(timer.as_mut().poll(cx));
        }
        Poll::Ready(match segment {
            Segment::Data(_) => Ok(true),
            Segment::End => Ok(false),
            Segment::Reset => Err(ErrorKind::ConnectionReset.into()),
        })
    }

    fn set_reset_on_close(&self, resets: bool) {
        self.network.lock().ends.entry(self.id).and_modify(|end| end.resets_on_close = resets);
    }
}

impl AsyncRead for Socket {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_has_data(cx))?;
        let mut state = self.network.lock();
        let now = Instant::now();
        let incoming = &mut state.ends.get_mut(&self.id).expect("it is open").incoming;
        while let Some((at, Segment::Data(data), _)) = incoming.front_mut()
            && *at <= now
            && buf.remaining() > 0
        {
            buf.put_slice(&data.split_to(data.len().min(buf.remaining())));
            if data.is_empty() {
                incoming.pop_front();
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Socket {
    fn poll_write(self: Pin<&mut Self>, _: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let mut state = self.network.lock();
        let now = Instant::now();
        let mut arrived =
            state.ends.get(&self.id).ok_or(ErrorKind::NotConnected)?.incoming.iter().take_while(|(at, ..)| *at <= now);
        if arrived.any(|(_, segment, _)| matches!(segment, Segment::Reset)) {
            return Poll::Ready(Err(ErrorKind::ConnectionReset.into()));
        }
        if !buf.is_empty() {
            state.send(self.id, Segment::Data(Bytes::copy_from_slice(buf)));
        }
        Poll::Ready(Ok(buf.len()))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.poll_write(cx, &bufs.iter().map(|buf| &**buf).collect::<Vec<_>>().concat())
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.network.lock().send(self.id, Segment::End);
        Poll::Ready(Ok(()))
    }
}
