//! Checks that pods have the right sidecar, and finds the clients that still call them in plaintext.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use isthmus_api::PlaintextCalls;
use isthmus_config::kube::{
    GATEWAY_PODS, INJECT_LABEL, NAMESPACE, SIDECAR_CONTAINER, WEBHOOK, declines_sidecar, other_mesh, unsuitable,
};
use isthmus_sources::SIDECAR_LABEL;
use k8s_openapi::api::admissionregistration::v1::MutatingWebhookConfiguration;
use k8s_openapi::api::core::v1::{Container, Namespace, Pod};
use kube::api::{ListParams, PartialObjectMeta};
use kube::{Api, ResourceExt};
use serde_json::json;

use super::{CheckFinding, Installation, admission, error_finding, warning_finding};
use crate::client::{AdminAddress, AdminClient};
use crate::kube::{each_object, forbids_redirection, restart_command, running};

/// The most plaintext clients that are named for a workload.
const CLIENTS_NAMED_MAX: usize = 5;
/// Istio's namespace label, and the webhook that honours it.
const ISTIO_LABEL: &str = "istio-injection";
const ISTIO_WEBHOOK: &str = "istio.inject.isthmus.dev";

impl Installation {
    /// Checks the cluster's pods. `image` is the image of new sidecars.
    pub(super) async fn check_pods(&self, image: &str) -> Result<Vec<CheckFinding>, kube::Error> {
        let mut findings = self.check_injection().await?;
        findings.extend(self.check_plaintext_calls().await?);
        findings.extend(self.check_sidecars(image).await?);
        Ok(findings)
    }

    /// Finds pods with an outdated sidecar, or with another mesh's sidecar too.
    async fn check_sidecars(&self, image: &str) -> Result<Vec<CheckFinding>, kube::Error> {
        let pods: Api<Pod> = Api::all(self.client.clone());
        let mut outdated: BTreeMap<String, usize> = BTreeMap::new();
        let mut doubled: BTreeMap<String, usize> = BTreeMap::new();
        each_object(&pods, running().labels(SIDECAR_LABEL), |pod| {
            let mut containers = pod.spec.iter().flat_map(|spec| spec.init_containers.iter().flatten());
            let is_same = |container: &Container| {
                container.name == SIDECAR_CONTAINER
                    && container.image.as_deref() == Some(image)
                    && container.restart_policy.as_deref() == Some("Always")
            };
            let namespace = || pod.namespace().unwrap_or_default();
            if !containers.any(is_same) {
                *outdated.entry(namespace()).or_default() += 1;
            }
            if other_mesh(&json!(pod.spec)).is_some() {
                *doubled.entry(namespace()).or_default() += 1;
            }
        })
        .await?;
        let outdated = outdated.into_iter().map(|(namespace, count)| {
            let what = format!("{count} pods of namespace {namespace} have a sidecar of another version");
            warning_finding(what, restart_command(&self.context, &namespace))
        });
        let doubled = doubled.into_iter().map(|(namespace, count)| {
            let what = format!("{count} pods of namespace {namespace} have sidecars of two meshes");
            error_finding(what, "label the namespace for one mesh only, and restart its pods")
        });
        Ok(outdated.chain(doubled).collect())
    }

