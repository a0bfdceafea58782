//! Inbound connections in permissive mode that were redirected from the application's port: the plaintext of clients
//! without a sidecar, or what the mutual TLS of Istio's clients carries.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use isthmus_model::rules::traffic::Keepalive;
use isthmus_model::service::AppProtocol;

use super::authorize::{AccessChanges, LocalEndpoints, OpenCall};
use super::classify::{Detected, Detector, guard_stream, only_tls};
use super::context::{ApplicationPort, Connection};
use crate::http::server::{DownstreamProtocol, HEAD_WITHIN};
use crate::memory;
use crate::metrics::FailureReason;
use crate::net::copy::{CloseConditions, copy};
use crate::net::socket::{BoxedStream, Prefixed, reset_on_close};
use crate::net::tcp::TcpStream;
use crate::observe::pairs::{CallProtocol, CalledDestination};
use crate::upstream::application::CONNECT_WITHIN;

/// Serves a plaintext connection to `target`, as requests or as opaque bytes.
pub(crate) async fn serve(connection: Connection, target: Arc<ApplicationPort>, mut stream: BoxedStream) {
    let changes = AccessChanges::subscribe(&connection);
    let detecting = detect_protocol(&connection, &target, &mut stream);
    let ended = match connection.while_detecting(detecting).await {
        None => Ok(()),
        Some(Err(error)) => Err(error),
        Some(Ok((Detected { protocol: DownstreamProtocol::Bytes, read, said }, Some(application)))) => {
            let client = Box::new(Prefixed::new(read, stream));
            copy_opaque_bytes(&Arc::new(connection), &target, changes, client, said, application).await
        }
        // Requests open their own connections. This one is closed: an application may serve one at a time.
        Some(Ok((Detected { protocol, read, .. }, application))) => {
            drop(application);
            return connection.serve(protocol, Prefixed::new(read, stream)).await;
        }
    };
    if let Err(error) = ended {
        tracing::debug!(%error, application = %target.application, "a plaintext connection ended");
    }
}

/// Copies opaque bytes until both sides have ended, starting with `said`, the bytes already read from the application.
async fn copy_opaque_bytes(
    connection: &Arc<Connection>,
    target: &ApplicationPort,
    changes: AccessChanges,
    mut client: BoxedStream,
    said: Bytes,
    application: TcpStream,
) -> io::Result<()> {
    connection.report_plaintext_client();
    let port = target.application.port();
    if target.protocol == AppProtocol::Detect {
        client = guard_stream(client, connection, port);
    } else if target.protocol.is_http() {
        client = only_tls(client);
    }
    let called = target.services.first().cloned().map_or(CalledDestination::Unknown, CalledDestination::Service);
    let pair = connection.plane.observer().inbound_pair(CallProtocol::Tcp, called, connection.caller_labels(), false);
    let flow = connection.connection_ends(pair, Some(target.application), port).begin();
    let call = Arc::new(OpenCall::of_inbound_connection(connection, changes, target.application));
    let mut until = CloseConditions { idle: None, abort: Some(call.into_abort()) };
    for service in &target.services {
        until = until.or_abort(connection.plane.wait_for_instance_departure(service, target.address, false));
    }
    copy(&mut client, &mut Prefixed::new(said, application), until, Some(flow.bytes())).await
}

/// Detects the client's protocol unless the port declares it. Connects to the application if the traffic may be opaque
/// bytes.
async fn detect_protocol(
    connection: &Connection,
    target: &ApplicationPort,
    stream: &mut BoxedStream,
) -> io::Result<(Detected, Option<TcpStream>)> {
    let plane = &connection.plane;
    let mut detector = Detector::default();
    if target.protocol.is_http() {
        detector.read_http_version(stream, HEAD_WITHIN).await?;
        if !detector.is_tls() {
            return Ok((detector.into_detected(), None));
        }
        connection.check_opaque_allowed(target.application).map_err(io::Error::other)?;
        connection.check_tls_passthrough(target.application.port()).map_err(io::Error::other)?;
    }
    let is_undeclared = target.protocol == AppProtocol::Detect;
    let bytes_may_pass = target.authorize(connection, None);
    if is_undeclared {
        match &bytes_may_pass {
            Ok(LocalEndpoints { .. }) => detector.client_first(stream).await?,
            // Opaque bytes are denied, but the client may send requests, which are authorized one by one.
            Err(_) => detector.client_only(stream).await?,
        }
        if detector.is_http() {
            return Ok((detector.into_detected(), None));
        }
    }
    let LocalEndpoints { permitted, .. } = bytes_may_pass.map_err(|denial| {
        plane.metrics().count_refusal(FailureReason::Policy);
        io::Error::new(io::ErrorKind::PermissionDenied, denial)
    })?;
    memory::admit_stream().inspect_err(|_| reset_on_close(stream.socket())).map_err(io::Error::other)?;
    let callers = &connection.listener.callers;
    let caller = connection.peer.remote_address();
    let application = callers.connect(caller, target.application, Keepalive::DEFAULT, CONNECT_WITHIN).await;
    let mut application = application.inspect_err(|_| reset_on_close(stream.socket()))?;
    if is_undeclared {
        detector.read_client_and_server(stream, &mut application).await?;
    }
    let is_opaque = !detector.is_http() || detector.is_tls();
    let mut detected = detector.into_detected();
    if is_opaque {
        plane.metrics().count_dry_run(&permitted);
        detected.protocol = DownstreamProtocol::Bytes;
    }
    Ok((detected, Some(application)))
}
