//! The incoming data of an HTTP/2 stream.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};

use bytes::{Bytes, BytesMut};
use h2::{Reason, RecvStream};
use http::HeaderMap;
use tokio::sync::oneshot;

use super::flow::{LONG_STREAM_BYTES, StreamMeter};
use super::length::BodyLength;
use super::successor::{StreamSlot, is_moved};
use super::transfers::{TransferDirection, TransferId, TransferState};
use super::window::{Inflow, InflowEntry};

/// Frames up to this size cost `h2` more than their bytes while they are queued.
const MESSAGE_MAX: usize = 1024;

/// The data of a stream, and its trailers.
pub(super) struct DataReader {
    stream: RecvStream,
    /// Small frames that arrived while the stream was not being read.
    joined: BytesMut,
    /// Whether there have been small frames.
    has_messages: bool,
    /// The end of the data or its error, until it is returned to the reader.
    end: Option<Result<(), h2::Error>>,
    has_failed: bool,
    /// Set at the end of the data, if the stream has expected a successor.
    sequel: Option<Box<DataSequel>>,
    transfer: TransferState,
    /// Measures the stream. Only set on sessions between clusters.
    meter: Option<StreamMeter>,
    entry: InflowEntry,
}

/// The part of a stream that follows its data.
enum DataSequel {
    Trailers(Option<Result<HeaderMap, h2::Error>>),
    Successor(oneshot::Receiver<Box<DataReader>>),
}

impl DataReader {
    /// `declared` is the length that the message declares, and `length` the way in which it does.
    pub(super) fn new(stream: RecvStream, inflow: &Arc<Inflow>, length: BodyLength, declared: Option<u64>) -> Self {
        let mut reader = Self::with_slot(stream, inflow, declared, None);
        match length {
            BodyLength::Unknown => {}
            BodyLength::Plain => reader.transfer = TransferState::Fixed,
            BodyLength::Renamed(length) => reader.list(Some(length)),
        }
        reader
    }

    /// Creates the reader of a successor, which holds `slot` until it is dropped.
    pub(super) fn successor(stream: RecvStream, inflow: &Arc<Inflow>, slot: StreamSlot) -> Box<Self> {
        Box::new(Self::with_slot(stream, inflow, Some(LONG_STREAM_BYTES), Some(slot)))
    }

    fn with_slot(mut stream: RecvStream, inflow: &Arc<Inflow>, length: Option<u64>, slot: Option<StreamSlot>) -> Self {
        let entry = inflow.add_stream(&mut stream, slot);
        let mut meter = inflow.meter(length);
        meter.iter_mut().for_each(|meter| meter.set_may_have_unread(true));
        let transfer = if inflow.transfers().is_some() { TransferState::Small(0) } else { TransferState::Fixed };
        let joined = BytesMut::new();
        Self { stream, joined, has_messages: false, end: None, has_failed: false, sequel: None, transfer, meter, entry }
    }

    fn list(&mut self, length: Option<u64>) {
        if let Some(session) = self.entry.transfers() {
            let id = TransferId { direction: TransferDirection::Incoming, stream: self.stream.stream_id().as_u32() };
            self.transfer = session.list(id, length);
        }
    }

    /// Joins small frames that arrive while the stream is not being read: `h2` closes a connection on which too many
    /// are queued. Their flow-control capacity is released only when they are read.
    pub(super) fn join(&mut self, cx: &mut Context<'_>) {
        while self.has_messages && self.end.is_none() {
            self.meter.iter_mut().for_each(|meter| meter.set_may_have_unread(true));
            let Poll::Ready(data) = self.poll_stream(cx) else { return };
            match data {
                Some(Ok(data)) => self.joined.extend_from_slice(&data),
                Some(Err(error)) => self.end = Some(Err(error)),
                None => self.end = Some(Ok(())),
            }
        }
    }

