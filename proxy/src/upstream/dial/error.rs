//! The errors of a dial.

use std::io;
use std::io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
use std::net::SocketAddr;
use std::sync::Arc;

use isthmus_identity::VerifyError;
use isthmus_model::name::ClusterName;
use isthmus_model::name::spiffe::SpiffeId;
use tokio_rustls::rustls::{self, AlertDescription};

use crate::metrics::FailureReason;
use crate::upstream::session::DESTINATIONS_MAX;

/// Why a session could not be opened.
#[derive(Clone, Debug, thiserror::Error)]
pub enum DialError {
    /// TCP failed.
    #[error("cannot connect to {0}: {1}")]
    Connect(SocketAddr, Arc<io::Error>),
    /// TLS failed: a certificate is untrusted or missing, or the peer does not speak HTTP/2.
    #[error("no session with {0}: {1}; check the certificates and clocks of both sides")]
    Tls(SocketAddr, Arc<io::Error>),
    /// The connection ended during the handshake, without a TLS alert. Proxies do that if they cannot reach the next
    /// hop.
    #[error(
        "no session with {0}: the connection was closed during the handshake; if that address is a proxy, check its next hop"
    )]
    Closed(SocketAddr),
    /// A gateway on the way is finishing its requests before it stops.
    #[error("no session with {0}: a gateway on the way is shutting down, and its cluster has no other")]
    Restarting(SocketAddr),
    /// The dial timed out. Holds the address, the elapsed seconds, and a text that says how far the dial got.
    #[error("no session with {0} within {1} s: {2}")]
    TimedOut(SocketAddr, u64, &'static str),
    /// The handshake timed out, while other instances behind the same gateway respond.
    #[error("an instance behind {0} does not answer the handshake")]
    InstanceTimedOut(SocketAddr),
    /// The peer's identity is not authorized to serve the service.
    #[error("the peer at {0} is {1}, which may not serve the service; check the service account of its instances")]
    Identity(SocketAddr, Arc<SpiffeId>),
    /// Nothing was dialed, because this cluster's gateway and its earlier sessions were refused.
    #[error("cluster {0} keeps refusing this cluster's connections; see `isthmus problem list`")]
    Suspended(ClusterName),
    /// The pool is full of busy sessions.
    #[error("the session pool is full: {DESTINATIONS_MAX} destinations have sessions in use")]
    PoolFull,
    /// The process is ending.
    #[error("the dial was abandoned")]
    Abandoned,
}

impl DialError {
    pub(super) fn of_handshake(address: SocketAddr, error: io::Error) -> Self {
        let cause = error.get_ref().and_then(|cause| cause.downcast_ref());
        if matches!(cause, Some(rustls::Error::AlertReceived(AlertDescription::UserCanceled))) {
            return Self::Restarting(address);
        }
        match VerifyError::find_in(&error) {
            Some(VerifyError::Unexpected(id)) => Self::Identity(address, Arc::new(id.clone())),
            // rustls shows this error only in its debug format.
            Some(refusal) => Self::Tls(address, Arc::new(io::Error::other(refusal.clone()))),
            None if matches!(error.kind(), UnexpectedEof | ConnectionReset | BrokenPipe) => Self::Closed(address),
            None => Self::Tls(address, Arc::new(error)),
        }
    }

    /// Whether the peer did not answer in time.
    #[must_use]
    pub fn is_timeout(&self) -> bool {
        matches!(self, Self::TimedOut(..) | Self::InstanceTimedOut(_))
    }

    pub(in crate::upstream) fn failure_reason(&self) -> FailureReason {
        match self {
            Self::Connect(..) | Self::Restarting(_) => FailureReason::Connect,
            Self::Tls(..) | Self::Closed(_) | Self::Suspended(_) => FailureReason::Tls,
            Self::TimedOut(..) | Self::InstanceTimedOut(_) => FailureReason::Timeout,
            Self::Identity(..) => FailureReason::Identity,
            Self::PoolFull | Self::Abandoned => FailureReason::Total,
        }
    }
}
