//! Events that help to explain the charts: silent clusters and sidecars, a new leader, services without a ready
//! instance.

use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, SystemTime};

use isthmus_api::{Event, Severity};
use isthmus_model::health::Reach;
use isthmus_model::name::{ClusterName, ServiceName};
use isthmus_model::value::map::{DiffItem, OrdMap};
use isthmus_model::view::{Service, View};
use tokio::sync::watch;
use tokio::time::{Instant, interval};

use crate::sidecars::Attached;

/// The most events that are kept.
const EVENTS_MAX: usize = 500;
/// Service changes are ignored for this long after startup, while the gateway first hears from the others.
const SETTLED_AFTER: Duration = Duration::from_secs(10);
/// The most services, or sidecars, that get an event each when many change at once.
const REPORTED_MAX: usize = 10;
/// How often sidecars are checked for silence.
const SIDECARS_EVERY: Duration = Duration::from_secs(5);

/// The last events. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct Events(Arc<Mutex<VecDeque<Event>>>);

impl Events {
    /// Returns the events, the latest first.
    #[must_use]
    pub fn list(&self) -> Vec<Event> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).iter().rev().cloned().collect()
    }

    /// Records changes of the view and of this gateway's sidecars until dropped.
    pub async fn follow(self, mut view: watch::Receiver<Arc<View>>, attached: Attached) {
        let mut before = view.borrow_and_update().clone();
        let (mut known, mut look) = (Sidecars::new(), interval(SIDECARS_EVERY));
        let settled = Instant::now() + SETTLED_AFTER;
        loop {
            tokio::select! {
                changed = view.changed() => {
                    if changed.is_err() {
                        return;
                    }
                    let now = view.borrow_and_update().clone();
                    let mut news = changes(&before, &now);
                    news.retain(|(_, _, service)| service.is_none() || Instant::now() > settled);
                    before = now;
                    self.add(news);
                }
                _ = look.tick() => {
                    let now = sidecars(&attached);
                    self.add(sidecar_changes(&known, &now));
                    known = now;
                }
            }
        }
    }

    fn add(&self, news: News) {
        let at = SystemTime::now().into();
        let mut events = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        events.extend(news.into_iter().map(|(severity, text, service)| Event { at, severity, text, service }));
        let excess = events.len().saturating_sub(EVENTS_MAX);
        events.drain(..excess);
    }
}

/// Whether each sidecar is silent, by workload and address.
type Sidecars = BTreeMap<(String, IpAddr), bool>;

fn sidecars(attached: &Attached) -> Sidecars {
    let named = attached.list().into_iter().filter_map(|sidecar| {
        let workload = sidecar.identity.as_workload()?.to_string();
        Some(((workload, sidecar.address), sidecar.silent_for.is_some()))
    });
    named.collect()
}

fn sidecar_changes(before: &Sidecars, now: &Sidecars) -> News {
    let mut news = News::new();
    for (silence, severity, what) in
        [(true, Severity::Notice, "does not answer"), (false, Severity::Good, "answers again")]
    {
        let was_silent = |sidecar| before.get(sidecar).copied().unwrap_or_default();
        let changed =
            now.iter().filter(|(sidecar, is_silent)| **is_silent == silence && was_silent(sidecar) != silence);
        let changed: Vec<_> = changed.map(|(sidecar, _)| sidecar).collect();
        for (workload, address) in changed.iter().take(REPORTED_MAX) {
            news.push((severity, format!("the sidecar of {workload} at {address} {what}"), None));
        }
        if let further @ 1.. = changed.len().saturating_sub(REPORTED_MAX) {
            news.push((severity, format!("the same happened to {further} further sidecars"), None));
        }
    }
    news
}

type News = Vec<(Severity, String, Option<ServiceName>)>;

