//! The admin API's client: HTTP/1.1 over a Unix socket, TCP or a Kubernetes exec stream, one request per connection.
//! A user who may not exec asks through [queries](kube::query) instead.

use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;
use std::{fmt, io};

use bytes::Bytes;
use http::{Method, Request, StatusCode, header};
use http_body_util::{BodyExt, Full, Limited};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use isthmus_api as api;
use isthmus_model::name::Label;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, UnixStream};

use super::kube::query::{AdminQuestion, ReadAccess};
use super::kube::{self, open_tunnel};
use super::{CliError, actor, notify};

/// The connect timeout, to the same machine or through a Kubernetes API.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The response timeout. A write waits ten seconds for a quorum, and a leaving cluster five more for confirmation; then
/// the gateway reports the failure itself.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(20);
/// The delay after which the user is notified of the wait.
const PATIENCE: Duration = Duration::from_secs(2);
/// The largest answer: 50,000 services with a kilobyte for each of a few clusters.
const ANSWER_BYTES_MAX: usize = 256 << 20;

/// The address of a gateway's admin API.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AdminAddress {
    /// The socket in the data directory.
    Socket(PathBuf),
    /// The read-only port: `host:port`.
    Port(String),
    /// A kubeconfig context and a gateway pod in its cluster; `None` selects any ready pod.
    Context(String, Option<String>),
}

impl AdminAddress {
    /// The kubeconfig's context, for a gateway in Kubernetes.
    fn context(&self) -> Option<&str> {
        match self {
            Self::Context(context, _) => Some(context),
            Self::Socket(_) | Self::Port(_) => None,
        }
    }

    /// Returns advice for when the gateway is unreachable.
    pub(super) fn connection_advice(&self, error: &io::Error) -> &'static str {
        match self {
            Self::Socket(_) | Self::Port(_) => {
                "Check that it runs on this machine, that --admin or ISTHMUS_ADMIN names admin.sock in its data_dir\n\
                 (unix:PATH) or its admin port (http://HOST:PORT), and that you may open the socket.\n\
                 For a gateway in Kubernetes, add --context NAME."
            }
            Self::Context(..) if error.kind() == io::ErrorKind::HostUnreachable => {
                "Check the nodes: `kubectl get nodes`."
            }
            Self::Context(..) if error.kind() == io::ErrorKind::InvalidInput => {
                "Check the context's name (`kubectl config get-contexts`), and that kubectl works with it."
            }
            Self::Context(..) if error.kind() == io::ErrorKind::PermissionDenied => {
                "With the role `view` in a namespace, add -n NAMESPACE to `top`, `explain` and the lists. `status` needs\n\
                 the ClusterRole isthmus-reader, `tap` isthmus-tap, and changes need pods/exec in isthmus-system:\n\
                 see docs/how-to/read-access.md."
            }
            Self::Context(..) => {
                "Check the context's name (`kubectl config get-contexts`), and that the gateways run there\n\
                 (`kubectl -n isthmus-system get pods`)."
            }
        }
    }
}

impl FromStr for AdminAddress {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let bad = || format!("{text:?} is not an admin address: write unix:PATH or http://HOST:PORT");
        if let Some(path) = text.strip_prefix("unix:").filter(|path| !path.is_empty()) {
            return Ok(Self::Socket(path.into()));
        }
        let authority = text.strip_prefix("http://").map(|rest| rest.strip_suffix('/').unwrap_or(rest));
        let authority = authority.and_then(|rest| rest.parse::<http::uri::Authority>().ok()).ok_or_else(bad)?;
        if authority.port_u16().is_none() {
            return Err(bad());
        }
        Ok(Self::Port(authority.to_string()))
    }
}

impl fmt::Display for AdminAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Socket(path) => write!(f, "unix:{}", path.display()),
            Self::Port(authority) => write!(f, "http://{authority}"),
            Self::Context(context, None) if context.is_empty() => f.write_str("the default context"),
            Self::Context(context, None) => write!(f, "context {context}"),
            Self::Context(context, Some(pod)) => write!(f, "context {context}, pod {pod}"),
        }
    }
}

