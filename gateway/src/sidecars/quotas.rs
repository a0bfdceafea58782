//! Divides federation-wide rate limits among this gateway and its sidecars. [`isthmus_model::rules::quota`] has the
//! algorithm.
//!
//! Usage travels in the health streams: the shares change every second, too often for the registry.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use isthmus_federation::raft::status::RegistryStatus;
use isthmus_model::registry::node::NodeId;
use isthmus_model::rules::quota::{FairShare, QuotaShare, Usage, data_plane_share, divide_limit};
use isthmus_model::value::time::UnixMillis;
use isthmus_proxy::DataPlane;
use isthmus_wire::quota::LIMITS_PER_GATEWAY_MAX;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

/// How long a sidecar's demand stays valid after its last report. Sidecars report every second.
const SIDECAR_COUNTS_FOR: Duration = Duration::from_secs(3);
/// How long a silent gateway's demand counts. Without a quorum it does not expire, because the other side of a
/// partition still uses its share.
const GATEWAY_USAGE_TTL: Duration = Duration::from_secs(10);
/// How long a computed division is cached, because many sidecars ask for their share of the same limit.
const SHARES_CACHE_TTL: Duration = Duration::from_millis(200);
/// How often the usage of deleted limits and of lost gateways is dropped. Each pass visits the whole table.
const PRUNE_INTERVAL: Duration = Duration::from_secs(60);

/// The known usage of limits. Clones share it.
#[derive(Clone)]
pub struct Quotas(Arc<QuotaState>);

struct QuotaState {
    status: watch::Receiver<RegistryStatus>,
    table: Mutex<QuotaTable>,
    /// The number of data plane IDs that have been assigned.
    planes: AtomicU64,
}

/// The ID of a sidecar, or of the gateway's own data plane.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct PlaneId(u64);

#[derive(Default)]
struct QuotaTable {
    limits: HashMap<u64, Limit>,
    gateways: HashMap<NodeId, ReportedUsage>,
    /// When a local data plane last reported demand.
    last_demand_at: Option<Instant>,
    /// The end of the latest rate limit period with local demand.
    active_period_end: UnixMillis,
    pruned_at: Option<Instant>,
}

impl QuotaTable {
    /// Drops the reports whose demand has expired and whose period has ended.
    fn prune_if_due(&mut self, has_quorum: bool, now: Instant) {
        if self.pruned_at.is_some_and(|at| now - at < PRUNE_INTERVAL) {
            return;
        }
        self.pruned_at = Some(now);

        let counts = |(usage, at): &(Usage, Instant)| now - *at < SIDECAR_COUNTS_FOR || !has_period_ended(usage);
        self.limits.retain(|_, limit| limit.planes.values().any(counts));
        if has_quorum {
            let is_running = |usage| !has_period_ended(&usage);
            self.gateways.retain(|_, heard| {
                now - heard.at < GATEWAY_USAGE_TTL || heard.usages.values().copied().any(is_running)
            });
        }
    }
}

/// The last report of another gateway.
struct ReportedUsage {
    at: Instant,
    usages: HashMap<u64, Usage>,
}

/// The local data planes' reports about one limit.
#[derive(Default)]
struct Limit {
    planes: HashMap<PlaneId, (Usage, Instant)>,
    divided: Option<Divided>,
}

#[derive(Clone, Copy)]
struct Divided {
    at: Instant,
    division: FairShare,
    /// The index of the latest period; `used` is the total usage in it.
    index: u64,
    used: u64,
}

impl Quotas {
    /// Creates an empty table. `status` says whether this gateway has a quorum.
    #[must_use]
    pub fn new(status: watch::Receiver<RegistryStatus>) -> Self {
        Self(Arc::new(QuotaState { status, table: Mutex::default(), planes: AtomicU64::new(0) }))
    }

    /// Assigns an ID to a data plane.
    #[must_use]
    pub fn register_data_plane(&self) -> PlaneId {
        PlaneId(self.0.planes.fetch_add(1, Ordering::Relaxed))
    }

    /// Reports the usage of the gateway's own data plane and applies its shares, until dropped.
    pub async fn report_own_usage(self, plane: DataPlane) {
        let own = self.register_data_plane();
        let limits = plane.federated_limits().clone();
        loop {
            limits.due().await;
            limits.apply_shares(&self.record_usage(own, limits.report(SystemTime::now())));
        }
    }

