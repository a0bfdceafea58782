//! Turns the messages of consecutive streams into published views. Pure.
//!
//! Each stream starts with an empty view, but the data plane keeps the last one until the new stream has caught up. So
//! the first views of a stream are held back until they cover every subscription, or until a timeout.
//!
//! Without a gateway, an address that is known to have a sidecar gets no plaintext. Only a gateway's report ends that
//! knowledge; a refused port does not.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use isthmus_identity::TrustBundle;
use isthmus_model::registry::Epoch;
use isthmus_model::registry::departure::DepartureTimes;
use isthmus_model::value::digest::Digest;
use isthmus_model::view::LookupKey;
use isthmus_model::view::{Coverage, Site, View};
use isthmus_wire::control::{self, Ask};
use isthmus_wire::view::{self, QUESTIONS_PER_SIDECAR_MAX};
use tokio::time::Instant;
use tracing::warn;

use super::connect::AgentSessionError;

/// The view of the current stream and the count of published ones.
#[derive(Debug)]
pub(super) struct ViewTracker {
    current: Arc<View>,
    /// The last published generation. It increases across streams, independently of the gateways' generations.
    generation: u64,
    holding: bool,
    /// The latest trust data of any stream.
    trusted: Option<TrustedRoots>,
}

/// The roots, revoked keys and departures, with the registry epoch that they come from.
#[derive(Debug)]
struct TrustedRoots {
    roots: Arc<[Vec<u8>]>,
    denied: Arc<BTreeSet<Digest>>,
    departures: Arc<DepartureTimes>,
    epoch: Epoch,
}

/// An empty view.
pub(super) fn empty_view(site: Site) -> View {
    let coverage = Coverage::Partial { absent: HashSet::new(), absent_addresses: HashSet::new() };
    View::empty(site, coverage)
}

impl ViewTracker {
    pub(super) fn new(site: Site) -> Self {
        Self { current: Arc::new(empty_view(site)), generation: 0, holding: true, trusted: None }
    }

    /// Resets the view for a new stream.
    pub(super) fn reset_for_stream(&mut self, site: Site) {
        self.current = Arc::new(empty_view(site));
        self.holding = true;
    }

    /// The registry epoch of the latest roots and revocations.
    pub(super) fn trust_epoch(&self) -> Epoch {
        self.trusted.as_ref().map(|trusted| trusted.epoch).unwrap_or_default()
    }

    /// The control ports of the cluster's gateways.
    pub(super) fn control_ports(&self) -> Arc<[SocketAddr]> {
        self.current.control_ports.clone()
    }

    /// Applies an update. Returns the trust bundle to install, if the update has roots that are not older than the
    /// known ones.
    pub(super) fn apply_update(&mut self, update: control::Update) -> Result<Option<TrustBundle>, AgentSessionError> {
        let has_roots = update.roots.is_some();
        let mut next = view::apply(&self.current, update)?;
        let news = if has_roots { self.validate_trust(&mut next)? } else { None };
        self.current = Arc::new(next);
        Ok(news)
    }

    /// Validates the trust data of `next`. A lagging gateway does not know the latest revocations, so `next` gets the
    /// newer known data until that gateway has caught up.
    fn validate_trust(&mut self, next: &mut View) -> Result<Option<TrustBundle>, AgentSessionError> {
        let bundle = TrustBundle::new(next.site.federation.clone(), next.roots.to_vec())?;
        match &self.trusted {
            Some(known) if next.epoch < known.epoch => {
                if (&next.roots, &next.denied) != (&known.roots, &known.denied) {
                    warn!(told = ?next.epoch, known = ?known.epoch, "the gateway tells older roots or denials: the later ones stay");
                }
                next.roots = known.roots.clone();
                next.denied = known.denied.clone();
                next.departures = known.departures.clone();
                next.epoch = known.epoch;
                Ok(None)
            }
            _ => {
                let roots = next.roots.clone();
                let denied = next.denied.clone();
                let departures = next.departures.clone();
                let epoch = next.epoch;
                let bundle = bundle.with_denied(denied.clone()).with_departures(departures.clone());
                self.trusted = Some(TrustedRoots { roots, denied, departures, epoch });
                Ok(Some(bundle))
            }
        }
    }

