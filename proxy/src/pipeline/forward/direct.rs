//! Prepares a request for an instance without a sidecar whose policies this data plane applies.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use http::{HeaderMap, Request, Response, StatusCode};
use http_body::Body as _;
use http_body_util::BodyStream;
use isthmus_model::rules::authorization::Audited;
use isthmus_model::rules::http::authorizer::ExternalAuthorizer;
use isthmus_model::view::DirectPolicies;

use super::UpstreamRequest;
use super::mirror::IsMirror;
use crate::data_plane::DataPlane;
use crate::http::body::Made;
use crate::http::fields::PeerDenial;
use crate::http::{Body, RequestBody, reply};
use crate::pipeline::authorize::{DirectCall, DirectWatch, ExtAuthzDecision, PermittedCall, normalize_path};
use crate::pipeline::context::{Connection, EXTERNAL_CHECK_STATUS, Error, Exchange, is_dry_run};

/// Asks external authorizers about a request. Their checks are forwarded like any request, so the stage that makes them
/// is above this one, and is passed in.
pub(in crate::pipeline) type CallAuthorizers = for<'a> fn(
    &'a Connection,
    &'a [Arc<ExternalAuthorizer>],
    &'a mut Exchange,
) -> BoxFuture<'a, Result<ExtAuthzDecision, Error>>;

/// The verdict of the policies on a request.
pub(super) enum DirectVerdict {
    Admitted(Box<AuthorizedRequest>),
    /// The refusal of an external authorizer, or the answer to a dry run that depends on one.
    Answered(Box<Response<Body>>),
}

/// The changes that the policies make to a request and to its response.
#[derive(Default)]
pub(super) struct AuthorizedRequest {
    /// The head that the application gets; `None` if it is unchanged.
    pub(super) head: Option<Request<RequestBody>>,
    response_headers: HeaderMap,
    audited: Option<Audited>,
}

impl AuthorizedRequest {
    pub(super) fn finish_response(self, response: &mut Response<Body>) {
        for (name, value) in &self.response_headers {
            response.headers_mut().append(name, value.clone());
        }
        if let Some(audited) = self.audited {
            response.extensions_mut().insert(audited);
        }
    }
}

impl UpstreamRequest<'_> {
    /// Applies the `policies` of a direct `call`.
    pub(super) async fn authorize_direct(
        &self,
        plane: &DataPlane,
        call: &DirectCall<'_>,
        watch: &DirectWatch<'_>,
        policies: DirectPolicies,
    ) -> Result<DirectVerdict, Error> {
        let PermittedCall { permitted, exchange } = call.authorize(plane, &policies)?;
        let Some(mut exchange) = exchange else { return Ok(DirectVerdict::Admitted(Box::default())) };
        watch.record_request(&exchange);
        let audited = permitted.audit_match().cloned();
        // An authorizer is not asked about the checks that this data plane sends it.
        let is_check =
            self.authorizers.is_none() && !is_dry_run(self.head) && self.head.extensions().get::<IsMirror>().is_none();
        let checks =
            permitted.checks().iter().filter(|check| !is_check || check.service != call.destination.service.name);
        let checks: Vec<_> = checks.cloned().collect();
        normalize_path(permitted, &mut exchange.request)?;

        let mut response_headers = HeaderMap::new();
        if !checks.is_empty() {
            match self.call_authorizers(&checks, &mut exchange).await? {
                ExtAuthzDecision::Admitted(added) => response_headers = added,
                ExtAuthzDecision::Refused(response) => return Ok(DirectVerdict::Answered(response)),
            }
        }
        let authorized = AuthorizedRequest { head: Some(exchange.request), response_headers, audited };
        Ok(DirectVerdict::Admitted(Box::new(authorized)))
    }

    async fn call_authorizers(
        &self,
        checks: &[Arc<ExternalAuthorizer>],
        exchange: &mut Exchange,
    ) -> Result<ExtAuthzDecision, Error> {
        if is_dry_run(self.head) {
            let depends = reply::empty(EXTERNAL_CHECK_STATUS);
            return Ok(ExtAuthzDecision::Refused(Box::new(depends)));
        }
        let Some((connection, call_authorizers)) = self.authorizers else {
            return Err(Error::denied(
                "the destination's CUSTOM authorization policy admits only a client's own requests",
            ));
        };
        // The authorizers read the body as an attempt does, so the replay buffer keeps it for the application.
        if checks.iter().any(|check| check.body.is_some()) {
            let body = self.body.lend();
            let length = body.size_hint().exact();
            *exchange.request.body_mut() =
                RequestBody::derived(Made::new(Box::pin(BodyStream::new(body)), length), None);
        }
        let mut decision = call_authorizers(connection, checks, exchange).await?;
        *exchange.request.body_mut() = RequestBody::empty();

        match &mut decision {
            ExtAuthzDecision::Refused(response) => drop(response.extensions_mut().insert(PeerDenial)),
            ExtAuthzDecision::Admitted(_) if self.body.is_intact() => {}
            ExtAuthzDecision::Admitted(_) => {
                let reason =
                    "the external authorizer reads more of the body than this proxy can keep for the application";
                return Err(Error::new(StatusCode::PAYLOAD_TOO_LARGE, reason));
            }
        }
        Ok(decision)
    }
}