    /// Records a data plane's usage, and returns its shares.
    #[must_use]
    pub fn record_usage(&self, plane: PlaneId, usages: Vec<(u64, Usage)>) -> Vec<(u64, QuotaShare)> {
        let now = Instant::now();
        let has_quorum = self.has_quorum();
        let mut table = self.0.table.lock();
        table.prune_if_due(has_quorum, now);
        let QuotaTable { limits, gateways, last_demand_at, active_period_end, .. } = &mut *table;
        for (_, usage) in usages.iter().filter(|(_, usage)| usage.wanted > 0) {
            *last_demand_at = Some(now);
            *active_period_end = period_end(usage).max(*active_period_end);
        }
        if limits.len() + usages.len() > LIMITS_PER_GATEWAY_MAX {
            limits.retain(|_, limit| limit.planes.values().any(|(_, at)| now - *at < SIDECAR_COUNTS_FOR));
        }
        let counts = |heard: &&ReportedUsage| !has_quorum || now - heard.at < GATEWAY_USAGE_TTL;
        let shares = usages.into_iter().filter_map(|(id, usage)| {
            if limits.len() >= LIMITS_PER_GATEWAY_MAX && !limits.contains_key(&id) {
                return None;
            }
            let limit = limits.entry(id).or_default();
            limit.planes.insert(plane, (usage, now));
            let others = gateways.values().filter(counts).filter_map(|heard| heard.usages.get(&id));
            let divided = limit.divide_locally(usage, others, now);
            let elsewhere = if divided.index == usage.index { divided.used.saturating_sub(usage.used) } else { 0 };
            let share = data_plane_share(usage.quota, divided.division.share_for(usage.wanted));
            Some((id, QuotaShare { share, index: usage.index, elsewhere }))
        });
        shares.collect()
    }

    /// Returns the local data planes' total usage, for other gateways. With `new_watcher`, it includes limits that have
    /// no demand now but were used in the current period.
    #[must_use]
    pub fn local_usage(&self, new_watcher: bool) -> Vec<(u64, Usage)> {
        let now = Instant::now();
        let table = self.0.table.lock();
        let sums = table.limits.iter().filter_map(|(id, limit)| Some((*id, limit.total_usage(now)?)));
        sums.filter(|(_, usage)| usage.wanted > 0 || (new_watcher && usage.used > 0 && !has_period_ended(usage)))
            .collect()
    }

    /// Whether a local data plane has had a demand within `time`.
    pub(crate) fn has_demand_within(&self, time: Duration) -> bool {
        self.0.table.lock().last_demand_at.is_some_and(|at| at.elapsed() < time)
    }

    /// Whether a rate limit period with local demand is still running, or ended within the last `time`.
    pub(crate) fn has_active_period_within(&self, time: Duration) -> bool {
        UnixMillis::from(SystemTime::now()).since(self.0.table.lock().active_period_end) < time
    }

    /// Records the usage of another gateway and its sidecars.
    pub fn record_peer_usage(&self, gateway: NodeId, usages: Vec<(u64, Usage)>) {
        let has_quorum = self.has_quorum();
        let mut table = self.0.table.lock();
        table.prune_if_due(has_quorum, Instant::now());
        let before = table.gateways.remove(&gateway).map(|heard| heard.usages).unwrap_or_default();
        if usages.is_empty() && before.is_empty() {
            return;
        }
        let mut now: HashMap<u64, Usage> = usages.into_iter().collect();
        // Usage counts until its period ends, even if the demand is gone.
        for (id, usage) in before {
            if !has_period_ended(&usage) && now.len() < LIMITS_PER_GATEWAY_MAX {
                now.entry(id).or_insert(Usage { wanted: 0, ..usage });
            }
        }
        table.gateways.insert(gateway, ReportedUsage { at: Instant::now(), usages: now });
    }

    fn has_quorum(&self) -> bool {
        self.0.status.borrow().stale_since.is_none()
    }
}

fn period_end(usage: &Usage) -> UnixMillis {
    UnixMillis(usage.index.saturating_add(1).saturating_mul(usage.quota.period))
}

fn has_period_ended(usage: &Usage) -> bool {
    period_end(usage) <= SystemTime::now().into()
}

impl Limit {
    /// Sums the local data planes' admitted requests in the latest period, and their current demand.
    fn total_usage(&self, now: Instant) -> Option<Usage> {
        let latest = self.planes.values().map(|(usage, _)| *usage).max_by_key(|usage| usage.index)?;
        let used = self.planes.values().filter(|(usage, _)| usage.index == latest.index).map(|(usage, _)| usage.used);
        Some(Usage { used: used.sum(), wanted: self.demands(now).iter().sum(), ..latest })
    }

