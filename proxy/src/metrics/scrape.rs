//! The HTTP response to a scrape. It is streamed, and compressed if the scraper accepts gzip.

use std::fmt;
use std::io::{self, Write};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use futures_util::Stream;
use http::{HeaderMap, HeaderValue, Response, header};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::task::yield_now;

use super::exposition::MetricsText;

/// The most responses that are written at once: for a pair of Prometheus servers, an agent and a person. Further
/// scrapes wait.
const SCRAPES_MAX: usize = 4;
/// The bytes of text that are written in one step. Requests on the same thread wait for at most one step.
const CHUNK_LEN: usize = 64 * 1024;
/// A response is aborted when its scraper has taken no chunk for this long, so that a waiting scrape begins within
/// Prometheus' timeout of 10 s.
const STALL_TIMEOUT: Duration = Duration::from_secs(5);

/// Limits the concurrent scrapes of a process. Clones share the limit.
#[derive(Clone, Debug)]
pub struct Scrapes(Arc<Semaphore>);

impl Default for Scrapes {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(SCRAPES_MAX)))
    }
}

impl Scrapes {
    /// Waits for a turn, and then responds with the text that `expose` returns. `asked` has the request's header fields.
    ///
    /// # Errors
    /// If a metric cannot be written.
    pub async fn respond(
        &self,
        asked: &HeaderMap,
        expose: impl FnOnce() -> Result<MetricsText, fmt::Error>,
    ) -> io::Result<Response<ScrapeBody>> {
        let permit = self.0.clone().acquire_owned().await.map_err(io::Error::other)?;
        let text = expose().map_err(io::Error::other)?;

        let mut headers = HeaderMap::new();
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(text.content_type()));
        headers.insert(header::VARY, HeaderValue::from_static("accept, accept-encoding"));
        // The servers limit a connection's age, which would cut a later scrape on the same connection short.
        headers.insert(header::CONNECTION, HeaderValue::from_static("close"));
        let gzip = accepts_gzip(asked).then(|| GzEncoder::new(Vec::new(), Compression::fast()));
        if gzip.is_some() {
            headers.insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
        }

        let mut encoder = ChunkEncoder { text, rest: Bytes::new(), gzip };
        let first = encoder.next_chunk()?;
        let (sender, chunks) = mpsc::channel(1);
        if first.is_last {
            headers.insert(header::CONTENT_LENGTH, first.bytes.len().into());
        } else {
            tokio::spawn(encoder.send_chunks(sender, permit));
        }

        let mut response = Response::new(ScrapeBody { first: Some(first), chunks, has_ended: false });
        *response.headers_mut() = headers;
        Ok(response)
    }
}

/// Whether `Accept-Encoding` lists gzip with a weight above 0 (RFC 9110 §12.5.3).
fn accepts_gzip(asked: &HeaderMap) -> bool {
    let fields = asked.get_all(header::ACCEPT_ENCODING).iter().filter_map(|field| field.to_str().ok());
    fields.flat_map(|field| field.split(',')).any(|entry| {
        let (coding, parameter) = entry.split_once(';').unwrap_or((entry, ""));
        let weight = parameter.split_once('=').and_then(|(_, weight)| weight.trim().parse::<f32>().ok());
        coding.trim().eq_ignore_ascii_case("gzip") && weight.is_none_or(|weight| weight > 0.0)
    })
}

struct ScrapeChunk {
    bytes: Bytes,
    is_last: bool,
}

/// Cuts a text into chunks, and compresses them.
struct ChunkEncoder {
    text: MetricsText,
    /// The end of a part that did not fit into the last chunk.
    rest: Bytes,
    gzip: Option<GzEncoder<Vec<u8>>>,
}

impl ChunkEncoder {
    /// Encodes the next [`CHUNK_LEN`] bytes of text. The chunk is empty if the compressor holds them back.
    fn next_chunk(&mut self) -> io::Result<ScrapeChunk> {
        let mut plain = Vec::with_capacity(CHUNK_LEN);
        while plain.len() < CHUNK_LEN {
            if self.rest.is_empty() {
                let Some(part) = self.text.next() else { break };
                self.rest = part.map_err(io::Error::other)?;
            }
            let fitting = self.rest.len().min(CHUNK_LEN - plain.len());
            plain.extend_from_slice(&self.rest.split_to(fitting));
        }

        let is_last = plain.len() < CHUNK_LEN;
        let Some(gzip) = &mut self.gzip else { return Ok(ScrapeChunk { bytes: plain.into(), is_last }) };
        gzip.write_all(&plain)?;
        if is_last {
            gzip.try_finish()?;
        }
        Ok(ScrapeChunk { bytes: std::mem::take(gzip.get_mut()).into(), is_last })
    }

    /// Sends the remaining chunks, unless the scraper leaves or stalls. This is a task of its own, because the body of
    /// a stalled response is not polled, and so could not release the permit.
    async fn send_chunks(mut self, sender: mpsc::Sender<ScrapeChunk>, _permit: OwnedSemaphorePermit) {
        while let Ok(chunk) = self.next_chunk() {
            let is_last = chunk.is_last;
            let has_content = is_last || !chunk.bytes.is_empty();
            if has_content && sender.send_timeout(chunk, STALL_TIMEOUT).await.is_err() {
                return;
            }
            if is_last {
                return;
            }
            yield_now().await;
        }
    }
}

/// The body of a response to a scrape. It ends with an error if it is incomplete.
pub struct ScrapeBody {
    first: Option<ScrapeChunk>,
    chunks: mpsc::Receiver<ScrapeChunk>,
    has_ended: bool,
}