    /// Whether the stream's view is still held back.
    pub(super) fn holding(&self) -> bool {
        self.holding
    }

    /// Returns the view to publish, if any. A stream's first view is held back until it covers all `subscriptions`,
    /// unless `force` is set. A view without root CAs is never published.
    pub(super) fn view_to_publish(&mut self, subscriptions: &Questions, force: bool) -> Option<Arc<View>> {
        if self.current.roots.is_empty() {
            return None;
        }
        if self.holding && !force && !subscriptions.answered_by(&self.current) {
            return None;
        }
        self.holding = false;
        self.generation += 1;
        Arc::make_mut(&mut self.current).generation = self.generation;
        Some(self.current.clone())
    }
}

/// The maximum number of subscriptions in one message. Small enough to be answered before the next is read, large
/// enough that [`QUESTIONS_PER_SIDECAR_MAX`] of them fit in a few dozen messages.
pub const QUESTIONS_PER_ASK: usize = 256;

/// The age from which a subscription to an absent service or address is not resent on a new stream. A call that still
/// needs it costs one more lookup.
const ABSENT_QUESTION_TTL: Duration = Duration::from_secs(24 * 3600);

/// The sidecar's subscriptions: the [`QUESTIONS_PER_SIDECAR_MAX`] most recent lookups of services and addresses.
#[derive(Debug, Default)]
pub struct Questions {
    by_question: HashMap<LookupKey, u64>,
    /// The subscriptions, oldest first, each with the time of its last lookup.
    by_age: BTreeMap<u64, (LookupKey, Instant)>,
    next: u64,
}

impl Questions {
    /// Adds a subscription, or makes it the newest, and evicts the oldest if there are too many. Returns whether it is
    /// new.
    pub fn subscribe(&mut self, lookup_key: LookupKey, now: Instant) -> bool {
        let known = self.by_question.insert(lookup_key.clone(), self.next);
        if let Some(age) = known {
            self.by_age.remove(&age);
        }
        self.by_age.insert(self.next, (lookup_key, now));
        self.next += 1;
        if self.by_age.len() > QUESTIONS_PER_SIDECAR_MAX
            && let Some((_, (oldest, _))) = self.by_age.pop_first()
        {
            self.by_question.remove(&oldest);
        }
        known.is_none()
    }

    /// Drops the old subscriptions that `view` lists as absent, such as those to deleted services. The protocol cannot
    /// unsubscribe, so this is only of use before a new stream.
    pub(super) fn remove_absent(&mut self, view: &View, now: Instant) {
        let Coverage::Partial { absent, absent_addresses } = &view.coverage else { return };
        let instances = instance_addresses(view);
        self.by_age.retain(|_, (question, asked_at)| {
            let is_absent = match &*question {
                LookupKey::Service(name) => absent.contains(name),
                // The address of an instance is absent too, but its subscription brings the instance's services.
                LookupKey::Address(address) => absent_addresses.contains(address) && !instances.contains(address),
            };
            !is_absent || now < *asked_at + ABSENT_QUESTION_TTL
        });
        self.by_question.retain(|_, age| self.by_age.contains_key(age));
        self.by_question.shrink_to_fit();
    }

    /// Encodes all subscriptions as messages, newest first, because those are likely to be needed next.
    pub fn encode_all(&self) -> Vec<Ask> {
        let newest_first: Vec<&LookupKey> = self.by_age.values().rev().map(|(question, _)| question).collect();
        newest_first.chunks(QUESTIONS_PER_ASK).map(|chunk| encode_subscriptions(chunk.iter().copied())).collect()
    }

    /// Whether `view` has each subscribed service or address, or lists it as absent.
    pub fn answered_by(&self, view: &View) -> bool {
        let Coverage::Partial { absent, absent_addresses } = &view.coverage else { return true };
        self.by_question.keys().all(|question| match question {
            LookupKey::Service(name) => view.services.contains_key(name) || absent.contains(name),
            LookupKey::Address(address) => view.vips.contains_key(address) || absent_addresses.contains(address),
        })
    }
}