/// A client of one gateway's admin API.
#[derive(Clone, Debug)]
pub struct AdminClient {
    address: AdminAddress,
    read_access: ReadAccess,
}

impl AdminClient {
    /// A client of the gateway at `address`.
    #[must_use]
    pub fn new(address: AdminAddress) -> Self {
        Self { address, read_access: ReadAccess::default() }
    }

    pub(crate) fn is_in_kubernetes(&self) -> bool {
        self.address.context().is_some()
    }

    /// Returns the client for a question about `namespace`, in which a reader then needs the right to read.
    pub(crate) fn about(&self, namespace: &Label) -> Self {
        let mut client = self.clone();
        client.read_access.namespace = Some(namespace.clone());
        client
    }

    /// Returns the namespace that the answers so far were limited to, because the user may read no more.
    pub(crate) fn readable_namespace(&self, cluster: &::kube::Client) -> Option<String> {
        self.read_access.readable_namespace(cluster)
    }

    /// Returns a client for a gateway that holds the root key, if the user gave only a Kubernetes context. If the user
    /// chose a specific pod or machine, returns this client.
    pub(super) async fn for_keeper_gateway(&self) -> Result<Self, CliError> {
        let AdminAddress::Context(_, None) = &self.address else { return Ok(self.clone()) };
        let status = self.get("/v1/status").await?;
        let api::Status { cluster, gateway, registry, .. } =
            serde_json::from_value(status).map_err(|error| unreadable(&error))?;
        // Prefer the responding gateway if it has the key. With cluster roles, every gateway of a keeper has the key,
        // and the cluster's voter may be down.
        let keeps = |keeper: &Value| keeper["node"] == registry.node;
        if self.get("/v1/ca").await?["roots"][0]["keepers"].as_array().is_some_and(|keepers| keepers.iter().any(keeps))
        {
            return Ok(self.for_gateway(&gateway));
        }
        let voter = registry.voters.into_iter().find(|voter| voter.cluster.as_ref() == Some(&cluster));
        Ok(self.for_gateway(&voter.and_then(|voter| voter.gateway).unwrap_or(gateway)))
    }

    /// Returns a client for the pod of `gateway` if the address is a context, and a clone otherwise. A gateway has the
    /// name of its pod.
    pub(super) fn for_gateway(&self, gateway: &Label) -> Self {
        let AdminAddress::Context(context, _) = &self.address else { return self.clone() };
        Self { address: AdminAddress::Context(context.clone(), Some(gateway.to_string())), ..self.clone() }
    }

    /// Sends a GET request.
    ///
    /// # Errors
    /// When the gateway returns an error or does not answer.
    pub async fn get(&self, path: &str) -> Result<Value, CliError> {
        self.call(Method::GET, path, Bytes::new()).await
    }

    /// Sends a GET request, and parses the response.
    pub(crate) async fn get_as<T: DeserializeOwned>(&self, path: &str) -> Result<T, CliError> {
        serde_json::from_value(self.get(path).await?).map_err(|error| unreadable(&error))
    }

    /// Sends a POST request.
    ///
    /// # Errors
    /// When the gateway returns an error or does not answer.
    pub async fn post(&self, path: &str, body: &impl serde::Serialize) -> Result<Value, CliError> {
        let body = serde_json::to_vec(body).map_err(|error| CliError::Failed(error.to_string()))?;
        self.call(Method::POST, path, body.into()).await
    }

    /// Sends a POST request whose response is expected to take seconds.
    pub(super) async fn post_slow(&self, path: &str, body: &impl serde::Serialize) -> Result<Value, CliError> {
        let body = serde_json::to_vec(body).map_err(|error| CliError::Failed(error.to_string()))?;
        self.log_in().await?;
        let answer = self.exchange_with_timeout(Method::POST, path, body.into()).await?;
        serde_json::from_slice(&answer).map_err(|error| unreadable(&error))
    }

