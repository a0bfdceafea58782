//! A gRPC channel to one gateway: over our own TLS to a port, in plaintext to a socket of this machine.
//!
//! The handshake is made here and not by tonic, because the gateway is verified by its SPIFFE ID and, at
//! first contact, by the pin in the token; tonic gets the finished connection.

use std::future::Future;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use isthmus_identity::{Expected, IdentityError, LiveIdentity, VerifyError, pinned_client_config};
use isthmus_model::name::NameError;
use isthmus_model::name::spiffe::SpiffeId;
use isthmus_model::rules::traffic::Keepalive;
use isthmus_wire::WireError;
use isthmus_wire::control::control_client::ControlClient;
use isthmus_wire::view::UPDATE_BYTES_MAX;
use tokio::net::UnixStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::ClientConfig;
use tokio_rustls::rustls::pki_types::ServerName;
use tonic::transport::{Channel, Endpoint};

use super::attempts::{AuthMethod, ControlAddr};
use super::{AgentConfig, BootstrapAuth};
use crate::net::grpc::{self, GrpcIo};
use crate::net::socket::new_socket;
use crate::net::tcp::TcpStream;

/// The timeout from the first SYN to the end of the TLS handshake; it allows for two retransmissions in either step.
const CONNECT_WITHIN: Duration = Duration::from_secs(5);
/// The interval of HTTP/2 pings to an idle gateway. A frozen gateway is detected within this plus [`PONG_WITHIN`];
/// traffic is not blocked meanwhile.
const PING_EVERY: Duration = Duration::from_secs(5);
/// The time limit for a gateway to answer a ping.
const PONG_WITHIN: Duration = Duration::from_secs(5);

/// Connects to `gateway`. Over TLS, it must prove that it is a gateway of the local cluster before anything is sent.
pub(super) async fn connect(
    config: &AgentConfig,
    identity: &LiveIdentity,
    gateway: &ControlAddr,
    proof: AuthMethod,
) -> Result<ControlClient<Channel>, AgentSessionError> {
    let authority = config.trust_domain.gateway_sni();
    let port = match gateway {
        ControlAddr::Port(address) => Some(*address),
        ControlAddr::Host(host) => Some(with_connect_timeout(look_up(host)).await?),
        ControlAddr::Socket(_) => None,
    };
    match (gateway, port) {
        (_, Some(address)) => {
            let tls = tls_config(config, identity, proof);
            let stream = match with_connect_timeout(handshake(
                config.workload_address,
                address,
                tls.clone(),
                &authority,
            ))
            .await
            {
                // The root may have been replaced while this sidecar was switched off.
                Err(error) if presents_certificate(config, proof) && error.is_unknown_root() => {
                    let former = config.trust_domain.former_gateway_sni();
                    with_connect_timeout(handshake(config.workload_address, address, tls, &former))
                        .await
                        .map_err(|_| error)?
                }
                stream => stream?,
            };
            control_client(Box::new(stream), &authority).await
        }
        (ControlAddr::Port(_) | ControlAddr::Host(_), None) => Err(AgentSessionError::Closed),
        (ControlAddr::Socket(path), None) => {
            let unreachable = |source| AgentSessionError::Socket { path: path.clone(), source };
            let stream = with_connect_timeout(async { UnixStream::connect(path).await.map_err(unreachable) }).await?;
            control_client(Box::new(stream), &authority).await
        }
    }
}

/// Whether the sidecar presents its client certificate, if it has one.
fn presents_certificate(config: &AgentConfig, auth_method: AuthMethod) -> bool {
    auth_method == AuthMethod::Certificate || matches!(config.introduction, BootstrapAuth::ServiceAccount { .. })
}

async fn look_up(host: &str) -> Result<SocketAddr, AgentSessionError> {
    let mut found = tokio::net::lookup_host(host).await.map_err(AgentSessionError::Connect)?;
    found.next().ok_or_else(|| AgentSessionError::Connect(io::ErrorKind::NotFound.into()))
}

async fn with_connect_timeout<T>(
    connecting: impl Future<Output = Result<T, AgentSessionError>>,
) -> Result<T, AgentSessionError> {
    let timeout = AgentSessionError::Timeout { what: "connection", after: CONNECT_WITHIN };
    tokio::time::timeout(CONNECT_WITHIN, connecting).await.map_err(|_| timeout)?
}

async fn control_client(stream: Box<dyn GrpcIo>, authority: &str) -> Result<ControlClient<Channel>, AgentSessionError> {
    let endpoint = Endpoint::from_shared(format!("http://{authority}"))?
        .http2_keep_alive_interval(PING_EVERY)
        .keep_alive_timeout(PONG_WITHIN)
        .keep_alive_while_idle(true);
    Ok(ControlClient::new(grpc::channel(endpoint, stream).await?).max_decoding_message_size(UPDATE_BYTES_MAX))
}

fn tls_config(config: &AgentConfig, identity: &LiveIdentity, auth_method: AuthMethod) -> Arc<ClientConfig> {
    const ALPN: &[&[u8]] = &[b"h2"];
    let own = config.trust_domain.clone();
    let expected: Expected = Arc::new(move |id| id.is_gateway() && id.trust_domain == own);
    match (auth_method, &config.introduction) {
        // Present no client certificate: it may have expired, and the gateway would then reject the handshake.
        (AuthMethod::Token, BootstrapAuth::Token { token, .. }) => {
            pinned_client_config(token.root, token.federation.clone(), expected, None, ALPN)
        }
        (AuthMethod::Token, BootstrapAuth::ServiceAccount { root, .. }) if identity.trust().is_none() => {
            pinned_client_config(*root, config.trust_domain.federation.clone(), expected, None, ALPN)
        }
        _ => identity.client_config(expected, ALPN),
    }
}

