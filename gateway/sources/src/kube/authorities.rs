//! Certificate authorities in ConfigMaps. Only the ConfigMaps that BackendTLSPolicies name are read.

use std::collections::BTreeSet;
use std::time::Duration;

use isthmus_model::name::NamespacedName;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::{Api, Error};
use serde_json::json;
use tokio::sync::watch;
use tokio::time::sleep;

use super::index::{Change, Reading, Watched};
use super::watch::Watcher;
use crate::object::{self, Kind, ObjectKey};

/// The interval at which ConfigMaps are polled for renewed certificates.
const POLL_INTERVAL: Duration = Duration::from_secs(30);

/// The polling interval while a ConfigMap is missing: it may be about to be created.
const MISSING_INTERVAL: Duration = Duration::from_secs(2);

impl Watcher {
    /// Polls the ConfigMaps in `wanted`, once that set is known.
    pub(super) async fn authorities(self, mut wanted: watch::Receiver<Option<BTreeSet<NamespacedName>>>) {
        let mut known = BTreeSet::new();
        loop {
            let Ok(names) = wanted.wait_for(Option::is_some).await.map(|names| names.clone().unwrap_or_default())
            else {
                return;
            };
            let (mut is_answered, mut is_complete) = (true, true);
            for name in &names {
                // While the API server does not answer, the last known version stays.
                let answer = self.authority(name).await;
                is_answered &= answer.is_some();
                is_complete &= matches!(answer, Some(Change::Object(..)));
                if let Some(change) = answer {
                    let _ = self.changes.send(change).await;
                }
            }
            for gone in known.difference(&names) {
                let _ = self.changes.send(Change::ObjectGone(key(gone))).await;
            }
            known = names;
            if is_answered {
                let _ = self.changes.send(Change::ListEnds(Watched::Objects(Kind::ConfigMap))).await;
            }
            let asked = |names: &Option<BTreeSet<NamespacedName>>| names.as_ref() != Some(&known);
            tokio::select! {
                () = sleep(if is_complete { POLL_INTERVAL } else { MISSING_INTERVAL }) => {}
                changed = wanted.wait_for(asked) => if changed.is_err() { return },
            }
        }
    }

    async fn authority(&self, name: &NamespacedName) -> Option<Change> {
        let maps: Api<ConfigMap> = Api::namespaced(self.client.clone(), name.namespace.as_str());
        let found = maps.get_opt(&name.name).await.inspect_err(|error| {
            tracing::warn!(%error, %name, "cannot read a ConfigMap with certificate authorities");
        });
        let found = match found {
            Err(Error::Api(answer)) if answer.code < 500 && ![401, 429].contains(&answer.code) => None,
            found => found.ok()?,
        };
        let Some(map) = found else { return Some(Change::ObjectGone(key(name))) };
        let key = key(name);
        let manifest = json!({ "data": map.data });
        if object::backend_tls::authorities(&manifest).is_none() {
            return Some(Change::ObjectGone(key));
        }
        let reading = Reading::of(|warnings| object::check(&key, &manifest, &self.options, warnings));
        Some(Change::Object(key, Box::new(reading)))
    }
}

fn key(name: &NamespacedName) -> ObjectKey {
    ObjectKey { kind: Kind::ConfigMap, namespace: name.namespace.clone(), name: name.name.clone() }
}
