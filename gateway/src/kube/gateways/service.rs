//! The Services through which clients reach Gateways. All lie in the gateways' namespace and select the gateways' pods,
//! so that a Gateway costs no pod, and the addresses of clients are kept.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::time::Duration;

use data_encoding::HEXLOWER;
use isthmus_config::ObjectSettings;
use isthmus_config::kube::{GATEWAY_PODS, MANAGER, NAMESPACE, cause};
use isthmus_identity::sha256;
use isthmus_model::catalog::LocalCatalog;
use isthmus_model::name::NamespacedName;
use isthmus_model::rules::ingress::{IngressService, StatusReason};
use isthmus_sources::{
    CLAIMS_ANNOTATION, INVALID_PARAMETERS, ISTIO_ONLY, SERVES_ANNOTATION, SHARED_SERVICE, listener_claims,
    name_in_istio,
};
use k8s_openapi::api::core::v1::{ConfigMap, Service};
use kube::api::{DeleteParams, Patch, PatchParams};
use kube::{Api, Error};
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::time::timeout;

use super::Troubles;
use super::settings::{ServiceFields, SettingError, remove_external_fields};
use crate::kube::external_address::SERVICE as EAST_WEST_SERVICE;
use crate::kube::{FailureBackoff, InPod, LeaderInputs};

/// The ports of the gateways' pods that stand for ports of Gateways. The chart's NetworkPolicy opens them.
const TARGETS: RangeInclusive<u16> = 11_000..=14_999;
/// The ports that the shared Service always has, and their targets.
const USUAL: [(u16, u16); 2] = [(80, 8080), (443, 8443)];
/// The interval for reading ConfigMaps with parameters again.
const PARAMETERS_POLL_INTERVAL: Duration = Duration::from_secs(10);
/// The maximum size of a Service's listener claims annotation. Kubernetes limits all annotations of an object to
/// 256 KiB.
const CLAIMS_BYTES_MAX: usize = 200 << 10;
/// Characters of a Service's name before its digest.
const NAME_LEN_MAX: usize = 50;

/// The ports that the Services need, by their Gateway; `None` is the shared one. A Gateway that is refused keeps its
/// Service, and with it its address, unless it has no `infrastructure`.
fn wanted(catalog: &LocalCatalog) -> BTreeMap<Option<NamespacedName>, BTreeSet<u16>> {
    let mut wanted: BTreeMap<_, BTreeSet<u16>> = BTreeMap::new();
    for (name, gateway) in &catalog.gateways {
        let owner = gateway.parent.as_ref().unwrap_or(name);
        let served = || gateway.listeners.iter().filter(|listener| listener.protocol.is_ok());
        if catalog.gateways.get(owner).is_some_and(|owner| owner.infrastructure.is_some()) {
            wanted.entry(Some(owner.clone())).or_default().extend(served().map(|listener| listener.port));
        }
        if catalog.is_ingress_shared || name_in_istio(name).is_some() {
            let shared = served().filter(|listener| listener.is_shared).map(|listener| listener.port);
            wanted.entry(None).or_default().extend(shared.chain(USUAL.map(|(port, _)| port)));
        }
    }
    wanted
}

fn service_name(gateway: Option<&NamespacedName>) -> String {
    let Some(gateway) = gateway else { return SHARED_SERVICE.to_owned() };
    let readable: String =
        format!("gw-{}-{}", gateway.namespace, gateway.name).replace('.', "-").chars().take(NAME_LEN_MAX).collect();
    format!("{readable}-{}", HEXLOWER.encode(&sha256(gateway.to_string().as_bytes()).0[..6]))
}

/// The ports of each Service, with their targets.
#[derive(Default)]
struct TargetPorts(BTreeMap<Option<NamespacedName>, BTreeMap<u16, u16>>);

