//! The outgoing data of an HTTP/2 stream.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use h2::{Reason, RecvStream, SendStream};
use http::HeaderMap;

use super::flow::StreamMeter;
use super::length::BodyLength;
use super::queue::SendQueue;
use super::successor::{StreamSlot, moved_trailers};
use super::transfers::{TransferDirection, TransferId, TransferState};
use super::window::Inflow;

/// Sends the data of a stream, and its trailers.
pub(super) struct DataWriter {
    stream: SendStream<Bytes>,
    queue: SendQueue,
    /// Measures the stream. Only set on sessions between clusters.
    meter: Option<StreamMeter>,
    /// Set if the stream can move to another session.
    session: Option<Arc<Inflow>>,
    transfer: TransferState,
    slot: Option<StreamSlot>,
    /// The response of an upload's successor, which ends when the peer has read the upload.
    receipt: Option<RecvStream>,
}

impl DataWriter {
    pub(super) fn new(
        stream: SendStream<Bytes>,
        inflow: &Arc<Inflow>,
        length: BodyLength,
        meter: Option<StreamMeter>,
    ) -> Self {
        let session = (length != BodyLength::Plain && inflow.transfers().is_some()).then(|| inflow.clone());
        let transfer = if session.is_some() { TransferState::Small(0) } else { TransferState::Fixed };
        let mut writer =
            Self { stream, queue: SendQueue::default(), meter, session, transfer, slot: None, receipt: None };
        if let BodyLength::Renamed(length) = length {
            writer.list(Some(length));
        }
        writer
    }

    /// Creates the writer of a successor, which holds `slot` until it is dropped and any `receipt` has ended.
    pub(super) fn successor(
        stream: SendStream<Bytes>,
        inflow: &Arc<Inflow>,
        meter: Option<StreamMeter>,
        slot: StreamSlot,
        receipt: Option<RecvStream>,
    ) -> Box<Self> {
        Box::new(Self { slot: Some(slot), receipt, ..Self::new(stream, inflow, BodyLength::Unknown, meter) })
    }

    fn list(&mut self, length: Option<u64>) {
        if let Some(session) = self.session.as_ref().and_then(|inflow| inflow.transfers()) {
            let id = TransferId { direction: TransferDirection::Outgoing, stream: self.stream.stream_id().as_u32() };
            self.transfer = session.list(id, length);
        }
    }

    /// Ready when the queue has room. If the stream has got a successor, this ends it and goes on there.
    pub(super) fn poll_queue(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        // A stream that was reset does not move, and reports its reset as usual.
        if let Some(successor) = self.transfer.poll_successor(cx)
            && self.send_trailers(moved_trailers()).is_ok()
        {
            *self = *successor;
        }
        // No further round begins on a connection that has failed.
        if self.is_paced() && self.transfer.poll_pacer(cx).is_pending() && self.stream.poll_reset(cx).is_pending() {
            return Poll::Pending;
        }
        self.queue.poll_room(cx, self.transfer.queue_max())
    }

    /// Whether this is a transfer beside others, or a response beside streams that may turn out to be transfers.
    fn is_paced(&self) -> bool {
        self.transfer.is_shared()
            || self.session.as_ref().is_some_and(|inflow| inflow.served_streams.load(Ordering::Relaxed) > 1)
    }

    /// Returns how many of `available` bytes should be sent at once. A large first chunk is limited too, unless it
    /// `is_last`.
    pub(super) fn chunk_len(&mut self, available: usize, is_last: bool) -> usize {
        if !is_last && self.transfer.is_listed_by(available) {
            self.list(None);
        }
        available.min(self.transfer.queue_max())
    }

    /// Reserves `wanted` bytes of flow-control capacity, and returns the capacity once there is any. `None` if the
    /// stream is closed.
    pub(super) fn poll_capacity(
        &mut self,
        cx: &mut Context<'_>,
        wanted: usize,
    ) -> Poll<Option<Result<usize, h2::Error>>> {
        self.stream.reserve_capacity(wanted);
        loop {
            if let capacity @ 1.. = self.stream.capacity() {
                return Poll::Ready(Some(Ok(capacity)));
            }
            match ready!(self.stream.poll_capacity(cx)) {
                Some(Ok(_)) => {}
                ended => return Poll::Ready(ended),
            }
        }
    }

    pub(super) fn send_data(&mut self, data: Bytes, is_last: bool) -> Result<(), h2::Error> {
        self.meter.iter_mut().for_each(|meter| meter.count_chunk(data.len()));
        if self.is_paced() {
            self.transfer.record_paced(data.len());
        }
        if is_last {
            self.finish();
        } else if self.transfer.count_chunk(data.len()) {
            self.list(None);
        }
        let data = if data.is_empty() && is_last { data } else { self.queue.count(data) };
        self.stream.send_data(data, is_last)
    }

    pub(super) fn send_trailers(&mut self, trailers: HeaderMap) -> Result<(), h2::Error> {
        self.finish();
        self.stream.send_trailers(trailers)
    }

    /// Notes the end of the data. A successor keeps its session open until the peer has read it: a closed socket would
    /// answer the peer's next frame with a TCP reset, which discards the data that is still on its way.
    fn finish(&mut self) {
        self.transfer = TransferState::Fixed;
        let Some(mut receipt) = self.receipt.take() else { return };
        let slot = self.slot.clone();
        tokio::spawn(async move {
            receipt.data().await;
            drop(slot);
        });
    }

    pub(super) fn into_stream(self) -> SendStream<Bytes> {
        self.stream
    }

    pub(super) fn send_reset(&mut self, reason: Reason) {
        self.stream.send_reset(reason);
    }

    pub(super) fn poll_reset(&mut self, cx: &mut Context<'_>) -> Poll<Result<Reason, h2::Error>> {
        self.stream.poll_reset(cx)
    }
}
