//! Prevents a VIP that a lost registry assigned to one service from being assigned to another service after a restore
//! or a takeover.

use std::collections::BTreeSet;

use super::{ClusterVips, RANGES, VIP_COUNT_MAX, VipNumber, VipTable};
use crate::name::ServiceName;

/// The minimum count of VIP numbers that a restore or a takeover reserves.
const RESERVED_MIN: u32 = 32;

/// Returns the placeholder service name that reserves `number`. The placeholder is stored as a withdrawn service, so it
/// is released after the usual quarantine.
fn reservation_name(number: VipNumber) -> ServiceName {
    format!("isthmus-system/reserved-{}", number.0).parse().expect("a number is valid in a label")
}

/// Returns the placeholder service name that blocks a conflicting `number` which clients may have resolved. It differs
/// from the reservation's name, so that the quarantine restarts.
fn conflict_name(number: VipNumber) -> ServiceName {
    format!("isthmus-system/contested-{}", number.0).parse().expect("a number is valid in a label")
}

impl VipTable {
    /// Reserves the next VIP numbers, because a lost registry may already have assigned them. Only half of the range's
    /// remaining numbers are reserved, so that new services still get an address.
    pub(crate) fn reserve_next_numbers(&mut self) {
        let starts: BTreeSet<u32> = self.held.values().map(ClusterVips::lowest_number).chain([1]).collect();
        for least in starts {
            let first_new = least.max(self.highest_number() + 1);
            let end = (first_new + 1).next_power_of_two().max(RANGES[0]);
            let freed = self.free.range(VipNumber(least)..).copied();
            let next = freed.chain((first_new..=VIP_COUNT_MAX).map(VipNumber));
            let next: Vec<VipNumber> = next.take(((end - first_new) / 2).max(RESERVED_MIN) as usize).collect();
            next.into_iter().for_each(|number| self.assign_retired(&reservation_name(number), number));
        }
    }

    /// Gives a free number to a service that is not exported.
    fn assign_retired(&mut self, service: &ServiceName, number: VipNumber) {
        if self.assign_from(number.0, service).is_some() {
            self.retired.push(service);
        }
    }

    pub(crate) fn is_reserved(&self, number: VipNumber) -> bool {
        self.get(&reservation_name(number)) == Some(number)
    }

    /// Whether `number` is already assigned to `service` or blocked, so that
    /// [`adopt_assignment`](Self::adopt_assignment) would do nothing.
    pub(crate) fn has_adopted(&self, service: &ServiceName, number: VipNumber) -> bool {
        self.get(service) == Some(number) || self.get(&conflict_name(number)).is_some()
    }

    /// The services that have a number, without reservations.
    pub(crate) fn services(&self) -> impl Iterator<Item = (&ServiceName, VipNumber)> {
        let all = self.assigned.iter().map(|(service, number)| (service, *number));
        all.filter(|(_, number)| !self.is_reserved(*number))
    }

    /// Assigns `number` to `service`, or blocks it if `service` already has another number. If a different service has
    /// `number` in this table, neither keeps it, because clients may have resolved either service to that address.
    pub(crate) fn adopt_assignment(&mut self, service: &ServiceName, number: VipNumber) {
        if self.has_adopted(service, number) || !(1..=VIP_COUNT_MAX).contains(&number.0) {
            return;
        }
        self.release(&reservation_name(number));
        let is_free = self.free.contains(&number) || number.0 > self.highest_number();
        let rival = if is_free { None } else { self.assigned.iter().find(|(_, known)| **known == number) };
        let Some(rival) = rival.map(|(rival, _)| rival.clone()) else {
            let owner = if self.get(service).is_none() { service.clone() } else { conflict_name(number) };
            return self.assign_retired(&owner, number);
        };
        let is_exported = !self.retired.turns.contains_key(&rival);
        self.retired.push(&rival);
        self.release(&rival);
        self.assign_retired(&conflict_name(number), number);
        if is_exported {
            self.assign(&rival);
        }
    }
}
