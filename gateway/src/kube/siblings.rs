//! Watches the pods of the cluster's other gateways (siblings), and answers their [liveness
//! checks](super::unreachable).

use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use isthmus_config::kube::{GATEWAY_PODS, NAMESPACE};
use isthmus_model::name::Label;
use isthmus_sources::Pauses;
use k8s_openapi::api::core::v1::Pod;
use kube::api::{Patch, PatchParams};
use kube::runtime::watcher::{self, Event};
use kube::runtime::{WatchStreamExt, watcher as watch_pods};
use kube::{Api, Client, Error};
use serde_json::json;
use tokio::sync::watch;
use tokio::time::timeout;

use crate::peering::paths::publish_if_changed;

/// The file with the siblings' addresses, by which a gateway finds them if it starts without the API server.
pub(super) const FILE: &str = "siblings.json";
/// The pod condition for liveness checks: another gateway sets it to `Unknown`, and the pod's gateway sets it back to
/// `True`.
const PRESENT_CONDITION: &str = "isthmus.dev/Present";
/// The timeout for answering a liveness check, which blocks the pod watch. A later answer would be ignored.
const LIVENESS_ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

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
    let pods = Api::<Pod>::namespaced(client, NAMESPACE);
    let mut events = pin!(watch_pods(pods.clone(), config).backoff(Pauses::default()));
    let saved = addresses.borrow().clone();
    let mut known: BTreeMap<_, _> = saved.iter().map(|(name, address)| (name.clone(), (*address, false))).collect();
    let mut listed = BTreeMap::new();
    while let Some(event) = events.next().await {
        if let Ok(Event::InitApply(pod) | Event::Apply(pod)) = &event
            && name(pod).as_ref() == Some(&own)
            && has_pending_liveness_check(pod)
            && let Err(error) = timeout(LIVENESS_ANSWER_TIMEOUT, set_present(&pods, own.as_str(), true))
                .await
                .map_err(anyhow::Error::from)
                .and_then(|set| Ok(set?))
        {
            tracing::warn!(%error, "cannot patch this pod's status to answer another gateway's liveness check");
        }
        match event {
            Ok(Event::Init) => listed.clear(),
            Ok(Event::InitApply(pod)) => update_sibling(&mut listed, &pod, port),
            Ok(Event::InitDone) => known = take(&mut listed),
            Ok(Event::Apply(pod)) => update_sibling(&mut known, &pod, port),
            Ok(Event::Delete(pod)) => drop(name(&pod).and_then(|name| known.remove(&name))),
            Err(error) => tracing::debug!(%error, "cannot watch the other gateways' pods"),
        }
        known.remove(&own);
        let next: BTreeMap<Label, SocketAddr> =
            known.iter().map(|(name, (address, _))| (name.clone(), *address)).collect();
        publish_if_changed(&addresses, next);
        let next = known.values().filter(|(_, is_ready)| *is_ready).map(|(address, _)| *address).collect();
        publish_if_changed(&ready, next);
    }
}

fn name(pod: &Pod) -> Option<Label> {
    pod.metadata.name.as_deref()?.parse().ok()
}

fn update_sibling(pods: &mut BTreeMap<Label, Sibling>, pod: &Pod, port: u16) {
    let Some(name) = name(pod) else { return };
    let ip = pod.status.as_ref().and_then(|status| status.pod_ip.as_deref()?.parse().ok());
    match ip {
        Some(ip) => drop(pods.insert(name, (SocketAddr::new(ip, port), is_ready(pod)))),
        None => drop(pods.remove(&name)),
    }
}

fn has_condition(pod: &Pod, name: &str, status: &str) -> bool {
    let conditions = pod.status.as_ref().and_then(|status| status.conditions.as_deref()).unwrap_or_default();
    conditions.iter().any(|condition| condition.type_ == name && condition.status == status)
}

/// Whether Services send new connections to a pod.
pub(super) fn is_ready(pod: &Pod) -> bool {
    pod.metadata.deletion_timestamp.is_none() && has_condition(pod, "Ready", "True")
}

/// Whether the pod's gateway has an unanswered liveness check.
pub(super) fn has_pending_liveness_check(pod: &Pod) -> bool {
    has_condition(pod, PRESENT_CONDITION, "Unknown")
}

/// Sets [`PRESENT_CONDITION`] on the pod `name`: `false` starts a liveness check, and `true` answers it.
pub(super) async fn set_present(pods: &Api<Pod>, name: &str, is_present: bool) -> Result<(), Error> {
    let condition = json!({ "type": PRESENT_CONDITION, "status": if is_present { "True" } else { "Unknown" } });
    let patch = Patch::Strategic(json!({ "status": { "conditions": [condition] } }));
    pods.patch_status(name, &PatchParams::default(), &patch).await.map(drop)
}
