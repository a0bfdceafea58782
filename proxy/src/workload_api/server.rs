//! The service on its socket: which calls it accepts, and their answers.

use std::pin::Pin;
use std::sync::Arc;

use isthmus_identity::ExportedSvid;
use isthmus_wire::workload::spiffe_workload_api_server::{SpiffeWorkloadApi, SpiffeWorkloadApiServer};
use isthmus_wire::workload::{X509BundlesRequest, X509BundlesResponse, X509svid, X509svidRequest, X509svidResponse};
use tokio::sync::watch;
use tokio_stream::wrappers::WatchStream;
use tokio_stream::{Stream, StreamExt};
use tokio_util::sync::CancellationToken;
use tonic::service::interceptor::InterceptedService;
use tonic::{Request, Response, Status};
use tracing::info;

use super::feed::{Bundles, Feed, Material};
use crate::agent::AgentHandle;
use crate::config::WorkloadApiConfig;
use crate::net::unix::{Bounds, UnixBindError, UnixCaller, UnixServer};

/// The server's limits. A process keeps one connection open for life, and servers that fork workers have some dozens.
/// Each call takes a stream, and as many again are needed while a client restarts its calls.
pub(super) const BOUNDS: Bounds =
    Bounds { connections: 256, per_user: 128, streams: 8, stream_window: REQUEST_BYTES_MAX };
/// The largest request, in bytes. Valid request messages are empty.
const REQUEST_BYTES_MAX: u32 = 4 * 1024;

/// The Workload API with its socket bound.
#[derive(Debug)]
pub struct WorkloadApi {
    socket: UnixServer,
    feed: Arc<Feed>,
}

impl WorkloadApi {
    /// Binds the socket, replacing that of a killed sidecar. Must be called within a Tokio runtime.
    ///
    /// # Errors
    /// [`UnixBindError`].
    pub fn bind(config: WorkloadApiConfig, agent: AgentHandle) -> Result<Self, UnixBindError> {
        let WorkloadApiConfig { socket, callers } = config;
        Ok(Self { socket: UnixServer::bind(socket, callers, BOUNDS)?, feed: Arc::new(Feed::new(agent)) })
    }

    /// Serves until `shutdown`; then ends the streams and removes the socket.
    pub async fn serve(self, shutdown: CancellationToken) {
        let path = self.socket.path().display();
        let callers = self.socket.callers();
        info!(socket = %path, ?callers, "serving the SPIFFE Workload API");
        let server = SpiffeWorkloadApiServer::new(WorkloadApiService(self.feed.clone()));
        let server = server.max_decoding_message_size(REQUEST_BYTES_MAX as usize);
        let following = async {
            // The agent may end first: its last data is served to the end.
            shutdown.run_until_cancelled(self.feed.follow()).await;
            shutdown.cancelled().await;
            self.feed.stop();
        };
        tokio::join!(self.socket.serve(InterceptedService::new(server, admit), shutdown.clone()), following);
    }
}

/// The header that every SPIFFE client sends with every call (Workload Endpoint §3). A request forged through another
/// HTTP client (SSRF) does not have it.
const SECURITY_HEADER: &str = "workload.spiffe.io";

/// Admits a call, or returns the standard's error.
pub(super) fn admit(request: Request<()>) -> Result<Request<()>, Status> {
    let mut values = request.metadata().get_all(SECURITY_HEADER).iter();
    match (values.next(), values.next()) {
        (Some(value), None) if value == "true" => {}
        _ => return Err(Status::invalid_argument(format!("send the metadata {SECURITY_HEADER}: true, once"))),
    }
    match request.extensions().get() {
        Some(UnixCaller { admitted: true, .. }) => Ok(request),
        // SPIFFE clients recognize this exact message.
        _ => Err(Status::permission_denied("no identity issued")),
    }
}

type ResponseStream<M> = Pin<Box<dyn Stream<Item = Result<M, Status>> + Send>>;

/// Answers admitted calls. A stream buffers only its last message: a slow reader misses intermediate updates,
/// but not the current one.
#[derive(Clone, Debug)]
pub(super) struct WorkloadApiService(pub(super) Arc<Feed>);

