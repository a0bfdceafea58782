//! Measures the throughput of the link to another gateway when an operator asks, and answers pings.

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;

use futures_util::{Stream, StreamExt, stream};
use isthmus_api::LinkTest;
use isthmus_federation::caller;
use isthmus_federation::dial::Dialer;
use isthmus_federation::link::ping;
use isthmus_federation::raft::types::PeerAddress;
use isthmus_model::value::round_trip::RoundTrip;
use isthmus_wire::peer::link_client::LinkClient;
use isthmus_wire::peer::{Filler, Throughput, link_server};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep, timeout_at};
use tonic::{Request, Response, Status, Streaming};

/// How long a test sends in each direction. Only the second half is measured, to exclude TCP slow start.
const TRANSFER_DURATION: Duration = Duration::from_secs(4);
/// The maximum time for which a gateway sends test data, if the peer does not end the download earlier.
const SEND_DURATION_MAX: Duration = Duration::from_secs(10);
/// The bytes of one message: 0.13 s at 1 Mbit/s.
const CHUNK_BYTES: usize = 16 * 1024;
/// The maximum number of concurrent transfers that a gateway serves. Each saturates the link, and a test's previous
/// transfer may not have ended yet.
const TRANSFERS_MAX: usize = 4;
/// The maximum number of pings in a test, and the time limit for starting them.
const TEST_PING_LIMITS: (usize, Duration) = (7, Duration::from_secs(1));

/// Measures the link to `peer`. Each direction uses a dedicated connection, so that Raft messages do not queue behind
/// the test data.
///
/// # Errors
/// If the gateway cannot be reached, or is busy with other tests.
pub(crate) async fn test_link(dialer: &Dialer, peer: &PeerAddress) -> Result<LinkTest, Status> {
    let channel = dialer.dedicated_channel(peer);
    ping(channel.clone()).await?;
    let began = Instant::now();
    let mut round_trips = RoundTrip::default();
    for _ in (0..TEST_PING_LIMITS.0).take_while(|_| began.elapsed() < TEST_PING_LIMITS.1) {
        round_trips.record(ping(channel.clone()).await?);
    }
    let download = measure_throughput(LinkClient::new(channel).download(Filler::default()).await?.into_inner()).await?;
    let upload = LinkClient::new(dialer.dedicated_channel(peer)).upload(filler_stream()).await?.into_inner();
    Ok(LinkTest {
        cluster: peer.cluster.clone(),
        gateway: peer.gateway.clone(),
        round_trip_us: round_trips.median().map_or(0, |usual| u64::try_from(usual.as_micros()).unwrap_or(u64::MAX)),
        download_bits_per_second: download.bits_per_second,
        upload_bits_per_second: upload.bits_per_second,
    })
}

fn filler_stream() -> impl Stream<Item = Filler> + Send + 'static {
    stream::repeat_with(|| Filler { data: vec![0; CHUNK_BYTES] }).take_until(sleep(SEND_DURATION_MAX))
}

/// Reads for [`TRANSFER_DURATION`], and returns the throughput during the second half.
async fn measure_throughput(pieces: impl Stream<Item = Result<Filler, Status>>) -> Result<Throughput, Status> {
    let mut pieces = pin!(pieces);
    let end = Instant::now() + TRANSFER_DURATION;
    let half = TRANSFER_DURATION / 2;
    let mut bytes = 0;
    while let Ok(Some(piece)) = timeout_at(end, pieces.next()).await {
        let len = piece?.data.len() as u64;
        let now = Instant::now();
        if now >= end {
            break;
        }
        bytes += if now + half >= end { len } else { 0 };
    }
    Ok(Throughput { bits_per_second: bytes * 8 / half.as_secs() })
}

/// Serves other gateways' pings and throughput tests.
pub struct LinkService(Arc<Semaphore>);

impl Default for LinkService {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(TRANSFERS_MAX)))
    }
}

impl LinkService {
    fn admit<T>(&self, request: &Request<T>) -> Result<OwnedSemaphorePermit, Status> {
        caller::calling_gateway(request)?;
        let busy = |_| Status::resource_exhausted("the peer is busy with other link tests; try again in ten seconds");
        self.0.clone().try_acquire_owned().map_err(busy)
    }
}

#[tonic::async_trait]
impl link_server::Link for LinkService {
    type DownloadStream = Pin<Box<dyn Stream<Item = Result<Filler, Status>> + Send>>;

    async fn ping(&self, request: Request<Filler>) -> Result<Response<Filler>, Status> {
        caller::calling_gateway(&request)?;
        Ok(Response::new(Filler::default()))
    }

    async fn download(&self, request: Request<Filler>) -> Result<Response<Self::DownloadStream>, Status> {
        let permit = self.admit(&request)?;
        Ok(Response::new(Box::pin(filler_stream().map(move |piece| {
            let _held = &permit;
            Ok(piece)
        }))))
    }

    async fn upload(&self, request: Request<Streaming<Filler>>) -> Result<Response<Throughput>, Status> {
        let _permit = self.admit(&request)?;
        measure_throughput(request.into_inner()).await.map(Response::new)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn measured_throughput_excludes_slow_start() {
        let start = Instant::now();
        let pieces = stream::repeat(()).then(|()| async move {
            sleep(Duration::from_millis(if start.elapsed() < TRANSFER_DURATION / 4 { 100 } else { 10 })).await;
            Ok(Filler { data: vec![0; 1_250] })
        });
        assert_eq!(measure_throughput(pieces).await.expect("measured").bits_per_second, 1_000_000);
    }
}
