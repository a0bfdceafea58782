//! Decides whether an address has a sidecar while no gateway answers, to distinguish pods that expect mutual TLS from
//! other hosts, such as databases. An address that is not known to have one is probed at the sidecar's port.

use std::collections::{BTreeSet, HashMap};
use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use ipnet::IpNet;
use isthmus_model::name::ServiceName;
use isthmus_model::rules::external::is_private;
use isthmus_model::value::map::DiffItem;
use isthmus_model::view::{Service, View};
use parking_lot::Mutex;

use super::application::CONNECT_WITHIN;
use crate::net::socket::connect;

/// The probe timeout for an address that is not known to be a pod's. Database firewalls drop the connection without an
/// answer.
const UNKNOWN_HOST_TIMEOUT: Duration = Duration::from_millis(250);
/// The maximum number of addresses in one generation of [`Neighbours::sidecars`].
const GENERATION_LEN_MAX: usize = 4_096;

/// The last known state of the sidecar at an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SidecarState {
    /// A view or a probe has shown it, and no gateway has reported a change.
    Present,
    /// Its instance has left, so the address may be another pod's.
    Former,
}

/// The addresses at which a sidecar is to be expected.
#[derive(Default)]
pub(crate) struct Neighbours {
    pod_cidrs: Vec<IpNet>,
    /// A two-generation cache of the addresses at which a sidecar was found: the current generation, then the previous.
    sidecars: Mutex<[HashMap<IpAddr, SidecarState>; 2]>,
}

impl Neighbours {
    pub(crate) fn new(pod_cidrs: Vec<IpNet>) -> Self {
        Self { pod_cidrs, sidecars: Mutex::default() }
    }

    fn remember_sidecar(&self, address: IpAddr) {
        let [present, before] = &mut *self.sidecars.lock();
        if present.insert(address, SidecarState::Present).is_none() && present.len() == GENERATION_LEN_MAX {
            *before = std::mem::take(present);
        }
    }

    /// Records a gateway's report that the instance with a sidecar at `address`, if there was one, has left.
    pub(crate) fn record_departure(&self, address: IpAddr) {
        for generation in &mut *self.sidecars.lock() {
            generation.entry(address).and_modify(|record| *record = SidecarState::Former);
        }
    }

    /// Follows the instances of the services that changed between two views. A service that leaves the view without
    /// being `deleted` is only unused, and its sidecars stay known.
    pub(crate) fn record_view_changes(&self, before: &View, after: &View, deleted: &BTreeSet<ServiceName>) {
        let mut with_sidecar = Vec::new();
        for change in before.services.diff(&after.services) {
            let (old, new) = match change {
                DiffItem::Add(_, new) => (None, Some(new)),
                DiffItem::Update { old: (_, old), new: (_, new) } => (Some(old), Some(new)),
                DiffItem::Remove(name, old) if deleted.contains(name) => (Some(old), None),
                DiffItem::Remove(_, unused) => (None, Some(unused)),
            };
            for endpoint in old.into_iter().chain(new).flat_map(|service| service.endpoints.iter()) {
                self.record_departure(endpoint.address);
            }
            with_sidecar.extend(new.into_iter().flat_map(|service| sidecar_addresses(service)));
        }

        // These come last, because an instance may have moved from one service to another.
        for address in with_sidecar {
            self.remember_sidecar(address);
        }
    }

    /// Whether a sidecar may listen at `inbound`.
    ///
    /// A known sidecar is not probed: a NetworkPolicy of kube-router refuses connections just as a closed port does.
    /// Where a sidecar is only expected, nothing but a refusal returns false: a lost packet must not lead to plaintext.
    /// Public hosts outside the /8 (IPv4) or /32 (IPv6) of the workload's `own` address are not probed.
    pub(crate) async fn may_have_sidecar(&self, view: &View, inbound: SocketAddr, own: IpAddr) -> bool {
        let address = inbound.ip();
        let own = own.to_canonical();
        if address == own {
            return false;
        }

        let record = self.sidecars.lock().iter().find_map(|generation| generation.get(&address).copied());
        // The cache is bounded, and does not know whether an instance that left one service is still in another.
        let is_in_view = || view.services.values().any(|service| sidecar_addresses(service).any(|one| one == address));
        if record == Some(SidecarState::Present) || is_in_view() {
            return true;
        }

        let is_expected = record.is_some() || self.pod_cidrs.iter().any(|network| network.contains(&address));
        let is_near = IpNet::new(own, if own.is_ipv4() { 8 } else { 32 }).is_ok_and(|near| near.contains(&address));
        if !(is_expected || is_near || is_private(address)) {
            return false;
        }
        match connect(inbound, if is_expected { CONNECT_WITHIN } else { UNKNOWN_HOST_TIMEOUT }).await {
            Ok(_) => {
                self.remember_sidecar(address);
                true
            }
            Err(error) => is_expected && error.kind() != ErrorKind::ConnectionRefused,
        }
    }
}

