//! The objects that make up the ingress: Gateways, ListenerSets and GatewayClasses of the Gateway API, and the Services
//! through which clients reach them. [`attachment`](super::attachment) decides which routes the listeners accept.

mod conflicts;
mod manifest;
mod records;
mod schema;

use std::collections::BTreeSet;
use std::pin::pin;

use isthmus_model::name::{Label, NamespacedName};
use isthmus_model::rules::ingress::{IngressListener, IngressService, StatusReason};
use kube::Api;
use kube::api::{ApiResource, DynamicObject};
use kube::runtime::watcher::Event;
use kube::runtime::{WatchStreamExt, watcher as watch};
use serde_json::Value;

pub use conflicts::{HOSTNAME_CONFLICT, PROTOCOL_CONFLICT, listener_claims};
pub use manifest::INVALID_PARAMETERS;
use manifest::UNSUPPORTED_VALUE;
pub use records::IngressSharing;
pub(super) use records::{IngressRecord, NamespaceLabels, Records};

use super::imports::{GATEWAY_NAMESPACE, IMPORT_NAME_LABEL};
use super::index::{IndexUpdate, WatchedResource};
use super::watch::{KubeWatcher, Pauses, watcher_config};
use crate::object::health::health_path;
use crate::object::{DEFAULT_NAMESPACE, FieldError};

/// The GatewayClass that gateways create.
pub const INGRESS: &str = "isthmus";
/// The `controllerName` of GatewayClasses, and in the status of routes and policies.
pub const CONTROLLER: &str = "isthmus.dev/gateway";
/// The Service that gateways share.
pub const SHARED_SERVICE: &str = "isthmus-ingress";
/// The annotation of an ingress Service that names its Gateway: `namespace/name`, or [`ISTIO_ONLY`].
pub const SERVES_ANNOTATION: &str = "isthmus.dev/serves";
/// The annotation of an ingress Service that lists the hosts and ports claimed by its listeners, separated by spaces.
pub const CLAIMS_ANNOTATION: &str = "isthmus.dev/hosts";
/// The value of [`SERVES_ANNOTATION`] when the shared Service serves only Istio Gateways.
pub const ISTIO_ONLY: &str = "istio";
const GROUP: &str = "gateway.networking.k8s.io";

/// The prefixes for the names of Istio's Gateways and of ListenerSets, among those of Gateways. No Kubernetes object
/// has a slash in its name.
const ISTIO: &str = "istio/";
const SET: &str = "set/";

/// Returns the name of an Istio Gateway among all gateways.
#[must_use]
pub fn of_istio(namespace: &Label, name: &str) -> NamespacedName {
    NamespacedName { namespace: namespace.clone(), name: format!("{ISTIO}{name}") }
}

/// Returns the name of a ListenerSet among all gateways.
#[must_use]
pub fn of_set(namespace: &Label, name: &str) -> NamespacedName {
    NamespacedName { namespace: namespace.clone(), name: format!("{SET}{name}") }
}

/// Returns the name of the Istio object, if the gateway is an Istio Gateway.
#[must_use]
pub fn name_in_istio(gateway: &NamespacedName) -> Option<&str> {
    gateway.name.strip_prefix(ISTIO)
}

/// Has a listener serve nothing, because it cannot restrict its clients as written. Unlike a listener without a
/// protocol, it keeps its port and hosts. A listener for a wildcard would otherwise get its clients, and the routes
/// that are attached to both would serve them unchecked.
pub(crate) fn close_listener(listener: &mut IngressListener, message: String) {
    listener.namespaces = Some(BTreeSet::new());
    listener.secrets.clear();
    listener.unresolved = Some(StatusReason::new(UNSUPPORTED_VALUE, message));
}

/// Returns the reason why a listener keeps its port and hosts, but accepts no route.
#[must_use]
pub fn closed_reason(listener: &IngressListener) -> Option<&StatusReason> {
    listener.unresolved.as_ref().filter(|unresolved| unresolved.reason == UNSUPPORTED_VALUE)
}

