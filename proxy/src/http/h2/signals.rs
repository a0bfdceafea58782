//! The messages that move a session between clusters to another connection when a gateway on its path stops.
//!
//! 1. The called sidecar sends an [`Offer`], because its gateway has told it, or the caller [asks](MoveSignal::Ask).
//! 2. The caller opens a connection to the same sidecar through another gateway, with mutual TLS and [`MOVE_ALPN`]. It sends the
//!    offer's secret, and the sidecar answers with one byte.
//! 3. Both drop that TLS, and the session's own goes on over the new connection ([`crate::net::movable`]).
//!
//! Signals are frames of an extension type, which other HTTP/2 peers ignore (RFC 9113 §5.5). HTTP requests cannot be
//! used: a session accepts no requests after a GOAWAY, but its streams may last for days beyond that.
//!
//! The secret is random, and is sent in the session: an offer has to be sent anyway, and one session can move many
//! times.

use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use isthmus_model::service::selection::SidecarId;
use tokio::sync::mpsc;

use super::frames::{FilteredStream, Frame, FrameFilter, FrameHeader, PREFACE_LEN};
use crate::net::socket::BoxedStream;

/// The ALPN protocol of a connection to which an existing session moves.
pub(crate) const MOVE_ALPN: &[u8] = b"isthmus-move";
/// How long an offer is valid, and how long each step of a move may take.
pub(crate) const MOVE_TIMEOUT: Duration = Duration::from_secs(10);
/// The HTTP/2 frame type of signals.
const SIGNAL_FRAME_TYPE: u8 = 0xf1;
/// The largest payload that is read.
const PAYLOAD_MAX: usize = 64;

/// The secret that identifies the session to move to a new connection.
pub(crate) type Secret = [u8; 32];

/// The permission to move a session once.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct MoveOffer {
    pub(crate) secret: Secret,
    /// The ID by which gateways route to the called sidecar. The caller may not know it, if a gateway selected the
    /// sidecar.
    pub(crate) sidecar: SidecarId,
}

/// A message about moving a session to another connection.
pub(crate) enum MoveSignal {
    /// The caller asks for an offer.
    Ask,
    Offer(MoveOffer),
}

/// Sends and receives signals at one end of a session. Each direction buffers one signal; further signals are dropped,
/// and their sender repeats them.
pub(crate) struct Signals {
    outgoing: mpsc::Sender<Bytes>,
    incoming: mpsc::Receiver<Bytes>,
}

/// The connection's end of the channels of [`Signals`].
struct SignalFrames(Signals);

impl Signals {
    /// Wraps the stream of a session, on the called side if `is_server`.
    pub(crate) fn wrap_stream(stream: BoxedStream, is_server: bool) -> (BoxedStream, Self) {
        let (outgoing, to_send) = mpsc::channel(1);
        let (received, incoming) = mpsc::channel(1);
        let frames = SignalFrames(Self { outgoing: received, incoming: to_send });
        (
            Box::new(FilteredStream::new(stream, if is_server { PREFACE_LEN } else { 0 }, frames)),
            Self { outgoing, incoming },
        )
    }

    pub(crate) fn send(&self, signal: &MoveSignal) {
        let _ = self.outgoing.try_send(match signal {
            MoveSignal::Ask => Bytes::new(),
            MoveSignal::Offer(MoveOffer { secret, sidecar }) => [&secret[..], &sidecar.0.to_be_bytes()].concat().into(),
        });
    }

    /// Waits for the peer's next session migration signal. Stays pending forever once the connection has ended.
    pub(crate) async fn next_signal(&mut self) -> MoveSignal {
        while let Some(payload) = self.incoming.recv().await {
            match payload.split_first_chunk().and_then(|(secret, id)| Some((*secret, *id.first_chunk()?))) {
                Some((secret, id)) => {
                    return MoveSignal::Offer(MoveOffer { secret, sidecar: SidecarId(u64::from_be_bytes(id)) });
                }
                None if payload.is_empty() => return MoveSignal::Ask,
                None => {}
            }
        }
        std::future::pending().await
    }

    /// Discards the buffered incoming signal, if any.
    pub(crate) fn clear(&mut self) {
        let _ = self.incoming.try_recv();
    }
}

impl FrameFilter for SignalFrames {
    fn intercepts(&self, FrameHeader { kind, len, .. }: FrameHeader) -> bool {
        kind == SIGNAL_FRAME_TYPE && len <= PAYLOAD_MAX
    }

    fn rewrite_frame(&mut self, frame: Frame) -> Option<Frame> {
        let _ = self.0.outgoing.try_send(frame.payload.clone());
        Some(frame)
    }

    fn next_to_send(&mut self, cx: &mut Context<'_>) -> Option<Frame> {
        let Poll::Ready(payload) = self.0.incoming.poll_recv(cx) else { return None };
        Some(Frame { kind: SIGNAL_FRAME_TYPE, flags: 0, stream: [0; 4], payload: payload? })
    }
}
