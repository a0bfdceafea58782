//! The patience of an instance's clients, as far as an overload has shown it.

use super::ClientKey;
use crate::switches::Heuristic;

/// The most clients that are told apart. Further ones are treated as the typical caller.
const CLIENTS_MAX: usize = 64;
/// A wait is beyond a client's patience if it is longer by this ratio and this margin, which cover the jitter of timers
/// and of the network.
const BEYOND_PATIENCE_RATIO: f64 = 1.1;
const BEYOND_PATIENCE_MARGIN_SECS: f64 = 0.02;
/// The bound of a client's balance, in both directions. So many results outweigh all earlier ones.
const BALANCE_MAX: i8 = 8;
/// An observation counts for this many times the patience, and at least for this long.
const MEMORY_PATIENCES: f64 = 5.0;
const MEMORY_SECS_MIN: f64 = 10.0;

#[derive(Clone, Copy, Debug)]
struct GiveUp {
    waited_secs: f64,
    at: f64,
}

#[derive(Debug)]
struct Client {
    key: ClientKey,
    /// The longest of the recent waits after which the client gave up.
    longest_give_up: Option<GiveUp>,
    /// The last time that the client took an answer after a wait beyond its patience.
    long_wait_at: Option<f64>,
    /// The number of late answers that the client has taken, minus the number of times that it has given up.
    balance: i8,
}

impl Client {
    fn takes_late_answers(&self) -> bool {
        self.balance > 0 || (self.long_wait_at.is_some() && self.longest_give_up.is_none())
    }
}

/// The clients that have given up, or have waited for long, in the present overload or just before it.
#[derive(Debug, Default)]
pub(super) struct ClientPatience {
    known: Vec<Client>,
    /// The number of `known` clients that have given up.
    impatient_count: usize,
    /// Whether a canary has waited beyond its client's patience, and no caller has given up since.
    is_patience_presumed: bool,
}

fn is_remembered(at: f64, patience_secs: f64, now: f64) -> bool {
    now < at + (MEMORY_PATIENCES * patience_secs).max(MEMORY_SECS_MIN)
}

impl ClientPatience {
    pub(super) fn clear(&mut self) {
        if !self.known.is_empty() {
            *self = Self::default();
        }
    }

    /// Forgets all clients but those that take late answers.
    pub(super) fn keep_patient(&mut self) {
        self.known.retain(Client::takes_late_answers);
        self.is_patience_presumed = false;
        self.count_impatient();
    }

    fn count_impatient(&mut self) {
        self.impatient_count = self.known.iter().filter(|client| client.longest_give_up.is_some()).count();
    }

    fn find(&self, key: ClientKey) -> Option<&Client> {
        self.known.iter().find(|client| client.key == key)
    }

    fn find_or_add(&mut self, key: ClientKey) -> Option<&mut Client> {
        if self.find(key).is_none() && self.known.len() < CLIENTS_MAX {
            self.known.push(Client { key, longest_give_up: None, long_wait_at: None, balance: 0 });
        }
        self.known.iter_mut().find(|client| client.key == key)
    }

    /// Returns the time after which a client gives up, if it has done so.
    pub(super) fn patience_secs(&self, key: ClientKey) -> Option<f64> {
        Some(self.find(key)?.longest_give_up?.waited_secs)
    }

    /// Whether a client has waited longer than it was known to. `typical_secs` is the patience of an unknown client.
    pub(super) fn is_beyond_patience(&self, key: ClientKey, waited_secs: f64, typical_secs: f64) -> bool {
        let patience_secs = self.patience_secs(key).unwrap_or(typical_secs);
        waited_secs > BEYOND_PATIENCE_RATIO * patience_secs + BEYOND_PATIENCE_MARGIN_SECS
    }

    /// Whether exactly one client has given up, and it is another one.
    pub(super) fn is_bystander(&self, key: ClientKey) -> bool {
        self.impatient_count == 1 && self.patience_secs(key).is_none() && Heuristic::Bystanders.is_on()
    }

    /// Whether a client waits for longer than others do, more often than it gives up.
    pub(super) fn takes_late_answers(&self, key: ClientKey) -> bool {
        self.find(key).is_some_and(Client::takes_late_answers)
    }

    /// Whether a client would rather wait than be refused.
    pub(super) fn is_patient(&self, key: ClientKey, typical_secs: f64, now: f64) -> bool {
        let has_waited_long = |client: &Client| {
            let is_current = |at| client.longest_give_up.is_none() || is_remembered(at, typical_secs, now);
            client.long_wait_at.is_some_and(is_current)
        };
        let has_shown_patience = self.is_patience_presumed || self.find(key).is_some_and(has_waited_long);
        self.is_bystander(key) || (has_shown_patience && Heuristic::PatientClients.is_on())
    }

    pub(super) fn record_give_up(&mut self, key: ClientKey, waited_secs: f64, now: f64) {
        self.is_patience_presumed = false;
        let ends_long_waits = self.is_beyond_patience(key, waited_secs, 0.0);
        let Some(client) = self.find_or_add(key) else { return };
        client.balance = (client.balance - 1).max(-BALANCE_MAX);
        if ends_long_waits {
            client.long_wait_at = None;
        }

        let remembered = client.longest_give_up.filter(|old| is_remembered(old.at, old.waited_secs, now));
        if remembered.is_none_or(|old| BEYOND_PATIENCE_RATIO * waited_secs > old.waited_secs) {
            client.longest_give_up = Some(GiveUp { waited_secs, at: now });
        }
        self.count_impatient();
    }

    pub(super) fn record_late_answer(&mut self, key: ClientKey) {
        if let Some(client) = self.find_or_add(key) {
            client.balance = (client.balance + 1).min(BALANCE_MAX);
        }
    }

    pub(super) fn record_long_wait(&mut self, key: ClientKey, now: f64) {
        if let Some(client) = self.find_or_add(key) {
            client.long_wait_at = Some(now);
        }
    }

    /// Treats all clients as patient, until one gives up.
    pub(super) fn presume_patience(&mut self) {
        self.is_patience_presumed = true;
    }
}
