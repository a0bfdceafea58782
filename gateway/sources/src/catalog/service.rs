//! Joins the objects of one service.
//!
//! A service's endpoints are the instances of every EndpointSlice that has its name in the label
//! `kubernetes.io/service-name`, and the WorkloadEntries that it selects; ports are matched by name. A service is
//! exported while a ServiceExport of its name exists, whichever of the two came first, or while its namespace exports
//! it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use isthmus_model::name::spiffe::WorkloadName;
use isthmus_model::name::{Label, ServiceName};
use isthmus_model::rules::tenancy::TrustedNamespaces;
use isthmus_model::service::selection::{LABEL_TEXT_LEN_MAX, Labels};
use isthmus_model::service::{
    ENDPOINTS_PER_SERVICE_MAX, Endpoint, ExportedOptions, LocalOptions, LocalService, ServicePort,
};

use super::istio::PeerAuthentications;
use super::scope::has_all;
use super::{PodRecords, ReferenceError};
use crate::object::{
    EndpointReadiness, ExportMode, ExportRecord, Object, ObjectKey, ObjectKind, ServiceRecord, SliceEndpoint,
    SliceRecord,
};

/// All objects of one service.
#[derive(Default)]
pub(super) struct ServiceObjects<'a> {
    service: Option<&'a ServiceRecord>,
    slices: Vec<(&'a ObjectKey, &'a SliceRecord)>,
    /// The subsets of legacy Endpoints. Kubernetes writes both kinds; these count only if there is no slice.
    legacy: Vec<(&'a ObjectKey, &'a SliceRecord)>,
    /// The WorkloadEntries of its namespace.
    machines: Vec<&'a SliceRecord>,
    export: Option<(&'a ObjectKey, &'a ExportRecord)>,
    peers: PeerAuthentications<'a>,
}

impl<'a> FromIterator<(&'a ObjectKey, &'a Object)> for ServiceObjects<'a> {
    fn from_iter<I: IntoIterator<Item = (&'a ObjectKey, &'a Object)>>(objects: I) -> Self {
        let mut parts = Self::default();
        for (key, object) in objects {
            match object {
                Object::Service(record) => parts.service = Some(record),
                Object::Endpoints(subsets) => parts.legacy = subsets.iter().map(|subset| (key, subset)).collect(),
                Object::EndpointSlice(slice) => parts.slices.push((key, slice)),
                Object::WorkloadEntry(machine) => parts.machines.push(machine),
                Object::ServiceExport(export) => parts.export = Some((key, export)),
                Object::PeerAuthentication(record) => parts.peers.0.push((key, record)),
                _ => {}
            }
        }
        parts
    }
}

