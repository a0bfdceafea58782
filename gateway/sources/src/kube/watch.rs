//! One resumable watch for each kind.
//!
//! The watches list in pages and resume from the last resource version. If that version has expired (410 Gone), a new
//! list replaces the old state.

use std::error::Error;
use std::fmt::Debug;
use std::net::IpAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{Stream, StreamExt};
use isthmus_model::name::Label;
use isthmus_model::value::backoff::Backoff;
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::api::{ApiResource, DynamicObject, GroupVersionKind, Object as KubeObject};
use kube::runtime::watcher::{self, Event};
use kube::runtime::{WatchStreamExt, watcher as watch};
use kube::{Api, Client, Resource, ResourceExt};
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};

use super::attachment::parents;
use super::definitions::{CHECK_EVERY, definition_update};
use super::gateways::IngressKind;
use super::imports::GATEWAY_NAMESPACE;
use super::index::{IndexUpdate, ParsedObject, PodName, WatchedResource};
use super::metadata::MetadataFindings;
use crate::catalog::PodRecord;
use crate::object::service::ServiceRecord;
use crate::object::{
    self, FieldError, IstioSidecar, Object, ObjectKey, ObjectKind, ReadOptions, endpoint_slice, service,
};

/// The label of pods with a sidecar. Its value is the sidecar's inbound port.
pub const SIDECAR_LABEL: &str = "isthmus.dev/sidecar";
/// The read timeout for the API server's responses. Longer than a watch without changes lasts.
pub(super) const READ_WITHIN: Duration = Duration::from_secs(WATCH_SECONDS as u64 + 10);
/// The duration of one watch request, after which it is resumed. A silently dropped connection is noticed no later.
const WATCH_SECONDS: u32 = 60;
/// The status of a watch whose resource version has expired.
const GONE: u16 = 410;
/// A failed watch counts as recovered after this long without an error, if the API server answers. It exceeds the
/// longest pause between attempts.
const QUIET_MAX: Duration = Duration::from_secs(2);
/// The interval for checking whether the API server serves a kind defined by a CustomResourceDefinition.
const DISCOVER_EVERY: Duration = Duration::from_secs(30);
/// The time for which a kind that had objects may be missing before they count as deleted.
const MISSING_MAX: Duration = Duration::from_secs(30);
/// The most changes queued for the index.
pub(super) const CHANGES_MAX: usize = 1_024;

/// The backoff between attempts while a watch fails. The delays are short, because there are few gateways, and changes
/// must take effect soon after the API server is back. That may take two attempts.
#[derive(Default)]
pub struct Pauses {
    last: Option<(Instant, Duration)>,
}

const WATCH_BACKOFF: Backoff = Backoff::doubling(Duration::from_millis(200), Duration::from_millis(900));
/// A failure this long after the previous one starts a new outage, and resets the backoff.
const OUTAGE_OVER_AFTER: Duration = Duration::from_secs(10);

impl Iterator for Pauses {
    type Item = Duration;

    fn next(&mut self) -> Option<Duration> {
        let now = Instant::now();
        let last = self.last.filter(|(at, _)| now.duration_since(*at) < OUTAGE_OVER_AFTER);
        let pause = last.map_or(WATCH_BACKOFF.min, |(_, pause)| WATCH_BACKOFF.delay_after(pause));
        self.last = Some((now, pause));
        Some(pause)
    }
}

impl kube::runtime::utils::Backoff for Pauses {
    /// Does nothing, because it is called for every event, even the start of a list that then fails.
    fn reset(&mut self) {}
}

/// The fields of a pod's specification that matter.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(rename_all = "camelCase", default)]
struct PodSpec {
    service_account_name: Option<String>,
    host_network: bool,
}

