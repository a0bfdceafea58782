//! Reads what a cluster has of other meshes.

use std::collections::{BTreeMap, BTreeSet};

use isthmus_config::kube::NAMESPACE;
use k8s_openapi::api::core::v1::{ConfigMap, Namespace, Pod, Secret, Service};
use kube::api::{ApiResource, DynamicObject, ListParams};
use kube::discovery::{self, Scope};
use kube::{Api, Client, ResourceExt};
use serde::Serialize;
use serde_json::{Value, json};

use super::linkerd;
use super::workload::{MigrationWorkload, entries, own_sidecar_config, variable};
use crate::CliError;
use crate::kube::{each_object, failed, running};

/// The ends of the API groups whose objects meshes follow.
const GROUPS: [&str; 4] = [".istio.io", "linkerd.io", ".smi-spec.io", "gateway.networking.k8s.io"];
/// Istio's namespace, unless istiod runs elsewhere.
pub(super) const ISTIO_NAMESPACE: &str = "istio-system";
pub(super) const DEFAULT_REVISION: &str = "default";
const DEFAULT_CLUSTER_ID: &str = "Kubernetes";

/// A control plane of another mesh.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub(super) struct ControlPlane {
    pub(super) mesh: &'static str,
    pub(super) namespace: String,
    pub(super) revision: String,
    pub(super) version: String,
}

impl ControlPlane {
    /// Returns the control plane that a pod belongs to.
    fn of(pod: &Value) -> Option<Self> {
        let labels = &pod["metadata"]["labels"];
        let (mesh, container) = match (labels["app"].as_str(), labels["linkerd.io/control-plane-component"].as_str()) {
            (Some("istiod"), _) => ("Istio", "discovery"),
            (_, Some("identity")) => ("Linkerd", "identity"),
            _ => return None,
        };
        let image =
            pod["spec"]["containers"].as_array()?.iter().find(|one| one["name"] == container)?["image"].as_str()?;
        let tag = image.split('@').next()?.rsplit('/').next()?.split_once(':');
        Some(Self {
            mesh,
            namespace: pod["metadata"]["namespace"].as_str()?.to_owned(),
            revision: labels["istio.io/rev"].as_str().unwrap_or(DEFAULT_REVISION).to_owned(),
            version: tag.map_or("of an unknown version", |(_, tag)| tag).to_owned(),
        })
    }
}

/// The certificate authority that a proxy of Istio uses, as the section `istio` of the gateways' configuration.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub(super) struct IstioCa {
    pub(super) address: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    cluster_id: Option<String>,
}

impl IstioCa {
    fn of(pod: &Value) -> Option<Self> {
        let cluster_id = variable(pod, "ISTIO_META_CLUSTER_ID").filter(|id| *id != DEFAULT_CLUSTER_ID);
        Some(Self { address: variable(pod, "CA_ADDR")?.to_owned(), cluster_id: cluster_id.map(str::to_owned) })
    }
}

/// The contents of a namespace.
#[derive(Debug, Default)]
pub(super) struct Contents {
    pub(super) metadata: Value,
    /// By kind and name.
    pub(super) workloads: BTreeMap<String, MigrationWorkload>,
    /// The objects of meshes, and the Services that configure one.
    pub(super) objects: Vec<Value>,
    /// The addresses of istiod that our sidecars got when their pods were created.
    istiods: BTreeSet<Option<String>>,
}

/// The parts of a cluster that a move depends on.
#[derive(Debug, Default)]
pub(super) struct Inventory {
    pub(super) namespaces: BTreeMap<String, Contents>,
    pub(super) control_planes: BTreeSet<ControlPlane>,
    /// The number of Istio's proxies that use each authority. Each revision has its own address.
    pub(super) authorities: BTreeMap<IstioCa, usize>,
    /// Istio's MeshConfig, or null.
    pub(super) mesh_config: Value,
    /// The names and labels of the Secrets in Istio's namespace; `None` if the user may not list them.
    pub(super) secrets: Option<BTreeMap<String, BTreeMap<String, String>>>,
    /// The configuration of the gateways, if Isthmus is installed.
    pub(super) installed: Option<Value>,
}