#[tonic::async_trait]
impl SpiffeWorkloadApi for WorkloadApiService {
    type FetchX509SVIDStream = ResponseStream<X509svidResponse>;
    type FetchX509BundlesStream = ResponseStream<X509BundlesResponse>;

    async fn fetch_x509svid(
        &self,
        _request: Request<X509svidRequest>,
    ) -> Result<Response<Self::FetchX509SVIDStream>, Status> {
        let materials = self.served(|material| svid_response(material).is_some())?;
        Ok(Response::new(Box::pin(materials.map(|material| svid_response(&material).ok_or_else(|| over(&material))))))
    }

    async fn fetch_x509_bundles(
        &self,
        _request: Request<X509BundlesRequest>,
    ) -> Result<Response<Self::FetchX509BundlesStream>, Status> {
        let materials = self.served(|material| bundles_response(material).is_some())?;
        // A new certificate does not change the bundles.
        let mut last_sent: Option<Arc<Bundles>> = None;
        let news = move |material: &Material| {
            material.stopping || std::mem::replace(&mut last_sent, material.bundles.clone()) != material.bundles
        };
        let materials = materials.filter(news);
        Ok(Response::new(Box::pin(
            materials.map(|material| bundles_response(&material).ok_or_else(|| over(&material))),
        )))
    }
}

impl WorkloadApiService {
    /// Returns a stream of the current data and then each change.
    ///
    /// A call that cannot be answered yet fails with UNAVAILABLE, so that the client retries. PERMISSION_DENIED would
    /// say that the workload has no identity at all.
    fn served(&self, suffices: impl FnOnce(&Material) -> bool) -> Result<WatchStream<Material>, Status> {
        let served: watch::Receiver<Material> = self.0.subscribe();
        let current = served.borrow().clone();
        if suffices(&current) {
            return Ok(WatchStream::new(served));
        }
        Err(Status::unavailable(format!("no identity yet: {}", self.0.problem())))
    }
}

/// Returns the status that ends an open stream.
fn over(material: &Material) -> Status {
    Status::unavailable(if material.stopping { "the sidecar is stopping" } else { "the certificate has run out" })
}

fn svid_response(material: &Material) -> Option<X509svidResponse> {
    let bundles = material.bundles.as_deref()?;
    let svid = svid(material.svid.as_ref()?, bundles.own()?);
    Some(X509svidResponse { svids: vec![svid], crl: Vec::new(), federated_bundles: bundles.federated() })
}

fn svid(svid: &ExportedSvid, bundle: &[u8]) -> X509svid {
    X509svid {
        spiffe_id: svid.id().to_string(),
        x509_svid: svid.chain().flatten().copied().collect(),
        x509_svid_key: svid.private_key().to_vec(),
        bundle: bundle.to_vec(),
        hint: String::new(),
    }
}

fn bundles_response(material: &Material) -> Option<X509BundlesResponse> {
    let bundles = material.bundles.as_deref()?;
    // The standard requires the bundle of the workload's own trust domain.
    bundles.own()?;
    Some(X509BundlesResponse { crl: Vec::new(), bundles: bundles.all() })
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;

    fn verdict(values: &[&'static str], caller: Option<UnixCaller>) -> Code {
        let mut request = Request::new(());
        for value in values {
            request.metadata_mut().append(SECURITY_HEADER, value.parse().expect("valid"));
        }
        if let Some(caller) = caller {
            request.extensions_mut().insert(caller);
        }
        admit(request).map_or_else(|status| status.code(), |_| Code::Ok)
    }

    #[test]
    fn calls_need_the_header_and_an_admitted_caller() {
        let ours = Some(UnixCaller { uid: 1, admitted: true });
        let stranger = Some(UnixCaller { uid: 2, admitted: false });
        assert_eq!(verdict(&["true"], ours), Code::Ok);
        for forged in [&[][..], &["True"], &["1"], &[""], &["true", "true"], &["true", "false"]] {
            assert_eq!(verdict(forged, ours), Code::InvalidArgument, "{forged:?}");
        }
        assert_eq!(verdict(&[], stranger), Code::InvalidArgument, "the header is looked at first");
        assert_eq!(verdict(&["true"], stranger), Code::PermissionDenied);
        assert_eq!(verdict(&["true"], None), Code::PermissionDenied, "fail closed");
    }
}