/// A pod's phase and addresses.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(rename_all = "camelCase", default)]
struct PodStatus {
    phase: String,
    #[serde(rename = "podIPs")]
    pod_ips: Vec<PodIp>,
    #[serde(rename = "hostIPs")]
    host_ips: Vec<PodIp>,
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
struct PodIp {
    ip: String,
}

/// The parts of a pod that are read.
type WatchedPod = KubeObject<PodSpec, PodStatus>;

/// The client and options of the watches, and the channel that they send changes to.
#[derive(Clone)]
pub(super) struct KubeWatcher {
    pub(super) client: Client,
    pub(super) options: ReadOptions,
    pub(super) changes: mpsc::Sender<IndexUpdate>,
}

/// The kinds that are defined by a CustomResourceDefinition.
pub(super) const CUSTOM: [ObjectKind; 20] = [
    ObjectKind::WorkloadEntry,
    ObjectKind::Sidecar,
    ObjectKind::ServiceExport,
    ObjectKind::GrpcRoute,
    ObjectKind::HttpRoute,
    ObjectKind::TlsRoute,
    ObjectKind::TcpRoute,
    ObjectKind::VirtualService,
    ObjectKind::DestinationRule,
    ObjectKind::IstioGateway,
    ObjectKind::BackendTrafficPolicy,
    ObjectKind::ExtensionPolicy,
    ObjectKind::BackendTlsPolicy,
    ObjectKind::ReferenceGrant,
    ObjectKind::ServiceEntry,
    ObjectKind::AuthorizationPolicy,
    ObjectKind::PeerAuthentication,
    ObjectKind::RequestAuthentication,
    ObjectKind::Telemetry,
    ObjectKind::WasmPlugin,
];

/// The index was dropped.
pub(super) struct IndexDropped;

impl KubeWatcher {
    /// Watches Services.
    pub(super) async fn watch_services(self) {
        let api: Api<Service> = Api::all(self.client.clone());
        let read = |_: &_, service: &Service| {
            ParsedObject::from_parser(|warnings| {
                let record = service::convert(service, &self.options, warnings)?;
                let addresses = service.spec.as_ref().and_then(|spec| spec.cluster_ips.as_deref()).unwrap_or_default();
                let cluster_ips = addresses.iter().filter_map(|address| address.parse().ok()).collect();
                Ok(Object::Service(ServiceRecord { cluster_ips, external_ips: external_ips(service), ..record }))
            })
        };
        let config = watcher_config().fields(&format!("metadata.namespace!={GATEWAY_NAMESPACE}"));
        let _ = self.watch_objects(ObjectKind::Service, watch(api, config).backoff(Pauses::default()), read).await;
    }

    /// Watches EndpointSlices.
    pub(super) async fn watch_slices(self) {
        let api: Api<EndpointSlice> = Api::all(self.client.clone());
        let read = |_: &_, slice: &_| {
            ParsedObject::from_parser(|warnings| {
                endpoint_slice::convert(slice, &self.options, warnings).map(Object::EndpointSlice)
            })
        };
        // Slices without a service-name label belong to other software or to imported services. Slices that Isthmus
        // manages point to the gateways: treating those as instances would loop calls between two clusters.
        let config =
            watcher_config().labels("kubernetes.io/service-name,endpointslice.kubernetes.io/managed-by!=isthmus.dev");
        let config = config.fields(&format!("metadata.namespace!={GATEWAY_NAMESPACE}"));
        let _ =
            self.watch_objects(ObjectKind::EndpointSlice, watch(api, config).backoff(Pauses::default()), read).await;
    }

    /// Watches all pods, because policies and subsets also select pods without a sidecar by label.
    pub(super) async fn watch_pods(self) {
        let resource = ApiResource::erase::<k8s_openapi::api::core::v1::Pod>(&());
        let api: Api<WatchedPod> = Api::all_with(self.client.clone(), &resource);
        let events = pin!(watch(api, watcher_config()).backoff(Pauses::default()));
        let change = |event| match event {
            Event::Apply(pod) | Event::InitApply(pod) => {
                let name = pod_name(&pod)?;
                Some(match read_pod(&pod, &self.options) {
                    Some(pod) => IndexUpdate::Pod(name, pod),
                    None => IndexUpdate::PodGone(name),
                })
            }
            Event::Delete(pod) => pod_name(&pod).map(IndexUpdate::PodGone),
            Event::Init => Some(IndexUpdate::ListBegins(WatchedResource::Pods)),
            Event::InitDone => Some(IndexUpdate::ListEnds(WatchedResource::Pods)),
        };
        let _ = self.forward_events(WatchedResource::Pods, events, change).await;
    }

