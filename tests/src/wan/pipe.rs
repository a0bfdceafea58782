//! Moves one direction of one connection through its lane.
//!
//! A reader stamps each chunk with its arrival time, and a writer delivers the chunk at that time. The bounded queue
//! between them represents the wire. When it is full, the sender gets backpressure, as with TCP.

use std::io;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::lane::{Fault, Lane};
use super::timer::Timer;

/// Bytes per read, about the size of a TLS record.
const CHUNK_LEN: usize = 16 * 1024;
/// Chunks on the wire per connection and direction: 4 MiB, the usual upper bound of a TCP window, enough for
/// 160 Mbit/s at 200 ms.
const CHUNKS_IN_FLIGHT_MAX: usize = 256;

/// A chunk in flight.
struct Parcel {
    arrival: Instant,
    /// Empty at the end of the stream.
    bytes: Vec<u8>,
}

/// Copies all bytes from `source` to `sink`, and forwards the end of the stream.
///
/// # Errors
/// Any error of either end, or `ConnectionReset` when a blackhole has discarded bytes and then healed.
pub(super) async fn carry(
    lane: &Lane,
    source: impl AsyncRead + Unpin,
    sink: impl AsyncWrite + Unpin,
    timer: Timer,
) -> io::Result<()> {
    let (wire, arrivals) = mpsc::channel(CHUNKS_IN_FLIGHT_MAX);
    tokio::try_join!(take_in(lane, source, wire), let_out(lane, sink, arrivals, timer))?;
    Ok(())
}

async fn take_in(lane: &Lane, mut source: impl AsyncRead + Unpin, wire: mpsc::Sender<Parcel>) -> io::Result<()> {
    let mut fault = lane.fault();
    let mut latest = Instant::now();
    let mut buffer = vec![0; CHUNK_LEN];
    loop {
        let current = *fault.borrow_and_update();
        match current {
            Fault::None => {}
            Fault::Stall => {
                changed(&mut fault).await?;
                continue;
            }
            Fault::Blackhole => return swallow(lane, source, &mut buffer).await,
        }
        let room = wire.reserve().await.map_err(|_| io::ErrorKind::BrokenPipe)?;
        let len = tokio::select! {
            biased;
            faulted = changed(&mut fault) => { faulted?; continue }
            read = source.read(&mut buffer) => read?,
        };
        // Jitter must not reorder the chunks of a stream.
        latest = latest.max(lane.arrival(len));
        room.send(Parcel { arrival: latest, bytes: buffer[..len].to_vec() });
        if len == 0 {
            return Ok(());
        }
    }
}

/// Discards all input. Always ends with an error, because the stream has a gap once the lane heals.
async fn swallow(lane: &Lane, mut source: impl AsyncRead + Unpin, buffer: &mut [u8]) -> io::Result<()> {
    let mut fault = lane.fault();
    let forget = async {
        while source.read(buffer).await? > 0 {}
        std::future::pending::<io::Result<()>>().await
    };
    tokio::select! {
        healed = fault.wait_for(|fault| *fault != Fault::Blackhole) => {
            let _lane_alive = healed.map_err(|_| io::ErrorKind::ConnectionReset)?;
            Err(io::ErrorKind::ConnectionReset.into())
        }
        failed = forget => failed,
    }
}

async fn let_out(
    lane: &Lane,
    mut sink: impl AsyncWrite + Unpin,
    mut arrivals: mpsc::Receiver<Parcel>,
    timer: Timer,
) -> io::Result<()> {
    let mut fault = lane.fault();
    while let Some(parcel) = arrivals.recv().await {
        timer.until(parcel.arrival).await;
        let passable = fault.wait_for(|fault| *fault == Fault::None).await;
        drop(passable.map_err(|_| io::ErrorKind::ConnectionReset)?);
        if parcel.bytes.is_empty() {
            return sink.shutdown().await;
        }
        sink.write_all(&parcel.bytes).await?;
        lane.count(parcel.bytes.len());
    }
    Ok(())
}

async fn changed(fault: &mut tokio::sync::watch::Receiver<Fault>) -> io::Result<()> {
    fault.changed().await.map_err(|_| io::ErrorKind::ConnectionReset.into())
}
