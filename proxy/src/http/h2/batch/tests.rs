use std::task::Waker;

use proptest::prelude::*;

use super::*;

/// The writes that a stream got, and the bytes that it still takes. `None` makes writes fail.
struct WriteLog {
    writes: Vec<Vec<u8>>,
    flushes: usize,
    room: Option<usize>,
}

struct LoggedStream(Arc<Mutex<WriteLog>>);

impl ByteStream for LoggedStream {}

impl AsyncRead for LoggedStream {
    fn poll_read(self: Pin<&mut Self>, _: &mut Context<'_>, _: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Poll::Pending
    }
}

impl AsyncWrite for LoggedStream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(buf)])
    }

    fn poll_write_vectored(self: Pin<&mut Self>, _: &mut Context<'_>, bufs: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        let mut log = self.0.lock();
        let room = log.room.ok_or(io::ErrorKind::BrokenPipe)?;
        if room == 0 {
            return Poll::Pending;
        }
        let written: Vec<u8> = bufs.iter().flat_map(|buf| buf.iter().copied()).take(room).collect();
        let count = written.len();
        log.room = Some(room - count);
        log.writes.push(written);
        Poll::Ready(Ok(count))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.0.lock().flushes += 1;
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

fn logged_stream(room: Option<usize>) -> (BatchedStream, Arc<Mutex<WriteLog>>) {
    let log = Arc::new(Mutex::new(WriteLog { writes: Vec::new(), flushes: 0, room }));
    (BatchedStream::new(Box::new(LoggedStream(log.clone()))), log)
}

/// Writes and flushes each of `frames` in one poll, as `h2` does. Leaves the unwritten bytes in `frames`.
fn poll_connection(stream: &BatchedStream, frames: &mut Vec<Vec<u8>>) -> Poll<io::Result<()>> {
    let mut io = stream.clone();
    stream.in_one_batch(&mut Context::from_waker(Waker::noop()), |cx| {
        while let Some(frame) = frames.first_mut() {
            let count = ready!(Pin::new(&mut io).poll_write(cx, frame))?;
            frame.drain(..count);
            if frame.is_empty() {
                frames.remove(0);
                ready!(Pin::new(&mut io).poll_flush(cx))?;
            }
        }
        Pin::new(&mut io).poll_flush(cx)
    })
}

#[test]
fn small_frames_of_one_poll_take_one_write() {
    let (stream, log) = logged_stream(Some(usize::MAX));
    assert!(poll_connection(&stream, &mut vec![vec![1; 1_000]; 20]).is_ready());
    assert_eq!(log.lock().writes, [vec![1; 20_000]]);
}

#[test]
fn large_frame_takes_the_batch_with_it() {
    let (stream, log) = logged_stream(Some(usize::MAX));
    assert!(poll_connection(&stream, &mut vec![vec![1; 100], vec![1; 100_000]]).is_ready());
    assert_eq!(log.lock().writes, [vec![1; 100_100]]);
}

#[test]
fn stream_is_not_flushed_within_a_frame() {
    let (stream, log) = logged_stream(Some(50_000));
    assert!(poll_connection(&stream, &mut vec![vec![1; 100], vec![1; 100_000]]).is_pending());
    assert_eq!(log.lock().flushes, 0);
}

#[test]
fn next_poll_learns_that_the_stream_is_blocked_or_broken() {
    let (blocked, _) = logged_stream(Some(0));
    assert!(poll_connection(&blocked, &mut vec![vec![1; 100]]).is_ready());
    assert!(poll_connection(&blocked, &mut vec![vec![1; 100]]).is_pending());

    let (mut broken, _) = logged_stream(None);
    assert!(poll_connection(&broken, &mut vec![vec![1; 100]]).is_ready());
    let read = Pin::new(&mut broken).poll_read(&mut Context::from_waker(Waker::noop()), &mut ReadBuf::new(&mut [0]));
    assert!(matches!(read, Poll::Ready(Err(error)) if error.kind() == io::ErrorKind::BrokenPipe));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn bytes_arrive_in_order_however_little_the_stream_takes(
        lens in prop::collection::vec(1..2 * JOINED_MAX, 1..16),
        room in 500..2 * BATCH_MAX,
    ) {
        let mut frames: Vec<Vec<u8>> = lens.into_iter().zip(0..).map(|(len, byte)| vec![byte; len]).collect();
        let expected = frames.concat();
        let (stream, log) = logged_stream(Some(room));
        while poll_connection(&stream, &mut frames).is_pending() || log.lock().room == Some(0) {
            prop_assert!(stream.0.lock().bytes.len() <= BATCH_MAX);
            log.lock().room = Some(room);
        }
        prop_assert!(log.lock().writes.concat() == expected);
    }
}
