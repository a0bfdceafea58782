//! The incoming data of an HTTP/2 stream.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};

use bytes::{Bytes, BytesMut};
use h2::RecvStream;
use http::HeaderMap;

use super::flow::StreamMeter;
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
    /// Measures the stream. Only set on sessions between clusters.
    meter: Option<StreamMeter>,
    entry: InflowEntry,
}

impl DataReader {
    /// `length` is the length that the message declares.
    pub(super) fn new(mut stream: RecvStream, inflow: &Arc<Inflow>, length: Option<u64>) -> Self {
        let entry = inflow.add_stream(&mut stream);
        let mut meter = inflow.meter(length);
        meter.iter_mut().for_each(|meter| meter.set_may_have_unread(true));
        let joined = BytesMut::new();
        Self { stream, joined, has_messages: false, end: None, meter, entry }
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

    /// Returns the next data. The peer may send more once it is [released](Self::release).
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
        Poll::Ready(self.end.replace(Ok(())).and_then(Result::err).map(Err))
    }

    fn poll_stream(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, h2::Error>>> {
        self.entry.claim();
        let data = ready!(self.stream.poll_data(cx));
        if let Some(Ok(data)) = &data {
            self.meter.iter_mut().for_each(|meter| meter.count_chunk(data.len()));
            self.has_messages |= data.len() <= MESSAGE_MAX;
        }
        Poll::Ready(data)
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
        self.stream.poll_trailers(cx).map(Result::transpose)
    }

    /// Whether the end of the data, or its error, was read.
    pub(super) fn has_ended(&self) -> bool {
        self.end.is_some()
    }

    pub(super) fn is_end_stream(&self) -> bool {
        self.joined.is_empty() && !matches!(self.end, Some(Err(_))) && self.stream.is_end_stream()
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
        let mut data = DataReader::new(request.into_body(), &Inflow::new(None), None);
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
