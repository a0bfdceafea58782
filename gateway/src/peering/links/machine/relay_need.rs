//! Whether other gateways can connect to this one. If not, it needs relays, or its operator has to act.

use std::collections::{BTreeMap, BTreeSet};

use isthmus_model::name::ClusterName;
use tokio::time::Instant;

use super::deadlines::Deadlines;
use super::replace_if_changed;
use crate::peering::timers::{ATTACH_DELAY, ATTACH_DELAY_AFTER_LOSS, DETACH_DELAY, INBOUND_STREAM_TIMEOUT};

/// Whether all peers can dial this gateway.
#[derive(Clone, Copy)]
pub(super) enum InboundStatus {
    Dialable,
    Undialable,
    /// Undialable, right after a direct path has failed.
    JustLost,
}

/// Whether this gateway needs relays. It follows the peers' reports with a delay.
pub(super) struct RelayNeed {
    pub(super) is_needed: bool,
    /// Whether some peer cannot dial this gateway.
    is_undialable: bool,
    /// When `is_needed` follows `is_undialable`.
    due_at: Instant,
}

impl RelayNeed {
    /// `is_needed` is the need from before a restart. It outlasts the time in which no peer has reported yet.
    pub(super) fn new(is_needed: bool, now: Instant) -> Self {
        Self { is_needed, is_undialable: is_needed, due_at: now }
    }

    /// Records whether some peer cannot dial this gateway. A gateway without an address needs relays at once.
    pub(super) fn update(&mut self, status: InboundStatus, has_no_address: bool, deadlines: &mut Deadlines) {
        let (is_undialable, delay) = match status {
            InboundStatus::Dialable => (false, DETACH_DELAY),
            InboundStatus::Undialable => (true, ATTACH_DELAY),
            InboundStatus::JustLost => (true, ATTACH_DELAY_AFTER_LOSS),
        };
        if replace_if_changed(&mut self.is_undialable, is_undialable) {
            self.due_at = deadlines.now() + delay;
        }
        if has_no_address {
            self.is_needed = true;
        } else if self.is_needed != is_undialable && deadlines.has_passed(self.due_at) {
            self.is_needed = is_undialable;
        }
    }
}

/// The reachable clusters that have not opened their expected health stream: their return path is blocked, or this
/// gateway advertises the wrong address.
#[derive(Default)]
pub(super) struct OneWayClusters {
    since: BTreeMap<ClusterName, Instant>,
    pub(super) overdue: BTreeSet<ClusterName>,
}

impl OneWayClusters {
    pub(super) fn update(&mut self, missing: &BTreeSet<&ClusterName>, deadlines: &mut Deadlines) {
        self.since.retain(|cluster, _| missing.contains(cluster));
        self.overdue.retain(|cluster| missing.contains(cluster));
        for &cluster in missing {
            let since = *self.since.entry(cluster.clone()).or_insert(deadlines.now());
            if deadlines.has_passed(since + INBOUND_STREAM_TIMEOUT) && self.overdue.insert(cluster.clone()) {
                tracing::warn!(
                    %cluster,
                    "the gateways of this cluster cannot connect to this one: check the load balancer, firewalls and `advertise`"
                );
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn need_from_before_a_restart_ends_only_after_the_usual_delay() {
        let started_at = Instant::now();
        let mut need = RelayNeed::new(true, started_at);
        for (now, expected) in [(started_at, true), (started_at + DETACH_DELAY, false)] {
            need.update(InboundStatus::Dialable, false, &mut Deadlines::new(now, DETACH_DELAY));
            assert_eq!(need.is_needed, expected);
        }
    }
}
