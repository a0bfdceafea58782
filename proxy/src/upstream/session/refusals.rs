//! Suspends the dials to a gateway that keeps refusing this cluster, such as after a fence. Each call would otherwise
//! pay for up to three TLS handshakes.
//!
//! That takes two findings: the view says that the own gateway is refused, and this data plane's sessions fail too.
//! The first alone proves nothing about a sidecar, which has another certificate and perhaps another firewall. After
//! the second alone, every data plane would have to retry often. With both, the gateway retries for the whole cluster,
//! and its next view ends the suspension.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::time::Duration;

use isthmus_model::name::{ClusterName, ServiceName};
use isthmus_model::value::backoff::Backoff;
use isthmus_model::view::View;
use tokio::time::Instant;

use super::{DESTINATIONS_MAX, SessionPoolKey};

/// How long sessions must fail before dials are suspended, so that one failed call and its retries suspend nothing.
const SUSPEND_AFTER: Duration = Duration::from_secs(10);
/// The pause between a data plane's own retries, which matter only if its view is outdated. At the maximum, they cost
/// 1 MB a month for each service and address.
const SUSPENDED_DIAL_BACKOFF: Backoff = Backoff::doubling(Duration::from_secs(600), Duration::from_secs(6 * 3_600));

/// A service behind a gateway's address. Services count separately, because a gateway also closes the sessions to one
/// that it does not export.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(super) struct RemoteService {
    pub(super) cluster: ClusterName,
    address: SocketAddr,
    service: ServiceName,
}

impl RemoteService {
    /// Returns `None` for a destination in the local cluster.
    pub(super) fn of((destination, service): &SessionPoolKey) -> Option<Self> {
        Some(Self { cluster: destination.cluster()?.clone(), address: destination.address(), service: service.clone() })
    }

    pub(super) fn is_refusing(&self, view: &View) -> bool {
        view.clusters.get(&self.cluster).is_some_and(|cluster| cluster.is_refusing_at(self.address))
    }
}

/// A peer's answer to a new session.
#[derive(Clone, Copy)]
pub(super) enum SessionAnswer {
    Accepted,
    /// Either side has rejected the other's certificate.
    Rejected,
    /// The dial has failed without a reason. That happens while an instance restarts, but also if only the refusing
    /// relays lead to the peer.
    Missing,
}

#[derive(Clone, Copy)]
enum RefusalState {
    /// The peer accepts this data plane, although it refuses the gateway.
    Exempt,
    Failing {
        since: Instant,
    },
    Suspended {
        since: Instant,
        dialed_at: Instant,
    },
}

/// The results of the sessions to refusing gateways.
#[derive(Default)]
pub(super) struct RefusedSessions(HashMap<RemoteService, RefusalState>);

impl RefusedSessions {
    /// Decides whether `target` may be dialed now.
    pub(super) fn admit(&mut self, target: &RemoteService, view: &View, now: Instant) -> bool {
        if !target.is_refusing(view) {
            self.0.retain(|known, _| known.is_refusing(view));
        }
        let Some(RefusalState::Suspended { since, dialed_at }) = self.0.get_mut(target) else { return true };

        let is_due = now >= *dialed_at + SUSPENDED_DIAL_BACKOFF.delay(*dialed_at - *since);
        if is_due {
            *dialed_at = now;
        }
        is_due
    }

    pub(super) fn record(&mut self, target: RemoteService, answer: SessionAnswer, now: Instant) {
        use RefusalState::{Exempt, Failing, Suspended};

        let next = match (self.0.get(&target).copied(), answer) {
            (None, _) if self.0.len() >= DESTINATIONS_MAX => return,
            (_, SessionAnswer::Accepted) | (Some(Exempt), SessionAnswer::Missing) => Exempt,
            (None | Some(Exempt), _) => Failing { since: now },
            (Some(Failing { since }), _) if now < since + SUSPEND_AFTER => Failing { since },
            (Some(Failing { since } | Suspended { since, .. }), _) => Suspended { since, dialed_at: now },
        };
        self.0.insert(target, next);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use isthmus_model::fixture::remote;
    use isthmus_model::view::{Coverage, Site};

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn view(is_refusing: bool) -> View {
        let mut cluster = remote(1, 1).cluster;
        Arc::make_mut(&mut cluster).gateways.get_mut(&1).expect("its only one").is_refusing = is_refusing;
        let site = Site {
            federation: "acme.mesh".parse().expect("valid"),
            cluster: "shop".parse().expect("valid"),
            locality: cluster.locality.clone(),
        };
        let mut view = View::empty(site, Coverage::Complete);
        view.clusters.insert(cluster.name.clone(), cluster);
        view
    }

    fn target(service: &str) -> RemoteService {
        let cluster = remote(1, 1).cluster;
        let address = cluster.gateways[&1].east_west;
        RemoteService { cluster: cluster.name.clone(), address, service: service.parse().expect("valid") }
    }

    /// Calls once a second, and returns the seconds at which a session was dialed in vain.
    fn refuse_for(secs: u32, sessions: &mut RefusedSessions, view: &View, began: Instant) -> Vec<u32> {
        let target = target("shop/reviews");
        let mut dials = Vec::new();
        for second in 0..secs {
            let now = began + second * SECOND;
            if sessions.admit(&target, view, now) {
                sessions.record(target.clone(), SessionAnswer::Missing, now);
                dials.push(second);
            }
        }
        dials
    }

    #[test]
    fn dials_to_a_refusing_gateway_become_rare_and_never_stop() {
        let dials = refuse_for(86_400, &mut RefusedSessions::default(), &view(true), Instant::now());
        assert_eq!(dials[9..], [9, 10, 610, 1_220, 2_440, 4_880, 9_760, 19_520, 39_040, 60_640, 82_240]);
    }

    #[test]
    fn refused_sessions_suspend_nothing_while_the_own_gateway_is_accepted() {
        assert_eq!(refuse_for(100, &mut RefusedSessions::default(), &view(false), Instant::now()).len(), 100);
    }

    #[test]
    fn suspension_spares_other_services_and_ends_with_the_gateways_refusal() {
        let began = Instant::now();
        let mut sessions = RefusedSessions::default();
        refuse_for(60, &mut sessions, &view(true), began);

        let now = began + 60 * SECOND;
        assert!(!sessions.admit(&target("shop/reviews"), &view(true), now));
        assert!(sessions.admit(&target("shop/ratings"), &view(true), now));
        assert!(sessions.admit(&target("shop/reviews"), &view(false), now));
        assert!(sessions.0.is_empty());
    }

    #[test]
    fn accepted_data_plane_is_suspended_only_after_a_rejected_certificate() {
        let began = Instant::now();
        let mut sessions = RefusedSessions::default();
        sessions.record(target("shop/reviews"), SessionAnswer::Accepted, began);
        assert_eq!(refuse_for(60, &mut sessions, &view(true), began).len(), 60);

        let now = began + 60 * SECOND;
        sessions.record(target("shop/reviews"), SessionAnswer::Rejected, now);
        assert_eq!(refuse_for(60, &mut sessions, &view(true), now).len(), 11);
    }

    #[test]
    fn load_balancer_with_one_accepting_gateway_is_not_refusing() {
        let reviews = target("shop/reviews");
        let accepting = view(false).clusters[&reviews.cluster].gateways[&1].clone();
        let mut view = view(true);
        Arc::make_mut(&mut view.clusters[&reviews.cluster]).gateways.insert(2, accepting);
        assert!(!reviews.is_refusing(&view));
    }
}
