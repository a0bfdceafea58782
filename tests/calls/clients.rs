//! One client for each kind of call. Each makes its calls one after the other, through its sidecar.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use isthmus_proxy::metrics::ServiceLabels;
use isthmus_proxy::net::tcp::TcpStream;
use isthmus_settings::sidecar::OUTBOUND_PORT;
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::time::{sleep, timeout};
use tokio_util::task::TaskTracker;

use super::applications::{Stream, port, read_head, receive_file, send_file, set_incomplete};
use super::faults::FAULTS_UNTIL;
use super::federation::Host;
use super::ledger::{Call, Kind, RECOVERY_TIME};
use super::world::{READER, WRITERS, World};

/// The time after which a client gives a call up. Some faults last longer.
const CALL_TIMEOUT: Duration = Duration::from_secs(6);
/// The timeout of a client that gives up before a standby opens.
const IMPATIENT_TIMEOUT: Duration = Duration::from_secs(1);

/// Runs a client for each kind, until each has made a call after the recovery from the last fault.
pub(super) async fn run(world: &Arc<World>, kinds: &[Kind]) {
    let clients = TaskTracker::new();
    for &kind in kinds {
        let host = if kind == Kind::Get { READER } else { WRITERS };
        world.network.start(host.ip(), |_| clients.track_future(client(world.clone(), host, kind)));
    }
    clients.close();
    clients.wait().await;
}

async fn client(world: Arc<World>, host: Host, kind: Kind) {
    let retries = || {
        world.running().planes[&READER]
            .metrics()
            .retries
            .get_or_create(&ServiceLabels { service: "shop/kv".into() })
            .get()
    };
    let pause_max = if matches!(kind, Kind::Get | Kind::Put | Kind::Post) { 200 } else { 800 };
    let call_timeout = if kind == Kind::ImpatientOrder { IMPATIENT_TIMEOUT } else { CALL_TIMEOUT };
    let mut kept = None;
    loop {
        let number = world.ledger().calls.len();
        let began = world.now();
        let before = retries();
        world.ledger().calls.push(Call::new(kind, began));
        let result = timeout(call_timeout, call(&world, host, kind, number, &mut kept)).await;
        {
            let call = &mut world.ledger().calls[number];
            call.result = result.unwrap_or_else(|late| Err(late.into())).unwrap_or_else(|error| error.to_string());
            call.ended = world.now();
            call.attempts = (host == READER).then(|| 1 + retries() - before);
        }
        if began > FAULTS_UNTIL + RECOVERY_TIME {
            return;
        }
        sleep(Duration::from_millis(10 + world.network.random_below(pause_max) as u64)).await;
    }
}

/// Makes a call, and returns its status and any error reason from a proxy. After a success, stores the connection in
/// `kept` for reuse.
async fn call(world: &World, host: Host, kind: Kind, number: usize, kept: &mut Option<Stream>) -> io::Result<String> {
    let (method, name, port) = kind.request();
    // A pool drops the connections that were closed while they were idle.
    let is_open = |stream: &Stream| futures_util::FutureExt::now_or_never(stream.get_ref().has_data()).is_none();
    let mut stream = match kept.take().filter(is_open) {
        Some(stream) => stream,
        None => {
            let mut stream = BufReader::new(TcpStream::connect(host.at(OUTBOUND_PORT)).await?);
            if !port::HTTP.contains(&port) {
                stream
                    .write_all(format!("CONNECT {name}:{port} HTTP/1.1\r\nhost: {name}:{port}\r\n\r\n").as_bytes())
                    .await?;
                let status = read_status(&mut stream).await?;
                if status != "200" {
                    return Ok(status);
                }
            }
            stream
        }
    };
    set_incomplete(&stream, kind == Kind::Upload);
    stream.write_all(format!("{method} /{number} HTTP/1.1\r\nhost: {name}:{port}\r\n\r\n").as_bytes()).await?;
    match kind {
        Kind::Download => return receive_file(world, &mut stream, number).await.map(|()| "200".to_owned()),
        Kind::Upload => send_file(&mut stream, number).await?,
        _ => {}
    }
    let status = read_status(&mut stream).await?;
    // A kept connection would stay at a standby.
    *kept = (status == "200" && kind != Kind::Upload && kind.active_site().is_none()).then_some(stream);
    Ok(status)
}

async fn read_status(stream: &mut Stream) -> io::Result<String> {
    let status = read_head(stream).await?;
    let mut reason = Vec::with_capacity(300);
    if status != "200" {
        stream.read_buf(&mut reason).await?;
    }
    Ok(format!("{status} {}", String::from_utf8_lossy(&reason)).trim().to_owned())
}
