//! The chosen paths to one peer, the one that its channel uses, and the relays that have failed it.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use isthmus_model::links::paths::{GatewayPath, Hop, Paths};
use isthmus_model::registry::node::{NO_ADDRESS, NodeId};
use tokio::time::Instant;

use super::deadlines::Deadlines;
use super::{ChannelRoute, replace_if_changed};
use crate::peering::timers::{ATTACH_DELAY, FAILED_PATHS_RETENTION, RELAY_AVOID_DURATION, RELAY_STALL_TIMEOUT};

/// The round trips added to [`RELAY_STALL_TIMEOUT`]: for a dial-back, the handshake and the first report, and one to
/// spare.
const RELAY_STALL_ROUND_TRIPS: u32 = 6;

pub(super) struct PeerRoute {
    /// The address that the channel dials unless a route overrides it.
    default_address: SocketAddr,
    pub(super) paths: Paths,
    /// Since when no path has worked. `paths` stay in use for [`FAILED_PATHS_RETENTION`].
    failing_since: Option<Instant>,
    /// The channel's path. `None` before the first decision.
    current: Option<GatewayPath>,
    /// The hop at which the peer was dialed when it last reported. `None` if it was relayed.
    reporting_hop: Option<Hop>,
    /// Since when the channel has waited for a report through its present relay.
    waiting_since: Option<Instant>,
    /// The relays through which the channel has stalled, each with the time of the stall.
    stalled_relays: BTreeMap<NodeId, Instant>,
}

impl PeerRoute {
    pub(super) fn new(default_address: SocketAddr, now: Instant) -> Self {
        Self {
            default_address,
            paths: Paths::default(),
            failing_since: Some(now),
            current: None,
            reporting_hop: None,
            waiting_since: None,
            stalled_relays: BTreeMap::new(),
        }
    }

    pub(super) fn default_address(&self) -> SocketAddr {
        self.default_address
    }

    /// Returns whether the address has changed.
    pub(super) fn set_default_address(&mut self, address: SocketAddr) -> bool {
        replace_if_changed(&mut self.default_address, address)
    }

    fn default_path(&self) -> GatewayPath {
        GatewayPath::Dial(Hop::Direct(self.default_address))
    }

    pub(super) fn current(&self) -> Option<&GatewayPath> {
        self.current.as_ref()
    }

    pub(super) fn current_or_default(&self) -> GatewayPath {
        self.current.clone().unwrap_or_else(|| self.default_path())
    }

    pub(super) fn channel_route(&self) -> ChannelRoute {
        let path = self.current.clone().filter(|path| *path != self.default_path());
        path.map_or(ChannelRoute::Default, ChannelRoute::Path)
    }

    pub(super) fn is_relayed(&self) -> bool {
        matches!(self.current, Some(GatewayPath::Relay(..) | GatewayPath::DialBack))
    }

    pub(super) fn has_path(&self) -> bool {
        self.failing_since.is_none()
    }

    /// The time for which no path has worked, or `None` while one does.
    pub(super) fn outage(&self, now: Instant) -> Option<Duration> {
        self.failing_since.map(|since| now - since)
    }

    /// Whether the direct path on which the peer last reported has only just failed.
    pub(super) fn has_just_lost_direct_path(&self, now: Instant) -> bool {
        self.reporting_hop.is_some() && self.outage(now).is_some_and(|outage| outage < ATTACH_DELAY)
    }

    /// Whether one of the peer's addresses answers.
    pub(super) fn is_dialed(&self) -> bool {
        self.has_path() && self.paths.first_dial_hop().is_some()
    }

    /// Whether the direct path is only assumed, so that it has relays as fallbacks.
    pub(super) fn is_assumed(&self) -> bool {
        self.paths.first_dial_hop().is_some() && !self.paths.standby.is_empty()
    }

    /// Records that the peer reports on the present paths.
    pub(super) fn record_report(&mut self) {
        self.reporting_hop = self.paths.first_dial_hop().cloned();
    }

    /// Returns the paths for data planes: the chosen ones or, if there are none, the path to the default address.
    ///
    /// A dial-back would send their calls through this gateway. Its own link may be the reason why the peer `is_down`,
    /// and a dial-back looks intact for longer than a probe. So they keep the hop at which the peer last reported.
    pub(super) fn paths_for_data_planes(&self, is_down: bool) -> Paths {
        if self.paths.preferred.is_empty() && self.default_address != NO_ADDRESS {
            return Paths { preferred: vec![self.default_path()], standby: Vec::new() };
        }
        let mut paths = self.paths.clone();
        if is_down && paths.preferred == [GatewayPath::DialBack] {
            paths.preferred.splice(..0, self.reporting_hop.clone().map(GatewayPath::Dial));
        }
        paths
    }

    /// Stores the chosen paths, and returns whether anything has changed. The channel stays on its path while that is
    /// among the preferred ones.
    pub(super) fn set_paths(&mut self, paths: Paths, deadlines: &mut Deadlines) -> bool {
        let failing_since = paths.preferred.is_empty().then(|| self.failing_since.unwrap_or(deadlines.now()));
        let mut is_changed = replace_if_changed(&mut self.failing_since, failing_since);
        let is_retained = self.paths != paths
            && failing_since.is_some_and(|since| !deadlines.has_passed(since + FAILED_PATHS_RETENTION));
        if !is_retained {
            is_changed |= replace_if_changed(&mut self.paths, paths);
        }

        let kept = self.current.as_ref().filter(|path| self.paths.preferred.contains(path));
        let path = kept.or(self.paths.preferred.first()).cloned().unwrap_or_else(|| self.default_path());
        if replace_if_changed(&mut self.current, Some(path)) {
            self.waiting_since = None;
            is_changed = true;
        }
        is_changed
    }

    /// Returns the relays to avoid. `awaited` is the channel's relay and the round trip through it, while the peer is
    /// watched and does not report.
    pub(super) fn avoided_relays(
        &mut self,
        awaited: Option<(NodeId, Duration)>,
        deadlines: &mut Deadlines,
    ) -> impl Iterator<Item = NodeId> + use<'_> {
        self.stalled_relays.retain(|_, since| !deadlines.has_passed(*since + RELAY_AVOID_DURATION));
        match awaited.filter(|_| self.has_path()) {
            Some((relay, round_trip)) => self.check_for_stall(relay, round_trip, deadlines),
            None => self.waiting_since = None,
        }
        self.stalled_relays.keys().copied()
    }

    fn check_for_stall(&mut self, relay: NodeId, round_trip: Duration, deadlines: &mut Deadlines) {
        let now = deadlines.now();
        let timeout = RELAY_STALL_TIMEOUT + round_trip * RELAY_STALL_ROUND_TRIPS;
        while deadlines.has_passed(*self.waiting_since.get_or_insert(now) + timeout) {
            // An avoided relay is in use only if all relays are avoided. Clear the list, so that the others are retried.
            if self.stalled_relays.contains_key(&relay) {
                self.stalled_relays.clear();
            }
            self.stalled_relays.insert(relay, now);
            self.waiting_since = None;
        }
    }
}
