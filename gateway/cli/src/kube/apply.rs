//! Writes the chart's objects, and removes those that an earlier version had and this one does not.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};

use isthmus_config::kube::NAMESPACE;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::{ApiResource, DeleteParams, DynamicObject, GroupVersionKind, Patch, PatchParams};
use kube::core::PartialObjectMeta;
use kube::discovery::{Scope, pinned_kind};
use kube::{Api, Client, ResourceExt};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::settings::ValueOverrides;
use super::{changes, chart, failed};
use crate::table::printable;
use crate::{CliError, notify};

/// The field manager, and the ConfigMap that lists what was applied.
pub(super) const INSTALL: &str = "isthmus-install";
/// The ConfigMap's keys for the object list and for the operator's settings.
const OBJECTS: &str = "objects";
const SETTINGS: &str = "settings";
/// The ConfigMap's key for the last release whose gateways became ready.
const READY: &str = "ready";
/// The label with a CRD's release of the Multi-Cluster Services API.
const RELEASE_LABEL: &str = "multicluster.x-k8s.io/release-version";
/// The label that counts a CRD's changes within one release.
const REVISION_LABEL: &str = "multicluster.x-k8s.io/crd-schema-revision";

/// The identity of an object.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct ObjectRef {
    group: String,
    version: String,
    kind: String,
    namespace: Option<String>,
    name: String,
}

/// A rendered chart, and the operator's settings in it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Release {
    pub(super) rendered: String,
    pub(super) settings: String,
}

/// Writes objects into one cluster.
pub(super) struct Applier {
    client: Client,
    /// The API resource and scope of each kind.
    kinds: BTreeMap<(String, String), (ApiResource, Scope)>,
}

impl Applier {
    pub(super) fn new(client: Client) -> Self {
        Self { client, kinds: BTreeMap::new() }
    }

    /// Applies the namespace, with restricted Pod Security, and each CRD that is missing, was installed by Isthmus, or
    /// is of an older release.
    pub(super) async fn prepare(&mut self) -> Result<(), CliError> {
        let labels = json!({ "pod-security.kubernetes.io/enforce": "restricted" });
        let metadata = json!({ "name": NAMESPACE, "labels": labels });
        self.apply(json!({ "apiVersion": "v1", "kind": "Namespace", "metadata": metadata })).await?;
        for definition in documents(chart::CRDS)? {
            let object = read(definition.clone())?;
            let known = self.api_for(&object_ref(&object)).await?.get_metadata_opt(&object.name_any()).await;
            let known = known.map_err(|error| failed("cannot look for resource definitions", &error))?;
            // Other software may have installed the CRD. Without the label, its release is unknown, so it is left
            // alone.
            let is_replaced = |known: PartialObjectMeta<DynamicObject>| match schema_version(known.labels())
                .map(|its| Some(its).cmp(&schema_version(object.labels())))
            {
                // Reapply a CRD of the same release if Isthmus installed it, because our copy may have gained columns.
                Some(Ordering::Equal) => {
                    known.managed_fields().iter().any(|fields| fields.manager.as_deref() == Some(INSTALL))
                }
                order => order == Some(Ordering::Less),
            };
            if known.is_none_or(is_replaced) {
                self.apply(definition).await?;
            }
        }
        Ok(())
    }

    /// Returns the operator's stored settings.
    pub(super) async fn stored_settings(&self) -> Result<ValueOverrides, CliError> {
        self.entry(SETTINGS).await?.map_or_else(|| ValueOverrides::load(&[]), |json| ValueOverrides::former(&json))
    }

    /// The last release whose gateways became ready.
    pub(super) async fn last_ready(&self) -> Result<Option<Release>, CliError> {
        Ok(self.entry(READY).await?.and_then(|release| serde_json::from_str(&release).ok()))
    }

    /// Applies a release, and records `ready` as the last release whose gateways became ready.
    pub(super) async fn apply_release(&mut self, release: &Release, ready: Option<&Release>) -> Result<(), CliError> {
        let mut applied = BTreeSet::new();
        for document in documents(&release.rendered)? {
            applied.insert(self.apply(document).await?);
        }
        for gone in self.installed_objects().await?.difference(&applied) {
            self.delete(gone).await?;
        }
        let metadata = json!({ "name": INSTALL, "namespace": NAMESPACE });
        let data = json!({
            OBJECTS: json!(applied).to_string(),
            SETTINGS: release.settings,
            READY: json!(ready).to_string(),
        });
        self.write(json!({ "apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": data }))
            .await
            .map(drop)
    }

    /// Deletes everything that [`apply_release`](Self::apply_release) wrote.
    pub(super) async fn delete_chart(&mut self) -> Result<(), CliError> {
        for object in self.installed_objects().await? {
            self.delete(&object).await?;
        }
        let deleted = self.inventory().delete_opt(INSTALL, &DeleteParams::default()).await;
        deleted.map(drop).map_err(|error| failed("cannot delete the list of what was installed", &error))
    }

    fn inventory(&self) -> Api<ConfigMap> {
        Api::namespaced(self.client.clone(), NAMESPACE)
    }

    /// The objects that the last installation wrote.
    async fn installed_objects(&self) -> Result<BTreeSet<ObjectRef>, CliError> {
        let list = self.entry(OBJECTS).await?;
        Ok(list.and_then(|list| serde_json::from_str(&list).ok()).unwrap_or_default())
    }

    async fn entry(&self, name: &str) -> Result<Option<String>, CliError> {
        let map = self.inventory().get_opt(INSTALL).await;
        let map = map.map_err(|error| failed("cannot read what was installed", &error))?;
        Ok(map.and_then(|map| map.data?.remove(name)))
    }