/// Returns the events for the difference between two views.
fn changes(before: &View, now: &View) -> News {
    let mut news = News::new();
    let reach = |view: &View| -> BTreeMap<ClusterName, bool> {
        let is_up = |gateways: &BTreeMap<_, isthmus_model::view::Gateway>| {
            gateways.values().any(|gateway| gateway.reach != Reach::Down)
        };
        view.clusters.iter().map(|(name, cluster)| (name.clone(), is_up(&cluster.gateways))).collect()
    };
    let (were, are) = (reach(before), reach(now));
    for (cluster, is_up) in &are {
        match (were.get(cluster), is_up) {
            (Some(true), false) => news.push((Severity::Bad, format!("{cluster} does not answer"), None)),
            (Some(false), true) => news.push((Severity::Good, format!("{cluster} answers again"), None)),
            (None, _) => news.push((Severity::Good, format!("{cluster} is a member"), None)),
            _ => {}
        }
    }
    let gone = were.keys().filter(|cluster| !are.contains_key(*cluster));
    news.extend(gone.map(|cluster| (Severity::Notice, format!("{cluster} has left"), None)));
    if let Some(leader) =
        now.agreement.leader.as_ref().filter(|leader| before.agreement.leader.as_ref() != Some(leader))
    {
        news.push((Severity::Good, format!("{leader} leads the registry"), None));
    }
    match (before.agreement.stale_since, now.agreement.stale_since) {
        (None, Some(_)) => news.push((Severity::Bad, "the registry has no quorum".to_owned(), None)),
        (Some(_), None) => news.push((Severity::Good, "the registry has a quorum again".to_owned(), None)),
        _ => {}
    }
    news.extend(service_changes(&before.services, &now.services, &now.site.cluster));
    news
}

fn service_changes(
    before: &OrdMap<ServiceName, Arc<Service>>,
    now: &OrdMap<ServiceName, Arc<Service>>,
    own: &ClusterName,
) -> News {
    let mut news = News::new();
    let mut further = 0;
    for difference in before.diff(now) {
        let DiffItem::Update { old: (_, known), new: (name, service) } = difference else { continue };
        let (were, are) = (ready_in(known, own), ready_in(service, own));
        if were == are {
            continue;
        }
        if news.len() >= REPORTED_MAX {
            further += 1;
            continue;
        }
        let joined =
            |clusters: &[&ClusterName]| clusters.iter().map(|cluster| cluster.as_str()).collect::<Vec<_>>().join(", ");
        let lost: Vec<_> = were.iter().filter(|cluster| !are.contains(cluster)).copied().collect();
        let (severity, text) = match (lost.as_slice(), are.as_slice()) {
            (_, []) => (Severity::Bad, format!("{name} has no ready instance anywhere")),
            ([], _) => (Severity::Good, format!("{name} is ready in {}", joined(&are))),
            (lost, _) => (
                Severity::Notice,
                format!("{name} has no ready instance in {}; {} serves it", joined(lost), joined(&are)),
            ),
        };
        news.push((severity, text, Some(name.clone())));
    }
    if further > 0 {
        news.push((Severity::Notice, format!("the same happened to {further} further services"), None));
    }
    news
}

/// Returns the clusters that have a ready instance, whether or not their gateways are reachable.
fn ready_in<'a>(service: &'a Service, own: &'a ClusterName) -> Vec<&'a ClusterName> {
    let is_ready = service.endpoints.iter().any(|endpoint| endpoint.answers_any());
    let remotes = service.remotes.iter().filter(|remote| remote.capacity.ready > 0).map(|remote| &remote.cluster.name);
    is_ready.then_some(own).into_iter().chain(remotes).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn silent_and_returning_sidecars_cause_events_but_stopped_ones_do_not() {
        let sidecar = |number: u8| ("shop/reviews".to_owned(), IpAddr::from([10, 0, 0, number]));
        let texts = |before: &Sidecars, now: &Sidecars| -> Vec<String> {
            sidecar_changes(before, now).into_iter().map(|(_, text, _)| text).collect()
        };
        let well: Sidecars = (0..12).map(|number| (sidecar(number), false)).collect();
        assert_eq!(texts(&Sidecars::new(), &well), [""; 0]);
        let mut one = well.clone();
        one.insert(sidecar(3), true);
        assert_eq!(texts(&well, &one), ["the sidecar of shop/reviews at 10.0.0.3 does not answer"]);
        assert_eq!(texts(&one, &well), ["the sidecar of shop/reviews at 10.0.0.3 answers again"]);
        assert_eq!(texts(&one, &Sidecars::new()), [""; 0]);
        let none = well.keys().map(|sidecar| (sidecar.clone(), true)).collect();
        let reported = texts(&well, &none);
        assert_eq!((reported.len(), reported[10].as_str()), (11, "the same happened to 2 further sidecars"));
    }
}