    fn demands(&self, now: Instant) -> Vec<u64> {
        let present = self.planes.values().filter(|(_, at)| now - *at < SIDECAR_COUNTS_FOR);
        present.map(|(usage, _)| usage.wanted).collect()
    }

    /// Returns the division among the local data planes, one of which just reported `usage`.
    fn divide_locally<'a>(&mut self, usage: Usage, others: impl Iterator<Item = &'a Usage>, now: Instant) -> Divided {
        if let Some(known) = self.divided
            && now - known.at < SHARES_CACHE_TTL
        {
            return known;
        }
        self.planes.retain(|_, (known, at)| known.index == usage.index || now - *at < SIDECAR_COUNTS_FOR);
        let planes = self.demands(now);
        let mut used = self.total_usage(now).filter(|sum| sum.index == usage.index).map_or(0, |sum| sum.used);
        let mut gateways = vec![planes.iter().sum()];
        for other in others {
            if other.wanted > 0 {
                gateways.push(other.wanted);
            }
            if other.index == usage.index {
                used += other.used;
            }
        }
        let division = divide_limit(usage.quota, gateways, planes);
        *self.divided.insert(Divided { at: now, division, index: usage.index, used })
    }
}

#[cfg(test)]
mod tests {
    use isthmus_model::rules::quota::Quota;

    use super::*;

    const LIMIT: u64 = 7;

    fn quotas(stale_since: Option<UnixMillis>) -> Quotas {
        Quotas::new(watch::channel(RegistryStatus { stale_since, ..RegistryStatus::default() }).1)
    }

    /// Returns a demand of `requests` a second against a limit of 100.
    fn wants(requests: u64) -> Vec<(u64, Usage)> {
        let quota = Quota { requests: 100, period: 1_000 };
        vec![(LIMIT, Usage { quota, index: 1, used: 0, wanted: requests * 1_000_000 })]
    }

    /// Reports a demand of `requests` a second for `plane`, and returns its share in per cent.
    fn share_of(quotas: &Quotas, plane: PlaneId, requests: u64) -> u64 {
        // Clear the cached division.
        quotas.0.table.lock().limits.values_mut().for_each(|limit| limit.divided = None);
        quotas.record_usage(plane, wants(requests))[0].1.share / 10_000
    }

    #[test]
    fn global_limit_is_divided_among_gateways_and_then_their_sidecars() {
        let quotas = quotas(None);
        let first = quotas.register_data_plane();
        let second = quotas.register_data_plane();
        assert_eq!(share_of(&quotas, first, 200), 100);
        quotas.record_peer_usage(2, wants(200));
        assert_eq!(share_of(&quotas, first, 200), 50);
        assert_eq!([share_of(&quotas, second, 10), share_of(&quotas, first, 200)], [10, 40]);
        assert_eq!(quotas.local_usage(false)[0].1.wanted, 210_000_000);
        quotas.record_peer_usage(2, Vec::new());
        assert_eq!(share_of(&quotas, first, 200), 90);
    }

    #[test]
    fn lost_gateways_quota_share_is_reserved_only_without_a_quorum() {
        let long_ago = Instant::now().checked_sub(GATEWAY_USAGE_TTL).expect("the machine runs longer");
        for (stale_since, expected) in [(None, 100), (Some(UnixMillis(1)), 50)] {
            let quotas = quotas(stale_since);
            let plane = quotas.register_data_plane();
            quotas.record_peer_usage(2, wants(200));
            quotas.0.table.lock().gateways.values_mut().for_each(|heard| heard.at = long_ago);
            assert_eq!(share_of(&quotas, plane, 200), expected, "{stale_since:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn usage_leaves_once_its_reporter_is_silent_and_its_period_has_ended() {
        let ended = wants(200)[0].1;
        let running = Usage { index: u64::MAX, ..ended };
        for (stale_since, usage, limits, gateways) in
            [(None, ended, 0, 0), (None, running, 1, 1), (Some(UnixMillis(1)), ended, 0, 1)]
        {
            let quotas = quotas(stale_since);
            assert_eq!(quotas.record_usage(quotas.register_data_plane(), vec![(LIMIT, usage)]).len(), 1);
            quotas.record_peer_usage(2, vec![(LIMIT, usage)]);
            tokio::time::advance(PRUNE_INTERVAL).await;
            quotas.record_peer_usage(3, Vec::new());
            let table = quotas.0.table.lock();
            assert_eq!((table.limits.len(), table.gateways.len()), (limits, gateways), "{stale_since:?} {usage:?}");
        }
    }
}