    /// Watches a kind defined by a CustomResourceDefinition. `is_expected` is true if the last run had objects of it.
    pub(super) async fn watch_custom_kind(self, kind: ObjectKind, is_expected: bool) {
        let follow = |resource: ApiResource| {
            let this = self.clone();
            async move {
                let api: Api<DynamicObject> = Api::all_with(this.client.clone(), &resource);
                let read = |key: &ObjectKey, object: &DynamicObject| read_custom_object(key, object, &this.options);
                let events = watch(api, watcher_config()).backoff(Pauses::default());
                let events = events.map(|event| event.map(|event| this.drop_foreign_routes(kind, event)));
                this.watch_objects(kind, events, read).await
            }
        };
        self.while_served(WatchedResource::Objects(kind), object::group_kind_versions(kind), is_expected, follow).await;
    }

    /// Watches a kind that may come and go with its CustomResourceDefinition. `is_expected` is true if the last run had
    /// objects of it.
    pub(super) async fn while_served<F: Future<Output = Result<(), IndexDropped>> + Send>(
        &self,
        watched: WatchedResource,
        (group, name, versions): (&str, &str, &[&str]),
        mut is_expected: bool,
        follow: impl Fn(ApiResource) -> F,
    ) {
        let mut missing_since = None;
        let mut was_served = false;
        loop {
            let served = self.served_version(group, name, versions).await;
            if was_served
                && let Ok(resource) = &served
                && self.send(definition_update(group, name, resource.is_some())).await.is_err()
            {
                return;
            }
            let (pause, outcome) = match served {
                Ok(Some(resource)) => {
                    missing_since = None;
                    let outcome = follow(resource).await;
                    is_expected = true;
                    was_served = true;
                    (WATCH_BACKOFF.max, outcome)
                }
                // An API server that has just started may not serve the kind yet.
                Ok(None) if is_expected && missing_since.get_or_insert_with(Instant::now).elapsed() < MISSING_MAX => {
                    (WATCH_BACKOFF.max, Ok(()))
                }
                Ok(None) if was_served => (CHECK_EVERY, self.report_absent(watched).await),
                Ok(None) => (DISCOVER_EVERY, self.report_absent(watched).await),
                Err(reason) => {
                    missing_since = None;
                    (WATCH_BACKOFF.max, self.send(IndexUpdate::Failed(watched, Some(reason))).await)
                }
            };
            if outcome.is_err() {
                return;
            }
            sleep(pause).await;
        }
    }

    /// Treats routes that are only for gateways of other controllers as deleted, whatever they contain.
    fn drop_foreign_routes(&self, kind: ObjectKind, event: Event<DynamicObject>) -> Event<DynamicObject> {
        match event {
            Event::Apply(object) | Event::InitApply(object)
                if kind.route().is_some()
                    && !self.options.has_gateways
                    && is_for_others(&object, self.options.ingress.as_deref()) =>
            {
                Event::Delete(object)
            }
            event => event,
        }
    }

    /// Returns the latest version of a kind that the API server serves. Returns `None` only if discovery succeeds and
    /// does not list the kind, because a proxy in front of the server may answer any request with 404.
    pub(super) async fn served_version(
        &self,
        group: &str,
        name: &str,
        versions: &[&str],
    ) -> Result<Option<ApiResource>, String> {
        let groups = self.client.list_api_groups().await.map_err(|error| error_chain(&error))?.groups;
        let Some(served) = groups.into_iter().find(|served| served.name == group) else { return Ok(None) };
        let is_served = |version: &&&str| served.versions.iter().any(|served| served.version == **version);
        for version in versions.iter().rev().filter(is_served) {
            let list = self.client.list_api_group_resources(&format!("{group}/{version}")).await;
            let resources = list.map_err(|error| error_chain(&error))?.resources;
            if let Some(found) = resources.into_iter().find(|resource| resource.kind == name) {
                let of = GroupVersionKind::gvk(group, version, name);
                return Ok(Some(ApiResource::from_gvk_with_plural(&of, &found.name)));
            }
        }
        Ok(None)
    }

    /// Reports an empty list for a kind that the API server does not serve.
    async fn report_absent(&self, watched: WatchedResource) -> Result<(), IndexDropped> {
        self.send(IndexUpdate::Failed(watched, None)).await?;
        self.send(IndexUpdate::ListBegins(watched)).await?;
        self.send(IndexUpdate::ListEnds(watched)).await
    }

