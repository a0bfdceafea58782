//! Stable virtual addresses: one number per service for the whole federation, which each cluster turns into an address
//! of its own range.
//!
//! The number is assigned when the service is first exported and survives a withdrawal, so that a client with a cached
//! address does not soon reach another service. A number is reused after it is released or, when all are taken,
//! starting with the longest withdrawn service. The lowest free number is assigned first, because small ranges have no
//! addresses for high ones.

mod reservation;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use imbl::{OrdMap, OrdSet};
use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use crate::name::{ClusterName, ServiceName};
use crate::value::map::key;

/// Maximum number of services with a virtual address: a /16 without its first and last address.
pub const VIP_COUNT_MAX: u32 = 65_534;

/// A service's number, from 1 to [`VIP_COUNT_MAX`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct VipNumber(u32);

impl VipNumber {
    /// Whether a /24, the smallest useful range, has an address with this number.
    #[must_use]
    pub fn fits_smallest_range(self) -> bool {
        self.0 + 1 < RANGES[0]
    }

    /// The address with this number in `range`; `None` when the range is too small (its last address,
    /// the broadcast address of an IPv4 subnet, stays unused).
    #[must_use]
    pub fn address(self, range: &IpNet) -> Option<IpAddr> {
        let host_bits = u32::from(range.max_prefix_len() - range.prefix_len());
        let size = 1_u128.checked_shl(host_bits).unwrap_or(u128::MAX);
        if u128::from(self.0) + 1 >= size {
            return None;
        }
        Some(match range.network() {
            IpAddr::V4(base) => IpAddr::V4((u32::from(base) + self.0).into()),
            IpAddr::V6(base) => IpAddr::V6((u128::from(base) + u128::from(self.0)).into()),
        })
    }
}

/// The assignment of numbers to services.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(from = "StoredVipTable", into = "StoredVipTable")]
pub struct VipTable {
    assigned: OrdMap<ServiceName, VipNumber>,
    retired: Retired,
    /// Numbers that were released or skipped. Together with the assigned ones, they form a range without gaps.
    free: OrdSet<VipNumber>,
    /// The numbers that each cluster's exports have taken since quotas were enabled.
    held: OrdMap<ClusterName, ClusterVips>,
}

/// The sizes of address ranges, from a /24 up. A cluster may take three quarters of each, so that addresses remain for
/// other clusters however many services it exports.
const RANGES: [u32; 8] = [1 << 8, 1 << 9, 1 << 10, 1 << 11, 1 << 12, 1 << 13, 1 << 14, 1 << 15];

/// Numbers are scarce once a cluster can get fewer than this many more of a /24. They serve new exports while a release
/// is being committed.
const HEADROOM: usize = 64;

/// The numbers that one cluster's exports have taken. Those of withdrawn services count until they are released:
/// otherwise one cluster could fill a range by withdrawing and exporting.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct ClusterVips {
    numbers: OrdSet<VipNumber>,
    /// The count of these numbers in each of the [`RANGES`].
    counts: [u32; RANGES.len()],
}

impl ClusterVips {
    /// The lowest number that the cluster's quotas allow.
    fn lowest_number(&self) -> u32 {
        let full = RANGES.iter().zip(&self.counts).filter(|(range, count)| **count >= **range / 4 * 3);
        full.map(|(range, _)| *range).max().unwrap_or(1)
    }

    fn insert(&mut self, number: VipNumber) {
        self.numbers.insert(number);
        self.counts_of(number).for_each(|count| *count += 1);
    }

    fn remove(&mut self, number: VipNumber) {
        self.numbers.remove(&number);
        self.counts_of(number).for_each(|count| *count -= 1);
    }

    fn counts_of(&mut self, number: VipNumber) -> impl Iterator<Item = &mut u32> {
        RANGES.iter().zip(&mut self.counts).filter(move |(range, _)| number.0 < **range).map(|(_, count)| count)
    }
}

impl FromIterator<VipNumber> for ClusterVips {
    fn from_iter<I: IntoIterator<Item = VipNumber>>(numbers: I) -> Self {
        let mut held = Self::default();
        numbers.into_iter().for_each(|number| held.insert(number));
        held
    }
}

