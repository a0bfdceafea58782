//! Tells the calls that a cluster gets anyway from those that it gets because another cluster cannot take them.

use std::collections::BTreeMap;

use isthmus_model::name::ClusterName;
use isthmus_model::name::locality::Proximity;
use isthmus_model::rules::traffic::LocalityShare;
use isthmus_model::service::TrafficClaim;
use isthmus_model::view::Service;

use super::{WHOLE, cluster_shares, remote};

/// Shares that differ by no more than this, in per mille, differ only by rounding.
const ROUNDING_PERMILLE: u32 = 5;

/// A cluster that offers the called port, whatever its health.
struct UsualExporter<'a> {
    cluster: &'a ClusterName,
    proximity: Proximity,
    /// The index of the locality share that includes the cluster.
    locality_share: Option<usize>,
    claim: Option<TrafficClaim>,
    /// The number of its instances, at least one: an export without any has usually lost them.
    instances: u32,
}

impl UsualExporter<'_> {
    fn stated_share(&self) -> Option<u32> {
        if let Some(TrafficClaim::Share(permille @ 1..)) = self.claim { Some(permille.into()) } else { None }
    }
}

/// Returns for each cluster the part of its present calls to `port` that it would also get if all clusters were healthy
/// and none evacuated, in per mille. Clusters that would get none are absent. `own` is the calling cluster.
#[must_use]
pub fn regular_parts(service: &Service, port: u16, own: &ClusterName) -> BTreeMap<ClusterName, u32> {
    let present = cluster_shares(service, port, own);
    let usual = usual_shares(service, port, own);
    let usual_sum: u32 = usual.values().sum();

    let regular_part = |(cluster, share): (&ClusterName, u32)| {
        let usual = share * WHOLE / usual_sum;
        let present = present.get(cluster).copied().unwrap_or(0);
        (cluster.clone(), if present <= usual + ROUNDING_PERMILLE { WHOLE } else { usual * WHOLE / present })
    };
    usual.into_iter().filter(|(_, share)| *share > 0).map(regular_part).collect()
}

/// Returns the clusters' shares while all are healthy. Their sum may differ from [`WHOLE`].
fn usual_shares<'a>(service: &'a Service, port: u16, own: &'a ClusterName) -> BTreeMap<&'a ClusterName, u32> {
    let mut exporters = exporters(service, port, own);
    let best_rank = exporters.iter().map(|exporter| TrafficClaim::rank(exporter.claim)).min();
    let stays_local = service.steering().is_some_and(|steering| steering.prefers_local)
        && service.uses_export_steering(port)
        && exporters.iter().any(|exporter| exporter.cluster == own);
    exporters.retain(|exporter| {
        if stays_local { exporter.cluster == own } else { Some(TrafficClaim::rank(exporter.claim)) == best_rank }
    });

    let stated = exporters.iter().filter_map(|exporter| Some((exporter.cluster, exporter.stated_share()?)));
    let mut shares: BTreeMap<_, _> = stated.collect();
    let rest = WHOLE.saturating_sub(shares.values().sum());
    exporters.retain(|exporter| exporter.stated_share().is_none());

    let localities = service.locality_shares(port);
    if localities.is_empty() {
        give_to_nearest(&mut shares, &exporters.iter().collect::<Vec<_>>(), rest);
    }
    for (index, locality) in localities.iter().enumerate() {
        let members: Vec<_> = exporters.iter().filter(|exporter| exporter.locality_share == Some(index)).collect();
        give_to_nearest(&mut shares, &members, locality.permille);
    }
    shares
}

/// Divides `share` among the nearest of `members`, by their numbers of instances.
fn give_to_nearest<'a>(shares: &mut BTreeMap<&'a ClusterName, u32>, members: &[&UsualExporter<'a>], share: u32) {
    let nearest = members.iter().map(|member| member.proximity).min();
    let chosen = || members.iter().filter(|member| Some(member.proximity) == nearest);
    let all_instances: u64 = chosen().map(|member| u64::from(member.instances)).sum();

    for member in chosen() {
        let part = (u64::from(share) * u64::from(member.instances)).div_ceil(all_instances);
        *shares.entry(member.cluster).or_default() += u32::try_from(part).unwrap_or(WHOLE);
    }
}

fn exporters<'a>(service: &'a Service, port: u16, own: &'a ClusterName) -> Vec<UsualExporter<'a>> {
    let localities = service.locality_shares(port);
    let counted = service.endpoints.iter().filter(|endpoint| service.counts_endpoint(endpoint)).count();
    let local = service.has_local_offer().then(|| UsualExporter {
        cluster: own,
        proximity: Proximity::SameCluster,
        locality_share: localities.iter().position(|share| share.own),
        claim: service.claim_of(port, None),
        instances: u32::try_from(counted).unwrap_or(u32::MAX).max(1),
    });

    let remotes = service.remotes.iter().filter(|backend| backend.ports.contains(&port)).map(|backend| UsualExporter {
        cluster: &backend.cluster.name,
        proximity: remote::proximity(service, port, &backend.cluster),
        locality_share: LocalityShare::of(localities, &backend.cluster.locality),
        claim: service.claim_of(port, Some(&backend.cluster.name)),
        instances: backend.capacity.total.max(1),
    });
    local.into_iter().chain(remotes).collect()
}

#[cfg(test)]
mod tests {
    use super::super::steered::tests::{ALL_READY, UNSTEERED, priority, share, steered_service};
    use super::super::tests::PORT;
    use super::*;

    #[test]
    fn calls_are_regular_as_far_as_a_cluster_would_get_them_if_all_were_healthy() {
        let halves = [share(50), share(50), share(0), share(0)];
        let with_standby = [priority(3), priority(1), priority(2), priority(3)];
        for (what, standings, ready, expected) in [
            ("local instances", [UNSTEERED; 4], ALL_READY, [1_000, 0, 0, 0]),
            ("lost local instances", [UNSTEERED; 4], [0, 4, 4, 4], [1_000, 0, 0, 0]),
            ("shares", halves, ALL_READY, [1_000, 1_000, 0, 0]),
            ("a lost share", halves, [0, 4, 4, 4], [1_000, 500, 0, 0]),
            ("a standby that has taken over", with_standby, [4, 0, 4, 4], [0, 1_000, 0, 0]),
        ] {
            let clusters = ["c0", "c1", "c2", "c3"].map(|name| name.parse::<ClusterName>().expect("valid"));
            let parts = regular_parts(&steered_service(standings, ready), PORT, &clusters[0]);
            assert_eq!(clusters.map(|cluster| parts.get(&cluster).copied().unwrap_or(0)), expected, "{what}");
        }
    }
}