    /// Sends a POST request whose response is not JSON.
    pub(super) async fn fetch(&self, path: &str, body: &impl serde::Serialize) -> Result<Bytes, CliError> {
        let body = serde_json::to_vec(body).map_err(|error| CliError::Failed(error.to_string()))?;
        self.answer(Method::POST, path, body.into()).await
    }

    /// Sends a DELETE request.
    ///
    /// # Errors
    /// When the gateway returns an error or does not answer.
    pub async fn delete(&self, path: &str) -> Result<Value, CliError> {
        self.call(Method::DELETE, path, Bytes::new()).await
    }

    /// Logs in to the cluster, if the address is a context. A login may be interactive, so it must run before any
    /// timeout starts.
    async fn log_in(&self) -> Result<(), CliError> {
        let AdminAddress::Context(context, _) = &self.address else { return Ok(()) };
        let failed = |reason| self.unreachable(io::Error::new(io::ErrorKind::InvalidInput, reason));
        kube::client(Some(context)).await.map(drop).map_err(failed)
    }

    async fn call(&self, method: Method, path: &str, body: Bytes) -> Result<Value, CliError> {
        let answer = self.answer(method, path, body).await?;
        serde_json::from_slice(&answer).map_err(|error| unreadable(&error))
    }

    async fn answer(&self, method: Method, path: &str, body: Bytes) -> Result<Bytes, CliError> {
        self.log_in().await?;
        let mut answer = std::pin::pin!(self.exchange_with_timeout(method, path, body));
        tokio::select! {
            answered = answer.as_mut() => answered,
            () = tokio::time::sleep(PATIENCE) => {
                notify(format_args!("isthmus: waiting for the gateway at {} ...", self.address));
                answer.await
            }
        }
    }

    async fn exchange_with_timeout(&self, method: Method, path: &str, body: Bytes) -> Result<Bytes, CliError> {
        let answered = tokio::time::timeout(ANSWER_TIMEOUT, self.exchange(method, path, body)).await;
        let silent = || io::Error::new(io::ErrorKind::TimedOut, format!("no answer in {ANSWER_TIMEOUT:?}"));
        answered.unwrap_or_else(|_| Err(self.unreachable(silent())))
    }

    async fn exchange(&self, method: Method, path: &str, body: Bytes) -> Result<Bytes, CliError> {
        let Some(context) = self.address.context() else { return self.exchange_over_http(method, path, body).await };
        if !self.read_access.is_needed() {
            match self.exchange_over_http(method.clone(), path, body.clone()).await {
                Err(CliError::Unreachable { source, .. }) if source.kind() == io::ErrorKind::PermissionDenied => {
                    self.read_access.record_refused_exec();
                }
                answer => return answer,
            }
        }
        let question = AdminQuestion { method: method.as_str(), path, body: &String::from_utf8_lossy(&body) };
        let answer = self.read_access.ask(context, &question).await.map_err(|error| match error.kind() {
            io::ErrorKind::InvalidData => CliError::Failed(error.to_string()),
            io::ErrorKind::ResourceBusy => CliError::Unavailable(error.to_string()),
            _ => self.unreachable(error),
        })?;
        let status = StatusCode::from_u16(answer.code).unwrap_or(StatusCode::BAD_GATEWAY);
        let body = answer.decompress(ANSWER_BYTES_MAX).map_err(|error| self.unreachable(error))?;
        if status.is_success() { Ok(body.into()) } else { Err(refusal(status, &body)) }
    }