/// A queue of withdrawn services, the longest withdrawn first.
#[derive(Clone, Debug, Default)]
struct Retired {
    in_turn: OrdMap<u64, ServiceName>,
    turns: OrdMap<ServiceName, u64>,
    /// The queue position of the next withdrawn service.
    next: u64,
    /// Shared by the tables whose positions are comparable. Reading a stored table numbers them anew.
    numbering: Arc<()>,
}

impl Retired {
    fn push(&mut self, service: &ServiceName) {
        if !self.turns.contains_key(service) {
            self.in_turn.insert(self.next, service.clone());
            self.turns.insert(service.clone(), self.next);
            self.next += 1;
        }
    }

    fn remove(&mut self, service: &ServiceName) {
        if let Some(turn) = self.turns.remove(service) {
            self.in_turn.remove(&turn);
        }
    }

    fn pop(&mut self) -> Option<ServiceName> {
        let (_, oldest) = self.in_turn.get_min().cloned()?;
        self.remove(&oldest);
        Some(oldest)
    }
}

/// The serialized form of a table.
#[derive(Serialize, Deserialize)]
struct StoredVipTable {
    assigned: OrdMap<ServiceName, VipNumber>,
    /// Withdrawn services, the longest withdrawn first.
    retired: Vec<ServiceName>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    free: Vec<VipNumber>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    held: BTreeMap<ClusterName, Vec<VipNumber>>,
}

impl From<StoredVipTable> for VipTable {
    fn from(written: StoredVipTable) -> Self {
        let mut retired = Retired::default();
        for service in &written.retired {
            retired.push(service);
        }
        let held = written.held.into_iter().map(|(cluster, numbers)| (cluster, numbers.into_iter().collect()));
        Self { assigned: written.assigned, retired, free: written.free.into_iter().collect(), held: held.collect() }
    }
}

impl From<VipTable> for StoredVipTable {
    fn from(table: VipTable) -> Self {
        Self {
            assigned: table.assigned,
            retired: table.retired.in_turn.values().cloned().collect(),
            free: table.free.into_iter().collect(),
            held: table.held.into_iter().map(|(cluster, held)| (cluster, held.numbers.into_iter().collect())).collect(),
        }
    }
}

/// Two tables are equal if they behave alike: the order of withdrawn services matters, but not their queue positions.
impl PartialEq for VipTable {
    fn eq(&self, other: &Self) -> bool {
        let own = &self.retired.in_turn;
        let others = &other.retired.in_turn;
        self.assigned == other.assigned
            && self.free == other.free
            && self.held == other.held
            && own.len() == others.len()
            && own.values().eq(others.values())
    }
}

impl Eq for VipTable {}

impl VipTable {
    /// The number of a service, if it ever was exported and its number was not reused.
    #[must_use]
    pub fn get(&self, service: &ServiceName) -> Option<VipNumber> {
        self.assigned.get(service).copied()
    }

    /// The services whose numbers differ in `later`. Shared subtrees are skipped.
    pub fn changed_services<'a>(&'a self, later: &'a Self) -> impl Iterator<Item = &'a ServiceName> {
        self.assigned.diff(&later.assigned).map(key)
    }

    /// Assigns `service` a number, or reactivates its old one. Does nothing if every number belongs to an exported
    /// service.
    pub fn assign(&mut self, service: &ServiceName) {
        self.assign_from(1, service);
    }

    /// Like [`assign`](Self::assign), within the quota of `cluster`.
    pub fn assign_to(&mut self, cluster: &ClusterName, service: &ServiceName) {
        let least = self.held.get(cluster).map_or(1, ClusterVips::lowest_number);
        if let Some(number) = self.assign_from(least, service) {
            self.held.entry(cluster.clone()).or_default().insert(number);
        }
    }

