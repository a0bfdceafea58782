//! Counts the data that a stream has given to `h2`, until it is written.
//!
//! `h2` queues up to a fixed size for each stream, and does not tell how much it holds. So each chunk reports when it
//! is dropped.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};

use bytes::Bytes;
use futures_util::task::AtomicWaker;

use crate::memory::{self, ALLOWANCE_MIN, Charge};

/// The bytes that a queued frame takes in `h2`, besides its data.
const FRAME_COST: usize = 256;

/// The send queue of one stream.
#[derive(Default)]
pub(super) struct SendQueue {
    /// The cost of the first chunks. They are not counted, so that a small message needs no allocation.
    uncounted: usize,
    counted: Option<Arc<QueuedBytes>>,
}

#[derive(Default)]
struct QueuedBytes {
    bytes: AtomicUsize,
    writer: AtomicWaker,
}

/// One chunk's part of a queue.
struct QueuedChunk {
    queue: Arc<QueuedBytes>,
    charge: Charge,
}

impl Drop for QueuedChunk {
    fn drop(&mut self) {
        self.queue.bytes.fetch_sub(self.charge.bytes(), Ordering::AcqRel);
        self.queue.writer.wake();
    }
}

impl SendQueue {
    /// Ready when the queue is shorter than `bytes_max` and the stream's allowance. `h2` empties the queue of a stream
    /// that fails.
    pub(super) fn poll_room(&self, cx: &Context<'_>, bytes_max: usize) -> Poll<()> {
        let Some(queue) = &self.counted else { return Poll::Ready(()) };
        let allowance = memory::usage().allowance().min(bytes_max);
        let has_room = || queue.bytes.load(Ordering::Acquire) < allowance;
        if has_room() {
            return Poll::Ready(());
        }
        queue.writer.register(cx.waker());
        if has_room() { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Returns `data` as it has to be given to `h2`.
    pub(super) fn count(&mut self, data: Bytes) -> Bytes {
        let cost = FRAME_COST + data.len();
        if self.uncounted + cost <= ALLOWANCE_MIN {
            self.uncounted += cost;
            return data;
        }
        let queue = self.counted.get_or_insert_default().clone();
        queue.bytes.fetch_add(cost, Ordering::AcqRel);
        memory::charged(data, QueuedChunk { queue, charge: Charge::new(cost) })
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use futures_util::FutureExt;

    use super::*;
    use crate::memory::ALLOWANCE_MAX;

    #[tokio::test]
    async fn writer_waits_until_the_queued_data_is_dropped() {
        let mut queue = SendQueue::default();
        let chunk = queue.count(vec![0; ALLOWANCE_MAX].into());
        let mut room = Box::pin(async move { poll_fn(|cx| queue.poll_room(cx, usize::MAX)).await });
        assert!(room.as_mut().now_or_never().is_none());
        let writer = tokio::spawn(room);
        tokio::task::yield_now().await;
        drop(chunk);
        writer.await.expect("it is woken");
    }

    #[test]
    fn small_message_is_not_counted() {
        let mut queue = SendQueue::default();
        assert_eq!(queue.count(Bytes::from_static(&[0; 1_000])).len(), 1_000);
        assert!(queue.counted.is_none());
    }
}