impl ServiceObjects<'_> {
    fn report_orphans(&self, name: &ServiceName, mismatches: &mut Vec<ReferenceError>) {
        let slices = self.slices.iter().map(|(key, _)| *key);
        for key in self.export.into_iter().map(|(key, _)| key).chain(slices) {
            let reason = format!("no Service of this name: it takes effect when Service {name} exists");
            mismatches.push(ReferenceError::new(key.clone(), reason));
        }
    }

    /// Builds the service. Returns `None` if there is no Service object.
    pub(super) fn build_service(
        &self,
        name: &ServiceName,
        pods: &PodRecords,
        trusted: &TrustedNamespaces,
        exporting: Option<ExportMode>,
        mismatches: &mut Vec<ReferenceError>,
    ) -> Option<LocalService> {
        let Some(record) = self.service else {
            self.report_orphans(name, mismatches);
            return None;
        };
        let mut instances =
            MergedEndpoints { is_trusted: trusted.contains(&name.namespace), ..MergedEndpoints::default() };
        for (key, slice) in if self.slices.is_empty() { &self.legacy } else { &self.slices } {
            let ports = match_ports(&record.ports, slice);
            if ports.is_empty() && !slice.instances.is_empty() {
                let reason =
                    format!("none of its ports has the name of a port of Service {name}: check ports.name in both");
                mismatches.push(ReferenceError::new((*key).clone(), reason));
            }
            instances.add_slice(&name.namespace, slice, &ports, pods, record, &self.peers);
        }
        for machine in self.machines.iter().filter(|machine| has_all(&record.pod_labels, &[&machine.labels])) {
            let Some(targets) = &record.targets else { break };
            instances.add_slice(
                &name.namespace,
                machine,
                &machine_ports(&record.ports, targets, machine),
                pods,
                record,
                &self.peers,
            );
        }
        let dual_stack = instances.dual_stack();
        let terminating = instances.terminating();
        let hostnames =
            if record.settings.headless { std::mem::take(&mut instances.hostnames) } else { BTreeMap::new() };
        let (mut endpoints, is_terminating) = instances.into_endpoints();
        if endpoints.len() > ENDPOINTS_PER_SERVICE_MAX {
            let reason =
                format!("it has {} endpoints, only the first {ENDPOINTS_PER_SERVICE_MAX} are used", endpoints.len());
            let key = ObjectKey {
                kind: ObjectKind::Service,
                namespace: name.namespace.clone(),
                name: name.name.as_str().to_owned(),
            };
            mismatches.push(ReferenceError::new(key, reason));
            endpoints.truncate(ENDPOINTS_PER_SERVICE_MAX);
        }
        Some(LocalService {
            ports: record.ports.clone(),
            endpoints: endpoints.into(),
            // A label on the namespace `default` must not export the Kubernetes API.
            exported: self.export.is_some()
                || exporting.is_some_and(|all| all.exports_service(&record.labels) && !name.is_kubernetes_api()),
            is_terminating,
            terminating,
            dual_stack,
            cluster_ips: record.cluster_ips.clone(),
            settings: self.settings(record, mismatches),
            hostnames,
            options: LocalOptions {
                has_broken_export_to: self.export.is_some_and(|(_, export)| export.has_broken_export_to),
                ..record.options.clone()
            },
            health: record.health.clone(),
            hosts: record.hosts.clone(),
            resolved: BTreeMap::new(),
        })
    }

    /// Returns the service's settings, or `None` if they are the default.
    fn settings(&self, record: &ServiceRecord, mismatches: &mut Vec<ReferenceError>) -> Option<Arc<ExportedOptions>> {
        let mut settings = record.settings.clone();
        if let Some((key, export)) = self.export {
            settings.labels = export.labels.clone();
            settings.annotations.extend(export.annotations.clone());
            if let Err((what, max)) = settings.check_limits()
                && record.settings.disables_brownout_failover()
            {
                let name = ExportedOptions::BROWNOUT_FAILOVER;
                let reason =
                    format!("its Service's {name} has no effect, because at most {max} {what} are allowed: remove one");
                mismatches.push(ReferenceError::new(key.clone(), reason));
                settings.annotations = export.annotations.clone();
            }
            settings.claim = export.claim;
            settings.has_cluster_name = export.has_cluster_name;
            settings.export_to.clone_from(&export.export_to);
        }
        (settings != ExportedOptions::default()).then(|| Arc::new(settings))
    }
}

/// Maps each service port to its port on the endpoints of `slice`. Ports are matched by name, unnamed with unnamed. A
/// port without a number in the slice uses the service's number.
fn match_ports(ports: &[ServicePort], slice: &SliceRecord) -> BTreeMap<u16, u16> {
    let matched = ports.iter().filter_map(|port| {
        let number = slice.ports.get(&port.name)?;
        Some((port.port, number.unwrap_or(port.port)))
    });
    matched.collect()
}

/// Maps each service port to a WorkloadEntry's port of the same name, or else to its `targetPort`.
fn machine_ports(ports: &[ServicePort], targets: &BTreeMap<u16, String>, machine: &SliceRecord) -> BTreeMap<u16, u16> {
    let named = |name: Option<Label>| machine.ports.get(&name).copied().flatten();
    let own = |port: &ServicePort| {
        let target = targets.get(&port.port);
        named(port.name.clone()).or_else(|| target?.parse().ok()).or_else(|| named(target?.parse().ok()))
    };
    ports.iter().map(|port| (port.port, own(port).unwrap_or(port.port))).collect()
}

/// The key by which two entries for one address count as the same workload.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct EndpointKey {
    address: IpAddr,
    sidecar_port: Option<u16>,
    service_account: Label,
}

/// The endpoints collected from several slices. Kubernetes allows an endpoint in more than one slice, for example while
/// slices are rearranged.
#[derive(Default)]
struct MergedEndpoints {
    /// Whether the namespace may list any address as its own.
    is_trusted: bool,
    known: BTreeMap<EndpointKey, Vec<(Endpoint, EndpointReadiness)>>,
    /// The addresses of each pod.
    pods: BTreeMap<String, BTreeSet<IpAddr>>,
    hostnames: BTreeMap<IpAddr, Label>,
    variants: BTreeMap<Labels, Arc<Labels>>,
}

