//! ConfigMaps with certificate authorities, and Secrets with logins. Only those that other objects name are read.

use std::collections::BTreeSet;
use std::time::Duration;

use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use kube::api::{ApiResource, DynamicObject};
use kube::{Api, Error};
use serde_json::Value;
use tokio::sync::watch;
use tokio::time::sleep;

use super::index::{IndexUpdate, ParsedObject, WatchedResource};
use super::watch::KubeWatcher;
use crate::object::{self, ObjectKey, ObjectKind};

/// The interval at which the objects are polled for changes.
const POLL_INTERVAL: Duration = Duration::from_secs(10);

/// The polling interval while one is missing: it may be about to be created.
const MISSING_INTERVAL: Duration = Duration::from_secs(2);

impl KubeWatcher {
    /// Polls the objects in `wanted`, once that set is known.
    pub(super) async fn named(self, mut wanted: watch::Receiver<Option<BTreeSet<ObjectKey>>>) {
        let mut known = BTreeSet::new();
        loop {
            let Ok(names) = wanted.wait_for(Option::is_some).await.map(|names| names.clone().unwrap_or_default())
            else {
                return;
            };
            let mut is_answered = true;
            let mut is_complete = true;
            for name in &names {
                // While the API server does not answer, the last known version stays.
                let answer = self.get(name).await;
                is_answered &= answer.is_some();
                is_complete &= matches!(answer, Some(IndexUpdate::Object(..)));
                if let Some(change) = answer {
                    let _ = self.changes.send(change).await;
                }
            }
            for gone in known.difference(&names) {
                let _ = self.changes.send(IndexUpdate::ObjectGone(gone.clone())).await;
            }
            known = names;
            if is_answered {
                let _ = self.changes.send(IndexUpdate::ListEnds(WatchedResource::Objects(ObjectKind::ConfigMap))).await;
            }
            let asked = |names: &Option<BTreeSet<ObjectKey>>| names.as_ref() != Some(&known);
            tokio::select! {
                () = sleep(if is_complete { POLL_INTERVAL } else { MISSING_INTERVAL }) => {}
                changed = wanted.wait_for(asked) => if changed.is_err() { return },
            }
        }
    }

    async fn get(&self, key: &ObjectKey) -> Option<IndexUpdate> {
        let resource = if key.kind == ObjectKind::Secret {
            ApiResource::erase::<Secret>(&())
        } else {
            ApiResource::erase::<ConfigMap>(&())
        };
        let all: Api<DynamicObject> = Api::namespaced_with(self.client.clone(), key.namespace.as_str(), &resource);
        let found = match all.get_opt(&key.name).await {
            // The status of the object that names it says that it is missing, or that the gateway may not read it.
            Err(Error::Api(answer)) if answer.code < 500 && ![401, 429].contains(&answer.code) => None,
            found => found.inspect_err(|error| tracing::warn!(%error, object = %key, "cannot read an object")).ok()?,
        };
        let is_usable = |manifest: &Value| match key.kind {
            ObjectKind::Secret => object::wasm_plugin::logins(manifest).is_some(),
            _ => object::backend_tls::authorities(manifest).is_some(),
        };
        let Some(manifest) = found.map(|found| found.data).filter(is_usable) else {
            return Some(IndexUpdate::ObjectGone(key.clone()));
        };
        let reading = ParsedObject::from_parser(|warnings| object::check(key, &manifest, &self.options, warnings));
        Some(IndexUpdate::Object(key.clone(), Box::new(reading)))
    }
}
