//! Ends a direct call when the policies of its instance come to forbid it.
//!
//! Most requests end before any rule changes, so their [`OpenCall`] is only created when it is needed.

use std::future::pending;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};

use futures_util::future::BoxFuture;
use http::Response;
use http_body::Body as _;
use isthmus_model::rules::http::Scheme;

use super::direct::DirectEnds;
use super::judged_request::{JudgedRequest, RequestSnapshot};
use super::open_call::is_short;
use super::{AccessChanges, DirectCall, OpenCall};
use crate::data_plane::DataPlane;
use crate::http::Body;
use crate::http::upgrade::is_accepted;
use crate::pipeline::context::{Error, Exchange};

/// The watch over one attempt. It must begin before the call is authorized, so that it misses no change.
pub(in crate::pipeline) struct DirectWatch<'a> {
    plane: &'a DataPlane,
    direct: &'a DirectCall<'a>,
    changes: AccessChanges,
    /// `None` inside if no policy can end the call.
    call: OnceLock<Option<Arc<OpenCall>>>,
}

impl<'a> DirectWatch<'a> {
    pub(in crate::pipeline) fn begin(plane: &'a DataPlane, direct: &'a DirectCall<'a>) -> Self {
        Self { plane, direct, changes: AccessChanges::of_plane(plane), call: OnceLock::new() }
    }

    /// Records the request as policies have seen it, with the claims of its JWT.
    pub(in crate::pipeline) fn record_request(&self, exchange: &Exchange) {
        self.call.get_or_init(|| self.open_call(Some(exchange)));
    }

    fn call(&self) -> Option<&Arc<OpenCall>> {
        self.call.get_or_init(|| self.open_call(self.direct.copy_request().as_ref())).as_ref()
    }

    fn open_call(&self, exchange: Option<&Exchange>) -> Option<Arc<OpenCall>> {
        let ends = self.direct.ends(self.plane).filter(|_| self.direct.destination.external.is_none())?;
        let request = exchange.map(|exchange| RequestSnapshot::of(&JudgedRequest { exchange, scheme: Scheme::Http }));
        Some(Arc::new(OpenCall::of_direct_call(self.plane, self.changes.clone(), ends, request)))
    }

    /// Returns a future that completes when a connection has to end.
    pub(in crate::pipeline) fn into_abort(self) -> Option<BoxFuture<'static, ()>> {
        self.call().cloned().map(OpenCall::into_abort)
    }

    /// Makes a request's `body` fail when the call has to end.
    pub(in crate::pipeline) fn watch_upload(&self, body: Body) -> Body {
        if is_short(&body.size_hint()) {
            return body;
        }
        match self.call() {
            Some(call) => body.until_forbidden(call.clone().into_abort()),
            None => body,
        }
    }

    /// Completes with the error for the client when the call has to end.
    pub(in crate::pipeline) async fn forbidden(&self) -> Error {
        self.changes.clone().first().await;
        match self.call() {
            Some(call) => Error::denied(Box::pin(call.forbidden()).await),
            None => pending().await,
        }
    }

    /// Returns the error for the client, if this proxy has ended the upload.
    pub(in crate::pipeline) fn ending_error(&self) -> Option<Error> {
        self.call.get()?.as_ref()?.ending_error()
    }

    /// Makes the body of `response` fail when the call has to end. A response that accepts an upgrade carries the call
    /// to [`abort_of_upgrade`].
    pub(in crate::pipeline) fn watch_response(self, mut response: Response<Body>) -> Response<Body> {
        let is_upgraded = is_accepted(&response);
        if is_upgraded || !is_short(&response.body().size_hint()) {
            self.call();
        }
        match self.call.into_inner().flatten() {
            Some(call) if is_upgraded => {
                response.extensions_mut().insert(call);
                response
            }
            Some(call) => response.map(|body| call.watch_response(body)),
            None => response,
        }
    }
}

/// Returns a future that completes when the upgraded connection of a direct call's `response` has to end.
pub(in crate::pipeline) fn abort_of_upgrade(response: &mut Response<Body>) -> Option<BoxFuture<'static, ()>> {
    response.extensions_mut().remove::<Arc<OpenCall>>().map(OpenCall::into_abort)
}

/// Returns a future that completes when a connection that a sidecar passes on to `address` has to end, because that is
/// an instance whose policies have come to forbid it. Call it before the connection is read.
pub(crate) fn abort_of_passthrough(plane: &DataPlane, address: SocketAddr) -> Option<BoxFuture<'static, ()>> {
    let ends = DirectEnds::of_passthrough(plane, address)?;
    Some(Arc::new(OpenCall::of_direct_call(plane, AccessChanges::of_plane(plane), ends, None)).into_abort())
}
