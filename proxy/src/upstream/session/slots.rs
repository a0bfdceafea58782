//! The session pool's table: the sessions to each destination, by service.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use isthmus_model::decision::plan::UpstreamKey;
use isthmus_model::name::ServiceName;
use tokio::sync::watch;

use super::{DESTINATIONS_MAX, Dialed, Key, Session};

/// The sessions to one destination for one service.
#[derive(Default)]
pub(super) struct Slot {
    pub(super) sessions: Vec<Arc<Session>>,
    /// The current dial, shared by all requests that need the destination.
    pub(super) dialing: Option<watch::Receiver<Option<Dialed>>>,
}

impl Slot {
    fn is_busy(&self) -> bool {
        self.dialing.is_some() || self.sessions.iter().any(|session| session.is_open() && session.streams() > 0)
    }

    fn is_empty(&self) -> bool {
        self.dialing.is_none() && self.sessions.is_empty()
    }

    /// Returns the shortest idle time of the usable sessions, or `None` if there are none.
    fn unused_for(&self, renewals: u64) -> Option<Duration> {
        let usable =
            self.sessions.iter().filter(|session| session.is_open() && session.has_current_certificate(renewals));
        usable.map(|session| session.idle_for()).min()
    }
}

/// All slots.
#[derive(Default)]
pub(super) struct Slots {
    services: HashMap<ServiceName, HashMap<UpstreamKey, Slot>>,
    /// The number of destinations, as counted against [`DESTINATIONS_MAX`].
    places: usize,
}

impl Slots {
    /// The slot, if there is one.
    pub(super) fn get_mut(&mut self, (destination, service): &Key) -> Option<&mut Slot> {
        self.services.get_mut(service)?.get_mut(destination)
    }

    /// Returns the slot, creating it if needed. `None` if too many destinations have sessions in use.
    pub(super) fn get_or_insert(&mut self, (destination, service): &Key) -> Option<&mut Slot> {
        let is_known = self.services.get(service).is_some_and(|slots| slots.contains_key(destination));
        if !is_known && self.adds_place(destination, service) {
            if self.places >= DESTINATIONS_MAX {
                self.forget_idle();
            }
            if self.places >= DESTINATIONS_MAX {
                return None;
            }
            self.places += 1;
        }
        let slots = self.services.entry(service.clone()).or_default();
        Some(slots.entry(destination.clone()).or_default())
    }

    /// Removes the slot if it has neither sessions nor a dial.
    pub(super) fn remove_if_empty(&mut self, (destination, service): &Key) {
        let Some(slots) = self.services.get_mut(service) else { return };
        if !slots.get(destination).is_some_and(Slot::is_empty) {
            return;
        }
        slots.remove(destination);
        if slots.is_empty() {
            self.services.remove(service);
        }
        self.places -= usize::from(self.adds_place(destination, service));
    }

    /// Returns the remote destinations with a usable session for `service`, and the time since any was last used.
    pub(super) fn open_elsewhere(&self, service: &ServiceName, renewals: u64) -> (Vec<UpstreamKey>, Duration) {
        let slots = self.services.get(service).into_iter().flatten();
        let remote = slots.filter(|(destination, _)| matches!(destination, UpstreamKey::Remote(..)));
        let open = remote.filter_map(|(destination, slot)| Some((destination.clone(), slot.unused_for(renewals)?)));
        let (open, unused): (Vec<_>, Vec<_>) = open.unzip();
        (open, unused.into_iter().min().unwrap_or_default())
    }

    /// Whether another destination at the same address has a session whose peer answers.
    pub(super) fn has_answering_beside(&self, destination: &UpstreamKey, service: &ServiceName) -> bool {
        let others = self.services.get(service).into_iter().flatten();
        let mut others = others.filter(|(other, _)| *other != destination && other.address() == destination.address());
        others.any(|(_, slot)| slot.sessions.iter().any(|session| session.is_responsive()))
    }

    /// Whether a new destination counts against the limit: a service's sidecars behind one gateway count as one.
    fn adds_place(&self, destination: &UpstreamKey, service: &ServiceName) -> bool {
        let UpstreamKey::Remote(cluster, address, _) = destination else { return true };
        let is_there =
            |other: &UpstreamKey| matches!(other, UpstreamKey::Remote(of, at, _) if of == cluster && at == address);
        !self.services.get(service).is_some_and(|slots| slots.keys().any(is_there))
    }

    fn forget_idle(&mut self) {
        let idle: Vec<Key> = self
            .services
            .iter()
            .flat_map(|(service, slots)| slots.iter().map(move |(destination, slot)| (destination, service, slot)))
            .filter(|(.., slot)| !slot.is_busy())
            .map(|(destination, service, _)| (destination.clone(), service.clone()))
            .collect();
        for key in idle {
            if let Some(slot) = self.get_mut(&key) {
                slot.sessions.clear();
            }
            self.remove_if_empty(&key);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use isthmus_model::service::selection::{Selection, SidecarId};

    use super::*;

    fn busy() -> Slot {
        Slot { dialing: Some(watch::channel(None).1), ..Slot::default() }
    }

    #[test]
    fn sidecars_behind_a_gateway_count_as_one_destination() {
        let gateway = SocketAddr::from(([10, 0, 0, 1], 15443));
        let key = |service: usize, id: u64| {
            let selection = Selection::Sidecar { id: SidecarId(id), variant: None };
            let destination = UpstreamKey::Remote("us-west".parse().expect("valid"), gateway, selection);
            (destination, format!("shop/s{service}").parse().expect("valid"))
        };
        let mut slots = Slots::default();
        for service in 0..DESTINATIONS_MAX {
            for id in 0..3 {
                *slots.get_or_insert(&key(service, id)).expect("there is room") = busy();
            }
        }
        assert!(slots.get_or_insert(&key(DESTINATIONS_MAX, 0)).is_none(), "all are busy");
        assert!(slots.get_or_insert(&key(0, 3)).is_some(), "a further sidecar of a known service");
        for id in 0..4 {
            *slots.get_mut(&key(7, id)).unwrap_or(&mut Slot::default()) = Slot::default();
            slots.remove_if_empty(&key(7, id));
        }
        assert!(slots.get_or_insert(&key(DESTINATIONS_MAX, 0)).is_some(), "there is room again");
        assert!(slots.get_or_insert(&key(DESTINATIONS_MAX + 1, 0)).is_some(), "an idle one makes room");
    }
}
