//! Bounded GET requests to external servers, one per connection.

pub(crate) mod cache;
pub(crate) mod problems;
#[cfg(test)]
pub(crate) mod tests;

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::select_ok;
use http::header::{ACCEPT, HOST};
use http::uri::Authority;
use http::{HeaderName, Request, Response, StatusCode, Uri};
use http_body_util::{BodyExt, Empty, Limited};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use isthmus_config::FetchHost;
use isthmus_identity::tls::web_client_config;
use isthmus_model::catalog::LocalCatalog;
use isthmus_model::name::ServiceName;
use isthmus_model::rules::external::is_external;
use isthmus_proxy::net::system_roots::system_roots;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::sleep;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::ServerName;

/// The timeout of one request, including the connection setup. Istio waits 5 s for an issuer's keys.
pub(crate) const ANSWER_WITHIN: Duration = Duration::from_secs(10);

/// The head start of a connection attempt before that to the next address.
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);
/// The most addresses of a host that are tried.
const ATTEMPTS_MAX: u32 = 24;

/// The error of a GET request. It never contains the response, which would let the author of the URL read other pages.
#[derive(Debug, thiserror::Error)]
pub(crate) enum GetError {
    #[error(transparent)]
    Http(#[from] hyper::Error),
    #[error("the request is malformed: {0}")]
    Request(#[from] http::Error),
    #[error("the answer broke off or has more than {0} bytes")]
    Body(usize),
    #[error("the server responded with status {0} (redirects are not followed)")]
    Status(StatusCode),
    #[error("the response body is not text")]
    Content,
}

/// The error of fetching a resource that an object refers to.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FetchError {
    #[error("{0:?} is not an address of HTTPS")]
    Address(String),
    #[error("{0} leads to no address outside this machine")]
    Inside(String),
    #[error("`fetch_hosts` in gateway.yaml does not list {0}")]
    Unlisted(String),
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("no answer within {0:?}")]
    Timeout(Duration),
    #[error(transparent)]
    Get(#[from] GetError),
    #[error("the fetch ended with an internal error")]
    Panic,
    #[error("{0}")]
    Content(String),
}

/// Returns a TLS connector that trusts the system's root certificates.
pub(crate) fn connector() -> TlsConnector {
    TlsConnector::from(web_client_config(system_roots().iter().cloned()))
}

/// Connects to the first of `addresses` that answers. Attempts overlap, so that a silent address does not use up the
/// time of the others (RFC 8305 §5).
async fn connect(addresses: &[SocketAddr]) -> io::Result<TcpStream> {
    let attempts = (0..ATTEMPTS_MAX).zip(addresses).map(|(earlier, address)| {
        Box::pin(async move {
            sleep(ATTEMPT_DELAY * earlier).await;
            TcpStream::connect(address).await
        })
    });
    Ok(select_ok(attempts).await?.0)
}

/// Sends a GET request for `target` over `stream`, and returns the response body as text.
pub(crate) async fn get_over<S>(
    stream: S,
    authority: &Authority,
    target: &str,
    len_max: usize,
) -> Result<String, GetError>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let headers = [(ACCEPT, "application/json".to_owned())];
    text(ask_over(stream, authority, target, &headers, len_max).await?)
}

/// Returns the body of a 200 response as text.
pub(crate) fn text(response: Response<Bytes>) -> Result<String, GetError> {
    if response.status() != StatusCode::OK {
        return Err(GetError::Status(response.status()));
    }
    String::from_utf8(response.into_body().into()).map_err(|_| GetError::Content)
}

async fn ask_over<S>(
    stream: S,
    authority: &Authority,
    target: &str,
    headers: &[(HeaderName, String)],
    len_max: usize,
) -> Result<Response<Bytes>, GetError>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let mut request = Request::get(target).header(HOST, authority.as_str());
    for (name, value) in headers {
        request = request.header(name, value.as_bytes());
    }
    let request = request.body(Empty::<Bytes>::new())?;
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
    // The task ends with the request, which reports any error.
    tokio::spawn(connection);
    let (parts, body) = sender.send_request(request).await?.into_parts();
    let body = Limited::new(body, len_max).collect().await.map_err(|_| GetError::Body(len_max))?;
    Ok(Response::from_parts(parts, body.to_bytes()))
}