    /// Returns the next data. The peer may send more once it is [released](Self::release), which must happen before
    /// the next call, because that may go on in a successor.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, h2::Error>>> {
        if !self.joined.is_empty() {
            return Poll::Ready(Some(Ok(std::mem::take(&mut self.joined).freeze())));
        }
        if self.end.is_none() {
            let data = self.poll_stream(cx);
            self.meter.iter_mut().for_each(|meter| meter.set_may_have_unread(matches!(data, Poll::Ready(Some(Ok(_))))));
            if let Some(data) = ready!(data) {
                return Poll::Ready(Some(data));
            }
        }
        if let Some(Err(error)) = self.end.replace(Ok(())) {
            return Poll::Ready(Some(Err(error)));
        }
        let Some(DataSequel::Successor(successor)) = self.sequel.as_deref_mut() else { return Poll::Ready(None) };
        let Ok(successor) = ready!(Pin::new(successor).poll(cx)) else {
            // The successor's session has failed, and the rest of the data with it.
            self.sequel = Some(Box::new(DataSequel::Trailers(Some(Err(Reason::INTERNAL_ERROR.into())))));
            return Poll::Ready(Some(Err(Reason::INTERNAL_ERROR.into())));
        };
        *self = *successor;
        self.poll(cx)
    }

    fn poll_stream(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, h2::Error>>> {
        self.entry.claim();
        let data = ready!(self.stream.poll_data(cx));
        match &data {
            Some(Ok(data)) => {
                self.meter.iter_mut().for_each(|meter| meter.count_chunk(data.len()));
                self.has_messages |= data.len() <= MESSAGE_MAX;
                if self.transfer.count_chunk(data.len()) {
                    self.list(None);
                }
            }
            Some(Err(_)) => self.has_failed = true,
            None => self.read_sequel(cx),
        }
        Poll::Ready(data)
    }

    /// Finds out whether the data goes on in a successor. Its writer may have ended before it could move.
    fn read_sequel(&mut self, cx: &mut Context<'_>) {
        self.transfer = TransferState::Fixed;
        let Some(successor) = self.entry.take_successor() else { return };
        // The data ends only with the trailers or with the stream, so this does not wait.
        let Poll::Ready(trailers) = self.stream.poll_trailers(cx) else { return };
        self.sequel = Some(Box::new(match trailers {
            Ok(Some(trailers)) if is_moved(&trailers) => DataSequel::Successor(successor),
            other => DataSequel::Trailers(other.transpose()),
        }));
    }

    /// Releases `count` bytes of flow-control capacity.
    pub(super) fn release(&mut self, count: usize) {
        if let Some(meter) = &self.meter {
            meter.flow().consumed.fetch_add(count as u64, Ordering::Relaxed);
        }
        // Fails when the stream has ended, which the next read reports.
        let _ = self.stream.flow_control().release_capacity(count);
    }

    /// Returns the trailers, after the data.
    pub(super) fn poll_trailers(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<HeaderMap, h2::Error>>> {
        match self.sequel.as_deref_mut() {
            Some(DataSequel::Trailers(trailers)) => Poll::Ready(trailers.take()),
            Some(DataSequel::Successor(_)) | None => self.stream.poll_trailers(cx).map(Result::transpose),
        }
    }

    /// Whether the end of the data, or its error, was read.
    pub(super) fn has_ended(&self) -> bool {
        self.has_failed || (self.end.is_some() && !matches!(self.sequel.as_deref(), Some(DataSequel::Successor(_))))
    }

    pub(super) fn is_end_stream(&self) -> bool {
        self.joined.is_empty()
            && self.sequel.is_none()
            && !matches!(self.end, Some(Err(_)))
            && self.stream.is_end_stream()
    }
}

impl Drop for DataReader {
    fn drop(&mut self) {
        if let Some(meter) = self.meter.as_ref().filter(|_| self.end.is_none() && !self.stream.is_end_stream()) {
            meter.mark_abandoned();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use tokio::io::duplex;

    use super::*;

    const MESSAGE: &[u8] = &[b'm'; 50];
    const MESSAGES: usize = 1_000;

    #[tokio::test]
    async fn small_data_frames_are_coalesced_while_unread() {
        let (near, far) = duplex(1 << 10);
        let sending = tokio::spawn(async move {
            let (mut send, connection) = h2::client::handshake(near).await.expect("a connection");
            let connection = tokio::spawn(connection);
            let request = http::Request::post("http://example.com/").body(()).expect("valid");
            let (response, mut stream) = send.send_request(request, false).expect("open");
            for number in 1..=MESSAGES {
                stream.send_data(Bytes::from_static(MESSAGE), number == MESSAGES).expect("open");
            }
            let _ = response.await;
            drop((send, connection));
        });
        let mut builder = h2::server::Builder::new();
        // They may all come before the first is read.
        let opening = builder.data_frame_budget(256 * MESSAGES).handshake::<_, Bytes>(far);
        let mut connection = opening.await.expect("a connection");
        let (request, _respond) = connection.accept().await.expect("a request").expect("valid");
        let serving = tokio::spawn(async move { connection.accept().await.is_none() });
        let mut data = DataReader::new(request.into_body(), &Inflow::new(None), BodyLength::Unknown, None);
        assert_eq!(poll_fn(|cx| data.poll(cx)).await.expect("data").expect("unbroken"), MESSAGE);
        let rest = (MESSAGES - 1) * MESSAGE.len();
        let joined = poll_fn(|cx| {
            data.join(cx);
            if data.joined.len() == rest { Poll::Ready(()) } else { Poll::Pending }
        });
        joined.await;
        assert_eq!(poll_fn(|cx| data.poll(cx)).await.expect("data").expect("unbroken").len(), rest);
        assert!(poll_fn(|cx| data.poll(cx)).await.is_none());
        sending.abort();
        serving.abort();
    }
}
