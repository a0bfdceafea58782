//! The admin queries that other gateways may send. They are read-only, and never send a request to an application.

use std::time::Duration;

use isthmus_api::ExplainRequest;
use isthmus_federation::caller;
use isthmus_model::health::Reach;
use isthmus_model::name::ClusterName;
use isthmus_model::registry::node::NodeId;
use isthmus_wire::observe::Document;
use isthmus_wire::observe::diagnosis_server::Diagnosis;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tonic::{Request, Response, Status};

use super::{events, examples, explain};
use crate::peers::PeerResponses;
use crate::state::AdminState;

/// The timeout for event queries. It is short because `isthmus status` waits for them.
const EVENTS_TIMEOUT: Duration = Duration::from_millis(1_500);
/// The timeout for queries that involve sidecars. The CLI waits 20 s.
const DRY_RUN_TIMEOUT: Duration = Duration::from_secs(15);

/// A question to another gateway.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum PeerQuery {
    Events { within_ms: u64 },
    Calls,
    Explain(Box<ExplainRequest>),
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
        let within = if matches!(self, Self::Events { .. }) { EVENTS_TIMEOUT } else { DRY_RUN_TIMEOUT };
        others.diagnose(is_asked, self, within).await
    }
}

/// Serves diagnostic queries from the gateways of this cluster and of administrator clusters.
pub(crate) struct DiagnosisService(pub(crate) AdminState);

#[tonic::async_trait]
impl Diagnosis for DiagnosisService {
    async fn ask(&self, request: Request<Document>) -> Result<Response<Document>, Status> {
        let state = &self.0;
        let caller = caller::calling_gateway(&request)?;
        let is_administrator = state.registry.borrow().is_administrator(caller.cluster());
        if !is_administrator && *caller.cluster() != state.config.cluster {
            return Err(Status::permission_denied("only administrators may ask another cluster for a diagnosis"));
        }
        let question = serde_json::from_slice(&request.get_ref().json);
        let json = match question.map_err(|error| Status::invalid_argument(error.to_string()))? {
            PeerQuery::Events { within_ms } => serde_json::to_vec(&events::of_gateway(state, within_ms)),
            PeerQuery::Calls => serde_json::to_vec(&examples::of_gateway(state).await),
            PeerQuery::Explain(asked) => {
                serde_json::to_vec(&explain::explain_locally(state, &ExplainRequest { send: false, ..*asked }).await)
            }
        };
        Ok(Response::new(Document { json: json.map_err(|error| Status::internal(error.to_string()))? }))
    }
}
