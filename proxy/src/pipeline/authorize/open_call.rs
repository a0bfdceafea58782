//! Authorizes an open connection or stream again when the rules change, and ends it if it stays forbidden.
//!
//! A call has no timer until the rules change. It keeps what policies saw at its opening: the caller's identity, even
//! after its certificate has expired, and the request with the claims of its JWT.

use std::future::{pending, poll_fn};
use std::net::{IpAddr, SocketAddr};
use std::pin::pin;
use std::slice;
use std::sync::{Arc, OnceLock};
use std::task::Poll;
use std::time::Duration;

use futures_util::future::BoxFuture;
use http::{HeaderValue, Response};
use http_body::{Body as _, SizeHint};
use isthmus_model::access::caller::ForwardedClient;
use isthmus_model::access::reauthorization::{EstablishedCall, FORBIDDEN_GRACE, Revocation};
use isthmus_model::name::NamespacedName;
use isthmus_model::name::spiffe::SpiffeId;
use isthmus_model::rules::authorization::{AccessRequest, HttpRequest};
use isthmus_model::rules::http::Scheme;
use isthmus_model::service::AppProtocol;
use isthmus_model::view::{PolicyTarget, View};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::LocalEndpoints;
use super::direct::DirectEnds;
use super::judged_request::{JudgedRequest, RequestSnapshot};
use crate::data_plane::DataPlane;
use crate::http::{Body, RequestBody};
use crate::pipeline::context::{Connection, ConnectionScope, Error, Exchange, InboundTarget};

/// The time between two checks of a call, after a change of the rules. It bounds the cost of frequent changes.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// A body that declares at most this many bytes is no stream, and is left to finish.
const SHORT_BODY_MAX: u64 = 64 * 1024;

/// A subscription to changes of the rules. It must begin before the call is authorized, so that it misses none.
#[derive(Clone)]
pub(in crate::pipeline) struct AccessChanges(watch::Receiver<()>);

impl AccessChanges {
    pub(in crate::pipeline) fn subscribe(connection: &Connection) -> Self {
        Self::of_plane(&connection.plane)
    }

    pub(super) fn of_plane(plane: &DataPlane) -> Self {
        Self(plane.watch_access())
    }

    /// Waits for the first change since the subscription began.
    pub(super) async fn first(mut self) {
        if self.0.changed().await.is_err() {
            pending().await
        }
    }
}

/// An authorized connection or request.
pub(in crate::pipeline) struct OpenCall {
    side: CallSide,
    changes: AccessChanges,
    /// The request; `None` for opaque bytes.
    request: Option<RequestSnapshot>,
    /// The reason, once the call has to end. Its upload and its response each notice that by themselves.
    ended_by: OnceLock<Revocation>,
}

enum CallSide {
    Served(ServedCall),
    /// A call that this data plane makes to an instance without a sidecar.
    Direct(DataPlane, Box<DirectEnds>),
}

/// A call for an application or for the ingress.
struct ServedCall {
    connection: Arc<Connection>,
    target: OpenCallTarget,
    /// The original client's address, as claimed by the caller.
    client: Option<IpAddr>,
    /// See [`Exchange::ingress`].
    ingress: Option<HeaderValue>,
}

enum OpenCallTarget {
    /// The application's address. It changes when a gateway tries another instance.
    Application(Mutex<SocketAddr>),
    /// The Gateways of the call's route.
    Ingress(Box<[NamespacedName]>),
}

impl OpenCall {
    /// Records a request of a peer or of a plaintext client, which may be a CONNECT.
    pub(in crate::pipeline) fn of_inbound_request(
        connection: &Arc<Connection>,
        changes: AccessChanges,
        endpoints: &LocalEndpoints,
        exchange: &Exchange,
    ) -> Self {
        let is_opaque = exchange.is_connect || endpoints.protocol == AppProtocol::Tcp;
        let request = (!is_opaque).then(|| RequestSnapshot::of(&JudgedRequest { exchange, scheme: Scheme::Http }));
        let served = ServedCall {
            connection: connection.clone(),
            target: OpenCallTarget::Application(Mutex::new(endpoints.addresses[0])),
            client: connection.forwarded_client(exchange),
            ingress: exchange.ingress.clone(),
        };
        Self::new(CallSide::Served(served), changes, request)
    }