/// The servers that the gateway may fetch from on behalf of objects.
#[derive(Clone, Debug, Default)]
pub(crate) struct FetchAllowlist {
    /// Whether loopback addresses are allowed, as in a federation that runs on one machine.
    pub(crate) allow_loopback: bool,
    /// The allowlist `fetch_hosts`. `None` allows every external host, including those in private networks, where many
    /// token issuers and image registries are.
    pub(crate) listed: Option<Arc<[FetchHost]>>,
}

impl FetchAllowlist {
    /// Resolves `host`, and returns its allowed addresses.
    async fn addresses(&self, host: &str, port: u16) -> Result<Vec<SocketAddr>, FetchError> {
        self.allowed(host, tokio::net::lookup_host((host, port)).await?)
    }

    /// Returns those addresses of `host` that are allowed, at least one.
    fn allowed(&self, host: &str, found: impl Iterator<Item = SocketAddr>) -> Result<Vec<SocketAddr>, FetchError> {
        let mut found: Vec<SocketAddr> = found.filter(|found| is_external(found.ip(), self.allow_loopback)).collect();
        if found.is_empty() {
            return Err(FetchError::Inside(host.to_owned()));
        }
        if let Some(listed) = &self.listed {
            found.retain(|found| listed.iter().any(|entry| entry.admits(host, found.ip())));
        }
        if found.is_empty() { Err(FetchError::Unlisted(host.to_owned())) } else { Ok(found) }
    }
}

/// The HTTPS client for URLs in objects. It restricts the servers (SSRF), because many users can write objects, and the
/// gateway reaches more hosts than they do.
#[derive(Clone)]
pub(crate) struct Outside {
    /// Trusts other authorities than the system's.
    tls: Option<TlsConnector>,
    pub(crate) servers: FetchAllowlist,
}

impl Outside {
    pub(crate) fn new(servers: FetchAllowlist) -> Self {
        Self { tls: None, servers }
    }

    /// Returns the response from an HTTPS URL, whatever its status.
    pub(crate) async fn ask(
        &self,
        address: &str,
        headers: &[(HeaderName, String)],
        len_max: usize,
    ) -> Result<Response<Bytes>, FetchError> {
        let malformed = || FetchError::Address(address.to_owned());
        let uri: Uri = address.parse().map_err(|_| malformed())?;
        let (Some("https"), Some(authority)) = (uri.scheme_str(), uri.authority()) else { return Err(malformed()) };
        let host = authority.host().trim_start_matches('[').trim_end_matches(']');
        let outside = self.servers.addresses(host, authority.port_u16().unwrap_or(443)).await?;
        let name = ServerName::try_from(host.to_owned()).map_err(|_| malformed())?;
        let stream = self.tls.clone().unwrap_or_else(connector).connect(name, connect(&outside).await?).await?;
        let target = uri.path_and_query().map_or("/", |target| target.as_str());
        Ok(ask_over(stream, authority, target, headers, len_max).await?)
    }

    /// Returns the text at an `http` URL. If its host is a Service of `catalog`, one of its instances is asked: without
    /// Kubernetes, no DNS server knows such names.
    pub(crate) async fn get_plain(
        &self,
        uri: &Uri,
        catalog: &LocalCatalog,
        len_max: usize,
    ) -> Result<String, FetchError> {
        let authority = uri.authority().ok_or_else(|| FetchError::Address(uri.to_string()))?;
        let host = authority.host().trim_matches(['[', ']']);
        let port = authority.port_u16().unwrap_or(80);
        let name = ServiceName::from_host(host).or_else(|| ServiceName::from_cluster_host(host, None));
        let addresses = match name.and_then(|name| catalog.services.get(&name)) {
            Some(service) => {
                let ready = service.endpoints.iter().filter(|instance| instance.accepts_traffic());
                let ready =
                    ready.filter_map(|instance| Some(SocketAddr::new(instance.address, *instance.ports.get(&port)?)));
                self.servers.allowed(host, ready)?
            }
            None => self.servers.addresses(host, port).await?,
        };
        let target = uri.path_and_query().map_or("/", |target| target.as_str());
        Ok(get_over(connect(&addresses).await?, authority, target, len_max).await?)
    }
}
