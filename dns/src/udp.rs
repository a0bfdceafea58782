//! DNS over UDP. Answers from the view are sent before the next datagrams are read, so that a flood queues in the
//! kernel and not here. Each forwarded query waits in its own task, of which there are at most
//! [`DnsLimits::forwards`](crate::DnsLimits::forwards).

use std::sync::Arc;

use hickory_server::net::xfer::Protocol;
use tokio::net::UdpSocket;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tracing::debug;

use crate::datagrams::{ReceiveBatch, SendBatch};
use crate::responder::{Responder, ResponderAction};
use crate::tcp::ERROR_PAUSE;

/// Answers datagrams until `shutdown`.
pub(crate) async fn serve(
    socket: UdpSocket,
    responder: Arc<Responder>,
    tasks: TaskTracker,
    shutdown: CancellationToken,
) {
    let socket = Arc::new(socket);
    let mut incoming = ReceiveBatch::of(&socket);
    let mut outgoing = SendBatch::default();
    // Checked here too, because the shutdown branch below is never polled while datagrams keep arriving.
    while !shutdown.is_cancelled() {
        let received = tokio::select! {
            biased;
            received = incoming.receive(&socket) => received,
            () = shutdown.cancelled() => return,
        };
        if let Err(error) = received {
            debug!(%error, "cannot receive DNS datagrams");
            sleep(ERROR_PAUSE).await;
            continue;
        }
        for (message, client) in incoming.iter() {
            match responder.decide(message.to_vec(), client, Protocol::Udp) {
                ResponderAction::Silence => {}
                ResponderAction::Reply(reply) => outgoing.add(reply, client),
                ResponderAction::Forward(pending) => {
                    let socket = socket.clone();
                    let responder = responder.clone();
                    let shutdown = shutdown.clone();
                    tasks.spawn(shutdown.run_until_cancelled_owned(async move {
                        let Some(reply) = responder.forward_query(*pending).await else { return };
                        if let Err(error) = socket.send_to(&reply, client).await {
                            debug!(%client, %error, "cannot send a DNS response");
                        }
                    }));
                }
            }
        }
        outgoing.send(&socket).await;
    }
}