/// Connects to the gateway. On loopback, binds to the workload's address first: the gateway reports refused sidecars by
/// source address, which would otherwise be 127.0.0.1 for every workload.
async fn connect_from(own: IpAddr, gateway: SocketAddr) -> io::Result<TcpStream> {
    let socket = new_socket(gateway, Keepalive::DEFAULT)?;
    if let (IpAddr::V4(own), IpAddr::V4(to)) = (own, gateway.ip())
        && own.is_loopback()
        && to.is_loopback()
    {
        socket.bind((own, 0).into())?;
    }
    socket.connect(gateway).await.map(Into::into)
}

async fn handshake(
    own: IpAddr,
    gateway: SocketAddr,
    config: Arc<ClientConfig>,
    sni: &str,
) -> Result<TlsStream<TcpStream>, AgentSessionError> {
    let stream = connect_from(own, gateway).await.map_err(AgentSessionError::Connect)?;
    let name = ServerName::try_from(sni.to_owned()).map_err(|error| AgentSessionError::Tls(io::Error::other(error)))?;
    TlsConnector::from(config).connect(name, stream).await.map_err(|error| match VerifyError::find_in(&error) {
        Some(refusal) => AgentSessionError::Certificate(refusal.clone()),
        None => AgentSessionError::Tls(error),
    })
}

/// Why a session with a gateway ended. The sidecar always continues with its last view, and
/// tries the next gateway.
#[derive(Debug, thiserror::Error)]
pub enum AgentSessionError {
    /// TCP failed.
    #[error("cannot connect: {0}; check `gateways` and that the gateway's control port is up")]
    Connect(#[source] io::Error),
    /// No connection to the gateway's socket.
    #[error("cannot connect: {source}; check that the gateway runs on this machine, and its `control_socket.path`")]
    Socket {
        /// The configured path.
        path: PathBuf,
        /// The system's error.
        #[source]
        source: io::Error,
    },
    /// The service account's token cannot be read.
    #[error("cannot read the service account's token at {}: {source}", .path.display())]
    ServiceAccount {
        /// The configured path.
        path: PathBuf,
        /// The system's error.
        #[source]
        source: io::Error,
    },
    /// TLS failed for a reason other than the gateway's certificate.
    #[error("TLS handshake failed: {0}; check that `gateways` names control ports of Isthmus gateways")]
    Tls(#[source] io::Error),
    /// The certificate does not prove that the peer is a gateway of the local cluster.
    #[error("the gateway's certificate is refused: {0}")]
    Certificate(#[source] VerifyError),
    /// A step timed out.
    #[error("no {what} within {} s; check the gateway's load and the network to it", .after.as_secs())]
    Timeout {
        /// The step.
        what: &'static str,
        /// Its time limit.
        after: Duration,
    },
    /// HTTP/2 failed.
    #[error("the connection failed: {0}")]
    Transport(#[from] tonic::transport::Error),
    /// The gateway refused, or the connection broke.
    #[error("the gateway ended the stream: {} ({:?})", .0.message(), .0.code())]
    Status(Box<tonic::Status>),
    /// The gateway closed the stream without a reason.
    #[error("the gateway closed the stream")]
    Closed,
    /// A message that is not allowed at this point.
    #[error("the gateway sent {0}; check that gateway and sidecar are of the same version")]
    Unexpected(&'static str),
    /// An invalid message.
    #[error("the gateway sent an update that is refused: {0}")]
    Update(#[from] WireError),
    /// The gateway's `Welcome` has an invalid name.
    #[error("the gateway's greeting is refused: {0}")]
    Greeting(#[from] NameError),
    /// The gateway belongs to another trust domain, or assigns an identity that is not a workload of this one.
    #[error(
        "the gateway would make this workload {assigned}, which is not in {expected}; check the token and `gateways`, or `federation` and `cluster`"
    )]
    OtherIdentity {
        /// The identity received.
        assigned: SpiffeId,
        /// The configured trust domain.
        expected: String,
    },
    /// The gateway is older than the last release.
    #[error("the gateway is too old: upgrade it to {} first", isthmus_model::LAST_RELEASE)]
    OutdatedGateway,
    /// The gateway's version is too old to deliver the policies that protect the workload.
    #[error(
        "the gateway is of an earlier version, which does not know the authorization policies that are about this workload: upgrade the gateway"
    )]
    EarlierGateway,
    /// Invalid roots, key or certificate. The former ones stay in use.
    #[error("roots, key or certificate refused: {0}")]
    Identity(#[from] IdentityError),
}

impl AgentSessionError {
    /// Whether the gateway's root is unknown to this sidecar.
    pub(super) fn is_unknown_root(&self) -> bool {
        matches!(self, Self::Certificate(VerifyError::UnknownRoot(_) | VerifyError::RootMismatch))
    }
}

impl From<tonic::Status> for AgentSessionError {
    fn from(status: tonic::Status) -> Self {
        Self::Status(Box::new(status))
    }
}
