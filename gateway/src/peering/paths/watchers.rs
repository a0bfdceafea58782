//! The health streams that other gateways have open to this one.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use isthmus_model::health::WatchTerms;
use isthmus_model::name::{ClusterName, Label};
use isthmus_model::registry::node::Contact;
use isthmus_model::value::map::OrdMap;
use isthmus_wire::peer::{HealthRequest, Interest};
use tokio::sync::watch;

/// A gateway, as its certificate names it.
type WatcherName = (ClusterName, Label);

/// The number and the request parameters of each gateway's latest health stream.
pub(crate) type WatcherStreams = OrdMap<WatcherName, (u64, watch::Sender<HealthRequest>)>;

/// The open streams. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct Watchers {
    streams: watch::Sender<WatcherStreams>,
    opened: Arc<AtomicU64>,
}

/// Keeps one health stream registered until dropped.
pub(crate) struct WatcherRegistration {
    all: Watchers,
    name: WatcherName,
    number: u64,
    parameters: watch::Sender<HealthRequest>,
}

#[derive(Clone, Copy)]
pub(crate) struct InboundStream {
    /// Differs for each stream that is opened.
    pub(crate) number: u64,
    pub(crate) terms: WatchTerms,
}

/// The open streams at one moment.
#[derive(Default)]
pub(crate) struct InboundStreams(pub(crate) BTreeMap<WatcherName, InboundStream>);

impl InboundStreams {
    pub(crate) fn of(&self, gateway: &Contact) -> Option<InboundStream> {
        self.0.get(&(gateway.cluster.clone(), gateway.gateway.clone())).copied()
    }

    pub(crate) fn clusters(&self) -> impl Iterator<Item = &ClusterName> {
        self.0.keys().map(|(cluster, _)| cluster)
    }
}

impl From<&WatcherStreams> for InboundStreams {
    fn from(streams: &WatcherStreams) -> Self {
        let stream = |(number, request): &(u64, _)| InboundStream { number: *number, terms: requested_terms(request) };
        Self(streams.iter().map(|(name, open)| (name.clone(), stream(open))).collect())
    }
}

impl Watchers {
    pub(crate) fn register(&self, name: WatcherName, request: HealthRequest) -> WatcherRegistration {
        let number = self.opened.fetch_add(1, Ordering::Relaxed);
        let parameters = watch::Sender::new(request);
        self.streams.send_modify(|all| drop(all.insert(name.clone(), (number, parameters.clone()))));
        WatcherRegistration { all: self.clone(), name, number, parameters }
    }

    /// Updates the request parameters of a gateway's health stream. Returns `false` if the gateway has no stream.
    pub(crate) fn update_request(&self, name: &WatcherName, request: HealthRequest) -> bool {
        self.streams.send_if_modified(|all| all.get(name).map(|(_, terms)| terms.send_replace(request)).is_some())
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<WatcherStreams> {
        self.streams.subscribe()
    }

    pub(crate) fn terms_of(&self, name: &WatcherName) -> Option<WatchTerms> {
        self.streams.borrow().get(name).map(|(_, request)| requested_terms(request))
    }

    /// Whether any other gateway uses this gateway as its first hub.
    pub(crate) fn is_rendezvous(&self) -> bool {
        self.streams.borrow().values().any(|(_, request)| requested_terms(request).is_first_hub)
    }
}

/// Converts a stream's request to a `WatchTerms`.
fn requested_terms(request: &watch::Sender<HealthRequest>) -> WatchTerms {
    let HealthRequest { is_quiet, interest, .. } = *request.borrow();
    let Interest { is_calling, is_hub, is_first_hub, .. } = interest.unwrap_or_default();
    WatchTerms { is_fast: !is_quiet, is_calling, is_hub, is_first_hub }
}

impl WatcherRegistration {
    pub(crate) fn watch_request(&self) -> watch::Receiver<HealthRequest> {
        self.parameters.subscribe()
    }
}

impl Drop for WatcherRegistration {
    fn drop(&mut self) {
        self.all.streams.send_if_modified(|all| {
            let is_latest = all.get(&self.name).is_some_and(|(number, _)| *number == self.number);
            is_latest && all.remove(&self.name).is_some()
        });
    }
}
