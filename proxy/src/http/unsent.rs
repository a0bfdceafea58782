//! Sends the rest of a request after its response has arrived: an application may respond before it has read
//! everything.
//!
//! The rest is sent by its own task. While the response lasts, there is no time limit here. Afterwards, a request that
//! its peer has stopped reading is abandoned, or it would hold its slot for ever.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http_body::{Body as _, Frame};
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::Body;
use super::body::BodyError;
use crate::memory::BlockedStream;
use crate::workers;

/// How long a peer may read nothing of a request whose response has ended. It reads whole frames, 128 KiB between data
/// planes, for which slow peers need a while.
pub const STUCK_AFTER: Duration = Duration::from_secs(10);
/// For how many of these periods the client may send nothing: in total
/// [`REPLAYED_WITHIN`](super::replay::REPLAYED_WITHIN).
const SILENT_MAX: u32 = 6;

/// The progress of sending a body.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct SendProgress {
    frames: u64,
    /// Whether its peer waits for more.
    is_awaited: bool,
}

/// A body that is sent to a peer, with its progress.
pub(super) struct Supply {
    body: Body,
    progress: SendProgress,
    /// Set while the peer accepts no data.
    blocked: Option<BlockedStream>,
}

impl Supply {
    pub(super) fn new(body: Body) -> Self {
        Self { body, progress: SendProgress::default(), blocked: None }
    }

    /// Marks the peer as blocked, and buffers small frames that arrive meanwhile. `uncharged` is the number of
    /// bytes that wait for the peer and are not charged to the memory budget yet.
    pub(super) fn wait(&mut self, cx: &mut Context<'_>, uncharged: usize) {
        self.blocked.get_or_insert_with(|| BlockedStream::begin(uncharged));
        self.body.gather(cx);
    }

    pub(super) fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        self.blocked = None;
        let frame = Pin::new(&mut self.body).poll_frame(cx);
        self.progress.is_awaited = frame.is_pending();
        self.progress.frames += u64::from(frame.is_ready());
        frame
    }

    pub(super) fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    pub(super) fn progress(&self) -> SendProgress {
        self.progress
    }
}

/// A request body that is still being sent.
pub(super) trait Rest: Send + 'static {
    /// Ready when the body is sent or has failed. Dropping it earlier abandons the body.
    fn poll_sent(&mut self, cx: &mut Context<'_>) -> Poll<()>;

    fn progress(&self) -> SendProgress;
}

/// Dropped when a response is over.
pub(super) type ResponseGuard = oneshot::Sender<()>;

/// Sends the `rest` of a request.
pub(super) fn send_on(mut rest: impl Rest) -> ResponseGuard {
    let (answering, answered) = oneshot::channel();
    workers::spawn(async move {
        tokio::select! {
            () = poll_fn(|cx| rest.poll_sent(cx)) => return,
            _ = answered => {}
        }
        let mut before = rest.progress();
        let mut silent = 0;
        while timeout(STUCK_AFTER, poll_fn(|cx| rest.poll_sent(cx))).await.is_err() {
            let progress = rest.progress();
            silent = if progress.frames == before.frames { silent + 1 } else { 0 };
            let most = if progress.is_awaited { SILENT_MAX } else { 1 };
            if silent >= most {
                return tracing::debug!("the rest of a request is given up: nothing has moved since its response");
            }
            before = progress;
        }
    });
    answering
}
