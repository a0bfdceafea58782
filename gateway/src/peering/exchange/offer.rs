//! The services and instances that this cluster offers in its health report, within the report's limits.

use std::sync::Arc;

use isthmus_model::health::drain;
use isthmus_model::name::ServiceName;
use isthmus_model::rules::tenancy::SharedLimit;
use isthmus_model::service::headless::{INSTANCES_PER_CLUSTER_MAX, NamedInstance};
use isthmus_model::service::selection::{
    SIDECARS_PER_CLUSTER_MAX, SidecarGroup, SidecarGroups, SidecarId, VARIANTS_PER_CLUSTER_MAX, Variant, Variants,
};
use isthmus_model::service::{Capacity, ReportedServer, SERVERS_PER_CLUSTER_MAX};
use isthmus_model::value::map::OrdMap;
use isthmus_model::value::time::UnixMillis;
use isthmus_model::view::View;
use isthmus_wire::health::ExportedHealth;

type OfferedByService<T> = OrdMap<ServiceName, Arc<[T]>>;

/// Derives the offer from each new view.
#[derive(Default)]
pub(super) struct OfferBuilder {
    instances: FairSelection<NamedInstance>,
    variants: FairSelection<Variant>,
    sidecars: FairSelection<SidecarGroup>,
    servers: FairSelection<ReportedServer>,
}

impl OfferBuilder {
    pub(super) fn build(&mut self, view: &View, now: UnixMillis) -> ExportedHealth {
        let offer = ExportedHealth {
            services: view.offered.clone(),
            instances: self.instances.select(&view.offered_instances, INSTANCES_PER_CLUSTER_MAX, <[_]>::len),
            variants: self.variants.select(&view.offered_variants, VARIANTS_PER_CLUSTER_MAX, <[_]>::len),
            sidecars: self.sidecars.select(&view.offered_sidecars, SIDECARS_PER_CLUSTER_MAX, count_sidecars),
            servers: self.servers.select(&view.offered_servers, SERVERS_PER_CLUSTER_MAX, <[_]>::len),
        };
        match view.draining {
            Some(since) => drained(offer, since, now),
            None => offer,
        }
    }
}

fn count_sidecars(groups: &[SidecarGroup]) -> usize {
    groups.iter().map(|group| group.ids.len()).sum()
}

/// Returns what is left of an offer in a drain that began at `since`. The capacity shrinks gradually.
fn drained(offer: ExportedHealth, since: UnixMillis, now: UnixMillis) -> ExportedHealth {
    let ExportedHealth { services, instances, variants, sidecars, servers } = offer;
    let remaining =
        |capacity: &Capacity| Capacity { ready: drain::advertised_instances(capacity.ready, since, now), ..*capacity };
    let drained =
        |variant: &Variant| Variant { capacity: remaining(&variant.capacity), labels: variant.labels.clone() };
    let services = services.iter().map(|(name, capacity)| (name.clone(), remaining(capacity)));
    let variants =
        variants.iter().map(|(name, variants)| (name.clone(), variants.iter().map(drained).collect::<Variants>()));
    let few = |sidecars: &SidecarGroups| -> SidecarGroups {
        let all = u32::try_from(count_sidecars(sidecars)).unwrap_or(u32::MAX);
        let mut left = drain::advertised_instances(all, since, now) as usize;
        let some = |group: &SidecarGroup| {
            let ids: Vec<SidecarId> = group.ids.iter().take(left).copied().collect();
            left -= ids.len();
            SidecarGroup { variant: group.variant, ids }
        };
        sidecars.iter().map(some).collect()
    };
    let sidecars = sidecars.iter().map(|(name, sidecars)| (name.clone(), few(sidecars)));
    ExportedHealth {
        services: services.collect(),
        instances,
        variants: variants.collect(),
        sidecars: sidecars.filter(|(_, sidecars)| count_sidecars(sidecars) > 0).collect(),
        servers,
    }
}

/// The services whose entries fit a limit. A selection visits all services, and most views change none of these
/// entries, so the last one is kept.
struct FairSelection<T> {
    all: OfferedByService<T>,
    selected: OfferedByService<T>,
}

impl<T> Default for FairSelection<T> {
    fn default() -> Self {
        Self { all: OrdMap::new(), selected: OrdMap::new() }
    }
}

impl<T: PartialEq> FairSelection<T> {
    /// Selects services whose `count` sums to at most `limit`, with a fair share for each namespace.
    fn select(
        &mut self,
        all: &OfferedByService<T>,
        limit: usize,
        count: impl Fn(&[T]) -> usize,
    ) -> OfferedByService<T> {
        // The comparison skips the nodes that both maps share. So an equal map replaces the old one too.
        let last = std::mem::replace(&mut self.all, all.clone());
        if last == *all {
            return self.selected.clone();
        }

        self.selected = all.clone();
        if all.values().map(|part| count(part)).sum::<usize>() > limit {
            let wanted = all.iter().map(|(name, part)| (&name.namespace, name, count(part)));
            let admitted = SharedLimit { limit, unit: "instances" }.admit(wanted);
            for name in all.keys().filter(|name| !admitted.contains(name)) {
                self.selected.remove(name);
            }
        }
        self.selected.clone()
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[test]
    fn services_over_the_limit_are_counted_again_only_after_a_change() {
        let name = |name: &str| name.parse::<ServiceName>().expect("valid");
        let mut all: OfferedByService<u8> =
            (0..100).map(|number| (name(&format!("big/s{number}")), Arc::<[u8]>::from([0]))).collect();
        let counted = Cell::new(0);
        let count = |part: &[u8]| {
            counted.set(counted.get() + 1);
            part.len()
        };
        let mut selection = FairSelection::default();
        let first = selection.select(&all, 10, count);
        assert_eq!(first.len(), 10);

        // A view in which a service was built again, with the same result.
        counted.set(0);
        all.insert(name("big/s7"), Arc::<[u8]>::from([0]));
        assert_eq!(selection.select(&all, 10, count), first);
        assert_eq!(counted.get(), 0);

        all.insert(name("small/late"), Arc::<[u8]>::from([0]));
        let next = selection.select(&all, 10, count);
        assert!(next.len() == 10 && next.contains_key(&name("small/late")), "{next:?}");
    }
}
