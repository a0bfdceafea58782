//! The destinations that one call avoids, because they have failed it or are being tried.

use isthmus_model::name::locality::Proximity;

use crate::plan::{PathKey, UpstreamKey};
use crate::switches::Heuristic;

/// The number of failures within one priority level after which a request prefers the next level: upstreams that fail
/// together are usually close together, and a request has few attempts.
const TRIES_PER_LEVEL: usize = 2;

/// How often one request may try the same remote gateway when no other upstream is left: each session through it
/// may reach another instance.
const TRIES_PER_GATEWAY: usize = 3;

/// Destinations that failed one request.
#[derive(Clone, Debug, Default)]
pub(crate) struct TriedDestinations {
    destinations: Vec<TriedDestination>,
    /// The addresses that did not respond, with one entry per failed attempt.
    unresponsive: Vec<PathKey>,
    /// Destinations that have not failed, but are being tried already.
    racing: Vec<(UpstreamKey, Proximity)>,
}

#[derive(Clone, Debug)]
struct TriedDestination {
    key: UpstreamKey,
    proximity: Proximity,
    /// Whether the destination failed promptly, and so may be retried.
    failed_promptly: bool,
}

impl TriedDestinations {
    /// Records a failed destination. One that failed `failed_promptly` may be retried.
    pub(crate) fn record_failed(&mut self, key: &UpstreamKey, proximity: Proximity, failed_promptly: bool) {
        self.destinations.push(TriedDestination { key: key.clone(), proximity, failed_promptly });
    }

    /// Records that the address of `key` has not responded.
    pub(crate) fn record_unresponsive(&mut self, key: &UpstreamKey) {
        self.unresponsive.push(key.path());
    }

    /// Records that a session to `key` is being opened. Returns whether an earlier one goes to the same address.
    pub(crate) fn record_racing(&mut self, key: &UpstreamKey, proximity: Proximity) -> bool {
        let shares_path = self.racing.iter().any(|(other, _)| other.path() == key.path());
        self.racing.push((key.clone(), proximity));
        shares_path
    }

    pub(crate) fn racing_count(&self) -> usize {
        self.racing.len()
    }

    /// Returns a copy that also has all destinations at the addresses of those racing ones that are silent.
    pub(crate) fn with_silent_paths(&self, is_silent: impl Fn(&UpstreamKey) -> bool) -> Self {
        let mut wider = self.clone();
        for (key, _) in self.racing.iter().filter(|(key, _)| is_silent(key)) {
            wider.unresponsive.extend(std::iter::repeat_n(key.path(), TRIES_PER_GATEWAY));
        }
        wider
    }

    /// Returns a copy that makes some destinations eligible again: among the destinations that only failed promptly,
    /// the ones with the fewest failures. `None` if there is no such destination.
    pub(crate) fn for_revisit(&self) -> Option<Self> {
        let fewest = self.destinations.iter().filter_map(|tried| self.prompt_failures(&tried.key)).min()?;
        let others = self.destinations.iter().filter(|tried| self.prompt_failures(&tried.key) != Some(fewest));
        Some(Self { destinations: others.cloned().collect(), ..Self::default() })
    }

    /// Counts the failures of `key`. `None` if one of them was not prompt.
    fn prompt_failures(&self, key: &UpstreamKey) -> Option<usize> {
        let mut failures = self.destinations.iter().filter(|tried| tried.key == *key);
        failures.try_fold(0, |count, tried| tried.failed_promptly.then_some(count + 1))
    }

    /// Whether a destination has failed this request. After [`TRIES_PER_GATEWAY`] attempts at an unresponsive gateway,
    /// all sidecars behind it count as failed.
    pub(crate) fn contains(&self, key: &UpstreamKey) -> bool {
        self.destinations.iter().any(|tried| tried.key == *key)
            || self.racing.iter().any(|(racing, _)| racing == key)
            || self.unresponsive.iter().filter(|path| **path == key.path()).count() >= TRIES_PER_GATEWAY
    }

    /// Whether `key` may be tried again because it is a remote gateway that could choose another instance.
    pub(crate) fn may_repeat(&self, key: &UpstreamKey) -> bool {
        let tries = self.destinations.iter().filter(|tried| tried.key == *key).count();
        matches!(key, UpstreamKey::Remote(..))
            && !key.is_remote_sidecar()
            && tries < TRIES_PER_GATEWAY
            && Heuristic::GatewayRepeats.is_on()
    }

    /// Whether [`TRIES_PER_LEVEL`] attempts have failed or are stalled at this level.
    pub(crate) fn is_level_exhausted(&self, level: Proximity) -> bool {
        let failed = self.destinations.iter().map(|tried| tried.proximity);
        let all = failed.chain(self.racing.iter().map(|(_, proximity)| *proximity));
        all.filter(|proximity| *proximity == level).count() >= TRIES_PER_LEVEL && Heuristic::LevelExhaustion.is_on()
    }
}
