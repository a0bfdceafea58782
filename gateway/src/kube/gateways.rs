//! The leader's work for Gateways: their Services and status, and the status of their classes and ListenerSets.

mod service;
mod settings;
mod status;

use std::collections::BTreeMap;
use std::time::Duration;

use isthmus_config::kube::{CONTROLLER, MANAGER, gateway_class};
use isthmus_model::name::NamespacedName;
use isthmus_model::rules::ingress::StatusReason;
use isthmus_sources::{INGRESS, INVALID_PARAMETERS, of_set};
use kube::api::{DynamicObject, ListParams, Patch, PatchParams};
use kube::{Api, Error, ResourceExt};
use serde_json::{Value, json};
use status::{StatusInputs, condition};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::status::{StatusWatch, now, serialize_conditions, served};
use super::{FailureBackoff, InPod, LeaderInputs};

const GROUP: &str = "gateway.networking.k8s.io";
const VERSIONS: &[&str] = &["v1", "v1beta1"];
/// The interval at which the status follows certificates and Services, which change without the objects.
const STATUS_INTERVAL: Duration = Duration::from_secs(1);
/// The interval for reconciling GatewayClasses.
const CLASS_INTERVAL: Duration = Duration::from_secs(10);
/// The features of the Gateway API's conformance suite that are supported, in its order.
const FEATURES: &str = include_str!("gateways/features.txt");

/// The reasons why the Services of Gateways cannot be written.
type Troubles = BTreeMap<NamespacedName, StatusReason>;

impl InPod {
    /// Reconciles these objects for as long as this gateway leads.
    pub(super) async fn report_gateways(&self, inputs: LeaderInputs) {
        let (publish, troubles) = watch::channel(Troubles::new());
        tokio::select! {
            () = self.keep_services(inputs.clone(), publish) => {}
            () = self.report_listeners("Gateway", inputs.clone(), &troubles) => {}
            () = self.report_listeners("ListenerSet", inputs, &troubles) => {}
            () = self.keep_classes() => {}
        }
    }

    async fn report_listeners(&self, kind: &str, mut inputs: LeaderInputs, troubles: &watch::Receiver<Troubles>) {
        let mut watch: StatusWatch<NamespacedName> = StatusWatch::start(&self.client, GROUP, VERSIONS, kind).await;
        while watch.is_due(&mut inputs).await {
            let catalog = inputs.source.borrow().catalog.clone();
            let unusable = inputs.unusable_secrets.borrow().clone();
            let troubles = troubles.borrow().clone();
            let from =
                StatusInputs { catalog: &catalog, unusable: &unusable, troubles: &troubles, node: self.pod.node_ip };
            let mut result = Ok(());
            for (name, known) in &watch.objects {
                let key = if kind == "Gateway" { name.clone() } else { of_set(&name.namespace, &name.name) };
                let Some(next) = from.status(&key, known) else { continue };
                // Older definitions lack some fields, which the API server then drops.
                let is_new = |(field, value): (&String, &Value)| {
                    let known = &known.data["status"][field];
                    known != value && !(field == "attachedListenerSets" && known.is_null() && *value == 0)
                };
                if next.as_object().into_iter().flatten().any(is_new) {
                    // A failed write does not block the others.
                    result = watch.writer.write(name, known, next).await.and(result);
                }
            }
            let again = (!watch.objects.is_empty()).then(|| Instant::now() + STATUS_INTERVAL);
            watch.done(result, again);
        }
    }

    async fn keep_classes(&self) {
        let mut troubles = FailureBackoff::default();
        loop {
            let is_served = served(&self.client, GROUP, &["v1"], "GatewayClass").await.is_some();
            sleep(match if is_served { self.write_classes().await } else { Ok(()) } {
                Ok(()) => CLASS_INTERVAL,
                Err(error) => troubles.pause("cannot write the GatewayClasses", error),
            })
            .await;
        }
    }

    /// Creates the default class, and writes the status of all classes that name this controller.
    async fn write_classes(&self) -> Result<(), Error> {
        let api = Api::<DynamicObject>::all_with(self.client.clone(), &gateway_class());
        let mut classes = api.list(&ListParams::default()).await?.items;
        if !classes.iter().any(|class| class.name_any() == INGRESS) {
            let metadata = json!({ "name": INGRESS });
            let spec = json!({ "controllerName": CONTROLLER });
            let class = json!({ "apiVersion": format!("{GROUP}/v1"), "kind": "GatewayClass", "metadata": metadata, "spec": spec });
            classes.push(api.patch(INGRESS, &PatchParams::apply(MANAGER).force(), &Patch::Apply(class)).await?);
        }
        for class in classes.iter().filter(|class| class.data["spec"]["controllerName"] == CONTROLLER) {
            let reference = &class.data["spec"]["parametersRef"];
            let known = &class.data["status"];
            let is_valid =
                reference.is_null() || (reference["kind"] == "ConfigMap" && reference["namespace"].is_string());
            let invalid = || {
                StatusReason::new(INVALID_PARAMETERS, "parametersRef: name a ConfigMap and its namespace".to_owned())
            };
            let before = known["conditions"].as_array().map(Vec::as_slice).unwrap_or_default();
            let accepted = condition("Accepted", (!is_valid).then(invalid));
            let conditions = serialize_conditions(&[accepted], class.metadata.generation.unwrap_or(0), before, &now());
            let features: Value = FEATURES.lines().map(|name| json!({ "name": name })).collect();
            if conditions != before || known["supportedFeatures"] != features {
                let status = json!({ "status": { "conditions": conditions, "supportedFeatures": features } });
                api.patch_status(&class.name_any(), &PatchParams::default(), &Patch::Merge(status)).await?;
            }
        }
        Ok(())
    }
}
