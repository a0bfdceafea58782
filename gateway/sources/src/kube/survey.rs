//! One look at a cluster in which no gateway may run yet: the problems that a gateway would report.
//!
//! `isthmus migrate plan` runs a gateway's own watches and parsers once, so that both report the same.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use isthmus_model::catalog::LocalCatalog;
use isthmus_model::name::{NamespacedName, ServiceName};
use isthmus_model::rules::ingress::IngressGateway;
use isthmus_model::service::AppProtocol;
use kube::Client;
use serde_json::Value;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::gateways::{IngressKind, IngressRecord};
use super::index::IndexUpdate;
use super::{Following, GATEWAY_NAMESPACE, INGRESS, of_istio, of_set};
use crate::object::{ManifestClass, ObjectKey, ObjectKind, ReadOptions, classify_manifest};
use crate::problem::{ProblemCause, ProblemSeverity};

/// The time limit for listing everything. 50,000 pods take 10 seconds.
const LIST_WITHIN: Duration = Duration::from_secs(120);
/// More problems than the index's objects can have.
const PROBLEMS_MAX: usize = 1 << 24;
const GATEWAY_API: &str = "gateway.networking.k8s.io/";
/// The class of Gateways for which Istio runs an ingress, and the beginning of its other classes' names.
const ISTIO_CLASS: &str = "istio";
const WAYPOINT_CLASS: &str = "istio-waypoint";

/// A statement about an object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Remark {
    /// An error if the object is not followed, a warning if it is followed differently.
    pub severity: ProblemSeverity,
    /// The difference, and what to do about it.
    pub reason: String,
}

impl Remark {
    /// A remark about an object that is not followed.
    pub fn error(reason: impl Into<String>) -> Self {
        Self { severity: ProblemSeverity::Error, reason: reason.into() }
    }

    /// A remark about an object that is followed differently.
    pub fn warning(reason: impl Into<String>) -> Self {
        Self { severity: ProblemSeverity::Warning, reason: reason.into() }
    }
}

/// A cluster's objects as a gateway would read them. Gateways of Istio's class count as its own.
#[derive(Debug, Default)]
pub struct ClusterSurvey {
    catalog: Arc<LocalCatalog>,
    remarks: BTreeMap<ObjectKey, Vec<Remark>>,
}

impl ClusterSurvey {
    /// Reads the cluster with a gateway's watches, and changes nothing in it.
    ///
    /// # Errors
    /// If a kind cannot be listed. The survey would then take some objects for absent.
    pub async fn of(client: Client, options: ReadOptions) -> Result<Self, String> {
        let stop = CancellationToken::new();
        let _guard = stop.clone().drop_guard();
        let mut following = Following::start(client, options, &LocalCatalog::default(), &stop);
        let listing = async {
            while !following.awaited.is_empty()
                && let Some(change) = following.changed.recv().await
            {
                if let IndexUpdate::Failed(watched, Some(reason)) = &change {
                    return Err(format!("cannot list and watch {watched}: {reason}"));
                }
                following.apply_update(change);
            }
            Ok(())
        };
        let late = |_| format!("the Kubernetes API has not listed the objects within {} s", LIST_WITHIN.as_secs());
        timeout(LIST_WITHIN, listing).await.map_err(late)??;
        let mut index = following.index;
        let class = NamespacedName { namespace: GATEWAY_NAMESPACE.parse().expect("a label"), name: ISTIO_CLASS.into() };
        let record = IngressRecord::Class { parameters: Ok(None), remarks: Vec::new() };
        index.apply(IndexUpdate::Ingress(IngressKind::GatewayClass, class, Some(record)));
        let mut survey = Self { catalog: index.catalog(), remarks: BTreeMap::new() };
        // Gateways of the Gateway API are judged by their listeners.
        let problems = index.problems_up_to(PROBLEMS_MAX).list.into_iter();
        for problem in problems.filter(|problem| problem.cause != Some(ProblemCause::GatewayField)) {
            let Some(object) = problem.object else { return Err(problem.reason) };
            // Gateways keep such an object in force, and only warn. Its workloads must not move, because calls would
            // fail.
            let fails_calls =
                matches!(problem.cause, Some(ProblemCause::MissingProvider | ProblemCause::PlaintextEntry));
            let severity = if fails_calls { ProblemSeverity::Error } else { problem.severity };
            let remark = Remark { severity, reason: problem.reason };
            survey.remarks.entry(object).or_default().push(remark);
        }
        Ok(survey)
    }

