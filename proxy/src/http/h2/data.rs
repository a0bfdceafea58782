//! The incoming data of an HTTP/2 stream.

use std::pin::Pin;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};

use bytes::{Bytes, BytesMut};
use h2::RecvStream;
use http::HeaderMap;

use super::flow::StreamMeter;
use crate::net::flow_control::{self, WINDOW_MIN};
use crate::on_wake::OnWake;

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
    /// Bytes that were released.
    released: usize,
    small_windows: Option<Pin<Box<dyn Future<Output = ()> + Send + Sync>>>,
}

impl DataReader {
    pub(super) fn new(stream: RecvStream, mut meter: Option<StreamMeter>) -> Self {
        meter.iter_mut().for_each(|meter| meter.set_may_have_unread(true));
        let joined = BytesMut::new();
        Self { stream, joined, has_messages: false, end: None, meter, released: 0, small_windows: None }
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
            if data.is_pending() && self.released >= WINDOW_MIN as usize {
                self.keep_window_open(cx);
            }
            if let Some(data) = ready!(data) {
                return Poll::Ready(Some(data));
            }
        }
        Poll::Ready(self.end.replace(Ok(())).and_then(Result::err).map(Err))
    }

    /// `h2` sends a `WINDOW_UPDATE` only when the released bytes reach a third of the window, and checks that only on a
    /// release. If the window shrinks below them, the peer could send nothing, and nothing would be released again.
    fn keep_window_open(&mut self, cx: &mut Context<'_>) {
        loop {
            if self.small_windows.is_none() {
                // Release before the first wait too, because the window may have shrunk while the reader was busy.
                self.release(0);
            }
            let waiting = self.small_windows.get_or_insert_with(|| {
                let flow = self.meter.as_ref().map(|meter| meter.flow().clone());
                Box::pin(OnWake::new(async move {
                    let Some(flow) = flow else { return flow_control::are_small().await };
                    tokio::select! {
                        () = flow_control::are_small() => {}
                        () = flow.window_shrunk.notified() => {}
                    }
                }))
            });
            if waiting.as_mut().poll(cx).is_pending() {
                return;
            }
            self.small_windows = None;
        }
    }

    fn poll_stream(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, h2::Error>>> {
        let data = ready!(self.stream.poll_data(cx));
        if let Some(Ok(data)) = &data {
            self.meter.iter_mut().for_each(|meter| meter.count_chunk(data.len()));
            self.has_messages |= data.len() <= MESSAGE_MAX;
        }
        Poll::Ready(data)
    }

    /// Releases `count` bytes of flow-control capacity.
    pub(super) fn release(&mut self, count: usize) {
        self.released = self.released.saturating_add(count);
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
        let mut data = DataReader::new(request.into_body(), None);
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