/// Returns the addresses of the view's local instances, and of the instances of its headless services.
fn instance_addresses(view: &View) -> HashSet<IpAddr> {
    let mut addresses = HashSet::new();
    for service in view.services.values() {
        addresses.extend(service.endpoints.iter().map(|endpoint| endpoint.address));
        for instances in service.headless.iter().flat_map(|clusters| clusters.values()) {
            addresses.extend(instances.iter().map(|instance| instance.address));
        }
    }
    addresses
}

/// Encodes subscriptions as one message.
pub fn encode_subscriptions<'a>(lookup_keys: impl Iterator<Item = &'a LookupKey>) -> Ask {
    let mut ask = Ask::default();
    for question in lookup_keys {
        match question {
            LookupKey::Service(name) => ask.services.push(name.to_string()),
            LookupKey::Address(address) => ask.addresses.push(address.to_string()),
        }
    }
    ask
}

#[cfg(test)]
mod tests {
    use std::sync::LazyLock;
    use std::time::SystemTime;

    use isthmus_identity::RootAuthority;
    use isthmus_model::fixture::{service, view_of};
    use isthmus_model::view::LookupKey;

    use super::*;

    fn site() -> Site {
        Site {
            federation: "acme.mesh".parse().expect("valid"),
            cluster: "us-east".parse().expect("valid"),
            locality: "us-east-1/a".parse().expect("valid"),
        }
    }

    fn root() -> Vec<u8> {
        static ROOT: LazyLock<Vec<u8>> = LazyLock::new(|| {
            let root = RootAuthority::create(&site().federation, SystemTime::now()).expect("made");
            root.certificate().to_vec()
        });
        ROOT.clone()
    }

    fn roots(generation: u64) -> control::Update {
        let roots = Some(control::Roots { der: vec![root()], ..control::Roots::default() });
        control::Update { generation, roots, ..control::Update::default() }
    }

    fn absent(name: &str) -> control::Update {
        control::Update { absent: vec![name.to_owned()], ..control::Update::default() }
    }

    #[test]
    fn view_generation_increases_monotonically_across_streams() {
        let mut views = ViewTracker::new(site());
        let questions = Questions::default();
        let mut published = Vec::new();
        for generation in [90, 2, 2] {
            views.reset_for_stream(site());
            views.apply_update(roots(generation)).expect("valid");
            published.extend(views.view_to_publish(&questions, false).map(|view| view.generation));
        }
        assert_eq!(published, [1, 2, 3]);
    }

    #[test]
    fn a_new_streams_view_is_held_back_until_it_covers_the_subscriptions() {
        let mut views = ViewTracker::new(site());
        let mut questions = Questions::default();
        questions.subscribe(LookupKey::Service("shop/reviews".parse().expect("valid")), Instant::now());
        assert_eq!(views.view_to_publish(&questions, true), None, "nothing without roots");
        views.apply_update(roots(1)).expect("valid");
        assert_eq!(views.view_to_publish(&questions, false), None);
        assert!(views.holding());
        views.apply_update(absent("shop/reviews")).expect("valid");
        assert!(views.view_to_publish(&questions, false).is_some());
        questions.subscribe(LookupKey::Service("shop/ratings".parse().expect("valid")), Instant::now());
        views.apply_update(roots(3)).expect("valid");
        assert!(views.view_to_publish(&questions, false).is_some(), "new questions hold nothing back");
    }

    #[test]
    fn an_incomplete_view_is_published_after_the_time_limit() {
        let mut views = ViewTracker::new(site());
        let mut questions = Questions::default();
        questions.subscribe(LookupKey::Service("shop/reviews".parse().expect("valid")), Instant::now());
        views.apply_update(roots(1)).expect("valid");
        assert!(views.view_to_publish(&questions, true).is_some());
        assert!(!views.holding());
    }

    /// An update with the roots, `denied` revoked keys, a departure and the given registry epoch.
    fn denials(denied: u8, restored_at: u64, revision: u64) -> control::Update {
        let denied = (0..denied).map(|key| vec![key; 32]).collect();
        let departures = vec![control::Departure { cluster: "us-west".to_owned(), at: revision }];
        let roots = Some(control::Roots { der: vec![root()], denied, departures, restored_at, revision });
        control::Update { roots, ..control::Update::default() }
    }

