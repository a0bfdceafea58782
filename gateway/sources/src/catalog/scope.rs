//! The workloads that an object applies to, for all kinds that have a `selector` or `targetRefs`.
//!
//! A selector means pods. An instance that is not a pod, as all are in a directory of manifests, has the labels of its
//! EndpointSlice and those that its Service selects by.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use isthmus_model::name::spiffe::WorkloadName;
use isthmus_model::name::{Label, NamespacedName, ServiceName};
use isthmus_model::rules::selector::Selector;
use isthmus_model::rules::tenancy::is_root;
use isthmus_model::service::selection::Labels;

use super::{PodRecords, ReferenceError};
use crate::object::{ObjectKey, PolicySelector, ServiceRecord, SliceRecord, Waypoint};

/// The label that puts a Service, a pod, or all Services of a namespace behind a waypoint.
pub(crate) const USE_WAYPOINT: &str = "istio.io/use-waypoint";
/// The label with the waypoint's namespace, if that is another one.
const WAYPOINT_NAMESPACE: &str = "istio.io/use-waypoint-namespace";
/// The most Services that a policy lists, because a gateway compares requests with each. Beyond it, only the addresses
/// of their instances are listed.
const SERVICES_MAX: usize = 1_000;

/// The workloads of a cluster, with their labels.
pub(super) struct Workloads<'a> {
    pods: &'a PodRecords,
    /// Whether the labels of all namespaces are known, as they are in Kubernetes.
    knows_namespaces: bool,
    /// The Gateways that are served.
    pub(super) gateways: &'a [&'a NamespacedName],
    pub(super) namespaces: BTreeMap<&'a Label, &'a Labels>,
    pub(super) services: BTreeMap<ServiceName, &'a ServiceRecord>,
    pub(super) slices: BTreeMap<&'a Label, Vec<&'a SliceRecord>>,
}

/// Maps each Service that uses a waypoint to the waypoint's service account.
pub(super) type Waypoints = BTreeMap<ServiceName, WorkloadName>;

type NamespaceAddresses<'a> = BTreeMap<&'a Label, BTreeSet<IpAddr>>;

impl<'a> Workloads<'a> {
    pub(super) fn new(pods: &'a PodRecords, namespaces: Option<&'a BTreeMap<Label, Labels>>) -> Self {
        let knows_namespaces = namespaces.is_some();
        Self {
            pods,
            knows_namespaces,
            gateways: &[],
            namespaces: namespaces.into_iter().flatten().collect(),
            services: Default::default(),
            slices: Default::default(),
        }
    }

    /// Returns the workloads and gateways that the object of `key` applies to, and reports a target that has none.
    pub(super) fn selectors_for(
        &self,
        key: &ObjectKey,
        target: &PolicySelector,
        errors: &mut Vec<ReferenceError>,
    ) -> Vec<Selector> {
        let mut report = |reason| errors.push(ReferenceError::new(key.clone(), reason));
        let mut selected = target.named.clone();
        for selector in &selected {
            if let Selector::Service(name) = selector
                && !self.services.contains_key(name)
            {
                report(format!("targetRefs: there is no Service {name}"));
            }
        }
        for waypoint in &target.waypoints {
            selected.extend(
                self.selectors_behind_waypoint(&key.namespace, waypoint).into_iter().map(|(selector, _)| selector),
            );
        }
        let is_missing =
            |selector: &Selector| matches!(selector, Selector::Gateway(name) if !self.gateways.contains(&name));
        if let Some(pods) = &target.pods {
            // A selector of a root namespace is for the pods of all namespaces.
            let name = pods.gateway().filter(|_| is_root(&key.namespace));
            let everywhere = self
                .gateways
                .iter()
                .filter(|gateway| Some(&gateway.name) == name && gateway.namespace != key.namespace);
            selected.extend(everywhere.map(|gateway| Selector::Gateway(NamespacedName::clone(gateway))));
            selected.extend(self.select_by_labels(&key.namespace, &pods.match_labels));
            if selected.iter().all(is_missing) {
                report(
                    "it applies to no workload: no pod, Service selector or EndpointSlice has its labels".to_owned(),
                );
            }
        } else if selected.iter().all(is_missing) && !target.waypoints.is_empty() {
            report(format!(
                "targetRefs: it applies to no workload: the Gateway is neither served here nor named by a label {USE_WAYPOINT}"
            ));
        }
        selected
    }

