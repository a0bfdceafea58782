//! The sessions of one proxy to other regions. Those within a cluster open too quickly to matter.

use std::collections::BTreeMap;

use isthmus_decision::balancer::REMOTE_SIDECARS_MAX;
use isthmus_decision::plan::UpstreamKey;

/// The time after which the proxy closes a session without requests.
const IDLE_TIMEOUT: f64 = 60.0;
/// The round trips of TCP and TLS before a session's first request.
const HANDSHAKE_ROUND_TRIPS: f64 = 2.0;

#[derive(Clone, Copy)]
struct Session {
    open_at: f64,
    used_at: f64,
}

#[derive(Default)]
pub(super) struct Sessions {
    remote: BTreeMap<UpstreamKey, Session>,
    /// The time since which each silent sidecar has left a ping unanswered, by its instance.
    pub(super) silent_since: BTreeMap<usize, f64>,
}

impl Sessions {
    /// Uses the session to `key`, and dials if there is none. Returns the time until it is open.
    pub(super) fn lease(&mut self, key: &UpstreamKey, round_trip: f64, now: f64) -> f64 {
        if let Some(session) = self.remote.get_mut(key).filter(|session| now < session.used_at + IDLE_TIMEOUT) {
            session.used_at = now;
            return (session.open_at - now).max(0.0);
        }

        let handshake = HANDSHAKE_ROUND_TRIPS * round_trip;
        self.remote.insert(key.clone(), Session { open_at: now + handshake, used_at: now });
        handshake
    }

    /// Lists the open sessions if `key` has none and others do. As the session pool does, it then dials `key` in the
    /// background if there are enough requests to keep one more session in use.
    pub(super) fn others_open(&mut self, key: &UpstreamKey, round_trip: f64, now: f64) -> Option<Vec<UpstreamKey>> {
        let is_open = |session: &Session| (session.open_at..session.used_at + IDLE_TIMEOUT).contains(&now);
        if self.remote.get(key).is_some_and(is_open) {
            return None;
        }

        let open = || self.remote.iter().filter(|(_, session)| is_open(session));
        let unused_for = open().map(|(_, session)| now - session.used_at).reduce(f64::min)?;
        let others: Vec<UpstreamKey> = open().map(|(other, _)| other.clone()).collect();
        let count = others.len() + 1;
        if count <= REMOTE_SIDECARS_MAX && 2.0 * unused_for * count as f64 <= IDLE_TIMEOUT {
            self.lease(key, round_trip, now);
        }
        Some(others)
    }
}