fn sidecar_addresses(service: &Service) -> impl Iterator<Item = IpAddr> {
    service.endpoints.iter().filter(|endpoint| endpoint.is_in_mesh()).map(|endpoint| endpoint.address)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use isthmus_model::fixture::{service, view_of};
    use isthmus_model::service::Endpoint;
    use isthmus_tests::harness::pace_clock;
    use tokio::net::TcpSocket;

    use super::*;

    const POD: [u8; 4] = [127, 0, 0, 1];
    const OWN: [u8; 4] = [127, 0, 0, 2];
    const SIDECAR: Option<u16> = Some(15006);

    /// Returns a socket whose port refuses connections until it listens.
    fn bound_socket() -> TcpSocket {
        let socket = TcpSocket::new_v4().expect("a socket");
        socket.bind((POD, 0).into()).expect("bound");
        socket
    }

    /// Returns a service with an instance at [`POD`] for each of `sidecar_ports`.
    fn service_of(name: &str, sidecar_ports: &[Option<u16>]) -> Arc<Service> {
        let model = service(1).endpoints[0].clone();
        let endpoints =
            sidecar_ports.iter().map(|&sidecar_port| Endpoint { address: POD.into(), sidecar_port, ..model.clone() });
        Arc::new(Service { endpoints: endpoints.collect(), ..Service::new(name.parse().expect("valid")) })
    }

    /// Whether [`POD`] gets plaintext after these views, if its sidecar's port refuses connections.
    async fn gets_plaintext_after(views: &[&View], deleted: &[&str]) -> bool {
        let deleted = deleted.iter().map(|name| name.parse().expect("valid")).collect();
        let neighbours = Neighbours::new(vec!["127.0.0.0/24".parse().expect("valid")]);
        let mut view = &view_of([]);
        for next in views {
            neighbours.record_view_changes(view, next, &deleted);
            view = next;
        }
        let refusing = bound_socket();
        !neighbours.may_have_sidecar(view, refusing.local_addr().expect("bound"), OWN.into()).await
    }

    #[tokio::test(start_paused = true)]
    async fn probe_timeout_permits_plaintext_only_if_no_sidecar_is_expected() {
        pace_clock();
        // One connection fills the accept queue, so the listener drops later SYNs.
        let listener = bound_socket().listen(0).expect("listening");
        let inbound = listener.local_addr().expect("bound");
        let view = view_of([]);
        let has_met_it = Neighbours::default();
        let stranger = Neighbours::default();
        let in_range = Neighbours::new(vec!["127.0.0.0/24".parse().expect("valid")]);
        assert!(has_met_it.may_have_sidecar(&view, inbound, OWN.into()).await);
        has_met_it.record_departure(inbound.ip());
        for (neighbours, expected) in [(&has_met_it, true), (&in_range, true), (&stranger, false)] {
            assert_eq!(neighbours.may_have_sidecar(&view, inbound, OWN.into()).await, expected);
        }
    }

    #[tokio::test]
    async fn known_sidecar_gets_no_plaintext_when_its_port_is_refused() {
        let reviews = || service_of("shop/reviews", &[SIDECAR]);
        let known = view_of([reviews()]);
        let in_two = view_of([reviews(), service_of("shop/canary", &[SIDECAR])]);
        let in_one = view_of([reviews(), service_of("shop/canary", &[])]);
        let moved = view_of([service_of("shop/reviews", &[]), service_of("shop/canary", &[SIDECAR])]);
        let unused = view_of([]);
        for (case, views) in [
            ("in the view", &[&known][..]),
            ("its service is no longer used", &[&known, &unused]),
            ("it has left one of two services", &[&in_two, &in_one]),
            ("and the other is no longer used", &[&in_two, &in_one, &unused]),
            ("it has moved to another service", &[&known, &moved, &unused]),
        ] {
            assert!(!gets_plaintext_after(views, &[]).await, "{case}");
        }
    }

    #[tokio::test]
    async fn address_without_a_known_sidecar_gets_plaintext_when_the_port_is_refused() {
        let known = view_of([service_of("shop/reviews", &[SIDECAR])]);
        let without_sidecar = view_of([service_of("shop/reviews", &[None])]);
        let left = view_of([service_of("shop/reviews", &[])]);
        let reused = view_of([service_of("shop/database", &[None])]);
        let empty = view_of([]);
        for (case, views) in [
            ("never seen", &[][..]),
            ("it never had a sidecar", &[&without_sidecar]),
            ("it has lost its sidecar", &[&known, &without_sidecar]),
            ("the instance has left", &[&known, &left]),
            ("another service has the address", &[&known, &empty, &reused]),
        ] {
            assert!(gets_plaintext_after(views, &[]).await, "{case}");
        }
        assert!(gets_plaintext_after(&[&known, &empty], &["shop/reviews"]).await, "the service was deleted");
    }

    #[tokio::test]
    async fn probed_sidecar_stays_known_until_a_gateway_reports_its_departure() {
        let listener = bound_socket().listen(1).expect("listening");
        let refusing = bound_socket();
        let refusing = refusing.local_addr().expect("bound");
        let view = view_of([]);
        let neighbours = Neighbours::default();
        assert!(neighbours.may_have_sidecar(&view, listener.local_addr().expect("bound"), OWN.into()).await);
        assert!(neighbours.may_have_sidecar(&view, refusing, OWN.into()).await);
        assert!(!neighbours.may_have_sidecar(&view, refusing, POD.into()).await, "the workload calls itself");
        neighbours.record_departure(POD.into());
        assert!(!neighbours.may_have_sidecar(&view, refusing, OWN.into()).await);
    }
}