    /// Like [`selectors_for`](Self::selectors_for), but for access policies. An access policy applies to a Service only
    /// at its target ports, and is attached to the Service's waypoint, if any.
    pub(super) fn access_selectors_for(
        &self,
        key: &ObjectKey,
        target: &PolicySelector,
        waypoints: &Waypoints,
        errors: &mut Vec<ReferenceError>,
    ) -> Vec<Selector> {
        let selected = self.selectors_for(key, target, errors);
        if target.pods.is_some() {
            return selected;
        }
        let named = target.named.iter().map(|selector| match selector {
            Selector::Service(name) => (selector.clone(), waypoints.get(name).cloned()),
            other => (other.clone(), None),
        });
        let behind =
            target.waypoints.iter().flat_map(|waypoint| self.selectors_behind_waypoint(&key.namespace, waypoint));
        let at_ports =
            |selector| if let Selector::Service(name) = selector { Selector::TargetPorts(name) } else { selector };
        named.chain(behind).map(|(selector, waypoint)| at_ports(selector).with_waypoint(waypoint)).collect()
    }

    /// Returns the waypoint of each Service, taken from labels or inferred from the `targets` of policies.
    pub(super) fn waypoints<'t>(&self, targets: impl Iterator<Item = (&'t Label, &'t PolicySelector)>) -> Waypoints {
        let mut found = Waypoints::new();
        let mut asked = BTreeSet::new();
        for (own, target) in targets.filter(|(_, target)| target.pods.is_none()) {
            if asked.is_empty() {
                asked.insert((own, &Waypoint::All));
            }
            asked.extend(target.waypoints.iter().map(|waypoint| (own, waypoint)));
        }
        for behind in asked.into_iter().flat_map(|(own, waypoint)| self.selectors_behind_waypoint(own, waypoint)) {
            if let (Selector::Service(name), Some(waypoint)) = behind {
                found.insert(name, waypoint);
            }
        }
        found
    }

    /// Returns the workloads with these labels: in the namespace `own`, or in all if that is a root namespace.
    pub(super) fn select_by_labels(&self, own: &Label, labels: &Labels) -> Vec<Selector> {
        let only = Some(own).filter(|own| !is_root(own));
        if labels.is_empty() {
            return vec![only.cloned().map_or(Selector::All, Selector::Namespace)];
        }
        // A Service that selects by the labels also covers the pods that it gets next.
        let services = self.services.iter().filter(|(name, _)| only.is_none_or(|own| *own == name.namespace));
        let services = services.filter(|(_, service)| has_all(labels, &[&service.pod_labels]));
        let services = services.take(SERVICES_MAX).map(|(name, _)| Selector::Service(name.clone()));
        services.chain(address_selectors(self.addresses_by_labels(only, labels))).collect()
    }

    /// Returns the addresses of the workloads with these labels, in one namespace or in all.
    pub(super) fn addresses_by_labels(&self, only: Option<&Label>, labels: &Labels) -> NamespaceAddresses<'a> {
        let is_within = |namespace: &Label| only.is_none_or(|own| own == namespace);
        let mut found = NamespaceAddresses::new();
        let first = only.map(|own| (own.clone(), String::new()));
        let pods = first.map_or_else(|| self.pods.range(..), |first| self.pods.range(first..));
        for ((namespace, _), pod) in pods.take_while(|((namespace, _), _)| is_within(namespace)) {
            if has_all(labels, &[&pod.labels]) {
                found.entry(namespace).or_default().extend(&pod.addresses);
            }
        }
        for (namespace, slices) in self.slices.iter().filter(|(namespace, _)| is_within(namespace)) {
            for slice in slices {
                found.entry(namespace).or_default().extend(self.slice_addresses(namespace, slice, labels));
            }
        }
        found.retain(|_, addresses| !addresses.is_empty());
        found
    }

    /// Returns the labels of the pod of `namespace` at `address`.
    pub(super) fn labels_at(&self, namespace: &Label, address: IpAddr) -> Option<&'a Labels> {
        let there = self.pods.range((namespace.clone(), String::new())..).take_while(|((of, _), _)| of == namespace);
        there.map(|(_, pod)| pod).find(|pod| pod.addresses.contains(&address)).map(|pod| &*pod.labels)
    }

    /// Returns the namespace of each pod's address.
    pub(super) fn owners(&self) -> BTreeMap<IpAddr, &'a Label> {
        self.pods
            .iter()
            .flat_map(|((namespace, _), pod)| pod.addresses.iter().map(move |address| (*address, namespace)))
            .collect()
    }

    /// Returns the addresses of a slice's instances that have these labels.
    pub(super) fn slice_addresses(&self, namespace: &Label, slice: &SliceRecord, labels: &Labels) -> Vec<IpAddr> {
        let service = slice.service.clone().map(|name| ServiceName { namespace: namespace.clone(), name });
        let of_service = service.and_then(|name| self.services.get(&name)).map_or(&slice.labels, |one| &one.pod_labels);
        let is_for_others = has_all(labels, &[&slice.labels, of_service]);
        let selected = slice.instances.iter().filter(|instance| {
            let pod = instance.pod.as_ref().and_then(|pod| self.pods.get(&(namespace.clone(), pod.clone())));
            pod.map_or(is_for_others, |pod| has_all(labels, &[&pod.labels]))
        });
        selected.map(|instance| instance.address).collect()
    }

    /// Returns the Services and pods behind a waypoint of the namespace `own`, each with the waypoint's account. As in
    /// Istio (`serviceregistry/ambient/waypoints.go`), an object's own label has precedence over its namespace's.
    fn selectors_behind_waypoint(&self, own: &Label, waypoint: &Waypoint) -> Vec<(Selector, Option<WorkloadName>)> {
        let is_wanted = |(home, name): &(&str, &str)| match waypoint {
            Waypoint::Named(wanted) => name == wanted && *home == own.as_str(),
            Waypoint::All => *name != "none",
        };
        let of_namespace = |namespace: &Label| {
            self.namespaces
                .get_key_value(namespace)
                .and_then(|(namespace, labels)| waypoint_from_labels(namespace, labels))
        };
        let all = self.services.iter().map(|(name, service)| {
            (name, waypoint_from_labels(&name.namespace, &service.labels).or_else(|| of_namespace(&name.namespace)))
        });
        let mut services: Vec<_> =
            all.clone().filter_map(|(name, used)| Some((name, used.filter(is_wanted)?))).collect();
        // Guess that the whole namespace uses the waypoint: `istioctl waypoint apply --enroll-namespace` sets a
        // namespace label, which manifests rarely include.
        if let Waypoint::Named(guessed) = waypoint
            && guessed.contains("waypoint")
            && services.is_empty()
            && !self.knows_namespaces
        {
            let enrolled = all.filter(|(name, used)| name.namespace == *own && used.is_none());
            services.extend(enrolled.map(|(name, _)| (name, (own.as_str(), guessed.as_str()))));
        }
        let mut pods: BTreeMap<_, NamespaceAddresses<'_>> = BTreeMap::new();
        for ((namespace, _), pod) in self.pods {
            if let Some(used) = waypoint_from_labels(namespace, &pod.labels).filter(is_wanted) {
                pods.entry(used).or_default().entry(namespace).or_default().extend(&pod.addresses);
            }
        }
        let services = services.into_iter().map(|(name, used)| (Selector::Service(name.clone()), used));
        let pods =
            pods.into_iter().flat_map(|(used, addresses)| address_selectors(addresses).map(move |one| (one, used)));
        // Istio names a waypoint's service account after its Gateway. An invalid account name gets a placeholder, so
        // that the waypoint's policies still form a separate layer.
        let account =
            |home, name| format!("{home}/{name}").parse().or_else(|_| format!("{own}/isthmus-unnamed").parse()).ok();
        services.chain(pods).map(|(selector, (home, name))| (selector, account(home, name))).collect()
    }
}

/// Returns the namespace and name of the waypoint that `labels` select. The namespace defaults to `namespace`.
fn waypoint_from_labels<'a>(namespace: &'a Label, labels: &'a Labels) -> Option<(&'a str, &'a str)> {
    Some((labels.get(WAYPOINT_NAMESPACE).map_or(namespace.as_str(), String::as_str), labels.get(USE_WAYPOINT)?))
}

/// Whether a workload has all `wanted` labels. The first of `sources` that has a label gives its value.
pub(crate) fn has_all(wanted: &Labels, sources: &[&Labels]) -> bool {
    wanted.iter().all(|(name, value)| sources.iter().find_map(|labels| labels.get(name)) == Some(value))
}

fn address_selectors(addresses: NamespaceAddresses<'_>) -> impl Iterator<Item = Selector> {
    addresses.into_iter().map(|(namespace, addresses)| Selector::Addresses(namespace.clone(), Arc::new(addresses)))
}
