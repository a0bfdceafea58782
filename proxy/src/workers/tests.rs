use isthmus_tests::harness::HANG_GUARD;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::time::timeout;

use super::*;
use crate::net::tcp::TcpStream;

fn set_spread(is_spread: bool) {
    ROLE.with_borrow(|role| role.as_ref().expect("within `block_on`").is_spread.store(is_spread, Ordering::Relaxed));
}

fn run(main: impl Future<Output = ()>) {
    block_on(Some(2), async { timeout(HANG_GUARD, main).await }).expect("threads").expect("in time");
}

/// Connects to a task that answers each byte with whether it runs on the primary.
async fn connect_to_reporter() -> TcpStream {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("bound");
    let client = TcpStream::connect(listener.local_addr().expect("bound")).await.expect("connected");
    let mut server = TcpStream::from(listener.accept().await.expect("accepted").0);
    spawn(async move {
        while server.read_u8().await.is_ok() {
            server.write_u8(is_primary().into()).await.expect("written");
        }
    });
    client
}

async fn answers_from_primary(client: &mut TcpStream) -> bool {
    client.write_u8(0).await.expect("written");
    client.read_u8().await.expect("an answer") == 1
}

#[test]
fn only_traffic_runs_on_the_primary() {
    run(async {
        assert!(answers_from_primary(&mut connect_to_reporter().await).await);
        assert!(!tokio::spawn(async { is_primary() }).await.expect("joined"));
    });
}

#[test]
fn open_connection_spreads_and_returns_without_losing_a_byte() {
    run(async {
        let mut client = connect_to_reporter().await;
        for is_spread in [true, false].repeat(50) {
            set_spread(is_spread);
            // The task may still be in the poll that gave its last answer.
            while answers_from_primary(&mut client).await == is_spread {}
        }
    });
}

#[test]
fn blocked_writer_goes_on_after_its_reader_has_moved() {
    const BYTES: usize = 32 << 20;
    run(async {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("bound");
        let mut client = TcpStream::connect(listener.local_addr().expect("bound")).await.expect("connected");
        let (mut read, mut write) = tokio::io::split(TcpStream::from(listener.accept().await.expect("accepted").0));
        let (blocked, is_blocked) = oneshot::channel();
        tokio::spawn(async move {
            let bytes = vec![0; BYTES];
            let (written, _) = tokio::join!(biased; write.write_all(&bytes), async { blocked.send(()) });
            written.expect("written");
        });
        is_blocked.await.expect("it writes");

        let (has_read, was_read) = oneshot::channel();
        spawn(async move { has_read.send(read.read_u8().await).expect("awaited") });
        client.write_u8(0).await.expect("written");
        was_read.await.expect("it reads").expect("a byte");

        client.read_exact(&mut vec![0; BYTES]).await.expect("all bytes");
    });
}

#[tokio::test(start_paused = true)]
async fn thread_is_saturated_only_if_it_was_busy_for_a_whole_window() {
    let mut meter = SaturationMeter::default();
    let mut check = || (0..POLLS_PER_CHECK).filter(|_| meter.count_poll()).count() > 0;
    assert!(!check());

    let busy = CpuWindow::begin(ClockId::ThreadCPUTime);
    while cpu_time(busy.clock) < busy.used_before + SATURATED_WINDOW {}
    assert!(!check(), "the window has not ended");
    sleep(SATURATED_WINDOW).await;
    assert!(check());

    sleep(SATURATED_WINDOW).await;
    assert!(!check(), "the thread was idle");
}
