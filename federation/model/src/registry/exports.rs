//! The services that clusters export. Each cluster changes only its own exports.
//!
//! Every export is indexed by service and by cluster, so that neither merging a service nor listing a cluster's exports
//! needs a full scan. Both indexes are persistent maps: cloning the registry is cheap, and comparing two states costs
//! only as much as their difference.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Index;
use std::sync::Arc;

use imbl::OrdMap;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::outcome::{Outcome, Refusal};
use crate::name::{ClusterName, ServiceName};
use crate::service::{ClusterTrust, Export, ExportTo, IDENTITIES_PER_EXPORT_MAX, PORTS_PER_SERVICE_MAX};
use crate::value::map::key;
use crate::value::time::UnixMillis;

use super::{EXPORTS_PER_CLUSTER_MAX, Registry, limit_reached};

/// An export with the time it began; the oldest export of a service decides conflicts (KEP-1645).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RegisteredExport {
    /// The export.
    pub export: Export,
    /// The time at which the cluster first exported the service.
    pub since: UnixMillis,
}

/// The recorded exports of one cluster.
pub type ClusterExports = OrdMap<ServiceName, Arc<RegisteredExport>>;

/// All exports of one service, by cluster. Never empty in a registry.
///
/// A sorted list, not a map: most services have one export or a few, and a map would allocate a whole node for each
/// service.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ExportsByCluster(Arc<[(ClusterName, Arc<RegisteredExport>)]>);

impl ExportsByCluster {
    /// The export of `cluster`.
    #[must_use]
    pub fn get(&self, cluster: &ClusterName) -> Option<&Arc<RegisteredExport>> {
        let at = self.0.binary_search_by(|(known, _)| known.cmp(cluster)).ok()?;
        self.0.get(at).map(|(_, offer)| offer)
    }

    /// All exports with their clusters, sorted by cluster.
    pub fn iter(&self) -> impl Iterator<Item = (&ClusterName, &Arc<RegisteredExport>)> {
        self.0.iter().map(|(cluster, offer)| (cluster, offer))
    }

    /// All exports.
    pub fn values(&self) -> impl Iterator<Item = &Arc<RegisteredExport>> {
        self.0.iter().map(|(_, offer)| offer)
    }

    /// The number of clusters that export the service.
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Whether no cluster exports the service.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// All exports, oldest first. The oldest wins where clusters disagree (KEP-1645).
    #[must_use]
    pub fn oldest_first(&self) -> Vec<(&ClusterName, &Arc<RegisteredExport>)> {
        let mut offers: Vec<_> = self.iter().collect();
        offers.sort_by_key(|(cluster, offer)| (offer.since, *cluster));
        offers
    }

    /// The oldest export.
    #[must_use]
    pub fn oldest(&self) -> Option<&Arc<RegisteredExport>> {
        self.iter().min_by_key(|(cluster, offer)| (offer.since, *cluster)).map(|(_, offer)| offer)
    }

    /// Returns a copy in which the export of `cluster` is added or replaced.
    #[must_use]
    pub fn with_export(&self, cluster: &ClusterName, offer: Arc<RegisteredExport>) -> Self {
        let before = self.0.iter().take_while(|(known, _)| known < cluster).cloned();
        let after = self.0.iter().skip_while(|(known, _)| known <= cluster).cloned();
        Self(before.chain([(cluster.clone(), offer)]).chain(after).collect())
    }

    /// The clusters whose export `caller` may not call.
    fn exporters_denying<'a>(
        &'a self,
        caller: &'a ClusterName,
        trust: ClusterTrust,
    ) -> impl Iterator<Item = &'a ClusterName> {
        let closed = self.iter().filter(move |(cluster, offer)| {
            *cluster != caller && !ExportTo::allows_cluster(offer.export.export_to(), caller, trust)
        });
        closed.map(|(cluster, _)| cluster)
    }

    fn without_cluster(&self, cluster: &ClusterName) -> Self {
        Self(self.0.iter().filter(|(known, _)| known != cluster).cloned().collect())
    }
}

impl Serialize for ExportsByCluster {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.iter())
    }
}

/// All exports. Serialized as service → cluster → export.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Exports {
    by_service: OrdMap<ServiceName, ExportsByCluster>,
    by_cluster: OrdMap<ClusterName, ClusterExports>,
    /// The sum of [`Export::size`] over each cluster's exports.
    sizes: OrdMap<ClusterName, usize>,
    /// The number of exports that [steer](Export::steers).
    steering: usize,
}

impl Exports {
    /// The exports of a service; `None` if no cluster exports it.
    #[must_use]
    pub fn get(&self, service: &ServiceName) -> Option<&ExportsByCluster> {
        self.by_service.get(service)
    }