    /// Returns the remarks about an object of the cluster; `None` if it is a Gateway of a third party.
    #[must_use]
    pub fn judge(&self, manifest: &Value) -> Option<Vec<Remark>> {
        let is_of_gateway_api = manifest["apiVersion"].as_str().is_some_and(|version| version.starts_with(GATEWAY_API));
        if is_of_gateway_api && (manifest["kind"] == "Gateway" || manifest["kind"] == "ListenerSet") {
            return self.gateway(manifest);
        }
        let key = match classify_manifest(manifest) {
            Ok(ManifestClass::Known(key)) => key,
            Ok(ManifestClass::List(_) | ManifestClass::Unused) => return Some(Vec::new()),
            Ok(ManifestClass::Foreign(kind)) => {
                return Some(vec![Remark::error(format!(
                    "{kind} is not read: docs/how-to/move-from-istio.md says what replaces it"
                ))]);
            }
            Ok(ManifestClass::Unknown(error) | ManifestClass::Broken(_, error)) | Err(error) => {
                return Some(vec![Remark::error(error.reason)]);
            }
        };
        let mut remarks = self.remarks.get(&key).cloned().unwrap_or_default();
        if key.kind == ObjectKind::IstioGateway
            && let Some(gateway) = self.catalog.gateways.get(&of_istio(&key.namespace, &key.name))
            && gateway.listeners.iter().any(|listener| listener.protocol.is_ok())
        {
            remarks.push(Remark::warning(format!(
                "it is served at the address of the Service {GATEWAY_NAMESPACE}/isthmus-ingress too: move its hosts there by DNS"
            )));
            remarks.extend(certificates(gateway));
        }
        Some(remarks)
    }

    /// Returns the ports of a Service that are not opaque.
    #[must_use]
    pub fn inspected_ports(&self, service: &Value) -> Vec<u16> {
        let label = |field: &str| service["metadata"][field].as_str()?.parse().ok();
        let name = label("namespace").zip(label("name")).map(|(namespace, name)| ServiceName { namespace, name });
        let ports = name.and_then(|name| self.catalog.services.get(&name)).into_iter().flat_map(|found| &found.ports);
        ports.filter(|port| port.protocol != AppProtocol::Tcp).map(|port| port.port).collect()
    }

    /// Judges a Gateway or a ListenerSet of the Gateway API.
    fn gateway(&self, manifest: &Value) -> Option<Vec<Remark>> {
        let text = |field: &str| manifest["metadata"][field].as_str();
        let name = NamespacedName { namespace: text("namespace")?.parse().ok()?, name: text("name")?.to_owned() };
        let mut remarks = match manifest["spec"]["gatewayClassName"].as_str() {
            Some(ISTIO_CLASS) => vec![Remark::warning(format!(
                "apply a copy with gatewayClassName: {INGRESS}, add that to the parentRefs of its routes, and move its hosts by DNS; \
                 policies know the copy as the account NAME-istio"
            ))],
            Some(WAYPOINT_CLASS) => {
                let reason = "sidecars do a waypoint's work, and follow the policies that name it";
                return Some(vec![Remark::warning(reason)]);
            }
            Some(class) if class.starts_with(ISTIO_CLASS) => {
                return Some(vec![Remark::error("clusters are joined by `isthmus install --join-via`")]);
            }
            _ => Vec::new(),
        };
        let name = if manifest["kind"] == "ListenerSet" { of_set(&name.namespace, &name.name) } else { name };
        let gateway = self.catalog.gateways.get(&name)?;
        remarks.extend(gateway.refused.iter().map(|refusal| Remark::error(refusal.to_string())));
        for listener in &gateway.listeners {
            let refusals = listener.protocol.as_ref().err().into_iter().chain(&listener.unresolved);
            remarks.extend(refusals.map(|refusal| Remark::error(format!("{}: {refusal}", listener.name))));
        }
        remarks.extend(certificates(gateway));
        Some(remarks)
    }
}

/// Names the Secrets of a gateway's listeners. Istio may have read them from another namespace.
fn certificates(gateway: &IngressGateway) -> Option<Remark> {
    let mut secrets: Vec<String> =
        gateway.listeners.iter().flat_map(|listener| &listener.secrets).map(ToString::to_string).collect();
    secrets.sort();
    secrets.dedup();
    let reason = format!(
        "it needs the certificates in the Secrets {}; its status has the command that lets the gateways read them",
        secrets.join(", ")
    );
    (!secrets.is_empty()).then(|| Remark::warning(reason))
}
