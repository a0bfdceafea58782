//! The admin queries that other gateways may send. They are read-only, and never send a request to an application.

use std::time::{Duration, SystemTime};

use futures_util::future::BoxFuture;
use isthmus_api::ExplainRequest;
use isthmus_federation::caller;
use isthmus_model::access::membership::may_call;
use isthmus_model::health::Reach;
use isthmus_model::name::{ClusterName, ServiceName};
use isthmus_model::registry::node::NodeId;
use isthmus_wire::observe::Document;
use isthmus_wire::observe::diagnosis_server::Diagnosis;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tonic::{Request, Response, Status};

use super::route_notes::RouteSummary;
use super::{events, examples, explain};
use crate::observe::state::AdminState;
use crate::peering::exchange::PeerResponses;

/// The timeout for queries about events and routes. It is short because `status` and `service show` wait for them.
const LOOKUP_TIMEOUT: Duration = Duration::from_millis(1_500);
/// The timeout for queries that involve sidecars. The CLI waits 20 s.
const DRY_RUN_TIMEOUT: Duration = Duration::from_secs(15);

/// A question to another gateway.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum PeerQuery {
    Events { within_ms: u64 },
    Calls,
    Explain(Box<ExplainRequest>),
    Routes { service: ServiceName },
}

impl PeerQuery {
    /// Asks the other gateways that `is_asked` selects, unless they are down.
    pub(super) async fn query_gateways<T: DeserializeOwned>(
        &self,
        state: &AdminState,
        is_asked: impl Fn(NodeId, &ClusterName) -> bool,
    ) -> PeerResponses<(ClusterName, T)> {
        let Some(others) = &state.others else { return PeerResponses::default() };
        let peers = state.peers.borrow().clone();
        let is_asked =
            |id, cluster: &_| is_asked(id, cluster) && peers.get(&id).is_none_or(|peer| peer.reach != Reach::Down);
        let within =
            if matches!(self, Self::Events { .. } | Self::Routes { .. }) { LOOKUP_TIMEOUT } else { DRY_RUN_TIMEOUT };
        others.diagnose(is_asked, self, within).await
    }

    /// Returns this gateway's answer as JSON. The future is boxed here, because within a method of `async_trait` the
    /// compiler needs many seconds to prove that it is `Send`.
    fn answer(self, state: &AdminState) -> BoxFuture<'_, serde_json::Result<Vec<u8>>> {
        Box::pin(async move {
            match self {
                Self::Routes { service } => {
                    serde_json::to_vec(&RouteSummary::of(&state.read(SystemTime::now().into()), &service))
                }
                Self::Events { within_ms } => serde_json::to_vec(&events::of_gateway(state, within_ms)),
                Self::Calls => serde_json::to_vec(&examples::of_gateway(state).await),
                Self::Explain(asked) => serde_json::to_vec(
                    &explain::explain_locally(state, &ExplainRequest { send: false, ..*asked }, None).await,
                ),
            }
        })
    }
}

/// Serves diagnostic queries from the gateways of this cluster and of administrator clusters. Any cluster that may
/// call a service learns the names of its routes.
pub(crate) struct DiagnosisService(pub(crate) AdminState);

#[tonic::async_trait]
impl Diagnosis for DiagnosisService {
    async fn ask(&self, request: Request<Document>) -> Result<Response<Document>, Status> {
        let state = &self.0;
        let caller = caller::calling_gateway(&request)?;
        let is_administrator = state.registry.borrow().is_administrator(caller.cluster());
        let question = serde_json::from_slice(&request.get_ref().json);
        let question = question.map_err(|error| Status::invalid_argument(error.to_string()))?;
        let view = state.snapshots.borrow().clone();
        let is_for_callers =
            matches!(&question, PeerQuery::Routes { service } if may_call(&view, caller.id(), service).is_ok());
        if !is_administrator && !is_for_callers && *caller.cluster() != state.config.cluster {
            return Err(Status::permission_denied("only administrators may ask another cluster for a diagnosis"));
        }
        let json = question.answer(state).await;
        Ok(Response::new(Document { json: json.map_err(|error| Status::internal(error.to_string()))? }))
    }
}
