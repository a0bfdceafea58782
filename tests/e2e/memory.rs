//! Proxies stay within their memory under thousands of streams, and waiting streams do not stall the others.
//!
//! The tests count anonymous memory, because an unoptimized program has four times as many pages of code.

mod cgroup;
mod crowd;
mod stage;

use std::future::poll_fn;

use bytes::Bytes;
use crowd::{StreamKind, TRANSFER_LEN, skip};
use h2::client::SendRequest;
use http::Request;
use isthmus_tests::harness::http::get_via_proxy;
use isthmus_tests::harness::{HANG_GUARD, anonymous, wait_until};
use isthmus_tests::wan::Way;
use stage::{Limits, Stage};
use tokio::net::TcpStream;
use tokio::time::timeout;

const MIB: u64 = 1 << 20;
/// The resident code of the sidecar of a release, rounded up.
const CODE: u64 = 12 * MIB;
/// The memory that a proxy keeps after its first calls: sessions, tables and the allocator's first pages.
const WARM: u64 = 4 * MIB;
const CHART: Limits = Limits { sidecar: 256 * MIB, gateway: 1024 * MIB };
/// The memory of a sidecar that sends waiting transfers.
const SENDER_MAX: u64 = 128 * MIB;
/// That of one that receives them. Data that is in flight before the windows shrink can take its whole budget.
const RECEIVER_MAX: u64 = 192 * MIB;
const WAYS: [Way; 2] = [Way::Sidecars, Way::Gateways];
const TRANSFERS: [StreamKind; 3] = [StreamKind::Download, StreamKind::Upload, StreamKind::Tunnel];

/// Opens an HTTP/2 connection to the near proxy, as a gRPC client does.
async fn channel(stage: &Stage, way: Way) -> SendRequest<Bytes> {
    let stream = TcpStream::connect(stage.entry(way).0).await.expect("connected");
    stream.set_nodelay(true).expect("set");
    let opening = h2::client::Builder::new().max_send_buffer_size(TRANSFER_LEN).handshake(stream);
    let (channel, connection) = opening.await.expect("HTTP/2");
    tokio::spawn(connection);
    channel
}

/// Sends a POST, and returns its status.
async fn post(channel: &SendRequest<Bytes>, url: &str, body: Bytes) -> Result<u16, h2::Error> {
    let request = Request::post(url).header("content-length", body.len()).body(()).expect("valid");
    let (response, mut stream) = channel.clone().ready().await?.send_request(request, false)?;
    stream.send_data(body, true)?;
    Ok(response.await?.status().as_u16())
}

