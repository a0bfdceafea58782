//! The instances of headless services, and their addresses in the local cluster.
//!
//! The real address of another cluster's instance may be unroutable here, or belong to an unrelated pod. The instance
//! therefore gets an [alias](crate::name::alias) with a virtual address, and data planes and DNS use only the virtual
//! address.
//!
//! On machines the registry assigns that address, so exports list the names of their instances.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use imbl::OrdMap;

use super::{InstancesByCluster, RemoteCluster, ViewSources};
use crate::name::{ClusterName, Label, ServiceName};
use crate::registry::exports::ExportsByCluster;
use crate::rules::external::is_metadata_service;
use crate::service::headless::{EXPORTED_INSTANCES_MAX, NamedInstance};
use crate::service::{Endpoint, Export, LocalService};

/// An instance in another cluster that has, or is waiting for, a local virtual address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AliasedInstance {
    /// Its cluster.
    pub cluster: ClusterName,
    /// The instance's host name within its service and cluster.
    pub hostname: Label,
    /// The ports on which the instance listens.
    pub ports: BTreeSet<u16>,
    /// The virtual address. While it is `None`, the instance's name does not resolve in the local cluster.
    pub vip: Option<IpAddr>,
}

impl ViewSources {
    /// Returns a headless service's instances by cluster, and the aliased instances among them. `None` if the service
    /// is not headless.
    pub(super) fn headless_instances(
        &self,
        name: &ServiceName,
        offers: Option<&ExportsByCluster>,
        clusters: &OrdMap<ClusterName, Arc<RemoteCluster>>,
        local: Option<&LocalService>,
        endpoints: &[Endpoint],
    ) -> Option<(InstancesByCluster, Arc<[AliasedInstance]>)> {
        let is_headless = match offers.and_then(ExportsByCluster::oldest) {
            Some(oldest) => oldest.export.is_headless(),
            None => local.is_some_and(LocalService::is_headless),
        };
        if !is_headless {
            return None;
        }
        let own = local.filter(|local| local.exported || offers.is_none());
        let mut all: InstancesByCluster =
            own.map(|local| (self.site.cluster.clone(), local.named_instances(endpoints))).into_iter().collect();
        let mut aliased = Vec::new();
        for (cluster, offer) in offers.into_iter().flat_map(ExportsByCluster::iter) {
            let Some(remote) = clusters.get(cluster) else { continue };
            let keeps_address = |one: &NamedInstance| one.addressable || !self.has_alias(&offer.export, &one.hostname);
            let (mut known, others): (Vec<_>, Vec<_>) =
                self.instances_of(remote, name).into_iter().partition(keeps_address);
            // The addresses of a dual-stack pod share their name.
            let by_name: BTreeMap<Label, _> = others.into_iter().map(|one| (one.hostname, one.ports)).collect();
            for (hostname, ports) in by_name {
                let vip = self.address_of(&name.instance_alias(cluster, &hostname));
                let own = ports.values().copied().collect();
                aliased.push(AliasedInstance { cluster: cluster.clone(), hostname: hostname.clone(), ports: own, vip });
                known.extend(vip.map(|address| NamedInstance { hostname, address, ports, addressable: true }));
            }
            all.insert(cluster.clone(), known.into());
        }
        Some((all, aliased.into()))
    }

    /// Whether the instance `hostname` of another cluster's `export` gets a virtual address.
    fn has_alias(&self, export: &Export, hostname: &Label) -> bool {
        // Without Kubernetes, only host names listed in the registry's export get an address. If the list is not full,
        // a missing name is expected to be added soon. The exception is a name derived from an address, if the list has
        // no such names: Kubernetes omits these pods.
        let is_named = || match export.instance_hostnames().count() {
            EXPORTED_INSTANCES_MAX.. => export.instance_hostnames().any(|named| named == hostname),
            _ => export.instance_hostnames().any(|named| is_dashed_address(named) || !is_dashed_address(hostname)),
        };
        !self.has_flat_network && (self.catalog.imports.is_some() || (self.vip_range.is_some() && is_named()))
    }

    /// The instances that another cluster reports. Its gateways agree unless one lags behind, so the longest list wins.
    fn instances_of(&self, cluster: &RemoteCluster, service: &ServiceName) -> Vec<NamedInstance> {
        let reported = self.health_reports(cluster).filter_map(|peer| peer.instances.get(service));
        let reported =
            reported.max_by_key(|instances| instances.len()).into_iter().flat_map(|instances| instances.iter());
        let is_there = |instance: &NamedInstance| {
            let mut networks = self.pod_networks.iter().filter(|(_, owner)| *owner == cluster.name);
            networks.any(|(network, _)| network.contains(&instance.address))
        };
        // Reject the addresses that are invalid for local endpoints, and addresses in the local virtual range.
        let is_possible = |NamedInstance { address, .. }: &&NamedInstance| {
            let is_virtual = self.vip_range.is_some_and(|range| range.contains(address));
            !address.is_unspecified() && !address.is_multicast() && !is_metadata_service(*address) && !is_virtual
        };
        reported
            .filter(is_possible)
            .map(|instance| NamedInstance { addressable: is_there(instance), ..instance.clone() })
            .collect()
    }
}

/// Whether a host name is an IP address written with dashes, such as `10-0-0-1`.
fn is_dashed_address(name: &Label) -> bool {
    [".", ":"].into_iter().any(|separator| name.as_str().replace('-', separator).parse::<IpAddr>().is_ok())
}
