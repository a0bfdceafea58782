//! Derives the served data from the agent's state, and publishes changes.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::SystemTime;

use isthmus_identity::{ExportedSvid, TrustBundle};
use isthmus_model::name::TrustDomain;
use isthmus_model::view::View;
use tokio::sync::watch;

use crate::agent::AgentHandle;

/// The data served at one moment.
#[derive(Clone, Debug, Default)]
pub(super) struct Material {
    /// The certificate and its key, while it is valid.
    pub(super) svid: Option<ExportedSvid>,
    /// The bundles, once a view is published.
    pub(super) bundles: Option<Arc<Bundles>>,
    /// The server is stopping.
    pub(super) stopping: bool,
}

impl Material {
    fn of(agent: &AgentHandle, now: SystemTime) -> Self {
        let svid = agent.identity.export_svid().filter(|svid| now < svid.not_after());
        let view = agent.view.borrow().clone();
        // The first view may be held back while its roots are already in use. Without the view's clusters, the bundles
        // would be incomplete.
        let trust = agent.identity.trust().filter(|_| view.generation > 0);
        let bundles = trust.map(|trust| Arc::new(Bundles::new(&view, &trust)));
        Self { svid, bundles, stopping: false }
    }

    fn is_same_as(&self, other: &Self) -> bool {
        let same_svid = match (&self.svid, &other.svid) {
            (Some(ours), Some(theirs)) => ours.is_same_as(theirs),
            (ours, theirs) => ours.is_none() && theirs.is_none(),
        };
        same_svid && self.bundles == other.bundles
    }
}

/// The served data, shared by all streams.
#[derive(Debug)]
pub(super) struct Feed {
    agent: AgentHandle,
    served: watch::Sender<Material>,
}

impl Feed {
    pub(super) fn new(agent: AgentHandle) -> Self {
        Self { agent, served: watch::Sender::new(Material::default()) }
    }

    /// Refreshes the data from the agent, and subscribes to it.
    pub(super) fn subscribe(&self) -> watch::Receiver<Material> {
        self.refresh();
        self.served.subscribe()
    }

    /// Why there is nothing to serve.
    pub(super) fn problem(&self) -> String {
        let problem = self.agent.state.borrow().problem.clone();
        problem.unwrap_or_else(|| "waiting for the gateway".to_owned())
    }

    /// Keeps the served data current while the agent runs.
    pub(super) async fn follow(&self) {
        let mut state = self.agent.state.clone();
        let mut view = self.agent.view.clone();
        loop {
            state.mark_unchanged();
            view.mark_unchanged();
            self.refresh();
            let changed = tokio::select! {
                changed = state.changed() => changed,
                changed = view.changed() => changed,
            };
            if changed.is_err() {
                return;
            }
        }
    }

    /// Ends every stream.
    pub(super) fn stop(&self) {
        self.served.send_replace(Material { stopping: true, ..Material::default() });
    }

    /// Publishes the data only if it changed, because the agent's state also changes with each message from a gateway.
    /// The data is derived under the channel's lock, so that a slow refresh cannot undo a later one.
    fn refresh(&self) {
        self.served.send_if_modified(|served| {
            let now = Material::of(&self.agent, SystemTime::now());
            let modified = !served.stopping && !now.is_same_as(served);
            if modified {
                *served = now;
            }
            modified
        });
    }
}

/// The bundles of all members of the federation at one moment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Bundles {
    own: TrustDomain,
    /// Concatenated authority certificates, DER. Bounded by the view's limit of clusters and the trust
    /// bundle's limit of roots.
    by_domain: BTreeMap<TrustDomain, Vec<u8>>,
}

impl Bundles {
    /// The bundles of the own trust domain and those of all other members in `view`.
    pub(super) fn new(view: &View, trust: &TrustBundle) -> Self {
        let own = view.site.trust_domain();
        let others = view.clusters.keys().map(|cluster| view.site.federation.trust_domain(cluster));
        let bundle = |domain: TrustDomain| Some((domain.clone(), authorities(&domain, trust)?));
        let by_domain = others.chain([own.clone()]).filter_map(bundle).collect();
        Self { own, by_domain }
    }

    /// The own trust domain's bundle.
    pub(super) fn own(&self) -> Option<&[u8]> {
        self.by_domain.get(&self.own).map(Vec::as_slice)
    }

    /// The bundles of all other trust domains, by `spiffe://<trust domain>`.
    pub(super) fn federated(&self) -> HashMap<String, Vec<u8>> {
        let others = self.by_domain.iter().filter(|(domain, _)| **domain != self.own);
        others.map(|(domain, bundle)| (uri(domain), bundle.clone())).collect()
    }

    /// All bundles, by `spiffe://<trust domain>`.
    pub(super) fn all(&self) -> HashMap<String, Vec<u8>> {
        self.by_domain.iter().map(|(domain, bundle)| (uri(domain), bundle.clone())).collect()
    }
}

fn uri(domain: &TrustDomain) -> String {
    format!("spiffe://{domain}")
}

/// The certificates with which a SPIFFE client verifies identities of `domain`; `None` if there are none.
///
/// These are the roots of the federation, for each of its trust domains. Our own verifier also requires that the
/// intermediate was signed for that trust domain. SPIFFE clients do not know that rule: for them, the clusters
/// of one federation vouch for each other.
fn authorities(domain: &TrustDomain, trust: &TrustBundle) -> Option<Vec<u8>> {
    (domain.federation == *trust.federation()).then(|| trust.roots().flatten().copied().collect())
}
