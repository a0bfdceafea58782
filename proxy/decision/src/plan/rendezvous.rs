//! Maps the affinity keys of an exported service to the destinations of a plan.
//!
//! Callers in all clusters must agree. The result therefore depends on nothing that differs between them: the order of
//! levels and destinations, which cluster is the local one, or the gateway that leads to a sidecar. Each step is a
//! weighted rendezvous hash:
//!
//! 1. A cluster, by its part of the levels' shares. The parts ignore the number of instances, so that a new instance
//!    moves no key between levels.
//! 2. One of that cluster's levels. Usually it has only one.
//! 3. A sidecar in any cluster of that level, or a cluster's *pool*: the instances that other clusters cannot address
//!    individually.
//! 4. Within a pool, a local instance, or a gateway that chooses one.
//!
//! A change to these steps or to their seeds moves clients, and needs a new protocol version.

use std::collections::{BTreeMap, BTreeSet};

use isthmus_model::name::ClusterName;
use isthmus_model::service::affinity::{portable_hash, portable_score, weighted_score};
use isthmus_model::service::selection::{Selection, SidecarId, VariantId};

use super::{LocalityPlan, Priority, Upstream};

/// The mapping of keys to a plan's destinations. `T` is the caller's state for a destination.
#[derive(Debug)]
pub struct AffinityTable<T> {
    /// For each cluster, the indices of its levels.
    clusters: Rendezvous<Rendezvous<usize>>,
    /// For each level with a share, its sidecars and pools.
    levels: Vec<Rendezvous<LevelMember<T>>>,
}

#[derive(Debug)]
enum LevelMember<T> {
    Sidecar(T),
    Pool(Rendezvous<T>),
}

impl<T> AffinityTable<T> {
    /// Builds the table for a caller in cluster `own`. Levels without a share, such as standbys, get no keys.
    pub fn new(
        plan: &LocalityPlan,
        own: &ClusterName,
        port: u16,
        mut state_of: impl FnMut(&Priority, &Upstream) -> T,
    ) -> Self {
        let mut levels = Vec::new();
        let mut levels_by_cluster: BTreeMap<&ClusterName, Rendezvous<usize>> = BTreeMap::new();
        for level in plan.levels.iter().filter(|level| level.share > 0) {
            let clusters: BTreeSet<_> = level.destinations.iter().map(|one| one.cluster().unwrap_or(own)).collect();
            let part = f64::from(level.share) / clusters.len() as f64;
            for cluster in clusters {
                let its_levels = levels_by_cluster.entry(cluster).or_default();
                its_levels.push(seed("level", cluster, its_levels.0.len() as u64), part, levels.len());
            }
            levels.push(level_members(level, own, port, |destination| state_of(level, destination)));
        }

        let mut clusters = Rendezvous::default();
        for (cluster, its_levels) in levels_by_cluster {
            let share = its_levels.0.iter().map(|level| level.weight).sum();
            clusters.push(seed("cluster", cluster, 0), share, its_levels);
        }
        Self { clusters, levels }
    }

    /// Returns the destination for the [`portable_hash`] of a key; `None` if the plan is empty.
    #[must_use]
    pub fn select(&self, key: u64) -> Option<&T> {
        let level = *self.clusters.select(key)?.select(key)?;
        match self.levels.get(level)?.select(key)? {
            LevelMember::Sidecar(destination) => Some(destination),
            LevelMember::Pool(destinations) => destinations.select(key),
        }
    }
}

fn level_members<T>(
    level: &Priority,
    own: &ClusterName,
    port: u16,
    mut state_of: impl FnMut(&Upstream) -> T,
) -> Rendezvous<LevelMember<T>> {
    let mut members = Rendezvous::default();
    let mut pools: BTreeMap<&ClusterName, Vec<&Upstream>> = BTreeMap::new();
    for destination in &level.destinations {
        let cluster = destination.cluster().unwrap_or(own);
        match sidecar_of(destination) {
            Some(id) => members.push(seed("sidecar", cluster, id.0), 1.0, LevelMember::Sidecar(state_of(destination))),
            None => pools.entry(cluster).or_default().push(destination),
        }
    }

    for (cluster, destinations) in pools {
        let mut pool = Rendezvous::default();
        for destination in &destinations {
            let id = match destination {
                Upstream::Local(_) => SidecarId::of(destination.key(port).address()).0,
                Upstream::Remote { backend, node, .. } => node ^ backend.variant.map_or(0, |variant| variant.0),
            };
            pool.push(seed("pooled", cluster, id), destination.weight().into(), state_of(destination));
        }
        members.push(seed("pool", cluster, 0), pool_size(&destinations), LevelMember::Pool(pool));
    }
    members
}

fn sidecar_of(destination: &Upstream) -> Option<SidecarId> {
    match destination {
        Upstream::Local(endpoint) => Some(SidecarId::of((endpoint.address, endpoint.sidecar_port?).into())),
        Upstream::Remote { selection: Selection::Sidecar { id, .. }, .. } => Some(*id),
        Upstream::Remote { .. } => None,
    }
}

/// Counts the instances of one cluster's pool. The weights of remote destinations cannot be summed: they are rounded,
/// and their number depends on the gateways that the caller reaches.
fn pool_size(destinations: &[&Upstream]) -> f64 {
    let mut by_variant: BTreeMap<Option<VariantId>, f64> = BTreeMap::new();
    for destination in destinations {
        match destination {
            Upstream::Local(_) => *by_variant.entry(None).or_default() += 1.0,
            Upstream::Remote { backend, selection, .. } => {
                let is_plain = matches!(selection, Selection::Plain { .. });
                let sidecars = if is_plain { backend.variant_sidecars().count() } else { 0 };
                by_variant.insert(backend.variant, f64::from(backend.capacity.ready) - sidecars as f64);
            }
        }
    }
    by_variant.values().sum()
}

/// Returns the hash that identifies a choice. `kind` makes the steps independent of each other.
fn seed(kind: &str, cluster: &ClusterName, id: u64) -> u64 {
    portable_hash(format!("{kind}/{cluster}/{id}").as_bytes())
}

/// The choices of one weighted rendezvous hash.
#[derive(Debug)]
struct Rendezvous<T>(Vec<RendezvousChoice<T>>);

#[derive(Debug)]
struct RendezvousChoice<T> {
    seed: u64,
    weight: f64,
    value: T,
}

impl<T> Default for Rendezvous<T> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

impl<T> Rendezvous<T> {
    fn push(&mut self, seed: u64, weight: f64, value: T) {
        self.0.push(RendezvousChoice { seed, weight, value });
    }

    fn select(&self, key: u64) -> Option<&T> {
        let scored = self.0.iter().map(|one| (weighted_score(portable_score(key, one.seed), one.weight), &one.value));
        scored.max_by(|(a, _), (b, _)| a.total_cmp(b)).map(|(_, value)| value)
    }
}