    /// Whether any cluster exports a service.
    #[must_use]
    pub fn contains_key(&self, service: &ServiceName) -> bool {
        self.by_service.contains_key(service)
    }

    /// Every service with its exports, sorted by name.
    pub fn iter(&self) -> impl Iterator<Item = (&ServiceName, &ExportsByCluster)> {
        self.by_service.iter()
    }

    /// The number of exported services.
    #[must_use]
    pub fn len(&self) -> usize {
        self.by_service.len()
    }

    /// Whether no service is exported.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.by_service.is_empty()
    }

    /// The exports of `cluster`.
    #[must_use]
    pub fn of_cluster(&self, cluster: &ClusterName) -> Option<&ClusterExports> {
        self.by_cluster.get(cluster)
    }

    /// The approximate size of the exports of `cluster` in the registry's file, in bytes.
    #[must_use]
    pub fn size_of(&self, cluster: &ClusterName) -> usize {
        self.sizes.get(cluster).copied().unwrap_or(0)
    }

    /// The approximate size of all exports in the registry's file, in bytes.
    #[must_use]
    pub fn size(&self) -> usize {
        self.sizes.values().sum()
    }

    /// Whether any export [steers](Export::steers).
    #[must_use]
    pub fn uses_steering(&self) -> bool {
        self.steering > 0
    }

    /// The services whose exports differ in `later`. Shared subtrees are skipped.
    pub fn changed_services<'a>(&'a self, later: &'a Self) -> impl Iterator<Item = &'a ServiceName> {
        self.by_service.diff(&later.by_service).map(key)
    }

    /// Adds or replaces the export of a cluster.
    pub fn insert(&mut self, cluster: &ClusterName, service: &ServiceName, offer: RegisteredExport) {
        let offer = Arc::new(offer);
        // Reuse the stored names, so that all entries share one allocation however often a name was parsed.
        let cluster = self.by_cluster.get_key_value(cluster).map_or(cluster, |(known, _)| known).clone();
        let service = self.by_service.get_key_value(service).map_or(service, |(known, _)| known).clone();
        let offers = self.by_service.get(&service).cloned().unwrap_or_default().with_export(&cluster, offer.clone());
        self.by_service.insert(service.clone(), offers);
        let size = offer.export.estimated_size();
        self.steering += usize::from(offer.export.steers());
        let before = self.by_cluster.entry(cluster.clone()).or_default().insert(service, offer);
        self.steering -= usize::from(before.as_ref().is_some_and(|before| before.export.steers()));
        let sum = self.sizes.entry(cluster).or_default();
        *sum = *sum + size - before.map_or(0, |before| before.export.estimated_size());
    }

    /// Removes an export. Returns the number of the service's remaining exports, or `None` if there was no such export.
    fn remove(&mut self, cluster: &ClusterName, service: &ServiceName) -> Option<usize> {
        let offers =
            self.by_service.get(service).filter(|offers| offers.get(cluster).is_some())?.without_cluster(cluster);
        let left = offers.len();
        if left == 0 {
            self.by_service.remove(service);
        } else {
            self.by_service.insert(service.clone(), offers);
        }
        if let Some(offered) = self.by_cluster.get_mut(cluster) {
            let removed = offered.remove(service);
            self.steering -= usize::from(removed.as_ref().is_some_and(|offer| offer.export.steers()));
            let size = removed.map_or(0, |offer| offer.export.estimated_size());
            if let Some(sum) = self.sizes.get_mut(cluster) {
                *sum -= size;
            }
            if offered.is_empty() {
                self.by_cluster.remove(cluster);
                self.sizes.remove(cluster);
            }
        }
        Some(left)
    }
}

impl Index<&ServiceName> for Exports {
    type Output = ExportsByCluster;
    fn index(&self, service: &ServiceName) -> &ExportsByCluster {
        &self.by_service[service]
    }
}

impl Serialize for Exports {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.by_service.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Exports {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let written: BTreeMap<ServiceName, BTreeMap<ClusterName, RegisteredExport>> =
            Deserialize::deserialize(deserializer)?;
        let mut exports = Self::default();
        for (service, offers) in written {
            for (cluster, offer) in offers {
                exports.insert(&cluster, &service, offer);
            }
        }
        Ok(exports)
    }
}

impl Registry {
    /// The exports of a service that `caller` may call; `None` if there is none.
    #[must_use]
    pub fn service_exports_visible_to(&self, caller: &ClusterName, service: &ServiceName) -> Option<ExportsByCluster> {
        let all = self.exports.get(service)?;
        let open = all
            .exporters_denying(caller, self.trust_in(caller))
            .fold(all.clone(), |open, cluster| open.without_cluster(cluster));
        Some(open).filter(|open| !open.is_empty())
    }

