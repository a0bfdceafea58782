//! Watches the pods of the cluster's other gateways.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;

use futures_util::StreamExt;
use isthmus_config::kube::{GATEWAY_PODS, NAMESPACE};
use isthmus_model::name::Label;
use isthmus_sources::Pauses;
use k8s_openapi::api::core::v1::Pod;
use kube::runtime::watcher::{self, Event};
use kube::runtime::{WatchStreamExt, watcher as watch_pods};
use kube::{Api, Client};
use tokio::sync::watch;

/// A gateway's address and whether it takes new connections.
type Sibling = (SocketAddr, bool);

/// Publishes the other gateways' addresses, and those of the ready ones. While the API server does not answer, the last
/// state stays.
pub(super) async fn follow(
    client: Client,
    own: Label,
    port: u16,
    addresses: watch::Sender<Arc<BTreeMap<Label, SocketAddr>>>,
    ready: watch::Sender<Arc<BTreeSet<SocketAddr>>>,
) {
    let config = watcher::Config::default().labels(GATEWAY_PODS);
    let mut events = pin!(watch_pods(Api::<Pod>::namespaced(client, NAMESPACE), config).backoff(Pauses::default()));
    let (mut known, mut listed) = (BTreeMap::new(), BTreeMap::new());
    while let Some(event) = events.next().await {
        match event {
            Ok(Event::Init) => listed.clear(),
            Ok(Event::InitApply(pod)) => set(&mut listed, &pod, port),
            Ok(Event::InitDone) => known = take(&mut listed),
            Ok(Event::Apply(pod)) => set(&mut known, &pod, port),
            Ok(Event::Delete(pod)) => drop(name(&pod).and_then(|name| known.remove(&name))),
            Err(error) => tracing::debug!(%error, "cannot watch the other gateways' pods"),
        }
        known.remove(&own);
        let next: BTreeMap<Label, SocketAddr> =
            known.iter().map(|(name, (address, _))| (name.clone(), *address)).collect();
        publish(&addresses, next);
        let next = known.values().filter(|(_, is_ready)| *is_ready).map(|(address, _)| *address).collect();
        publish(&ready, next);
    }
}

pub(super) fn publish<T: PartialEq>(sender: &watch::Sender<Arc<T>>, next: T) {
    sender.send_if_modified(|last| {
        let is_new = **last != next;
        if is_new {
            *last = Arc::new(next);
        }
        is_new
    });
}

fn name(pod: &Pod) -> Option<Label> {
    pod.metadata.name.as_deref()?.parse().ok()
}

fn set(pods: &mut BTreeMap<Label, Sibling>, pod: &Pod, port: u16) {
    let Some(name) = name(pod) else { return };
    let ip = pod.status.as_ref().and_then(|status| status.pod_ip.as_deref()?.parse().ok());
    match ip {
        Some(ip) => drop(pods.insert(name, (SocketAddr::new(ip, port), is_ready(pod)))),
        None => drop(pods.remove(&name)),
    }
}

/// Whether Services send new connections to a pod.
pub(super) fn is_ready(pod: &Pod) -> bool {
    let conditions = pod.status.as_ref().and_then(|status| status.conditions.as_deref()).unwrap_or_default();
    pod.metadata.deletion_timestamp.is_none()
        && conditions.iter().any(|condition| condition.type_ == "Ready" && condition.status == "True")
}
