//! Tracks inbound health streams from other gateways, and the clusters that fail to open such a stream.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use isthmus_model::health::WatchTerms;
use isthmus_model::name::{ClusterName, Label};
use isthmus_model::value::map::OrdMap;
use isthmus_wire::peer::{HealthRequest, Interest};
use tokio::sync::watch;
use tokio::time::Instant;

/// How long a cluster may take to open its health stream to this gateway before a problem is reported.
const INBOUND_STREAM_TIMEOUT: Duration = Duration::from_secs(30);

/// A gateway, as its certificate names it.
type WatcherName = (ClusterName, Label);

/// The request parameters of each gateway's latest health stream.
pub(super) type WatcherStreams = OrdMap<WatcherName, watch::Sender<HealthRequest>>;

/// The open streams. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct Watchers(pub(super) watch::Sender<WatcherStreams>);

/// Keeps one health stream registered until dropped.
pub(crate) struct WatcherRegistration {
    all: Watchers,
    name: WatcherName,
    parameters: watch::Sender<HealthRequest>,
}

impl Watchers {
    pub(crate) fn register(&self, name: WatcherName, request: HealthRequest) -> WatcherRegistration {
        let parameters = watch::Sender::new(request);
        self.0.send_modify(|all| drop(all.insert(name.clone(), parameters.clone())));
        WatcherRegistration { all: self.clone(), name, parameters }
    }

    /// Updates the request parameters of a gateway's health stream. Returns `false` if the gateway has no stream.
    pub(crate) fn update_request(&self, name: &WatcherName, request: HealthRequest) -> bool {
        self.0.send_if_modified(|all| all.get(name).map(|terms| terms.send_replace(request)).is_some())
    }

    pub(crate) fn terms_of(&self, name: &WatcherName) -> Option<WatchTerms> {
        self.0.borrow().get(name).map(requested_terms)
    }

    /// Whether any other gateway uses this gateway as its first hub.
    pub(crate) fn is_rendezvous(&self) -> bool {
        self.0.borrow().values().any(|terms| requested_terms(terms).is_first_hub)
    }
}

/// Converts a stream's request to a `WatchTerms`. Earlier versions expect to be watched back and do not report when
/// they call, so they get `is_hub` and `is_calling`.
pub(super) fn requested_terms(terms: &watch::Sender<HealthRequest>) -> WatchTerms {
    let HealthRequest { is_quiet, interest, .. } = *terms.borrow();
    let Interest { is_calling, is_hub, is_first_hub, .. } =
        interest.unwrap_or(Interest { is_calling: true, is_hub: true, ..Interest::default() });
    WatchTerms { is_fast: !is_quiet, is_calling, is_hub, is_first_hub }
}

impl WatcherRegistration {
    pub(crate) fn watch_request(&self) -> watch::Receiver<HealthRequest> {
        self.parameters.subscribe()
    }
}

impl Drop for WatcherRegistration {
    fn drop(&mut self) {
        self.all.0.send_if_modified(|all| {
            all.get(&self.name).is_some_and(|latest| latest.same_channel(&self.parameters))
                && all.remove(&self.name).is_some()
        });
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
    pub(super) fn update(&mut self, mut expected: BTreeSet<&ClusterName>, streams: &WatcherStreams) {
        for (cluster, _) in streams.keys() {
            expected.remove(cluster);
        }
        self.since.retain(|cluster, _| expected.contains(cluster));
        self.overdue.retain(|cluster| expected.contains(cluster));
        for cluster in expected {
            let since = self.since.entry(cluster.clone()).or_insert_with(Instant::now);
            if since.elapsed() >= INBOUND_STREAM_TIMEOUT && self.overdue.insert(cluster.clone()) {
                tracing::warn!(
                    %cluster,
                    "the gateways of this cluster cannot connect to this one: check the load balancer, firewalls and `advertise`"
                );
            }
        }
    }
}
