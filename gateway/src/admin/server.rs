//! The admin listeners: a loopback port and a Unix socket.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;

use axum::{Extension, Router};
use isthmus_config::GatewayConfig;
use isthmus_proxy::net::unix;
use tokio::net::{TcpListener, UnixListener, UnixStream};
use tokio_util::sync::CancellationToken;

use super::{AuthenticatedUser, Surface, router};
use crate::io::http_server::{serve_http, serve_http_with};
use crate::observe::state::AdminState;
use crate::observe::telemetry::Exposition;

/// The admin socket's file mode: only the gateway's own user may connect.
const SOCKET_MODE: u32 = 0o600;

/// The error of binding the admin listeners.
#[derive(Debug, thiserror::Error)]
pub enum AdminBindError {
    /// The port cannot be bound.
    #[error("cannot listen on {address} (`listen.admin`): {source}; does another gateway use it?")]
    Port {
        /// The address.
        address: SocketAddr,
        /// The operating system's error.
        source: io::Error,
    },
    /// The socket cannot be created.
    #[error(
        "cannot create {path} (the admin socket in `data_dir`): {source}; is the directory writable, and its path short (under 100 characters)?"
    )]
    Socket {
        /// Its path.
        path: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
    /// Another process listens on the socket.
    #[error("another gateway answers on {0}: each needs a `data_dir` of its own")]
    SocketTaken(PathBuf),
}

/// The admin listeners, bound.
#[derive(Debug)]
pub struct AdminServer {
    port: TcpListener,
    address: SocketAddr,
    socket: UnixListener,
    path: PathBuf,
}

impl AdminServer {
    /// Binds the port, and the socket in the data directory, which has to exist. A socket that a killed
    /// gateway left behind is replaced.
    ///
    /// # Errors
    /// [`AdminBindError`].
    pub async fn bind(config: &GatewayConfig) -> Result<Self, AdminBindError> {
        let address = config.listen.admin;
        let fail = |source| AdminBindError::Port { address, source };
        let port = TcpListener::bind(address).await.map_err(fail)?;
        let bound = port.local_addr().map_err(fail)?;
        let path = config.admin_socket();
        if unix::answers(&path) {
            return Err(AdminBindError::SocketTaken(path));
        }
        let socket =
            unix::bind(&path, SOCKET_MODE).map_err(|source| AdminBindError::Socket { path: path.clone(), source })?;
        Ok(Self { port, address: bound, socket, path })
    }

    /// The port's address.
    #[must_use]
    pub fn local_addr(&self) -> SocketAddr {
        self.address
    }

    /// Serves until `shutdown`, then finishes open requests.
    pub async fn serve(self, state: AdminState, metrics: Exposition, shutdown: CancellationToken) {
        let port = serve_http(self.port, router(state.clone(), Surface::Loopback), shutdown.clone());
        let routes = router(state, Surface::Socket).layer(Extension(metrics));
        let socket = serve_http_with(self.socket, routes, with_peer_user, shutdown);
        tokio::join!(port, socket);
        if let Err(error) = std::fs::remove_file(&self.path) {
            tracing::debug!(%error, path = %self.path.display(), "the admin socket was gone already");
        }
    }
}

/// Adds the user that the kernel reports for the other end of `stream` to the connection's requests.
fn with_peer_user(routes: Router, stream: &UnixStream) -> Router {
    match stream.peer_cred() {
        Ok(peer) => routes.layer(Extension(AuthenticatedUser::Unix(peer.uid()))),
        // The socket's mode has admitted the client, so it is served without a name.
        Err(_) => routes,
    }
}
