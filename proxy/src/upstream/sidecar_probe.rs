//! Probes an address's sidecar port while no gateway answers, to distinguish pods that expect mutual TLS from other
//! hosts, such as databases.

use std::collections::HashSet;
use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use ipnet::IpNet;
use isthmus_model::value::map::DiffItem;
use isthmus_model::view::View;
use parking_lot::Mutex;

use super::application::CONNECT_WITHIN;
use crate::net::socket::connect;

/// The probe timeout for an address that is not known to be a pod's. Database firewalls drop the connection without an
/// answer.
const UNKNOWN_HOST_TIMEOUT: Duration = Duration::from_millis(250);
/// The maximum number of addresses in one generation of [`Neighbours::sidecars`].
const GENERATION_LEN_MAX: usize = 4_096;

/// The addresses at which a sidecar is to be expected.
#[derive(Default)]
pub(crate) struct Neighbours {
    pod_cidrs: Vec<IpNet>,
    /// A two-generation cache of the addresses at which a sidecar was found: the current generation, then the previous.
    sidecars: Mutex<[HashSet<IpAddr>; 2]>,
}

impl Neighbours {
    pub(crate) fn new(pod_cidrs: Vec<IpNet>) -> Self {
        Self { pod_cidrs, sidecars: Mutex::default() }
    }

    fn remember_sidecar(&self, address: IpAddr) {
        let [present, before] = &mut *self.sidecars.lock();
        if present.insert(address) && present.len() == GENERATION_LEN_MAX {
            *before = std::mem::take(present);
        }
    }

    /// Remembers the sidecars of the services that changed between two views.
    pub(crate) fn record_view_changes(&self, before: &View, after: &View) {
        for change in before.services.diff(&after.services) {
            let (DiffItem::Add(_, service) | DiffItem::Update { new: (_, service), .. }) = change else { continue };
            service
                .endpoints
                .iter()
                .filter(|one| one.sidecar_port.is_some())
                .for_each(|one| self.remember_sidecar(one.address));
        }
    }

    /// Whether a sidecar may listen at `inbound`. If a sidecar is expected there, only a refused connection returns
    /// false: a lost packet must not lead to plaintext. Public hosts outside the /8 (IPv4) or /32 (IPv6) of the
    /// workload's `own` address are not probed.
    pub(crate) async fn may_have_sidecar(&self, inbound: SocketAddr, own: IpAddr) -> bool {
        let address = inbound.ip();
        let own = own.to_canonical();
        let is_expected = self.pod_cidrs.iter().any(|network| network.contains(&address))
            || self.sidecars.lock().iter().any(|known| known.contains(&address));
        let is_near = IpNet::new(own, if own.is_ipv4() { 8 } else { 32 }).is_ok_and(|near| near.contains(&address));
        let is_private = match address {
            // Also the shared addresses of RFC 6598, which clouds use for pods.
            IpAddr::V4(address) => address.is_private() || matches!(address.octets(), [100, 64..128, ..]),
            IpAddr::V6(address) => address.is_unique_local(),
        };
        if address == own || !(is_expected || is_near || is_private) {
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

#[cfg(test)]
mod tests {
    use isthmus_tests::harness::pace_clock;
    use tokio::net::TcpSocket;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn probe_timeout_permits_plaintext_only_if_no_sidecar_is_expected() {
        pace_clock();
        let socket = TcpSocket::new_v4().expect("a socket");
        socket.bind(([127, 0, 0, 1], 0).into()).expect("bound");
        // One connection fills the accept queue, so the listener drops later SYNs.
        let listener = socket.listen(0).expect("listening");
        let inbound = listener.local_addr().expect("bound");
        let own = [127, 0, 0, 2].into();
        let has_met_it = Neighbours::default();
        let stranger = Neighbours::default();
        let in_range = Neighbours::new(vec!["127.0.0.0/24".parse().expect("valid")]);
        assert!(has_met_it.may_have_sidecar(inbound, own).await);
        for (neighbours, expected) in [(&has_met_it, true), (&in_range, true), (&stranger, false)] {
            assert_eq!(neighbours.may_have_sidecar(inbound, own).await, expected);
        }
        assert!(!in_range.may_have_sidecar((inbound.ip(), 1).into(), own).await, "a refusal");
    }
}
