//! The drain of a gateway that no other one can replace: its state, and its effect on new sessions.

use std::sync::atomic::Ordering;

use isthmus_model::service::selection::Selection;
use tokio::io::AsyncWriteExt;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::DataPlane;
use crate::net::open_connections::{OpenConnection, OpenConnections};
use crate::net::tcp::TcpStream;

/// A TLS record with the fatal alert `user_canceled` (RFC 8446 §6.1). It tells a caller that the gateway is up, and is
/// about to restart. A closed port would look like a lost site.
const USER_CANCELED_ALERT: [u8; 7] = [21, 3, 3, 0, 2, 2, 90];

/// The phases of the drain.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum DrainPhase {
    /// The drain has not begun.
    #[default]
    Serving,
    /// Open connections are asked to end, and new ones are served.
    Draining,
    /// New sessions are refused, and open requests finish.
    Finishing,
}

/// The connections that carry calls through a gateway: those of its clients, and the sessions of data planes.
#[derive(Debug, Default)]
pub struct GatewayDrain {
    connections: OpenConnections,
    phase: watch::Sender<DrainPhase>,
}

impl GatewayDrain {
    /// The open connections.
    #[must_use]
    pub fn connections(&self) -> &OpenConnections {
        &self.connections
    }

    /// Enters `phase`, and asks all open connections to end.
    pub fn retire_connections(&self, phase: DrainPhase) {
        self.connections.retire();
        self.phase.send_replace(phase);
    }

    /// Subscribes to each [retirement](Self::retire_connections), for the sessions that only their ends can close.
    #[must_use]
    pub fn watch_retirements(&self) -> watch::Receiver<DrainPhase> {
        self.phase.subscribe()
    }
}

/// A gateway's decision about a connection by its server name.
pub enum SessionAdmission {
    /// The connection is served. It is listed if it is a session for a service.
    Admitted(Option<OpenConnection>),
    /// The connection must be closed.
    Refused,
}

impl DataPlane {
    /// The state of the drain, in a gateway.
    #[must_use]
    pub fn gateway_drain(&self) -> Option<&GatewayDrain> {
        self.0.agent.is_none().then_some(&self.0.drain)
    }

    /// Decides whether a gateway serves or forwards a connection with the server name `sni`.
    pub async fn admit_session(&self, sni: &str, stream: &mut TcpStream) -> SessionAdmission {
        let domain = self.view().site.federation.trust_domain_of_sni(&sni.to_ascii_lowercase());
        let Some((_, label)) = domain.and_then(|domain| domain.service_of_sni(sni)) else {
            return SessionAdmission::Admitted(None);
        };

        let GatewayDrain { connections, phase } = &self.0.drain;
        let phase = *phase.borrow();
        let is_move = matches!(label.map(Selection::from), Some(Selection::Exactly(_)));
        match phase {
            // A long stream that moved back here would pass for a new session.
            DrainPhase::Draining if is_move => SessionAdmission::Refused,
            DrainPhase::Serving | DrainPhase::Draining => {
                SessionAdmission::Admitted(Some(connections.register(&CancellationToken::new())))
            }
            DrainPhase::Finishing => {
                // The caller may have gone.
                let _ = stream.write_all(&USER_CANCELED_ALERT).await;
                SessionAdmission::Refused
            }
        }
    }

    /// Tells HTTP/1 clients in each further response to connect anew. The listeners stay open.
    pub fn announce_shutdown(&self) {
        self.0.is_shutdown_announced.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_shutdown_announced(&self) -> bool {
        self.0.is_shutdown_announced.load(Ordering::Relaxed)
    }
}