    async fn watch_objects<K: Resource + Clone + Debug>(
        &self,
        kind: ObjectKind,
        events: impl Stream<Item = watcher::Result<Event<K>>>,
        read: impl Fn(&ObjectKey, &K) -> ParsedObject,
    ) -> Result<(), IndexDropped> {
        let key = |object: &K| {
            let name = object.meta().name.clone()?;
            Some(ObjectKey { kind, namespace: object.meta().namespace.as_deref()?.parse().ok()?, name })
        };
        let change = |event| match event {
            Event::Apply(object) | Event::InitApply(object) => {
                let key = key(&object)?;
                let reading = match object::check_name(kind, &key.name) {
                    Ok(()) => read(&key, &object),
                    Err(error) => ParsedObject::from_parser(|_| Err(error)),
                };
                Some(IndexUpdate::Object(key, Box::new(reading)))
            }
            Event::Delete(object) => key(&object).map(IndexUpdate::ObjectGone),
            Event::Init => Some(IndexUpdate::ListBegins(WatchedResource::Objects(kind))),
            Event::InitDone => Some(IndexUpdate::ListEnds(WatchedResource::Objects(kind))),
        };
        self.forward_events(WatchedResource::Objects(kind), pin!(events), change).await
    }

    /// Forwards a watch's events. Returns when the API server stops serving the kind.
    pub(super) async fn forward_events<K: Resource>(
        &self,
        watched: WatchedResource,
        mut events: impl Stream<Item = watcher::Result<Event<K>>> + Unpin,
        change: impl Fn(Event<K>) -> Option<IndexUpdate>,
    ) -> Result<(), IndexDropped> {
        // A failure may have been reported before this watch began.
        let mut has_failed = true;
        let mut mistakes = watched.user_managed_kind().map(MetadataFindings::new);
        loop {
            let event = tokio::select! {
                event = events.next() => event,
                // A resumed watch sends no event until something changes.
                () = self.answers_again(), if has_failed => {
                    has_failed = false;
                    self.send(IndexUpdate::Failed(watched, None)).await?;
                    continue;
                }
            };
            let Some(event) = event else { return Ok(()) };
            match event {
                Ok(event) => {
                    // The start of a list does not prove that the watch works.
                    if has_failed && !matches!(event, Event::Init) {
                        has_failed = false;
                        self.send(IndexUpdate::Failed(watched, None)).await?;
                    }
                    if let Some(found) = mistakes.as_mut().and_then(|mistakes| mistakes.apply(&event)) {
                        self.send(IndexUpdate::MetadataWarnings(watched, found)).await?;
                    }
                    if let Some(change) = change(event) {
                        self.send(change).await?;
                    }
                }
                Err(error) if is_custom(watched) && is_unknown(&error) => return Ok(()),
                // The resource version has expired: a new list follows.
                Err(watcher::Error::WatchError(status)) if status.code == GONE => {}
                Err(error) => {
                    has_failed = true;
                    self.send(IndexUpdate::Failed(watched, Some(failure_cause(&error)))).await?;
                }
            }
        }
    }

    /// Returns when the API server answers, after [`QUIET_MAX`] at the earliest. A watch whose request gets no answer
    /// is quiet too.
    async fn answers_again(&self) {
        loop {
            sleep(QUIET_MAX).await;
            if matches!(timeout(QUIET_MAX, self.client.apiserver_version()).await, Ok(Ok(_))) {
                return;
            }
        }
    }