    /// Records an opaque connection to the `application`.
    pub(in crate::pipeline) fn of_inbound_connection(
        connection: &Arc<Connection>,
        changes: AccessChanges,
        application: SocketAddr,
    ) -> Self {
        let target = OpenCallTarget::Application(Mutex::new(application));
        let served = ServedCall { connection: connection.clone(), target, client: None, ingress: None };
        Self::new(CallSide::Served(served), changes, None)
    }

    /// Records an external request for a route of `gateways`, or an opaque connection if `exchange` is `None`.
    pub(in crate::pipeline) fn at_ingress(
        connection: &Arc<Connection>,
        changes: AccessChanges,
        gateways: &[NamespacedName],
        exchange: Option<&Exchange>,
    ) -> Self {
        let scheme = connection.listener.scheme();
        let request = exchange.map(|exchange| RequestSnapshot::of(&JudgedRequest { exchange, scheme }));
        let served = ServedCall {
            connection: connection.clone(),
            target: OpenCallTarget::Ingress(gateways.into()),
            client: exchange.and_then(|exchange| connection.forwarded_client(exchange)),
            ingress: None,
        };
        Self::new(CallSide::Served(served), changes, request)
    }

    /// Records a call to an instance without a sidecar.
    pub(super) fn of_direct_call(
        plane: &DataPlane,
        changes: AccessChanges,
        ends: DirectEnds,
        request: Option<RequestSnapshot>,
    ) -> Self {
        Self::new(CallSide::Direct(plane.clone(), Box::new(ends)), changes, request)
    }

    fn new(side: CallSide, changes: AccessChanges, request: Option<RequestSnapshot>) -> Self {
        Self { side, changes, request, ended_by: OnceLock::new() }
    }

    fn plane(&self) -> &DataPlane {
        match &self.side {
            CallSide::Served(served) => &served.connection.plane,
            CallSide::Direct(plane, _) => plane,
        }
    }

    /// Returns the error for the client, if the call has been ended.
    pub(super) fn ending_error(&self) -> Option<Error> {
        self.ended_by.get().map(Error::denied)
    }

    /// Records the instance that gets the call, because policies may differ between instances.
    pub(in crate::pipeline) fn set_application(&self, address: SocketAddr) {
        if let CallSide::Served(ServedCall { target: OpenCallTarget::Application(application), .. }) = &self.side {
            *application.lock() = address;
        }
    }

    /// Awaits a response's head, which takes as long as the client uploads or the application waits.
    pub(in crate::pipeline) async fn await_response(
        &self,
        response: impl Future<Output = Result<Response<Body>, Error>> + Unpin,
    ) -> Result<Response<Body>, Error> {
        tokio::select! {
            biased;
            // A forbidden upload fails the request too, and looks like the client's fault.
            response = response => response.map_err(|error| self.ending_error().unwrap_or(error)),
            revocation = self.forbidden() => Err(Error::denied(revocation)),
        }
    }

    /// Makes a response's `body` fail when the call has to end.
    pub(in crate::pipeline) fn watch_response(self: Arc<Self>, body: Body) -> Body {
        // Only an upload shares the call. Its end breaks a short response too.
        let has_upload = Arc::strong_count(&self) > 1;
        if is_short(&body.size_hint()) && !has_upload { body } else { body.until_forbidden(self.into_abort()) }
    }

    /// Makes a request's `body` fail when the call has to end. An upload can outlast its response, and goes on while
    /// the client does not read that.
    pub(in crate::pipeline) fn watch_upload(self: &Arc<Self>, body: &mut RequestBody) {
        if !is_short(&body.size_hint()) {
            body.fail_when_forbidden(self.clone().into_abort());
        }
    }

