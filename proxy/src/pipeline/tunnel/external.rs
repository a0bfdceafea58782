//! Opaque bytes to an external host. Its addresses are balanced and ejected like the instances of a service.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use http::{Response, StatusCode};
use isthmus_model::name::ServiceName;

use super::open::{TunnelOptions, open_with};
use super::{log_end, own_permit, record_failed_open};
use crate::http::fields::PeerFields;
use crate::http::upgrade::Switched;
use crate::http::{Body, reply};
use crate::net::socket::{BoxedStream, Prefixed, reset_on_close};
use crate::pipeline::classify::Detector;
use crate::pipeline::context::{Connection, Error, Exchange, RequestRecord, ServiceDestination};
use crate::pipeline::external::ExternalCall;
use crate::upstream::application::CONNECT_WITHIN;
use crate::upstream::passthrough::{FlowTuple, REDIRECTED_WITHIN};

/// Answers a client's CONNECT for the host of `call`.
pub(in crate::pipeline) async fn connect_to_host(
    connection: &Arc<Connection>,
    call: &ExternalCall,
    routed_services: Option<Arc<[ServiceName]>>,
    exchange: &mut Exchange,
    record: &mut RequestRecord,
) -> Result<Response<Body>, Error> {
    let plane = &connection.plane;
    let destination = ServiceDestination { routed_services, ..call.as_service(plane, None).await? };
    let tls = call.tls_connector(plane)?;
    let permit = own_permit(connection, exchange)?;
    let fields = PeerFields { client: connection.peer.unauthenticated_address(), ..PeerFields::default() };
    let opened = open_with(plane, &destination, &fields, TunnelOptions::DEFAULT).await?;
    record.set_application(opened.upstream());

    let client = Switched::of(exchange.request.extensions_mut());
    connection.life.spawn(async move {
        let copying = async {
            let mut client = client.into_stream().await?;
            let mut detector = Detector::default();
            if tls.is_some() {
                detector.client_first(&mut client).await?;
            }
            // A client that speaks TLS itself gets no second layer.
            let opened = opened.start_tls(tls.filter(|_| !detector.is_tls())).await?;
            opened.copy(Bytes::new(), Prefixed::new(detector.into_detected().read, client)).await
        };
        log_end(&destination, Box::pin(copying).await);
        drop(permit);
    });
    Ok(reply::empty(StatusCode::OK))
}

/// Serves a redirected connection with the addresses `flow`. `is_tls` says whether the client speaks TLS itself.
///
/// # Errors
/// If the host has no address that may be called, or its TLS settings are unusable.
pub(crate) async fn forward_to_host(
    connection: &Connection,
    call: &ExternalCall,
    routed_services: Option<Arc<[ServiceName]>>,
    flow: FlowTuple,
    is_tls: bool,
    client: BoxedStream,
) -> Result<(), Error> {
    let plane = &connection.plane;
    let tls = if is_tls { None } else { call.tls_connector(plane)? };
    let destination = ServiceDestination { routed_services, ..call.as_service(plane, None).await? };
    let endpoints = &destination.service.endpoints;
    let mut addresses = endpoints.iter().map(|endpoint| endpoint.instance_key());
    let options = TunnelOptions {
        preferred: addresses.find(|address| Some(address.ip()) == call.chosen_address()),
        connect_timeout: if endpoints.len() == 1 { REDIRECTED_WITHIN } else { CONNECT_WITHIN },
    };

    let passthrough = &connection.listener.passthrough;
    let copying = async {
        // Signal a failure with a reset: the client's connection is already accepted, so it cannot be refused.
        reset_on_close(client.socket());
        let _client = passthrough.register_client(flow)?;
        let opened = open_with(plane, &destination, &PeerFields::default(), options).await;
        let opened = opened.map_err(|error| record_failed_open(connection, &destination, error))?;
        let source = opened.source().ok_or(io::ErrorKind::NotConnected)?;
        let _own = passthrough.register_own(FlowTuple::new(source, opened.upstream()))?;
        opened.start_tls(tls).await?.copy(Bytes::new(), client).await
    };
    log_end(&destination, Box::pin(copying).await);
    Ok(())
}