    /// Assigns a service a number, at least `least` if one is available. Returns the number if it is newly assigned.
    fn assign_from(&mut self, least: u32, service: &ServiceName) -> Option<VipNumber> {
        if self.assigned.contains_key(service) {
            self.retired.remove(service);
            return None;
        }
        let known = self.highest_number();
        let suitable = self.free.range(VipNumber(least)..).next().copied();
        let number = if let Some(number) = suitable {
            self.free.remove(&number)
        } else if known < VIP_COUNT_MAX {
            let next = least.max(known + 1);
            // The skipped numbers stay free for other clusters.
            self.free.extend((known + 1..next).map(VipNumber));
            Some(VipNumber(next))
        } else if let Some(lowest) = self.free.get_min().copied() {
            self.free.remove(&lowest)
        } else {
            let number = self.retired.pop().and_then(|oldest| self.assigned.remove(&oldest));
            number.inspect(|number| self.remove_from_quota(*number))
        };
        self.assigned.insert(service.clone(), number?);
        number
    }

    /// The highest number that was ever assigned.
    fn highest_number(&self) -> u32 {
        u32::try_from(self.assigned.len() + self.free.len()).unwrap_or(u32::MAX)
    }

    /// The cluster in whose quota a number counts.
    pub(super) fn holder_of(&self, number: VipNumber) -> Option<&ClusterName> {
        self.held.iter().find(|(_, held)| held.numbers.contains(&number)).map(|(cluster, _)| cluster)
    }

    /// Removes a number from the quota of the cluster that holds it.
    fn remove_from_quota(&mut self, number: VipNumber) {
        if let Some(cluster) = self.holder_of(number).cloned()
            && let Some(held) = self.held.get_mut(&cluster)
        {
            held.remove(number);
            if held.numbers.is_empty() {
                self.held.remove(&cluster);
            }
        }
    }

    /// The number of services that have a number.
    #[must_use]
    pub fn len(&self) -> usize {
        self.assigned.len()
    }

