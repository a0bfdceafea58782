//! Periodically resolves a host name that other gateways advertise.

use std::time::Duration;

use isthmus_model::name::host::HostPort;
use tokio::sync::watch;

use super::machine::LinkEvent;
use super::task::{EventSender, wait_for_interval};
use crate::peering::paths::resolve;

pub(super) async fn run(
    host: HostPort,
    allows_loopback: bool,
    mut interval: watch::Receiver<Duration>,
    events: EventSender,
) {
    loop {
        let result = resolve(&host, allows_loopback).await.map_err(|error| (error.kind(), error.to_string()));
        events.send(LinkEvent::Lookup(host.clone(), result)).await;
        wait_for_interval(&mut interval).await;
    }
}