    pub(super) async fn send(&self, change: IndexUpdate) -> Result<(), IndexDropped> {
        self.changes.send(change).await.map_err(|_| IndexDropped)
    }
}

/// Whether the kind is defined by a CustomResourceDefinition, and may be removed with it.
fn is_custom(watched: WatchedResource) -> bool {
    match watched {
        WatchedResource::Objects(kind) => CUSTOM.contains(&kind),
        WatchedResource::Ingress(part) => part != IngressKind::Service,
        _ => false,
    }
}

/// Returns the cause of a watch's failure, without the phase in which it failed.
fn failure_cause(error: &watcher::Error) -> String {
    match error {
        watcher::Error::InitialListFailed(error)
        | watcher::Error::WatchStartFailed(error)
        | watcher::Error::WatchFailed(error) => error_chain(error),
        other => other.to_string(),
    }
}

/// Formats an error with its causes, which kube's own message omits.
fn error_chain(error: &dyn Error) -> String {
    let causes = std::iter::successors(error.source(), |error| (*error).source()).map(ToString::to_string);
    causes.fold(error.to_string(), |text, cause| if text.contains(&cause) { text } else { format!("{text}: {cause}") })
}

pub(super) fn watcher_config() -> watcher::Config {
    watcher::Config::default().timeout(WATCH_SECONDS)
}

/// Whether the API server does not serve the kind, because its CustomResourceDefinition was deleted.
fn is_unknown(error: &watcher::Error) -> bool {
    let (watcher::Error::InitialListFailed(error) | watcher::Error::WatchStartFailed(error)) = error else {
        return false;
    };
    matches!(error, kube::Error::Api(status) if status.is_not_found())
}

fn is_for_others(route: &DynamicObject, ingress: Option<&str>) -> bool {
    let parents = route.data["spec"]["parentRefs"].as_array().map(Vec::as_slice).unwrap_or_default();
    let is_others = |parent: &serde_json::Value| {
        parent["kind"].as_str().unwrap_or("Gateway") == "Gateway" && parent["name"].as_str() != ingress
    };
    !parents.is_empty() && parents.iter().all(is_others)
}

/// Reads an object of a kind with a CustomResourceDefinition.
pub(super) fn read_custom_object(key: &ObjectKey, object: &DynamicObject, options: &ReadOptions) -> ParsedObject {
    let json = serde_json::to_value(object).map_err(|error| FieldError::new(error.to_string()));
    let reading = ParsedObject::from_parser(|warnings| {
        object::check(key, json.as_ref().map_err(Clone::clone)?, options, warnings)
    });
    let broken = json.as_ref().ok().filter(|_| reading.object.is_err());
    let stand_in = broken.and_then(|json| object::fallback::of(key, json, options));
    let has_gateways = key.kind.route().is_some() && options.has_gateways;
    ParsedObject { parents: if has_gateways { parents(object) } else { Vec::new() }, stand_in, ..reading }
}

/// Returns the addresses beside its ClusterIPs at which nodes send connections to a Service's pods.
fn external_ips(service: &Service) -> Vec<IpAddr> {
    let stated = service.spec.iter().flat_map(|spec| spec.external_ips.iter().flatten());
    let balancer = service.status.as_ref().and_then(|status| status.load_balancer.as_ref()?.ingress.as_ref());
    let assigned = balancer.into_iter().flatten().filter_map(|ingress| ingress.ip.as_ref());
    stated.chain(assigned).filter_map(|address| address.parse().ok()).collect()
}

fn pod_name(pod: &WatchedPod) -> Option<PodName> {
    Some((pod.namespace()?.parse().ok()?, pod.name_any()))
}

/// Converts a pod. One whose service account cannot be part of an identity has no sidecar that could be called.
fn read_pod(pod: &WatchedPod, options: &ReadOptions) -> Option<PodRecord> {
    let account = pod.spec.service_account_name.as_deref().unwrap_or("default").parse::<Label>().ok();
    let sidecar_port = pod.labels().get(SIDECAR_LABEL).and_then(|port| port.parse().ok()).filter(|_| account.is_some());
    let service_account = account.or_else(|| "default".parse().ok())?;
    let labels = Arc::new(pod.labels().clone());
    // The address of a terminated pod may be reused by another pod.
    let running = pod.status.iter().filter(|status| !["Succeeded", "Failed"].contains(&status.phase.as_str()));
    // The address of a node belongs to no namespace.
    let running = running.filter(|_| !pod.spec.host_network);
    let addresses = running.flat_map(|status| &status.pod_ips).filter_map(|address| address.ip.parse().ok());
    let node = pod.status.iter().flat_map(|status| &status.host_ips);
    let node_addresses = node.filter_map(|address| address.ip.parse().ok()).collect();
    let istio = IstioSidecar::of(&labels, pod.annotations(), options);
    Some(PodRecord { service_account, sidecar_port, istio, labels, addresses: addresses.collect(), node_addresses })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn watch_retry_backoff_stays_below_one_second() {
        assert!(Pauses::default().take(100).all(|pause| pause < Duration::from_secs(1)));
    }
}
