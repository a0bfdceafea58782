use isthmus_tests::harness::pace_clock;
use std::pin::Pin;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, DuplexStream, Join, ReadBuf, duplex, join, sink};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

use super::*;

const FINAL_BYTES: &[u8] = b"the last word";
const RESET: io::ErrorKind = io::ErrorKind::ConnectionReset;

impl<R: AsyncRead + Unpin + Send, W: AsyncWrite + Unpin + Send> ByteStream for Join<R, W> {}

fn start(
    mut client: impl ByteStream + 'static,
    mut server: impl ByteStream + 'static,
    idle: Option<Duration>,
) -> JoinHandle<io::Result<()>> {
    tokio::spawn(async move { copy(&mut client, &mut server, CloseConditions { idle, abort: None }, None).await })
}

async fn error_of(copying: JoinHandle<io::Result<()>>) -> io::ErrorKind {
    copying.await.expect("joined").expect_err("it is told").kind()
}

async fn socket_pair() -> (TcpStream, super::TcpStream) {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("bound");
    let dialed = TcpStream::connect(listener.local_addr().expect("bound")).await.expect("connected");
    (dialed, listener.accept().await.expect("accepted").0.into())
}

/// A source that yields its bytes and then fails with the given error, without blocking.
struct FailingSource(&'static [u8], io::ErrorKind);

impl AsyncRead for FailingSource {
    fn poll_read(mut self: Pin<&mut Self>, _: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let words = std::mem::take(&mut self.0);
        buf.put_slice(words);
        Poll::Ready(if words.is_empty() { Err(self.1.into()) } else { Ok(()) })
    }
}

/// Returns a stream that fails all writes and yields `answer`, like a server that responds before it has read the whole
/// request.
fn unwritable_stream(answer: DuplexStream) -> impl ByteStream {
    join(answer, duplex(1).0)
}

#[tokio::test]
async fn bytes_arrive_in_order_and_half_close_leaves_other_direction_open() {
    let (mut client, left) = duplex(1 << 20);
    let (right, mut server) = duplex(1 << 16);
    let copying = start(left, right, None);
    let sent: Vec<u8> = (0..3_000_000_u32).map(|number| number.to_le_bytes()[(number % 4) as usize]).collect();
    let sending = async {
        let (bulk, drops) = sent.split_at(sent.len() - 1_000);
        client.write_all(bulk).await?;
        for byte in drops {
            client.write_u8(*byte).await?;
        }
        client.shutdown().await
    };
    let mut heard = Vec::new();
    let mut answer = String::new();
    tokio::try_join!(sending, server.read_to_end(&mut heard)).expect("copied");
    assert!(heard == sent, "{} of {} bytes", heard.len(), sent.len());
    server.write_all(b"answer").await.expect("still open");
    drop(server);
    client.read_to_string(&mut answer).await.expect("read to the end");
    assert_eq!(answer, "answer");
    copying.await.expect("joined").expect("copied");
}

#[tokio::test]
async fn slow_reader_receives_all_data_before_the_reset() {
    const RESPONSE_LEN: usize = 8 << 20;
    let (mut client, left) = socket_pair().await;
    let mut heard = Vec::new();
    let answer = tokio::io::repeat(1).take(RESPONSE_LEN as u64).chain(FailingSource(b"", RESET));
    let copying = start(left, join(answer, sink()), None);
    sleep(Duration::from_millis(50)).await;
    let ended = client.read_to_end(&mut heard).await.expect_err("reset");
    assert_eq!((ended.kind(), heard.len(), error_of(copying).await), (RESET, RESPONSE_LEN, RESET));
}

#[tokio::test(start_paused = true)]
async fn response_is_delivered_when_writing_the_request_fails() {
    let (mut client, left) = duplex(64);
    let (mut server, right) = duplex(64);
    client.write_all(b"question").await.expect("written");
    let copying = start(left, unwritable_stream(right), None);
    tokio::task::yield_now().await;
    server.write_all(b"answer").await.expect("written");
    drop(server);
    let mut answer = String::new();
    client.read_to_string(&mut answer).await.expect("read to the end");
    assert_eq!((answer.as_str(), error_of(copying).await), ("answer", io::ErrorKind::BrokenPipe));
}

#[tokio::test(start_paused = true)]
async fn copy_times_out_when_one_side_failed_and_the_other_is_blocked() {
    let (mut client, left) = duplex(1 << 10);
    let (mut server, right) = duplex(8);
    client.write_all(&[0; 512]).await.expect("written");
    // Both directions block: the client stops reading the response, and the server does not read until it has sent the
    // whole response.
    server.write_all(b"answer").await.expect("written");
    let begun = Instant::now();
    let (unread, _server) = duplex(4);
    let copies = [
        start(unwritable_stream(left), right, None),
        start(join(FailingSource(FINAL_BYTES, RESET), sink()), unread, None),
    ];
    for (copying, expected) in copies.into_iter().zip([io::ErrorKind::BrokenPipe, RESET]) {
        assert_eq!(error_of(copying).await, expected);
    }
    assert!(begun.elapsed() <= 2 * BROKEN_IDLE_MAX, "{:?}", begun.elapsed());
}

#[tokio::test(start_paused = true)]
async fn blocked_copy_ends_when_its_source_is_reset_and_not_before() {
    let (mut client, left) = socket_pair().await;
    let (right, _server) = duplex(8);
    client.write_all(&[0; 512]).await.expect("written");
    let mut copying = start(left, right, None);
    assert!(timeout(10 * BLOCKED_PROBE_INTERVAL, &mut copying).await.is_err());

    client.set_zero_linger().expect("set");
    drop(client);
    let reset_at = Instant::now();
    assert_eq!(error_of(copying).await, RESET);
    assert!(reset_at.elapsed() <= 2 * BLOCKED_PROBE_INTERVAL, "{:?}", reset_at.elapsed());
}

#[tokio::test(start_paused = true)]
async fn copy_ends_at_once_on_local_abort_or_endless_writes_to_closed_peer() {
    let begun = Instant::now();
    let (left, _client) = duplex(64);
    let denied = io::ErrorKind::PermissionDenied;
    assert_eq!(error_of(start(left, join(FailingSource(FINAL_BYTES, denied), sink()), None)).await, denied);
    let endless = join(tokio::io::repeat(0), sink());
    let gone = duplex(1).0;
    assert_eq!(error_of(start(endless, unwritable_stream(gone), None)).await, io::ErrorKind::BrokenPipe);
    assert_eq!(begun.elapsed(), Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn bytes_read_from_server_are_bounded_after_client_disconnects() {
    pace_clock();
    let (client, left) = socket_pair().await;
    let (mut server, right) = socket_pair().await;
    let copying = start(left, right, None);
    let flooding = tokio::spawn(async move {
        let mut sent = 0_usize;
        while let Ok(count) = server.write(&[0; 64 * 1024]).await {
            sent += count;
        }
        sent
    });
    client.readable().await.expect("it comes");
    // Closed with unread data, which causes a reset.
    drop(client);
    timeout(BROKEN_IDLE_MAX / 2, error_of(copying)).await.expect("nothing goes on for nobody");
    let sent = flooding.await.expect("joined");
    assert!(sent < 4 * DISCARDED_BYTES_MAX, "{sent} bytes");
}

#[tokio::test(start_paused = true)]
async fn connection_times_out_only_if_idle_and_a_timeout_is_set() {
    let (mut client, left) = duplex(64);
    let (right, mut server) = duplex(64);
    let copying = start(left, right, Some(Duration::from_secs(16)));
    for _ in 0..5 {
        sleep(Duration::from_secs(15)).await;
        client.write_all(b"x").await.expect("alive");
        server.read_u8().await.expect("alive");
    }
    let last = Instant::now();
    assert_eq!(error_of(copying).await, io::ErrorKind::TimedOut);
    assert!((16..=18).contains(&last.elapsed().as_secs()), "{:?}", last.elapsed());

    let (mut client, left) = duplex(64);
    let (right, _server) = duplex(64);
    let copying = start(left, right, None);
    sleep(100 * IDLE_MAX).await;
    client.shutdown().await.expect("half closed");
    sleep(100 * IDLE_MAX).await;
    assert!(!copying.is_finished());
    drop(client);
    let ended = timeout(2 * IDLE_PROBE_INTERVAL, error_of(copying)).await;
    assert_eq!(ended, Ok(io::ErrorKind::BrokenPipe), "a side that is gone is noticed without a read");
}