    #[test]
    fn a_lagging_gateway_does_not_restore_denied_keys() {
        let mut views = ViewTracker::new(site());
        let questions = Questions::default();
        assert!(views.apply_update(denials(2, 0, 9)).expect("valid").is_some());
        // The next gateway does not know of the second revocation.
        views.reset_for_stream(site());
        assert!(views.apply_update(denials(1, 0, 8)).expect("valid").is_none());
        let view = views.view_to_publish(&questions, false).expect("with the roots that are known");
        assert_eq!((view.denied.len(), view.roots.to_vec()), (2, vec![root()]));
        assert_eq!(view.departures.values().map(|at| at.0).collect::<Vec<_>>(), [9]);
        assert_eq!(views.trust_epoch(), Epoch { revision: 9, ..Epoch::default() }, "it tells the gateway so");
        // The gateway catches up; a key may be trusted again then.
        assert!(views.apply_update(denials(1, 0, 10)).expect("valid").is_some());
        // A restored registry is later than the lost one, whatever its revision.
        views.reset_for_stream(site());
        assert!(views.apply_update(denials(0, 1, 3)).expect("valid").is_some());
        assert!(views.apply_update(denials(1, 0, 11)).expect("valid").is_none());
        // Malformed data is refused, even with a newer epoch.
        let mut malformed = denials(0, 2, 0);
        malformed.roots.as_mut().expect("told").der = vec![vec![0; 16]];
        views.apply_update(malformed).expect_err("no certificate");
        assert!(views.apply_update(denials(1, 1, 4)).expect("valid").is_some());
    }

    fn question(number: usize) -> LookupKey {
        LookupKey::Service(format!("shop/s{number}").parse().expect("valid"))
    }

    #[test]
    fn subscriptions_are_deduplicated_and_evicted_least_recent_first() {
        let mut questions = Questions::default();
        assert!(questions.subscribe(question(0), Instant::now()));
        assert!(questions.subscribe(LookupKey::Address([10, 0, 0, 1].into()), Instant::now()));
        assert!(!questions.subscribe(question(0), Instant::now()), "known");
        for number in 1..QUESTIONS_PER_SIDECAR_MAX {
            assert!(questions.subscribe(question(number), Instant::now()));
        }
        let asks = questions.encode_all();
        let asked: usize = asks.iter().map(|ask| ask.services.len() + ask.addresses.len()).sum();
        assert_eq!(asked, QUESTIONS_PER_SIDECAR_MAX);
        assert_eq!(asks[0].services[0], format!("shop/s{}", QUESTIONS_PER_SIDECAR_MAX - 1), "the newest first");
        assert!(asks.iter().all(|ask| ask.addresses.is_empty()), "the oldest is gone");
        let last = asks.last().expect("some");
        assert_eq!(last.services.last().map(String::as_str), Some("shop/s0"), "asked again, so not the oldest");
    }

    #[test]
    fn only_old_subscriptions_to_absent_services_and_addresses_are_dropped() {
        let start = Instant::now();
        let later = start + ABSENT_QUESTION_TTL;
        let mut view = view_of([service(1)]);
        view.coverage = Coverage::Partial {
            absent: ["shop/s0", "shop/s1"].map(|name| name.parse().expect("valid")).into(),
            absent_addresses: [[10, 0, 0, 1], [10, 0, 0, 2]].map(IpAddr::from).into(),
        };
        let cases = [
            (question(0), start, false, "deleted"),
            (question(1), later, true, "absent, but asked for lately"),
            (question(2), start, true, "not answered yet"),
            (LookupKey::Service(service(1).name.clone()), start, true, "present"),
            (LookupKey::Address([10, 0, 0, 1].into()), start, true, "an instance"),
            (LookupKey::Address([10, 0, 0, 2].into()), start, false, "a former instance"),
        ];
        let mut questions = Questions::default();
        for (question, asked_at, ..) in &cases {
            questions.subscribe(question.clone(), *asked_at);
        }

        questions.remove_absent(&view, later);
        for (question, _, is_kept, case) in cases {
            assert_eq!(!questions.subscribe(question, later), is_kept, "{case}");
        }
    }
}
