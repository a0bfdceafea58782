//! The objects into whose status gateways write.

use isthmus_config::kube::{CONTROLLER, gateway_class};
use isthmus_sources::INGRESS;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use kube::api::{ApiResource, DynamicObject, ListParams, Patch, PatchParams};
use kube::{Api, Client, Error, ResourceExt, discovery};
use serde_json::{Value, json};

/// Kinds with a status that gateways write: API group and kind.
const KINDS: [(&str, &str); 21] = [
    ("multicluster.x-k8s.io", "ServiceExport"),
    ("multicluster.x-k8s.io", "ServiceImport"),
    ("gateway.networking.k8s.io", "Gateway"),
    ("gateway.networking.k8s.io", "ListenerSet"),
    ("gateway.networking.k8s.io", "GRPCRoute"),
    ("gateway.networking.k8s.io", "HTTPRoute"),
    ("gateway.networking.k8s.io", "TLSRoute"),
    ("gateway.networking.k8s.io", "TCPRoute"),
    ("gateway.envoyproxy.io", "BackendTrafficPolicy"),
    ("gateway.envoyproxy.io", "EnvoyExtensionPolicy"),
    ("gateway.networking.k8s.io", "BackendTLSPolicy"),
    ("networking.istio.io", "DestinationRule"),
    ("networking.istio.io", "Gateway"),
    ("networking.istio.io", "ServiceEntry"),
    ("networking.istio.io", "Sidecar"),
    ("networking.istio.io", "VirtualService"),
    ("security.istio.io", "AuthorizationPolicy"),
    ("security.istio.io", "PeerAuthentication"),
    ("security.istio.io", "RequestAuthentication"),
    ("telemetry.istio.io", "Telemetry"),
    ("extensions.istio.io", "WasmPlugin"),
];
/// The prefix of the gateways' conditions in Istio's objects.
const OWN_CONDITION: &str = "isthmus.dev/";

/// Returns the names of the GatewayClasses that gateways serve.
pub(super) async fn own_classes(client: &Client) -> Vec<Value> {
    let classes = Api::<DynamicObject>::all_with(client.clone(), &gateway_class()).list(&ListParams::default()).await;
    let own = classes.into_iter().flatten().filter(|class| class.data["spec"]["controllerName"] == CONTROLLER);
    own.map(|class| class.name_any().into()).chain([INGRESS.into()]).collect()
}

/// Lists the objects of each kind in `namespace` or else in all, without the Gateways and ListenerSets of other
/// software. Skips kinds that the cluster lacks, or that the user may not list.
pub(super) async fn objects(
    client: &Client,
    namespace: Option<&str>,
) -> Vec<(&'static str, ApiResource, Vec<DynamicObject>)> {
    let mut found = Vec::new();
    let classes = own_classes(client).await;
    let mut gateways = Vec::new();
    for (group, kind) in KINDS {
        let Ok(group) = discovery::group(client, group).await else { continue };
        let Some((resource, _)) = group.recommended_kind(kind) else { continue };
        let api: Api<DynamicObject> = match namespace {
            Some(namespace) => Api::namespaced_with(client.clone(), namespace, &resource),
            None => Api::all_with(client.clone(), &resource),
        };
        let all = api.list(&ListParams::default()).await;
        let mut all = all.map(|list| list.items).unwrap_or_default();
        all.retain(|object| {
            let spec = &object.data["spec"];
            let namespace = json!(object.namespace());
            match (spec.get("gatewayClassName"), spec.get("parentRef")) {
                (Some(class), _) => {
                    classes.contains(class).then(|| gateways.push((namespace, json!(object.name_any())))).is_some()
                }
                (_, Some(parent)) => {
                    gateways.contains(&(parent.get("namespace").cloned().unwrap_or(namespace), parent["name"].clone()))
                }
                _ => true,
            }
        });
        found.push((kind, resource, all));
    }
    found
}

/// Takes back what gateways wrote into any status, so that no object claims to be in force.
pub(super) async fn withdraw(client: &Client) -> Result<(), Error> {
    for (kind, resource, all) in objects(client, None).await {
        for object in all {
            let Some(status) = withdrawn(kind, &object.data) else { continue };
            let api: Api<DynamicObject> =
                Api::namespaced_with(client.clone(), &object.namespace().unwrap_or_default(), &resource);
            let patch = Patch::Merge(json!({ "status": status }));
            match api.patch_status(&object.name_any(), &PatchParams::default(), &patch).await {
                Err(Error::Api(answer)) if answer.is_not_found() => {}
                written => drop(written?),
            }
        }
    }
    Ok(())
}

/// Returns the fields of an object's status that have to change.
fn withdrawn(kind: &str, object: &Value) -> Option<Value> {
    let status = object["status"].as_object()?;
    if kind == "ListenerSet" || object["spec"]["gatewayClassName"].is_string() {
        // The Gateway API's own state for a Gateway without a controller.
        let now = Time(Timestamp::now());
        let message = "Isthmus was uninstalled";
        let pending = |kind| json!({ "type": kind, "status": "Unknown", "reason": "Pending", "message": message, "lastTransitionTime": now });
        return Some(
            json!({ "addresses": null, "listeners": null, "conditions": (["Accepted", "Programmed"].map(pending)) }),
        );
    }
    let is_own = |entry: &Value| {
        let is_condition = entry["type"].as_str().is_some_and(|name| name.starts_with(OWN_CONDITION));
        kind == "ServiceExport" || is_condition || entry["controllerName"] == CONTROLLER
    };
    let changed = ["conditions", "parents", "ancestors"].into_iter().filter_map(|field| {
        let entries = status.get(field)?.as_array().filter(|entries| entries.iter().any(is_own))?;
        Some((field, entries.iter().filter(|entry| !is_own(entry)).cloned().collect::<Value>()))
    });
    Some(changed.collect::<Value>()).filter(|changed| *changed != json!({}))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn withdrawing_status_preserves_entries_of_other_controllers() {
        let own = json!({ "controllerName": CONTROLLER });
        let other = json!({ "controllerName": "istio.io/gateway" });
        let route = json!({ "status": { "parents": [own, other] } });
        assert_eq!(withdrawn("HTTPRoute", &route), Some(json!({ "parents": [other] })));
        assert_eq!(withdrawn("HTTPRoute", &json!({ "status": { "parents": [other] } })), None);
    }
}