impl TargetPorts {
    /// Gives each of a Service's ports a target. A new one begins at a place of its own in the range, so that a target
    /// that was just freed seldom leads the last clients of one Gateway to another. The targets of `existing` Services
    /// are not free either: the change that gives one up may have failed.
    fn assign(
        &mut self,
        gateway: Option<&NamespacedName>,
        ports: &BTreeSet<u16>,
        existing: &[IngressService],
    ) -> Vec<(u16, u16)> {
        let all = self.0.values().chain(existing.iter().map(|service| &service.ports));
        let mut used: BTreeSet<u16> = all.flat_map(BTreeMap::values).copied().collect();
        let known = self.0.entry(gateway.cloned()).or_default();
        known.retain(|port, _| ports.contains(port));
        known.extend(USUAL.into_iter().filter(|_| gateway.is_none()));
        for port in ports {
            let digest = sha256(format!("{gateway:?}:{port}").as_bytes()).0;
            let mut free = TARGETS.cycle().skip(u16::from_be_bytes([digest[0], digest[1]]).into()).take(TARGETS.len());
            if !known.contains_key(port) {
                known.extend(free.find(|target| used.insert(*target)).map(|target| (*port, target)));
            }
        }
        known.iter().map(|(port, target)| (*port, *target)).collect()
    }
}

/// Builds a Service manifest without owner references or Isthmus annotations. Later `settings` override earlier
/// settings.
fn service_manifest(name: &str, kind: &str, ports: &[(u16, u16)], settings: &[ServiceFields]) -> Value {
    let metadata = json!({ "name": name, "labels": {}, "annotations": {} });
    let mut service = json!({ "apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": { "type": kind } });
    settings.iter().for_each(|settings| settings.write_to(&mut service));
    if service["spec"]["type"] == "ClusterIP" {
        remove_external_fields(&mut service);
    }
    let spec = &mut service["spec"];
    if spec["type"] != "ClusterIP" && spec["externalTrafficPolicy"].is_null() {
        // `Local` preserves the source address, by which the gateways limit connections.
        spec["externalTrafficPolicy"] = "Local".into();
    }
    let (label, pods) = GATEWAY_PODS.split_once('=').unwrap_or_default();
    spec["selector"] = json!({ label: pods });
    let port = |(port, target): &(u16, u16)| {
        let name = match port {
            80 => "http".to_owned(),
            443 => "https".to_owned(),
            _ => format!("tcp-{port}"),
        };
        json!({ "name": name, "port": port, "targetPort": target, "protocol": "TCP" })
    };
    spec["ports"] = ports.iter().map(port).collect();
    service
}

/// Joins as many listener claims as fit into the annotation. For omitted claims, a starting gateway resolves conflicts
/// by object age.
fn claims_annotation(claims: Option<&BTreeSet<String>>) -> String {
    let mut length = 0;
    let fitting = claims.into_iter().flatten().take_while(|claim| {
        length += claim.len() + 1;
        length <= CLAIMS_BYTES_MAX
    });
    fitting.map(String::as_str).collect::<Vec<_>>().join(" ")
}

/// The reason why one Service is not written.
enum ServiceWriteError {
    Parameters(String),
    Api(Error),
}

impl From<SettingError> for ServiceWriteError {
    fn from(error: SettingError) -> Self {
        Self::Parameters(error.to_string())
    }
}

/// The Services as this leader wrote them. The catalog has them a moment later.
#[derive(Default)]
struct AppliedServices {
    targets: TargetPorts,
    manifests: BTreeMap<String, Value>,
}

impl InPod {
    /// Maintains the Services, including the shared one in a cluster without the Gateway API.
    pub(super) async fn keep_services(&self, mut inputs: LeaderInputs, publish: watch::Sender<Troubles>) {
        let mut written = AppliedServices::default();
        let mut failures = FailureBackoff::default();
        loop {
            let source = inputs.source.borrow_and_update().clone();
            let catalog = &source.catalog;
            // A catalog that was saved by an earlier run may lack Gateways.
            let result = if source.stale_since.is_none() {
                self.write_services(catalog, &inputs.objects, &mut written).await.map(Some)
            } else {
                Ok(None)
            };
            let pause = match result {
                Ok(troubles) => {
                    troubles.map(|troubles| publish.send_replace(troubles));
                    failures = FailureBackoff::default();
                    PARAMETERS_POLL_INTERVAL
                }
                Err(error) => failures.pause("cannot write the Services of Gateways", error),
            };
            let changed = inputs.source.wait_for(|next| {
                next.catalog.gateways != catalog.gateways || next.catalog.ingress_services != catalog.ingress_services
            });
            if timeout(pause, changed).await.is_ok_and(|changed| changed.is_err()) {
                return;
            }
        }
    }

