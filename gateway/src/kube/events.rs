//! Writes events as Kubernetes Events: on the Service or ServiceImport that they are about, or else on the gateways'
//! Service.
//!
//! Every gateway writes Events, not only the Lease holder, because some events are visible to only one gateway. All
//! gateways derive the same name for an event, so it appears once.

use std::time::{Duration, SystemTime};

use isthmus_api::time::moment;
use isthmus_api::{Event, Severity};
use isthmus_config::kube::{MANAGER, NAMESPACE};
use isthmus_model::service::affinity::score;
use k8s_openapi::api::core::v1::{Event as KubeEvent, Service};
use kube::api::{ApiResource, DynamicObject, ListParams, Patch, PatchParams};
use kube::{Api, Error, Resource};
use serde_json::json;
use tokio::sync::mpsc;
use tokio::time::{Instant, interval_at, sleep};

use super::InPod;
use super::leader::{FailureBackoff, OWNER_SERVICE};
use super::status::served;
use crate::sidecars::live::Live;

/// The interval at which ongoing events are rewritten, because Kubernetes deletes an Event after an hour.
const RENEW_INTERVAL: Duration = Duration::from_secs(1_800);
/// The delay after each write, which limits the load on the API server.
const WRITE_DELAY: Duration = Duration::from_millis(100);

impl InPod {
    /// Writes each event from `queue` to Kubernetes, until the channel closes.
    pub(crate) async fn write_events(&self, mut queue: mpsc::Receiver<Event>, live: &Live) {
        let mut renewal = interval_at(Instant::now() + RENEW_INTERVAL, RENEW_INTERVAL);
        loop {
            let events = tokio::select! {
                event = queue.recv() => match event {
                    Some(event) => vec![event],
                    None => return,
                },
                _ = renewal.tick() => live.ongoing_events(),
            };
            for event in &events {
                let mut backoff = FailureBackoff::default();
                while let Err(error) = self.write_event(event).await {
                    // Do not retry client errors, such as an exceeded quota or a terminating namespace: that would
                    // block the other events.
                    if matches!(&error, Error::Api(status) if (400..429).contains(&status.code)) {
                        tracing::warn!(%error, "the Kubernetes API refuses an Event");
                        break;
                    }
                    sleep(backoff.pause("cannot write an Event", error)).await;
                }
                sleep(WRITE_DELAY).await;
            }
        }
    }

    async fn write_event(&self, event: &Event) -> Result<(), Error> {
        let (namespace, name) = event
            .key
            .service
            .as_ref()
            .map_or((NAMESPACE, OWNER_SERVICE), |one| (one.namespace.as_str(), one.name.as_str()));
        // Look up the object, because `kubectl describe` finds Events by UID. RBAC grants gateways `list` on these
        // kinds, but not `get`.
        let find = async |kind: ApiResource| {
            let objects = Api::<DynamicObject>::namespaced_with(self.client.clone(), namespace, &kind);
            let found = objects.list(&ListParams::default().fields(&format!("metadata.name={name}"))).await?;
            Ok::<_, Error>(found.items.first().map(|object| object.object_ref(&kind)))
        };
        let mut object = find(ApiResource::erase::<Service>(&())).await?;
        if object.is_none()
            && let Some(imports) =
                served(&self.client, "multicluster.x-k8s.io", &["v1beta1", "v1alpha1"], "ServiceImport").await
        {
            object = find(imports).await?;
        }
        let Some(object) = object else { return Ok(()) };
        let has_ended = event.duration_ms.is_some() && event.ended_at.is_some();
        let name = format!("{name}.isthmus-{:016x}", score(&event.key, has_ended));
        let written = json!({
            "apiVersion": "v1",
            "kind": "Event",
            "metadata": { "name": name, "namespace": namespace },
            "involvedObject": object,
            "type": if has_ended || event.severity == Severity::Good { "Normal" } else { "Warning" },
            "reason": format!("{:?}{}", event.key.kind, if has_ended { "Ended" } else { "" }),
            "message": event.text,
            "count": event.count,
            "firstTimestamp": moment(event.ended_at.filter(|_| event.count == 1).unwrap_or(event.at)),
            "lastTimestamp": moment(event.ended_at.unwrap_or_else(|| SystemTime::now().into())),
            "source": { "component": "isthmus" },
        });
        let events = Api::<KubeEvent>::namespaced(self.client.clone(), namespace);
        events.patch(&name, &PatchParams::apply(MANAGER).force(), &Patch::Apply(written)).await.map(drop)
    }
}
