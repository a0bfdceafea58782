//! The simulated application on each machine. It has a port for each service, and records each executed call in the
//! ledger.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use isthmus_proxy::net::tcp::{TcpStream, VirtualNetwork};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

use super::federation::Host;
use super::ledger::{Execution, Kind};
use super::world::World;

pub(super) mod port {
    pub(crate) const KV: u16 = 80;
    pub(crate) const PAY: u16 = 81;
    pub(crate) const SET: u16 = 82;
    pub(crate) const ORDERS: u16 = 83;
    /// Answers `/primary` and `/replica`, as Patroni does.
    pub(crate) const ROLE: u16 = 8008;
    pub(crate) const HTTP: [u16; 5] = [KV, PAY, SET, ORDERS, ROLE];
    pub(crate) const ORDERS_TCP: u16 = 3306;
    pub(crate) const STOCK: u16 = 3307;
    pub(crate) const DB: u16 = 5432;
    pub(crate) const DB_READ: u16 = 5433;
    pub(crate) const FILES: u16 = 7000;
}

/// The number of pieces in a file, their length, and the pause per piece. A file has no framing: it ends at EOF.
const PIECES: u8 = 8;
const PIECE_LEN: usize = 500;
const PIECE_PAUSE: Duration = Duration::from_millis(150);

/// A fault of an application that still runs.
#[derive(Clone, Copy, Debug)]
pub(super) enum ApplicationFault {
    /// The application executes no request until this time.
    Hangs(Instant),
    /// The application executes requests, and closes their connections without a response.
    Closes,
}

pub(super) type Stream = BufReader<TcpStream>;

pub(super) async fn serve(world: Arc<World>, host: Host) {
    let listen = |port| {
        let world = world.clone();
        async move {
            let mut accepted = world.network.listen(host.at(port));
            let mut tasks = JoinSet::new();
            while let Some(stream) = accepted.recv().await {
                tasks.spawn(answer(world.clone(), host, port, BufReader::with_capacity(1_024, stream)));
            }
        }
    };
    join_all(
        port::HTTP.into_iter().chain([port::DB, port::DB_READ, port::FILES, port::ORDERS_TCP, port::STOCK]).map(listen),
    )
    .await;
}

/// Reads lines up to an empty one, and returns the second word: a request's target, or a response's status.
pub(super) async fn read_head(stream: &mut Stream) -> io::Result<String> {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        if stream.read_line(&mut head).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    Ok(head.split(' ').nth(1).expect("two words").to_owned())
}

/// Answers the calls of one connection. Calls on plain TCP ports are also formatted as HTTP requests.
async fn answer(world: Arc<World>, host: Host, port: u16, mut stream: Stream) -> io::Result<()> {
    set_incomplete(&stream, port == port::FILES);
    loop {
        let target = read_head(&mut stream).await?;
        let mood = world.running().application_faults.get(&host).copied();
        let call = target[1..].parse::<usize>().ok();
        call.inspect(|call| world.ledger().calls[*call].application_faults.extend(mood));
        if let Some(ApplicationFault::Hangs(until)) = mood {
            sleep_until(until).await;
        }
        let is_primary = world.ledger().present_roles().primary == Some(host);
        let kind = call.map(|call| {
            let call = &mut world.ledger().calls[call];
            call.executions.push(Execution { host, port, at: world.now() });
            call.kind
        });
        match call.zip(kind) {
            Some((call, Kind::Download)) => return send_file(&mut stream, call).await,
            Some((call, Kind::Upload)) => {
                receive_file(&world, &mut stream, call).await?;
                set_incomplete(&stream, false);
            }
            _ if matches!(mood, Some(ApplicationFault::Closes)) => return Ok(()),
            _ => {}
        }
        let status = if call.is_some() || is_primary == (target == "/primary") { 200 } else { 503 };
        stream.write_all(format!("HTTP/1.1 {status} \r\ncontent-length: 0\r\n\r\n").as_bytes()).await?;
    }
}

/// Makes a close reset the connection while a file is incomplete, so that only a proxy can cause a clean EOF in
/// mid-file.
pub(super) fn set_incomplete(stream: &Stream, is_incomplete: bool) {
    if let TcpStream::Simulated(socket) = stream.get_ref() {
        socket.set_reset_on_close(is_incomplete);
    }
}

fn pieces(call: usize) -> impl Iterator<Item = [u8; PIECE_LEN]> {
    (0..PIECES).map(move |number| [call.to_le_bytes()[0].wrapping_add(number); PIECE_LEN])
}

pub(super) async fn send_file(stream: &mut Stream, call: usize) -> io::Result<()> {
    for piece in pieces(call) {
        sleep(PIECE_PAUSE).await;
        stream.write_all(&piece).await?;
    }
    set_incomplete(stream, false);
    stream.shutdown().await
}

pub(super) async fn receive_file(world: &World, stream: &mut Stream, call: usize) -> io::Result<()> {
    let mut file = Vec::new();
    stream.read_to_end(&mut file).await?;
    world.ledger().calls[call].is_damaged |= file != pieces(call).collect::<Vec<_>>().concat();
    Ok(())
}