    async fn write_services(
        &self,
        catalog: &LocalCatalog,
        limits: &ObjectSettings,
        written: &mut AppliedServices,
    ) -> Result<Troubles, Error> {
        let services = Api::<Service>::namespaced(self.client.clone(), NAMESPACE);
        let wanted = wanted(catalog);
        for known in catalog.ingress_services.iter() {
            written.targets.0.entry(known.gateway.clone()).or_insert_with(|| known.ports.clone());
        }
        for gone in written.targets.0.keys().filter(|gateway| !wanted.contains_key(gateway)) {
            services.delete_opt(&service_name(gone.as_ref()), &DeleteParams::default()).await?;
            written.manifests.remove(&service_name(gone.as_ref()));
        }
        written.targets.0.retain(|gateway, _| wanted.contains_key(gateway));
        let mut troubles = Troubles::new();
        if wanted.is_empty() {
            return Ok(troubles);
        }
        let owners = self.owners().await?;
        let east_west = services.get_opt(EAST_WEST_SERVICE).await?;
        let kind = east_west.and_then(|service| service.spec?.type_);
        let claims = listener_claims(&catalog.gateways);
        for (gateway, ports) in wanted.iter().filter(|(_, ports)| !ports.is_empty()) {
            let ports = written.targets.assign(gateway.as_ref(), ports, &catalog.ingress_services);
            let writing = async {
                let name = service_name(gateway.as_ref());
                let settings = self.read_service_settings(gateway.as_ref(), catalog, limits).await?;
                let mut service = service_manifest(&name, kind.as_deref().unwrap_or("LoadBalancer"), &ports, &settings);
                let metadata = &mut service["metadata"];
                let shared = if catalog.is_ingress_shared { "all" } else { ISTIO_ONLY };
                metadata["annotations"][SERVES_ANNOTATION] =
                    gateway.as_ref().map_or_else(|| shared.to_owned(), ToString::to_string).into();
                metadata["annotations"][CLAIMS_ANNOTATION] = claims_annotation(claims.get(gateway)).into();
                metadata["ownerReferences"] = json!(owners);
                let known = catalog.ingress_services.iter().find(|known| known.gateway == *gateway);
                let has_ports = known.is_some_and(|known| known.ports.clone().into_iter().eq(ports));
                if !has_ports || written.manifests.get(&name) != Some(&service) {
                    let applied =
                        services.patch(&name, &PatchParams::apply(MANAGER).force(), &Patch::Apply(&service)).await;
                    applied.map_err(ServiceWriteError::Api)?;
                    written.manifests.insert(name, service);
                }
                Ok(())
            };
            // If the API server rejects one Gateway's Service, continue with the remaining Gateways.
            let refusal = match (writing.await, gateway) {
                (Ok(()), _) => continue,
                (Err(ServiceWriteError::Parameters(reason)), _) => StatusReason::new(INVALID_PARAMETERS, reason),
                (Err(ServiceWriteError::Api(Error::Api(answer))), Some(_)) => {
                    StatusReason::new("Invalid", format!("the API server refused its Service: {}", answer.message))
                }
                (Err(ServiceWriteError::Api(error @ Error::Api(_))), None) => {
                    tracing::warn!(error = cause(error), "cannot write the Service that Gateways share");
                    continue;
                }
                (Err(ServiceWriteError::Api(error)), _) => return Err(error),
            };
            troubles.extend(gateway.clone().zip(Some(refusal)));
        }
        Ok(troubles)
    }