    /// All exports that `caller` may call.
    #[must_use]
    pub fn exports_visible_to(&self, caller: &ClusterName) -> Exports {
        let mut open = self.exports.clone();
        let trust = self.trust_in(caller);
        for (service, offers) in self.exports.iter() {
            for cluster in offers.exporters_denying(caller, trust) {
                open.remove(cluster, service);
            }
        }
        open
    }

    /// Returns the exporters of `service` that can replace `cluster`: they admit each of `callers` that `cluster`
    /// admits.
    #[must_use]
    pub fn substitute_exporters(
        &self,
        cluster: &ClusterName,
        service: &ServiceName,
        callers: &BTreeSet<&ClusterName>,
    ) -> Vec<&ClusterName> {
        let Some(offers) = self.exports.get(service) else { return Vec::new() };
        let admits = |(exporter, offer): (&ClusterName, &RegisteredExport), caller: &ClusterName| {
            exporter == caller || ExportTo::allows_cluster(offer.export.export_to(), caller, self.trust_in(caller))
        };
        let Some(own) = offers.get(cluster) else { return Vec::new() };
        let open = offers.iter().filter(|(other, offer)| {
            // Fast path for large federations: with equal `export-to` lists, access can differ only for the exporters
            // themselves.
            if offer.export.export_to() == own.export.export_to() {
                return !callers.contains(cluster) || admits((other, offer), cluster);
            }
            callers.iter().all(|caller| !admits((cluster, own), caller) || admits((other, offer), caller))
        });
        open.map(|(other, _)| other).collect()
    }

    /// Whether any export's `export-to` list names `cluster` explicitly.
    pub(super) fn is_named_by_export(&self, cluster: &ClusterName) -> bool {
        let mut all = self.exports.iter().flat_map(|(_, offers)| offers.values());
        all.any(|offer| ExportTo::allows_cluster(offer.export.export_to(), cluster, ClusterTrust::SelfNamed))
    }

    pub(super) fn set_export(
        &mut self,
        origin: &ClusterName,
        service: &ServiceName,
        export: &Export,
        at: UnixMillis,
    ) -> Result<Outcome, Refusal> {
        self.check_exporter(origin, service)?;
        if export.ports.len() > PORTS_PER_SERVICE_MAX {
            return Err(limit_reached("ports of one service", PORTS_PER_SERVICE_MAX));
        }
        if export.identities.len() > IDENTITIES_PER_EXPORT_MAX {
            return Err(limit_reached("identities of one export", IDENTITIES_PER_EXPORT_MAX));
        }
        if let Some(Err((what, max))) = export.settings.as_ref().map(|settings| settings.check_limits()) {
            return Err(limit_reached(what, max));
        }
        let offered = self.exports.of_cluster(origin);
        let since = match offered.and_then(|offered| offered.get(service)) {
            Some(known) if known.export == *export => return Ok(Outcome::Unchanged),
            Some(known) => known.since,
            None if offered.is_some_and(|offered| offered.len() >= EXPORTS_PER_CLUSTER_MAX) => {
                return Err(limit_reached("exports of one cluster", EXPORTS_PER_CLUSTER_MAX));
            }
            None => at,
        };
        self.retire_aliases(origin, service);
        self.exports.insert(origin, service, RegisteredExport { export: export.clone(), since });
        self.assign_address(origin, service);
        export.aliases(service, origin).for_each(|alias| self.assign_address(origin, &alias));
        Ok(Outcome::Changed)
    }

    /// Retires the virtual addresses of the per-cluster and per-instance names (aliases) in a cluster's current export
    /// of `service`.
    fn retire_aliases(&mut self, origin: &ClusterName, service: &ServiceName) {
        if let Some(known) = self.exports.get(service).and_then(|offers| offers.get(origin)) {
            known.export.aliases(service, origin).for_each(|alias| self.vips.retire(&alias));
        }
    }

    pub(super) fn withdraw_export(&mut self, origin: &ClusterName, service: &ServiceName) -> Outcome {
        self.retire_aliases(origin, service);
        match self.exports.remove(origin, service) {
            None => return Outcome::Unchanged,
            // Withdrawing an export that is named like an alias must not retire the alias's address.
            Some(0) if service.is_alias() && self.exports.uses_steering() => {}
            Some(0) => self.vips.retire(service),
            Some(_) => {}
        }
        Outcome::Changed
    }

    pub(super) fn release_addresses(&mut self, services: &[ServiceName]) -> Outcome {
        let released = services.iter().filter(|service| self.vips.release(service)).count();
        if released == 0 { Outcome::Unchanged } else { Outcome::Changed }
    }

    /// Withdraws all exports of a cluster.
    pub(super) fn withdraw_all(&mut self, cluster: &ClusterName) {
        for service in self.exports_of(cluster).keys() {
            self.withdraw_export(cluster, service);
        }
    }
}