    /// Finds workloads with a sidecar that were called in plaintext within the last hour.
    async fn check_plaintext_calls(&self) -> Result<Vec<CheckFinding>, kube::Error> {
        let gateways: Api<Pod> = Api::namespaced(self.client.clone(), NAMESPACE);
        let gateways = gateways.list_metadata(&running().labels(GATEWAY_PODS)).await?;
        let mut clients: BTreeMap<String, BTreeSet<IpAddr>> = BTreeMap::new();
        // Each gateway knows the sidecars attached to it. One that does not answer is a finding already.
        for gateway in gateways.items {
            let gateway = AdminClient::new(AdminAddress::Context(self.context.clone(), Some(gateway.name_any())));
            let calls = gateway.get("/v1/plaintext").await.ok().and_then(|calls| serde_json::from_value(calls).ok());
            for call in calls.map_or(Vec::new(), |PlaintextCalls { workloads }| workloads) {
                clients.entry(call.workload).or_default().extend(call.clients);
            }
        }
        let mut findings = Vec::new();
        let mut names = BTreeMap::new();
        for (workload, clients) in clients {
            let mut named: Vec<String> = Vec::new();
            for client in clients.iter().take(CLIENTS_NAMED_MAX) {
                if !names.contains_key(client) {
                    names.insert(*client, self.name_of(*client).await);
                }
                named.extend(names.get(client).cloned());
            }
            let others = clients.len() - named.len();
            let others = if others == 0 { String::new() } else { format!(" and {others} others") };
            let what =
                format!("{workload} was called in plaintext within the last hour, by {}{others}", named.join(", "));
            findings.push(warning_finding(what, "add sidecars to these clients before you demand mutual TLS"));
        }
        Ok(findings)
    }

    /// Returns the name of the pod at `address`, or else the address itself.
    async fn name_of(&self, address: IpAddr) -> String {
        let pods: Api<Pod> = Api::all(self.client.clone());
        let there = ListParams::default().fields(&format!("status.podIP={address},status.phase=Running"));
        let there = pods.list_metadata(&there).await.map(|list| list.items).unwrap_or_default();
        match &there[..] {
            [pod] => format!("{}/{}", pod.namespace().unwrap_or_default(), pod.name_any()),
            _ => address.to_string(),
        }
    }

    /// Finds namespaces that are labelled for injection but have pods without a sidecar, or forbid the redirection.
    async fn check_injection(&self) -> Result<Vec<CheckFinding>, kube::Error> {
        let mut findings = Vec::new();
        let has_agents = matches!(self.agent_daemon_set().await, Ok(Some(_)));
        for namespace in self.labelled_namespaces().await? {
            let name = namespace.name_any();
            // Check the Pod Security label too, because the dry run needs permission to create pods.
            let is_labelled = forbids_redirection(&json!(namespace.labels())).is_some();
            if !has_agents && (is_labelled || admission::refuses_redirection(&self.client, &name).await) {
                findings.push(admission::node_agents_warning(&name, &self.install()));
            }
            let bare = running().labels(&format!("!{SIDECAR_LABEL},{INJECT_LABEL}!=disabled"));
            let pods: Api<Pod> = Api::namespaced(self.client.clone(), &name);
            let could_have_one =
                |pod: &&Pod| unsuitable(&json!(pod.spec)).is_none() && !declines_sidecar(&json!(pod.metadata));
            let bare = pods.list(&bare).await?.items.iter().filter(could_have_one).count();
            if bare > 0 {
                let restart = restart_command(&self.context, &name);
                findings
                    .push(warning_finding(format!("{bare} pods of namespace {name} run without a sidecar"), restart));
            }
        }
        Ok(findings)
    }

    /// The namespaces whose new pods get a sidecar.
    async fn labelled_namespaces(&self) -> Result<Vec<PartialObjectMeta<Namespace>>, kube::Error> {
        let webhooks: Api<MutatingWebhookConfiguration> = Api::all(self.client.clone());
        // If the user may not read the webhook, only namespaces with the Isthmus label are checked.
        let webhooks = webhooks.get_opt(WEBHOOK).await.ok().flatten().and_then(|configuration| configuration.webhooks);
        let minds_istio = webhooks.unwrap_or_default().iter().any(|webhook| webhook.name == ISTIO_WEBHOOK);
        let istio = format!("{ISTIO_LABEL}=enabled,!{INJECT_LABEL}");
        let selectors = [Some(format!("{INJECT_LABEL}=enabled")), minds_istio.then_some(istio)];
        let namespaces = Api::<Namespace>::all(self.client.clone());
        let mut found = Vec::new();
        for selector in selectors.iter().flatten() {
            found.extend(namespaces.list_metadata(&ListParams::default().labels(selector)).await?.items);
        }
        Ok(found)
    }
}
