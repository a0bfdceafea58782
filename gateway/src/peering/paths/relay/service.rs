//! The gRPC service with which members attach themselves to this gateway.

use std::sync::Arc;
use std::time::Duration;

use isthmus_federation::caller;
use isthmus_federation::timers::QUIET_HEARTBEAT;
use isthmus_model::name::spiffe::Principal;
use isthmus_wire::peer::{DialBack, Heartbeat, relay_server};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, Streaming};

use super::Relay;
use super::attachment::{DialBackSender, RelayAttachment, TICKETS_MAX};
use crate::peering::timers::ATTACHMENT_TIMEOUT;

pub(crate) struct RelayService {
    pub(crate) relay: Relay,
    pub(crate) shutdown: CancellationToken,
}

impl Relay {
    /// Keeps a peer registered with this relay until its stream ends, a newer attachment replaces it, or this gateway
    /// stops.
    async fn serve_attachment(
        self,
        attachment: Arc<RelayAttachment>,
        mut heartbeats: Streaming<Heartbeat>,
        orders: DialBackSender,
        shutdown: CancellationToken,
    ) {
        let lasts = async {
            let mut pause = Duration::ZERO;
            while let Ok(Ok(Some(Heartbeat { quiet_for_ms }))) =
                timeout(pause + ATTACHMENT_TIMEOUT, heartbeats.message()).await
                && attachment.maintain_pool(quiet_for_ms == 0)
            {
                pause = Duration::from_millis(quiet_for_ms.into()).min(QUIET_HEARTBEAT);
            }
        };
        if shutdown.run_until_cancelled(lasts).await.is_none() {
            // An empty request announces the shutdown. If the queue is full, only this notice is lost.
            let _ = orders.try_send(Ok(DialBack::default()));
        }
        attachment.close();
        self.0.attachments.send_if_modified(|all| {
            let is_current = all.get(&attachment.node).is_some_and(|current| Arc::ptr_eq(current, &attachment));
            is_current && all.remove(&attachment.node).is_some()
        });
    }
}

#[tonic::async_trait]
impl relay_server::Relay for RelayService {
    type AttachStream = ReceiverStream<Result<DialBack, Status>>;

    async fn attach(&self, request: Request<Streaming<Heartbeat>>) -> Result<Response<Self::AttachStream>, Status> {
        let caller = caller::calling_gateway(&request)?;
        let registry = self.relay.0.registry.borrow().clone();
        let member = match &caller.id().principal {
            Principal::Gateway(gateway) => registry.member(caller.cluster(), gateway),
            Principal::Workload(_) => None,
        };
        let (node, _) =
            member.ok_or_else(|| Status::failed_precondition("this gateway is not in the relay's registry"))?;
        let (orders, stream) = mpsc::channel(TICKETS_MAX + 1);
        let expelled = self.relay.0.removal_tokens.lock().entry(node).or_default().clone();
        let attachment = Arc::new(RelayAttachment::new(node, caller.cluster().clone(), expelled, orders.clone()));
        self.relay.0.attachments.send_modify(|all| {
            all.insert(node, attachment.clone()).inspect(|replaced| attachment.take_over(replaced));
        });
        tracing::info!(gateway = caller.name(), "a gateway has attached itself to this one");
        tokio::spawn(self.relay.clone().serve_attachment(
            attachment,
            request.into_inner(),
            orders,
            self.shutdown.clone(),
        ));
        Ok(Response::new(ReceiverStream::new(stream)))
    }
}