impl Stream for ScrapeBody {
    type Item = io::Result<Bytes>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        while !self.has_ended {
            let chunk = match self.first.take() {
                Some(first) => Some(first),
                None => ready!(self.chunks.poll_recv(cx)),
            };
            let Some(ScrapeChunk { bytes, is_last }) = chunk else {
                self.has_ended = true;
                return Poll::Ready(Some(Err(io::Error::other("the scrape was aborted before its end"))));
            };

            self.has_ended = is_last;
            if !bytes.is_empty() {
                return Poll::Ready(Some(Ok(bytes)));
            }
        }
        Poll::Ready(None)
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use futures_util::{StreamExt, TryStreamExt};
    use prometheus_client::registry::Registry;
    use tokio::time::{Instant, advance};

    use super::*;
    use crate::metrics::Metrics;
    use crate::metrics::exposition::expose;
    use crate::observe::pairs::{CallProtocol, CalledDestination, PairEnd, PairKey, ReporterSide, SERIES_TTL};

    /// A sidecar's metrics.
    struct Scraped {
        registry: Registry,
        metrics: Metrics,
    }

    impl Scraped {
        fn with_pairs(count: usize) -> Self {
            let mut registry = Registry::default();
            let metrics = Metrics::register(&mut registry);
            for number in 0..count {
                metrics.pairs.get(PairKey {
                    reporter: ReporterSide::Source,
                    protocol: CallProtocol::Http,
                    source: PairEnd::default(),
                    destination: PairEnd::default(),
                    service: CalledDestination::External(format!("host-{number}").into()),
                });
            }
            Self { registry, metrics }
        }

        async fn respond(&self, encoding: &'static str) -> Response<ScrapeBody> {
            let asked = HeaderMap::from_iter([(header::ACCEPT_ENCODING, HeaderValue::from_static(encoding))]);
            let text = || expose(&self.registry, &self.metrics, &asked);
            self.metrics.scrapes.respond(&asked, text).await.expect("a response")
        }
    }

    async fn chunks(response: Response<ScrapeBody>) -> io::Result<Vec<Bytes>> {
        response.into_body().try_collect().await
    }

    #[tokio::test]
    async fn a_large_answer_comes_in_chunks_and_gzip_has_the_same_text() {
        for count in [0, 30] {
            let scraped = Scraped::with_pairs(count);
            let response = scraped.respond("identity").await;
            assert_eq!(response.headers().contains_key(header::CONTENT_LENGTH), count == 0);
            assert!(!response.headers().contains_key(header::CONTENT_ENCODING));
            let plain = chunks(response).await.expect("whole");
            assert!(plain.iter().all(|chunk| chunk.len() <= CHUNK_LEN));
            let plain = String::from_utf8(plain.concat()).expect("text");
            assert_eq!(plain.matches("istio_response_bytes_count{").count(), count);
            assert_eq!(plain.matches("# TYPE istio_response_bytes histogram").count(), count.min(1));
            assert!(plain.ends_with("# EOF\n"));

            let response = scraped.respond("gzip").await;
            assert_eq!(response.headers()[header::CONTENT_ENCODING], "gzip");
            let compressed = chunks(response).await.expect("whole").concat();
            let mut text = String::new();
            flate2::read::GzDecoder::new(&compressed[..]).read_to_string(&mut text).expect("gzip");
            assert!(text == plain && 2 * compressed.len() < plain.len());
        }
    }

    #[test]
    fn gzip_is_used_only_if_it_is_listed_with_a_weight() {
        for (field, expected) in [
            ("gzip", true),
            ("deflate, GZIP ; q=0.5, br", true),
            ("gzip;q=0", false),
            ("br, gzip; q=0.000", false),
            ("identity", false),
            ("gzipped", false),
            ("", false),
        ] {
            let asked = HeaderMap::from_iter([(header::ACCEPT_ENCODING, HeaderValue::from_static(field))]);
            assert_eq!(accepts_gzip(&asked), expected, "{field}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_scrapers_delay_another_only_briefly_and_get_an_error() {
        let scraped = Scraped::with_pairs(30);
        let start = Instant::now();
        let mut stalled = Vec::new();
        for _ in 0..SCRAPES_MAX {
            stalled.push(scraped.respond("identity").await);
        }
        assert_eq!(start.elapsed(), Duration::ZERO);

        let further = scraped.respond("identity").await;
        assert_eq!(start.elapsed(), STALL_TIMEOUT);
        chunks(further).await.expect("whole");
        chunks(stalled.remove(0)).await.expect_err("incomplete");
    }

    #[tokio::test(start_paused = true)]
    async fn a_scraper_that_leaves_frees_its_turn_at_once() {
        let scraped = Scraped::with_pairs(30);
        let start = Instant::now();
        for _ in 0..3 * SCRAPES_MAX {
            scraped.respond("identity").await;
        }
        assert_eq!(start.elapsed(), Duration::ZERO);
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_scraper_is_served_and_holds_neither_locks_nor_pairs() {
        let scraped = Scraped::with_pairs(30);
        let mut body = scraped.respond("identity").await.into_body();
        for _ in 0..4 {
            body.next().await.expect("a chunk").expect("not aborted");
            advance(STALL_TIMEOUT / 2).await;
        }

        scraped.metrics.remove_expired(Instant::now() + SERIES_TTL);
        assert!(scraped.metrics.pairs.current().is_empty());
        let rest: Vec<Bytes> = body.try_collect().await.expect("whole");
        assert!(rest.concat().ends_with(b"\n# EOF\n"));
    }
}