    async fn exchange_over_http(&self, method: Method, path: &str, body: Bytes) -> Result<Bytes, CliError> {
        let host = match &self.address {
            AdminAddress::Socket(_) | AdminAddress::Context(..) => "localhost",
            AdminAddress::Port(authority) => authority,
        };
        let is_audited = method != Method::GET;
        let mut request = Request::builder()
            .method(method)
            .uri(path)
            .header(header::HOST, host)
            .header(header::CONTENT_TYPE, "application/json")
            .body(Full::new(body))
            .map_err(|error| CliError::Failed(error.to_string()))?;
        if is_audited && let Some(claim) = actor::header(self.address.context()).await {
            request.headers_mut().insert(api::ACTOR_HEADER, claim);
        }
        let connected = tokio::time::timeout(CONNECT_TIMEOUT, self.connect()).await;
        let sender = connected.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
        let mut sender = sender.map_err(|error| self.unreachable(error))?;
        let response = sender.send_request(request).await.map_err(|error| self.unreachable(io::Error::other(error)))?;
        let status = response.status();
        let body = Limited::new(response.into_body(), ANSWER_BYTES_MAX).collect().await;
        let body = body.map_err(|error| self.unreachable(io::Error::other(error)))?.to_bytes();
        if status.is_success() { Ok(body) } else { Err(refusal(status, &body)) }
    }

    async fn connect(&self) -> io::Result<AdminConnection> {
        match &self.address {
            AdminAddress::Socket(path) => handshake(UnixStream::connect(path).await?).await,
            AdminAddress::Port(authority) => handshake(TcpStream::connect(authority).await?).await,
            AdminAddress::Context(context, pod) => open_tunnel(context, pod.as_deref()).await,
        }
    }

    fn unreachable(&self, source: io::Error) -> CliError {
        CliError::Unreachable { address: self.address.clone(), source }
    }
}

/// A connection to an admin API.
pub(crate) type AdminConnection = http1::SendRequest<Full<Bytes>>;

/// Starts an HTTP/1 client connection over `stream`.
pub(crate) async fn handshake(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
) -> io::Result<AdminConnection> {
    let (sender, connection) = http1::handshake(TokioIo::new(stream)).await.map_err(io::Error::other)?;
    // The task ends when the sender is dropped; connection errors surface in the response.
    tokio::spawn(connection);
    Ok(sender)
}

fn refusal(status: StatusCode, body: &[u8]) -> CliError {
    let message = serde_json::from_slice::<api::Failure>(body).map(|failure| failure.error);
    let message = message.unwrap_or_else(|_| format!("the gateway answered {status}: is this its admin API?"));
    match status {
        StatusCode::SERVICE_UNAVAILABLE => CliError::Unavailable(message),
        // Gateways of all releases answer an unknown route with these words.
        StatusCode::NOT_FOUND if message.starts_with("there is no /v1/") => CliError::Failed(format!(
            "the gateway does not know this command ({message}): upgrade it to the version shown by `isthmus --version`"
        )),
        _ => CliError::Failed(message),
    }
}

/// Returns the error for a response that this release cannot parse.
pub(super) fn unreadable(error: &serde_json::Error) -> CliError {
    CliError::Failed(format!(
        "the gateway's answer is unreadable ({error}): is it of another release than this command?"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn admin_address_is_a_unix_socket_or_an_http_url() {
        for text in ["unix:/run/admin.sock", "http://127.0.0.1:15000", "http://[::1]:15000"] {
            assert_eq!(text.parse::<AdminAddress>().expect("valid").to_string(), text);
        }
        for bad in ["", "unix:", "/run/admin.sock", "http://localhost", "https://localhost:1", "http://a:1/x"] {
            assert!(bad.parse::<AdminAddress>().is_err(), "{bad}");
        }
    }

    #[test]
    fn only_an_unknown_route_gets_the_advice_to_upgrade() {
        let advises = |body: &str| refusal(StatusCode::NOT_FOUND, body.as_bytes()).to_string().contains("upgrade");
        assert!(advises(r#"{"error": "there is no /v1/events"}"#));
        assert!(!advises(r#"{"error": "there is no such token"}"#));
    }
}