/// A kind of the ingress's objects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum IngressKind {
    Gateway,
    ListenerSet,
    GatewayClass,
    Service,
}

impl IngressKind {
    pub(super) const ALL: [Self; 4] = [Self::Gateway, Self::ListenerSet, Self::GatewayClass, Self::Service];

    /// Returns an object's key. A GatewayClass counts as an object of the gateways' namespace.
    fn name(self, object: &DynamicObject) -> Option<NamespacedName> {
        let namespace = object.metadata.namespace.as_deref().unwrap_or(GATEWAY_NAMESPACE).parse().ok()?;
        let name = object.metadata.name.clone()?;
        Some(if self == Self::ListenerSet { of_set(&namespace, &name) } else { NamespacedName { namespace, name } })
    }

    /// Returns the kind and the name of the object with this key, for messages.
    pub(super) fn describe(self, NamespacedName { namespace, name }: &NamespacedName) -> String {
        match self {
            Self::GatewayClass => format!("{self:?} {name}"),
            _ => format!("{self:?} {namespace}/{}", name.trim_start_matches(SET)),
        }
    }

    /// Reads an object. `None` if it is of other software.
    fn read_record(self, name: &NamespacedName, object: &DynamicObject) -> Option<IngressRecord> {
        let spec = &object.data["spec"];
        let since = object.metadata.creation_timestamp.as_ref().map_or(i64::MAX, |created| created.0.as_second());
        match self {
            Self::Gateway | Self::ListenerSet => {
                let mut record = manifest::read(&name.namespace, since, &object.data);
                // Ignore errors here, so that an invalid health check path does not close the listeners. The object's
                // status reports them.
                record.gateway.health_path =
                    health_path(&serde_json::json!(object.metadata.annotations), &mut Vec::new());
                Some(IngressRecord::Gateway(Box::new(record)))
            }
            Self::GatewayClass => (spec["controllerName"] == CONTROLLER).then(|| {
                let reference = &spec["parametersRef"];
                let namespace = reference["namespace"].as_str().and_then(|name| name.parse().ok());
                IngressRecord::Class {
                    parameters: manifest::parameters(reference, namespace),
                    remarks: manifest::unknown_fields(&object.data, &schema::CLASS),
                }
            }),
            Self::Service => {
                let serves =
                    object.metadata.annotations.as_ref().and_then(|annotations| annotations.get(SERVES_ANNOTATION));
                let gateway = if name.name == SHARED_SERVICE { None } else { Some(serves?.clone().try_into().ok()?) };
                let is_for_all = gateway.is_none() && serves.is_none_or(|serves| serves != ISTIO_ONLY);
                Some(IngressRecord::Service { service: read_service(gateway, object), is_for_all })
            }
        }
    }

    pub(super) fn index_update_for(self, event: Event<DynamicObject>) -> Option<IndexUpdate> {
        Some(match event {
            Event::Apply(object) | Event::InitApply(object) => {
                let name = self.name(&object)?;
                let record = self.read_record(&name, &object);
                IndexUpdate::Ingress(self, name, record)
            }
            Event::Delete(object) => IndexUpdate::Ingress(self, self.name(&object)?, None),
            Event::Init => IndexUpdate::ListBegins(WatchedResource::Ingress(self)),
            Event::InitDone => IndexUpdate::ListEnds(WatchedResource::Ingress(self)),
        })
    }
}