    /// Returns the Service settings of the GatewayClass, then of the Gateway. Empty for the shared Service.
    async fn read_service_settings(
        &self,
        gateway: Option<&NamespacedName>,
        catalog: &LocalCatalog,
        limits: &ObjectSettings,
    ) -> Result<Vec<ServiceFields>, ServiceWriteError> {
        let found = gateway.and_then(|name| Some((name, catalog.gateways.get(name)?.infrastructure.as_ref()?)));
        let Some((name, infrastructure)) = found else { return Ok(Vec::new()) };
        let class = self.parameters(infrastructure.class_parameters.as_ref()).await?;
        let own = self.parameters(infrastructure.parameters.last()).await?.with_infrastructure(infrastructure);
        if !limits.trusted_namespaces.contains(&name.namespace) {
            own.check_team_overrides(&class, &limits.ingress_team_fields)?;
        }
        Ok(vec![class, own])
    }

    /// Reads the entry `service` of a ConfigMap.
    async fn parameters(&self, name: Option<&NamespacedName>) -> Result<ServiceFields, ServiceWriteError> {
        let Some(name) = name else { return Ok(ServiceFields::default()) };
        let unusable = |reason: &str| ServiceWriteError::Parameters(format!("ConfigMap {name}: {reason}"));
        let map = match Api::<ConfigMap>::namespaced(self.client.clone(), name.namespace.as_str()).get(&name.name).await
        {
            Err(error @ Error::Api(_)) => return Err(unusable(&cause(error))),
            map => map.map_err(ServiceWriteError::Api)?,
        };
        let text = map.data.and_then(|mut data| data.remove("service"));
        let service = serde_saphyr::from_str(text.as_deref().unwrap_or("{}"));
        Ok(ServiceFields::read(&service.map_err(|_| unusable("the entry `service` is not valid YAML"))?)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn network_policy_allows_every_target_port() {
        let chart = include_str!("../../../../deploy/chart/templates/services.yaml");
        assert!(chart.contains(&format!("{{port: {}, endPort: {}}}", TARGETS.start(), TARGETS.end())));
        assert!(USUAL.iter().all(|(_, target)| chart.contains(&format!("{{port: {target}}}"))));
    }

    #[test]
    fn service_overridden_to_cluster_ip_drops_load_balancer_fields() {
        let annotations = json!({ "service.beta.kubernetes.io/load-balancer-source-ranges": "10.0.0.0/8", "a": "b" });
        let spec = json!({ "loadBalancerSourceRanges": ["10.0.0.0/8"], "externalTrafficPolicy": "Cluster" });
        let class = json!({ "metadata": { "annotations": annotations }, "spec": spec });
        let team = json!({ "spec": { "type": "ClusterIP" } });
        let settings = [class, team].map(|settings| ServiceFields::read(&settings).expect("valid"));
        let service = service_manifest("gw", "LoadBalancer", &[], &settings);
        assert_eq!(service["metadata"]["annotations"], json!({ "a": "b" }));
        assert_eq!(Vec::from_iter(service["spec"].as_object().expect("fields").keys()), ["ports", "selector", "type"]);
    }

    #[test]
    fn target_port_is_unique_per_gateway_port_and_stable() {
        let mut targets = TargetPorts::default();
        let ports = (1..=64).collect();
        let name = |number| NamespacedName::try_from(format!("shop/{number}")).expect("valid");
        let first = targets.assign(Some(&name(0)), &ports, &[]);
        let all: BTreeSet<u16> = (0..16)
            .flat_map(|number| targets.assign(Some(&name(number)), &ports, &[]))
            .map(|(_, target)| target)
            .collect();
        assert!(all.len() == 16 * 64 && all.iter().all(|target| TARGETS.contains(target)));
        assert_eq!(targets.assign(Some(&name(0)), &[64].into(), &[]), first[63..]);
        assert_eq!(targets.assign(None, &[80, 443].into(), &[]), USUAL);
        let existing = [IngressService { ports: first.iter().copied().collect(), ..IngressService::default() }];
        assert_ne!(TargetPorts::default().assign(Some(&name(0)), &[1].into(), &existing), first[..1]);
    }
}
