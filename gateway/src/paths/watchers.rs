//! The health streams that other gateways have open to this one, and the clusters that fail to open theirs.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use isthmus_model::health::Watch;
use isthmus_model::name::{ClusterName, Label};
use isthmus_model::value::map::OrdMap;
use isthmus_wire::peer::{HealthRequest, Interest};
use tokio::sync::watch;
use tokio::time::Instant;

/// How long a cluster may take to open its health stream to this gateway before a problem is reported.
const REACHES_WITHIN: Duration = Duration::from_secs(30);

/// A gateway, as its certificate names it.
type Name = (ClusterName, Label);

/// The request parameters of each gateway's latest health stream.
pub(super) type Streams = OrdMap<Name, watch::Sender<HealthRequest>>;

/// The open streams. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct Watchers(pub(super) watch::Sender<Streams>);

/// Keeps one health stream registered until dropped.
pub(crate) struct Watching {
    all: Watchers,
    name: Name,
    terms: watch::Sender<HealthRequest>,
}

impl Watchers {
    pub(crate) fn register(&self, name: Name, request: HealthRequest) -> Watching {
        let terms = watch::Sender::new(request);
        self.0.send_modify(|all| drop(all.insert(name.clone(), terms.clone())));
        Watching { all: self.clone(), name, terms }
    }

    /// Updates the request parameters of a gateway's health stream. Returns `false` if the gateway has no stream.
    pub(crate) fn tune(&self, name: &Name, request: HealthRequest) -> bool {
        self.0.send_if_modified(|all| all.get(name).map(|terms| terms.send_replace(request)).is_some())
    }

    /// Whether any other gateway uses this gateway as its first hub.
    pub(crate) fn is_rendezvous(&self) -> bool {
        self.0.borrow().values().any(|terms| watch_of(terms).is_first_hub)
    }
}

/// Converts a stream's request to a `Watch`. Earlier versions expect to be watched back and do not report when they
/// call, so they get `is_hub` and `is_calling`.
pub(super) fn watch_of(terms: &watch::Sender<HealthRequest>) -> Watch {
    let HealthRequest { is_quiet, interest, .. } = *terms.borrow();
    let Interest { is_calling, is_hub, is_first_hub, .. } =
        interest.unwrap_or(Interest { is_calling: true, is_hub: true, ..Interest::default() });
    Watch { is_close: !is_quiet, is_calling, is_hub, is_first_hub }
}

impl Watching {
    pub(crate) fn terms(&self) -> watch::Receiver<HealthRequest> {
        self.terms.subscribe()
    }
}

impl Drop for Watching {
    fn drop(&mut self) {
        self.all.0.send_if_modified(|all| {
            all.get(&self.name).is_some_and(|latest| latest.same_channel(&self.terms))
                && all.remove(&self.name).is_some()
        });
    }
}

/// The reachable clusters that have not opened their expected health stream: their return path is blocked, or this
/// gateway advertises the wrong address.
#[derive(Default)]
pub(super) struct Unreaching {
    since: BTreeMap<ClusterName, Instant>,
    pub(super) overdue: BTreeSet<ClusterName>,
}

impl Unreaching {
    pub(super) fn follow(&mut self, mut expected: BTreeSet<&ClusterName>, streams: &Streams) {
        for (cluster, _) in streams.keys() {
            expected.remove(cluster);
        }
        self.since.retain(|cluster, _| expected.contains(cluster));
        self.overdue.retain(|cluster| expected.contains(cluster));
        for cluster in expected {
            let since = self.since.entry(cluster.clone()).or_insert_with(Instant::now);
            if since.elapsed() >= REACHES_WITHIN && self.overdue.insert(cluster.clone()) {
                tracing::warn!(
                    %cluster,
                    "the gateways of this cluster cannot connect to this one: check the load balancer, firewalls and `advertise`"
                );
            }
        }
    }
}