    /// Applies one object, and prints the changes.
    pub(super) async fn apply(&mut self, object: Value) -> Result<ObjectRef, CliError> {
        let (reference, before, after) = self.write(object).await?;
        let what = format!("{} {}", reference.kind, reference.name);
        match before {
            None => notify(format_args!("created {what}")),
            Some(before) if before != after => {
                // A Secret's changes are not shown, because others read terminals and CI logs.
                let changes = if reference.kind == "Secret" { Vec::new() } else { changes::describe(&before, &after) };
                let changes: String = changes.iter().map(|line| format!("\n  {}", printable(line))).collect();
                notify(format_args!("changed {what}{changes}"));
            }
            Some(_) => {}
        }
        Ok(reference)
    }

    /// Writes one object. Returns its state before and after.
    async fn write(&mut self, object: Value) -> Result<(ObjectRef, Option<Value>, Value), CliError> {
        let object = read(object)?;
        let reference = object_ref(&object);
        let api = self.api_for(&reference).await?;
        let name = &reference.name;
        let to_error = |error| failed(format_args!("cannot apply {} {name}", reference.kind), &error);
        let before = api.get_opt(name).await.map_err(to_error)?;
        let applied =
            api.patch(name, &PatchParams::apply(INSTALL).force(), &Patch::Apply(&object)).await.map_err(to_error)?;
        Ok((reference, before.map(content), content(applied)))
    }

    async fn delete(&mut self, obsolete: &ObjectRef) -> Result<(), CliError> {
        let ObjectRef { kind, name, .. } = obsolete;
        let to_error = |error| failed(format_args!("cannot delete {kind} {name}"), &error);
        let deleted =
            self.api_for(obsolete).await?.delete_opt(name, &DeleteParams::default()).await.map_err(to_error)?;
        if deleted.is_some() {
            notify(format_args!("deleted {kind} {name}"));
        }
        Ok(())
    }

    async fn api_for(&mut self, object: &ObjectRef) -> Result<Api<DynamicObject>, CliError> {
        let gvk = &GroupVersionKind::gvk(&object.group, &object.version, &object.kind);
        let key = (gvk.api_version(), gvk.kind.clone());
        if !self.kinds.contains_key(&key) {
            let found = pinned_kind(&self.client, gvk).await;
            let found = found.map_err(|error| {
                let (version, kind) = &key;
                let remedy = "install what defines it, or switch off the value that needs it";
                failed(format_args!("the API server has no {kind} ({version}), {remedy}"), &error)
            })?;
            self.kinds.insert(key.clone(), (found.0, found.1.scope));
        }
        let (resource, scope) = &self.kinds[&key];
        Ok(match scope {
            Scope::Namespaced => {
                let namespace = object.namespace.as_deref().unwrap_or(NAMESPACE);
                Api::namespaced_with(self.client.clone(), namespace, resource)
            }
            Scope::Cluster => Api::all_with(self.client.clone(), resource),
        })
    }
}

fn documents(yaml: &str) -> Result<Vec<Value>, CliError> {
    serde_saphyr::from_multiple(yaml).map_err(|error| CliError::Failed(format!("the chart is not valid YAML: {error}")))
}

fn read(object: Value) -> Result<DynamicObject, CliError> {
    serde_json::from_value(object)
        .map_err(|error| CliError::Failed(format!("the chart has an invalid object: {error}")))
}

fn object_ref(object: &DynamicObject) -> ObjectRef {
    let types = object.types.clone().unwrap_or_default();
    let (group, version) = types.api_version.split_once('/').unwrap_or(("", &types.api_version));
    ObjectRef {
        group: group.to_owned(),
        version: version.to_owned(),
        kind: types.kind.clone(),
        namespace: object.namespace(),
        name: object.name_any(),
    }
}

/// Returns the release and the revision of a CRD with these labels, or `None` if its release is unknown.
fn schema_version(labels: &BTreeMap<String, String>) -> Option<(Vec<u32>, u32)> {
    let revision = labels.get(REVISION_LABEL).and_then(|text| text.parse().ok());
    Some((release(labels.get(RELEASE_LABEL)?)?, revision.unwrap_or(0)))
}

/// Parses `v0.5.0` into comparable numbers.
fn release(text: &str) -> Option<Vec<u32>> {
    text.strip_prefix('v')?.split('.').map(|part| part.parse().ok()).collect()
}

/// Returns the object without its status and server-maintained metadata, for comparison. Each apply of an empty list,
/// which the API server drops, changes the resource version.
fn content(mut object: DynamicObject) -> Value {
    let metadata = &mut object.metadata;
    metadata.resource_version = None;
    metadata.managed_fields = None;
    metadata.generation = None;
    let mut content = json!(object);
    content["status"].take();
    content
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn releases_are_compared_by_number() {
        assert!(release("v0.10.0") > release("v0.5.0"));
        assert_eq!(release("main"), None);
    }

    #[test]
    fn crds_have_the_labels_by_which_installers_compare_them() {
        for definition in documents(chart::CRDS).expect("YAML") {
            let own = read(definition).expect("an object").labels().clone();
            assert_eq!(own.get(REVISION_LABEL).map(String::as_str), Some("0"));

            let mut other = own.clone();
            other.remove(REVISION_LABEL);
            assert_eq!(schema_version(&other), schema_version(&own), "without the label");
            other.insert(REVISION_LABEL.to_owned(), "1".to_owned());
            assert!(schema_version(&other) > schema_version(&own), "a later revision is kept");
        }
    }
}