/// Prints and asserts the memory of the near and the far proxy.
#[track_caller]
fn assert_within(stage: &Stage, way: Way, what: &str, limits: [u64; 2]) {
    let used = stage.pids(way).map(anonymous);
    println!("{what} through {way:?}: {:?} MiB", used.map(|bytes| bytes / MIB));
    assert!(used.iter().zip(limits).all(|(bytes, limit)| bytes + CODE <= limit), "{what} through {way:?}: {used:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn waiting_uploads_do_not_block_other_calls_on_their_connection() {
    let stage = Stage::start(None).await;
    let (_, url) = stage.entry(Way::Sidecars);
    let channel = channel(&stage, Way::Sidecars).await;
    let endless = Bytes::from(vec![0; 64 << 20]);
    for _ in 0..100 {
        let channel = channel.clone();
        let url = format!("{url}upload");
        let endless = endless.clone();
        tokio::spawn(async move { post(&channel, &url, endless).await });
    }

    // The client sends its streams in turns, so each upload gets as far as these calls together, or fills its buffers.
    for _ in 0..20 {
        let calling = post(&channel, &url, endless.slice(..256 << 10));
        assert_eq!(timeout(HANG_GUARD, calling).await.expect("not blocked").expect("answered"), 200);
    }
    assert_within(&stage, Way::Sidecars, "100 uploads on one connection", [RECEIVER_MAX; 2]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs 12000 open files"]
async fn waiting_downloads_fit_a_sidecar_and_resume() {
    let stage = Stage::start(None).await;
    let mut crowd = stage.crowd(Way::Sidecars, StreamKind::Download, 800).await;
    assert_eq!(crowd.refusals.first(), None);
    assert_within(&stage, Way::Sidecars, "800 downloads", [RECEIVER_MAX, SENDER_MAX]);

    for stream in crowd.streams.iter_mut().step_by(200) {
        timeout(HANG_GUARD, skip(stream, TRANSFER_LEN)).await.expect("it resumes").expect("whole");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs 12000 open files"]
async fn waiting_downloads_do_not_shrink_the_windows_of_other_connections() {
    let stage = Stage::start(None).await;
    let _crowd = stage.crowd(Way::Gateways, StreamKind::Download, 300).await;

    // The first call ensures that the proxy's SETTINGS have arrived.
    let (_, url) = stage.entry(Way::Gateways);
    let channel = channel(&stage, Way::Gateways).await;
    assert_eq!(post(&channel, &url, Bytes::new()).await.expect("answered"), 200);
    let request = Request::post(format!("{url}upload")).body(()).expect("valid");
    let (_response, mut stream) = channel.ready().await.expect("open").send_request(request, false).expect("sent");
    stream.reserve_capacity(TRANSFER_LEN);
    let window = poll_fn(|cx| stream.poll_capacity(cx)).await.expect("open").expect("unbroken");
    assert_eq!(window as u64, MIB);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and 20000 open files: `just memory-limits` runs it"]
async fn waiting_transfers_are_all_served_within_the_charts_limits() {
    for kind in TRANSFERS {
        let stage = Stage::start(Some(CHART)).await;
        let sidecars = if kind == StreamKind::Upload { [SENDER_MAX, RECEIVER_MAX] } else { [RECEIVER_MAX, SENDER_MAX] };
        for (way, limits) in WAYS.into_iter().zip([sidecars, [CHART.gateway / 2; 2]]) {
            let crowd = stage.crowd(way, kind, 800).await;
            assert_eq!(crowd.refusals.first(), None);
            assert!(stage.serves(way).await, "{kind:?} through {way:?}");
            assert_within(&stage, way, &format!("800 × {kind:?}"), limits);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and 20000 open files: `just memory-limits` runs it"]
async fn resting_streams_keep_no_buffers_and_their_memory_is_returned() {
    let stage = Stage::start(Some(CHART)).await;
    for (way, limit) in WAYS.into_iter().zip([100 * MIB, 128 * MIB]) {
        for kind in [StreamKind::WebSocket, StreamKind::Events, StreamKind::KeepAlive] {
            let idle = stage.pids(way).map(anonymous);
            let crowd = stage.crowd(way, kind, 5_000).await;
            assert_eq!(crowd.refusals.first(), None);
            assert!(stage.serves(way).await, "{kind:?} through {way:?}");
            let used = || stage.pids(way).map(anonymous);
            wait_until("the messages' memory to be returned", async || {
                used().iter().all(|bytes| bytes + CODE <= limit)
            })
            .await;
            assert_within(&stage, way, &format!("5,000 × {kind:?}"), [limit; 2]);

            let busy = used();
            drop(crowd);
            let is_returned =
                |side: usize| used()[side] <= idle[side] + (busy[side].saturating_sub(idle[side]) / 4).max(WARM);
            wait_until("the streams' memory to be returned", async || is_returned(0) && is_returned(1)).await;
            assert_within(&stage, way, "afterwards", [limit; 2]);
        }
    }
}

/// Runs `count` transfers of each kind against `limits`, and returns the refusals.
async fn overload(limits: Limits, way: Way, count: usize) -> Vec<String> {
    let mut refusals = Vec::new();
    for kind in TRANSFERS {
        let stage = Stage::start(Some(limits)).await;
        let mut crowd = stage.crowd(way, kind, count).await;
        assert_eq!(stage.kills(), 0, "{kind:?} through {way:?}");
        let used = stage.pids(way).map(|pid| anonymous(pid) / MIB);
        println!("{count} × {kind:?} through {way:?}: {} refused, {used:?} MiB", crowd.refusals.len());
        assert!(count - crowd.refusals.len() >= count / 10, "{:?}", crowd.refusals.first());

        // A transfer that was admitted goes on.
        for stream in crowd.streams.iter_mut().take(1) {
            timeout(HANG_GUARD, skip(stream, TRANSFER_LEN)).await.expect("it resumes").expect("whole");
        }
        refusals.append(&mut crowd.refusals);
        drop(crowd);
        if kind != StreamKind::Upload {
            wait_until("requests to be served again", async || stage.serves(way).await).await;
        }
        assert_eq!(stage.kills(), 0, "{kind:?} through {way:?}");
    }
    refusals
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and 20000 open files: `just memory-limits` runs it"]
async fn ten_times_the_transfers_kill_no_proxy() {
    for way in WAYS {
        overload(CHART, way, 8_000).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and 20000 open files: `just memory-limits` runs it"]
async fn small_sidecar_refuses_new_work_and_names_the_cause() {
    let refusals = overload(Limits { sidecar: 64 * MIB, ..CHART }, Way::Sidecars, 4_000).await;
    let names_cause =
        |refusal: &String| refusal.starts_with("HTTP/1.1 503") && refusal.contains("memory is nearly used up");
    assert!(refusals.iter().any(names_cause), "{:?}", refusals.first());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and 20000 open files: `just memory-limits` runs it"]
async fn full_sidecar_accepts_a_new_session_and_refuses_its_requests() {
    let stage = Stage::start(Some(Limits { sidecar: 64 * MIB, ..CHART })).await;
    let _crowd = stage.crowd(Way::Sidecars, StreamKind::Upload, 4_000).await;

    // The gateway has not called this service yet. A refused session would eject the instance.
    let (gateway, _) = stage.entry(Way::Gateways);
    let (_, url) = stage.entry(Way::Sidecars);
    let response = get_via_proxy(gateway, &url).await.expect("a response");
    assert!(response.status == 200 || response.body.contains("memory is nearly used up"), "{}", response.body);
}