    /// Whether no service has a number.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.assigned.is_empty()
    }

    /// Services that are withdrawn and keep their numbers, the longest withdrawn first.
    pub fn retired_services(&self) -> impl Iterator<Item = &ServiceName> {
        self.retired.in_turn.values()
    }

    /// Whether `service` is withdrawn in both tables, and has certainly not been exported between them.
    #[must_use]
    pub fn has_stayed_retired(&self, earlier: &Self, service: &ServiceName) -> bool {
        let turn = self.retired.turns.get(service);
        Arc::ptr_eq(&self.retired.numbering, &earlier.retired.numbering)
            && turn.is_some()
            && turn == earlier.retired.turns.get(service)
    }

    /// Whether a /24, or some cluster's quota of it, is nearly used up.
    #[must_use]
    pub fn is_scarce(&self) -> bool {
        let size = RANGES[0] as usize;
        // The first and the last address are not assigned.
        self.len() + HEADROOM > size - 2 || self.held.values().any(|held| held.numbers.len() + HEADROOM > size / 4 * 3)
    }

    /// Frees the number of a withdrawn service. Returns `false` if the service is exported or has no number.
    pub(crate) fn release(&mut self, service: &ServiceName) -> bool {
        if !self.retired.turns.contains_key(service) {
            return false;
        }
        self.retired.remove(service);
        let number = self.assigned.remove(service);
        number.is_some_and(|number| {
            self.remove_from_quota(number);
            self.free.insert(number).is_none()
        })
    }

    /// Marks a service as withdrawn by all clusters.
    pub fn retire(&mut self, service: &ServiceName) {
        if self.assigned.contains_key(service) {
            self.retired.push(service);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn service(number: u32) -> ServiceName {
        format!("shop/s{number}").parse().expect("valid")
    }

    #[test]
    fn a_withdrawn_service_gets_its_address_back() {
        let mut table = VipTable::default();
        table.assign(&service(1));
        table.retire(&service(1));
        table.assign(&service(2));
        table.assign(&service(1));
        assert_eq!(table.get(&service(1)), Some(VipNumber(1)));
        assert_eq!(table.get(&service(2)), Some(VipNumber(2)));
        assert!(table.retired.in_turn.is_empty() && table.retired.turns.is_empty());
    }

    #[test]
    fn retired_vips_are_reused_oldest_first_and_only_when_the_range_is_full() {
        let mut table = VipTable::default();
        for number in 1..=VIP_COUNT_MAX {
            table.assign(&service(number));
        }
        table.assign(&service(70_000));
        assert_eq!(table.get(&service(70_000)), None, "every number is in use");
        table.retire(&service(7));
        table.retire(&service(3));
        table.assign(&service(70_000));
        assert_eq!(table.get(&service(70_000)), Some(VipNumber(7)));
        assert_eq!(table.get(&service(7)), None);
        assert_eq!(table.get(&service(3)), Some(VipNumber(3)));
    }

    #[test]
    fn lowest_released_vip_is_assigned_first() {
        let mut table = VipTable::default();
        (1..=5).for_each(|number| table.assign(&service(number)));
        for number in [4, 2] {
            table.retire(&service(number));
            assert!(table.release(&service(number)) && !table.release(&service(number)));
        }
        assert!(!table.release(&service(1)), "it is on offer");
        let written = serde_json::to_value(&table).expect("serializable");
        assert_eq!(serde_json::from_value::<VipTable>(written).expect("its own form"), table);
        for (number, expected) in [(6, 2), (4, 4), (7, 6)] {
            table.assign(&service(number));
            assert_eq!(table.get(&service(number)), Some(VipNumber(expected)));
        }
    }

    #[test]
    fn a_cluster_leaves_a_quarter_of_every_range_to_others() {
        let [greedy, other] = ["us-east", "us-west"].map(|name| -> ClusterName { name.parse().expect("valid") });
        let mut table = VipTable::default();
        let in_range = |table: &VipTable, services: std::ops::Range<u32>, range: u32| {
            services.filter(|number| table.get(&service(*number)).is_some_and(|number| number.0 < range)).count()
        };
        (0..1_000).for_each(|number| table.assign_to(&greedy, &service(number)));
        for range in [256, 512, 1_024] {
            assert_eq!(in_range(&table, 0..1_000, range), range as usize / 4 * 3);
        }
        (1_000..1_060).for_each(|number| table.assign_to(&other, &service(number)));
        assert_eq!(in_range(&table, 1_000..1_060, 256), 60);
        // Services that come and go do not use the quota up.
        for number in 0..500 {
            table.retire(&service(number));
            table.release(&service(number));
            table.assign_to(&greedy, &service(2_000 + number));
        }
        assert_eq!(in_range(&table, 500..2_500, 256) - 60, 192);
        let written = serde_json::to_value(&table).expect("serializable");
        assert_eq!(serde_json::from_value::<VipTable>(written).expect("its own form"), table);
        // All numbers can still be assigned.
        (3_000..3_000 + VIP_COUNT_MAX).for_each(|number| table.assign_to(&greedy, &service(number)));
        assert_eq!(table.len(), VIP_COUNT_MAX as usize);
    }

    #[test]
    fn addresses_stay_inside_the_range() {
        let range: IpNet = "127.11.0.0/24".parse().expect("valid");
        assert_eq!(VipNumber(1).address(&range), Some([127, 11, 0, 1].into()));
        assert_eq!(VipNumber(254).address(&range), Some([127, 11, 0, 254].into()));
        assert_eq!(VipNumber(255).address(&range), None);
        assert!(VipNumber(VIP_COUNT_MAX).address(&"fd00::/64".parse().expect("valid")).is_some());
        assert_eq!(VipNumber(1).address(&"10.0.0.1/32".parse().expect("valid")), None);
    }

    #[test]
    fn a_stored_table_does_not_prove_that_a_service_stayed_withdrawn() {
        let mut earlier = VipTable::default();
        earlier.assign(&service(1));
        assert!(!earlier.has_stayed_retired(&earlier, &service(1)), "it is exported");
        earlier.retire(&service(1));
        let mut table = earlier.clone();
        table.assign(&service(2));
        assert!(table.has_stayed_retired(&earlier, &service(1)));

        table.assign(&service(1));
        table.retire(&service(1));
        let written = serde_json::to_value(&table).expect("serializable");
        let stored: VipTable = serde_json::from_value(written).expect("its own form");
        assert!(!table.has_stayed_retired(&earlier, &service(1)));
        assert!(!stored.has_stayed_retired(&earlier, &service(1)));
    }
}