fn read_service(gateway: Option<NamespacedName>, object: &DynamicObject) -> IngressService {
    let claims = object.metadata.annotations.as_ref().and_then(|annotations| annotations.get(CLAIMS_ANNOTATION));
    let claims = claims.into_iter().flat_map(|claims| claims.split_whitespace()).map(str::to_owned).collect();
    let object = &object.data;
    let spec = &object["spec"];
    let number = |port: &Value| u16::try_from(port.as_u64()?).ok();
    let ports = spec["ports"].as_array().into_iter().flatten();
    let ports = ports.filter_map(|port| number(&port["port"]).zip(number(&port["targetPort"]))).collect();
    let balancers = object["status"]["loadBalancer"]["ingress"].as_array().into_iter().flatten();
    let balancers = balancers.filter_map(|one| one["ip"].as_str().or(one["hostname"].as_str()));
    let within = spec["clusterIP"].as_str().filter(|_| spec["type"] == "ClusterIP");
    let addresses = balancers.chain(within).map(str::to_owned).collect();
    IngressService { gateway, ports, addresses, is_node_port: spec["type"] == "NodePort", claims }
}

impl KubeWatcher {
    /// Watches a kind of the ingress's objects. `is_expected` is true if the last run had any.
    pub(super) async fn watch_ingress_kind(self, ingress_kind: IngressKind, is_expected: bool) {
        let watched = WatchedResource::Ingress(ingress_kind);
        let follow = |api: Api<DynamicObject>, config| {
            let this = self.clone();
            async move {
                let events = pin!(watch(api, config).backoff(Pauses::default()));
                this.forward_events(watched, events, |event| ingress_kind.index_update_for(event)).await
            }
        };
        if ingress_kind == IngressKind::Service {
            let resource = ApiResource::erase::<k8s_openapi::api::core::v1::Service>(&());
            let api = Api::namespaced_with(self.client.clone(), GATEWAY_NAMESPACE, &resource);
            let _ = follow(api, watcher_config().labels(&format!("!{IMPORT_NAME_LABEL}"))).await;
        } else {
            let follow =
                |resource: ApiResource| follow(Api::all_with(self.client.clone(), &resource), watcher_config());
            self.while_served(watched, (GROUP, &format!("{ingress_kind:?}"), &["v1beta1", "v1"]), is_expected, follow)
                .await;
        }
    }
}

/// Returns an error for each listener of a manifest that will not be served, and each field without effect. Returns
/// `None` if the manifest is no Gateway, ListenerSet or GatewayClass.
pub(crate) fn check(manifest: &Value) -> Option<Vec<FieldError>> {
    if manifest["apiVersion"].as_str()?.split_once('/')?.0 != GROUP {
        return None;
    }
    let metadata = &manifest["metadata"];
    let spec = &manifest["spec"];
    match manifest["kind"].as_str()? {
        "Gateway" if spec["gatewayClassName"] == "istio" => {
            let name = metadata["name"].as_str().unwrap_or_default();
            let reason = format!(
                "Gateway {name} has the class istio, which nothing here serves: use gatewayClassName: {INGRESS}"
            );
            return Some(vec![FieldError::about("gatewayClassName", reason)]);
        }
        "Gateway" if spec["gatewayClassName"] == INGRESS => {}
        "ListenerSet" => {}
        "GatewayClass" if spec["controllerName"] == CONTROLLER => {
            return Some(manifest::unknown_fields(manifest, &schema::CLASS));
        }
        "Gateway" | "GatewayClass" => return Some(Vec::new()),
        _ => return None,
    }
    let namespace = metadata["namespace"].as_str().unwrap_or(DEFAULT_NAMESPACE).parse().ok()?;
    let manifest::GatewayRecord { mut gateway, remarks: mut errors, .. } = manifest::read(&namespace, 0, manifest);
    conflicts::within(&mut gateway);
    let problem = |listener: IngressListener| {
        let reason = format!("listener {}: {}", listener.name, listener.protocol.err().or(listener.unresolved)?);
        Some(FieldError::about(listener.name, reason))
    };
    errors.extend(gateway.listeners.into_iter().filter_map(problem));
    health_path(&metadata["annotations"], &mut errors);
    Some(errors)
}

#[cfg(test)]
pub(super) mod tests;