    /// Returns a future that completes when the call has to end.
    pub(in crate::pipeline) fn into_abort(self: Arc<Self>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let mut forbidden = pin!(self.forbidden());
            // If the upload has ended first, the response must fail as forbidden too, and not as broken.
            poll_fn(|cx| {
                if self.ended_by.get().is_some() { Poll::Ready(()) } else { forbidden.as_mut().poll(cx).map(drop) }
            })
            .await;
        })
    }

    pub(super) async fn forbidden(&self) -> &Revocation {
        let AccessChanges(mut changes) = self.changes.clone();
        while changes.changed().await.is_ok() {
            if let Some(revocation) = Box::pin(self.lasting_revocation()).await {
                return self.ended_by.get_or_init(|| self.report(revocation));
            }
        }
        pending().await
    }

    fn report(&self, revocation: Revocation) -> Revocation {
        self.plane().metrics().forbidden_calls_ended.inc();
        let (caller, address) = match &self.side {
            CallSide::Served(ServedCall { connection, .. }) => (connection.caller(), connection.peer.remote_address()),
            CallSide::Direct(_, ends) => (Some(ends.own()), ends.client()),
        };
        let caller = caller.map(tracing::field::display);
        let address = address.map(tracing::field::display);
        tracing::info!(caller, address, reason = %revocation, "ended an open call that is no longer allowed");
        revocation
    }

    /// Checks the call until it has been forbidden for [`FORBIDDEN_GRACE`], or until it is not forbidden.
    async fn lasting_revocation(&self) -> Option<Revocation> {
        let mut forbidden_since = None;
        loop {
            sleep(CHECK_INTERVAL).await;
            let revocation = self.revocation()?;
            if self.plane().is_detached() {
                // The policy that allows the call may be among the changes that the sidecar misses.
                forbidden_since = None;
            } else if forbidden_since.get_or_insert_with(Instant::now).elapsed() >= FORBIDDEN_GRACE {
                return Some(revocation);
            }
        }
    }

    fn revocation(&self) -> Option<Revocation> {
        let view = self.plane().view();
        let http = self.request.as_ref().map(|request| request as &dyn HttpRequest);
        match &self.side {
            CallSide::Served(served) => served.revocation(&view, http),
            CallSide::Direct(_, ends) => ends.revocation(&view, http),
        }
    }
}

impl ServedCall {
    fn revocation(&self, view: &View, http: Option<&dyn HttpRequest>) -> Option<Revocation> {
        let connection = &*self.connection;
        let own = connection.plane.identity().id();
        let own = own.as_ref().and_then(SpiffeId::as_workload);
        let ingress = self.ingress.as_ref().map(|objects| objects.to_str().unwrap_or_default());
        let access = AccessRequest {
            caller: connection.identify_forwarder(view, ForwardedClient { client: self.client, ingress }),
            destination: None,
            server_name: None,
            services: &[],
            port: connection.listener.port(),
            http,
        };
        let call = match (&self.target, &connection.scope) {
            (OpenCallTarget::Ingress(gateways), ConnectionScope::Routes(handshake)) => {
                let access = AccessRequest { server_name: handshake.server_name.as_deref(), ..access };
                EstablishedCall { peer: None, target: PolicyTarget::Ingress(gateways), access }
            }
            (OpenCallTarget::Application(application), ConnectionScope::Application(target)) => {
                let access = AccessRequest { services: &target.services, port: application.lock().port(), ..access };
                EstablishedCall::at_instance(None, own, target.address, access)
            }
            (OpenCallTarget::Application(application), ConnectionScope::Session(session, site)) => {
                let application = *application.lock();
                let (workload, address) = match site {
                    InboundTarget::Workload(workload) => (own, workload.address),
                    InboundTarget::Gateway => {
                        let instance = view.services.get(&session.service)?.endpoints_at(application.ip()).first()?;
                        (Some(&instance.workload), instance.address)
                    }
                };
                let access =
                    AccessRequest { services: slice::from_ref(&session.service), port: application.port(), ..access };
                EstablishedCall::at_instance(Some(session.peer.id()), workload, address, access)
            }
            _ => return None,
        };
        call.revocation(view)
    }
}

pub(super) fn is_short(size: &SizeHint) -> bool {
    size.exact().is_some_and(|length| length <= SHORT_BODY_MAX)
}