impl Inventory {
    pub(super) async fn read(client: &Client) -> Result<Self, CliError> {
        let mut inventory = Self::default();
        let all = ListParams::default;
        list(client, &ApiResource::erase::<Namespace>(&()), all(), |one| inventory.add(one)).await?;
        list(client, &ApiResource::erase::<Pod>(&()), running(), |one| inventory.add(one)).await?;
        list(client, &ApiResource::erase::<Service>(&()), all(), |one| inventory.add(one)).await?;
        let groups = client.list_api_groups().await.map_err(|error| failed("cannot list the API groups", &error))?;
        for group in groups.groups.iter().filter(|group| GROUPS.iter().any(|end| group.name.ends_with(end))) {
            let kinds = discovery::group(client, &group.name).await;
            let kinds =
                kinds.map_err(|error| failed(format_args!("cannot list the kinds of {}", group.name), &error))?;
            for (resource, capabilities) in kinds.resources_by_stability() {
                if capabilities.scope == Scope::Namespaced && capabilities.supports_operation("list") {
                    list(client, &resource, all(), |one| inventory.add(one)).await?;
                }
            }
        }
        // During an upgrade by revisions, the default one is in force for most.
        let istios = inventory.control_planes.iter().filter(|plane| plane.mesh == "Istio");
        let (namespace, name) = match istios.min_by_key(|plane| plane.revision != DEFAULT_REVISION) {
            Some(plane) if plane.revision == DEFAULT_REVISION => (plane.namespace.clone(), "istio".to_owned()),
            Some(plane) => (plane.namespace.clone(), format!("istio-{}", plane.revision)),
            None => (ISTIO_NAMESPACE.to_owned(), "istio".to_owned()),
        };
        inventory.mesh_config = yaml(client, &namespace, &name, "mesh").await?.unwrap_or_default();
        inventory.installed = yaml(client, NAMESPACE, "isthmus-config", "gateway.yaml").await?;
        let secrets = Api::<Secret>::namespaced(client.clone(), &namespace).list_metadata(&all()).await.ok();
        inventory.secrets = secrets.map(|all| all.iter().map(|one| (one.name_any(), one.labels().clone())).collect());
        Ok(inventory)
    }

    /// Returns the value for `config.istio`, if the installation has another one: the authority that most proxies of
    /// Istio use, or null once Istio is removed. Until then, namespaces can move back.
    pub(super) fn istio_setting(&self) -> Option<Value> {
        let installed = self.installed_istiod();
        if self.authorities.keys().any(|authority| Some(authority.address.as_str()) == installed) {
            return None;
        }
        let usual = self.authorities.iter().max_by_key(|(_, proxies)| **proxies);
        let is_removed = installed.is_some() && self.control_planes.iter().all(|plane| plane.mesh != "Istio");
        usual.map(|(authority, _)| json!(authority)).or(is_removed.then_some(Value::Null))
    }

    fn installed_istiod(&self) -> Option<&str> {
        self.installed.as_ref()?["istio"]["address"].as_str()
    }

    /// Returns the namespaces in which one of our sidecars does not ask the installation's istiod.
    pub(super) fn with_other_istiod(&self) -> impl Iterator<Item = &str> {
        let installed = self.installed_istiod();
        let is_other = move |asked: &Option<String>| installed.is_some() && asked.as_deref() != installed;
        let found = self.namespaces.iter().filter(move |(_, contents)| contents.istiods.iter().any(is_other));
        found.map(|(name, _)| name.as_str())
    }

    /// Adds an object of any kind. Only a summary of pods is kept.
    pub(super) fn add(&mut self, mut object: Value) {
        let metadata = &object["metadata"];
        let namespace = metadata["namespace"].as_str().or(metadata["name"].as_str()).unwrap_or_default();
        let contents = self.namespaces.entry(namespace.to_owned()).or_default();
        let is_for_linkerd = |field: &str| entries(&metadata[field]).any(|(name, _)| name.contains("linkerd.io/"));
        match object["kind"].as_str() {
            Some("Namespace") => contents.metadata = object["metadata"].take(),
            Some("Pod") => {
                self.control_planes.extend(ControlPlane::of(&object));
                if let Some(authority) = IstioCa::of(&object) {
                    *self.authorities.entry(authority).or_default() += 1;
                }
                let istiod = |config: Value| config["istio"]["address"].as_str().map(str::to_owned);
                contents.istiods.extend(own_sidecar_config(&object).map(istiod));
                contents.workloads.entry(MigrationWorkload::name(&object)).or_default().add(&object);
            }
            Some("Service") if !is_for_linkerd("labels") && !is_for_linkerd("annotations") => {}
            _ if linkerd::is_part(&object) => {}
            _ => contents.objects.push(object),
        }
    }
}

/// Calls `see` with each object of a kind.
async fn list(
    client: &Client,
    resource: &ApiResource,
    selection: ListParams,
    mut see: impl FnMut(Value),
) -> Result<(), CliError> {
    let api: Api<DynamicObject> = Api::all_with(client.clone(), resource);
    let listed = each_object(&api, selection, |mut object| {
        object.metadata.managed_fields = None;
        let mut object = json!(object);
        // The items of built-in kinds do not say what they are.
        object["apiVersion"] = json!(resource.api_version);
        object["kind"] = json!(resource.kind);
        see(object);
    });
    listed.await.map_err(|error| failed(format_args!("cannot list {}", resource.plural), &error))
}

/// Reads the YAML document at `key` of a ConfigMap, if there is one.
async fn yaml(client: &Client, namespace: &str, name: &str, key: &str) -> Result<Option<Value>, CliError> {
    let what = format!("cannot read the ConfigMap {namespace}/{name}");
    let map = Api::<ConfigMap>::namespaced(client.clone(), namespace).get_opt(name).await;
    let text = map.map_err(|error| failed(&what, &error))?.and_then(|map| map.data?.remove(key));
    let document = text.map(|text| serde_saphyr::from_str(&text)).transpose();
    document.map_err(|error| CliError::Failed(format!("{what}: {error}")))
}