impl MergedEndpoints {
    fn add_slice(
        &mut self,
        namespace: &Label,
        slice: &SliceRecord,
        ports: &BTreeMap<u16, u16>,
        pods: &PodRecords,
        service: &ServiceRecord,
        peers: &PeerAuthentications<'_>,
    ) {
        for SliceEndpoint { address, readiness, pod, hostname, place } in &slice.instances {
            self.hostnames.extend(hostname.clone().map(|hostname| (*address, hostname)));
            let known = pod.as_ref().and_then(|pod| pods.get(&(namespace.clone(), pod.clone())));
            let (service_account, sidecar_port, labels) = match known {
                Some(pod) => (pod.service_account.clone(), pod.sidecar_port, &*pod.labels),
                None => (slice.service_account.clone(), slice.sidecar_port, &slice.labels),
            };
            // Pods with our sidecar have Istio's label too, for Istio's clients.
            let istio = known.map_or(&slice.istio, |pod| &pod.istio).as_ref().filter(|_| sidecar_port.is_none());
            let istio_ports = istio.map(|sidecar| peers.istio_ports(sidecar, labels, ports)).unwrap_or_default();
            if let Some(pod) = pod {
                self.pods.entry(pod.clone()).or_default().insert(*address);
            }
            let unconfirmed = !self.is_trusted && known.is_none_or(|pod| !pod.addresses.contains(address));
            let workload = WorkloadName { namespace: namespace.clone(), service_account: service_account.clone() };
            let identity = EndpointKey { address: *address, sidecar_port, service_account };
            let known = self.known.entry(identity).or_default();
            // A different target port for the same service port means another process at the same address.
            let agrees =
                |(port, target): (&u16, &u16), known: &Endpoint| known.ports.get(port).is_none_or(|t| t == target);
            match known.iter_mut().find(|(known, _)| ports.iter().all(|pair| agrees(pair, known))) {
                Some((endpoint, known_readiness)) => {
                    endpoint.ports.extend(ports);
                    endpoint.istio_ports.extend(istio_ports);
                    *known_readiness = (*known_readiness).max(*readiness);
                }
                None => {
                    let address = *address;
                    let ports = ports.clone();
                    let place = place.by(service.settings.preference()).map(Into::into);
                    let labels = variant_labels(&mut self.variants, service, labels);
                    let endpoint = Endpoint {
                        address,
                        ports,
                        sidecar_port,
                        istio_ports,
                        workload,
                        ready: false,
                        silent: BTreeSet::new(),
                        secondary: false,
                        unconfirmed,
                        place,
                        labels,
                    };
                    known.push((endpoint, *readiness));
                }
            }
        }
    }

    /// Maps each additional address of a pod to the pod's first address.
    fn dual_stack(&self) -> BTreeMap<IpAddr, IpAddr> {
        let several = self.pods.values().filter_map(|addresses| Some((addresses.first()?, addresses.iter().skip(1))));
        several.flat_map(|(first, others)| others.map(|other| (*other, *first))).collect()
    }

    /// Returns the addresses of the terminating endpoints.
    fn terminating(&self) -> BTreeSet<IpAddr> {
        let all = self.known.values().flatten();
        let terminating =
            all.filter(|(_, readiness)| matches!(readiness, EndpointReadiness::Draining | EndpointReadiness::Stopped));
        terminating.map(|(endpoint, _)| endpoint.address).collect()
    }

    /// Returns the endpoints, sorted, and whether draining ones receive the traffic because none is ready (KEP-1669).
    fn into_endpoints(self) -> (Vec<Endpoint>, bool) {
        let all: Vec<(Endpoint, EndpointReadiness)> = self.known.into_values().flatten().collect();
        let any_ready = all.iter().any(|(_, readiness)| *readiness == EndpointReadiness::Ready);
        let enough = if any_ready { EndpointReadiness::Ready } else { EndpointReadiness::Draining };
        let endpoints =
            all.into_iter().map(|(endpoint, readiness)| Endpoint { ready: readiness >= enough, ..endpoint });
        let sorted: BTreeSet<Endpoint> = endpoints.collect();
        let is_terminating = !any_ready && sorted.iter().any(|endpoint| endpoint.ready);
        (sorted.into_iter().collect(), is_terminating)
    }
}

/// Returns the pod labels that other clusters may see. Pods with equal labels share one allocation.
fn variant_labels(
    shared: &mut BTreeMap<Labels, Arc<Labels>>,
    service: &ServiceRecord,
    labels: &Labels,
) -> Option<Arc<Labels>> {
    let is_short = |text: &str| text.len() <= LABEL_TEXT_LEN_MAX;
    let public = service.subset_labels.iter().filter_map(|name| labels.get_key_value(name));
    let public = public.filter(|(_, value)| is_short(value)).map(|(name, value)| (name.clone(), value.clone()));
    let public: Labels = public.collect();
    (!public.is_empty()).then(|| shared.entry(public.clone()).or_insert_with(|| Arc::new(public)).clone())
}
