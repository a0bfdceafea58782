//! Records failovers and other changes. The journal is the one source of `isthmus event list`, the log's lines,
//! Kubernetes Events, the dashboard's timeline and `isthmus_failover_seconds`.
//!
//! Each gateway derives the events from its own view, so they need no quorum, and outlive the cluster that they are
//! about.

mod callers;
mod federation;
mod roles;
mod services;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime};

use isthmus_api::{Event, EventKey, Severity};
use isthmus_model::health::Reach;
use isthmus_model::name::ClusterName;
use isthmus_model::view::View;
use tokio::sync::{Notify, mpsc};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::io::state_file::StateFile;
use crate::observe::state::AdminState;
use crate::sidecars::live::Observation;

/// The journal's file in the data directory.
const FILE: &str = "events.json";
/// Nothing is recorded for this long after startup, while the first reports of peers and instances arrive.
const STARTUP_GRACE: Duration = Duration::from_secs(10);
/// The minimum interval between checks of the view. A state that lasts less than this can be missed.
const CHECK_INTERVAL_MIN: Duration = Duration::from_millis(500);
/// The maximum interval between checks. Polling is needed because sidecar reports do not change the view.
const CHECK_INTERVAL_MAX: Duration = Duration::from_secs(5);
/// How long a check waits when a cluster begins to count as down. TCP's backoff stretches a loss of under a second
/// beyond the heartbeat timeout, but not by this much.
const DOWN_CONFIRMATION_DELAY: Duration = Duration::from_secs(2);
/// The minimum interval between saves of the journal. A crash loses at most this much history.
const SAVE_INTERVAL: Duration = Duration::from_secs(2);
/// The maximum interval between saves during an ongoing event. A crash shortens the event's recorded duration by at
/// most this much.
const SAVE_INTERVAL_MAX: Duration = Duration::from_secs(300);
/// The maximum number of events queued for the Kubernetes API.
const QUEUED_EVENTS_MAX: usize = 2_500;

type Observations = BTreeMap<EventKey, Observation>;

/// Loads the journal, and returns the task that updates and saves it until `shutdown`.
pub(crate) fn start_journal(state: AdminState, shutdown: CancellationToken) -> impl Future<Output = ()> {
    *state.live.journal() = StateFile::new(&state.config.data_dir, FILE).load();
    async move {
        let unsaved = Notify::new();
        let (written, unwritten) = mpsc::channel(QUEUED_EVENTS_MAX);
        let writing = async {
            if let Some(pod) = &state.pod {
                pod.write_events(unwritten, &state.live).await;
            }
        };
        let following = detect_events(&state, |event| {
            log_event(&event);
            unsaved.notify_one();
            if state.pod.is_some() {
                // If the queue is full because the API server is unavailable, skip the Kubernetes Event. The journal
                // still has the event.
                let _ = written.try_send(event);
            }
        });
        let saving = save_on_change(&state, &unsaved, &shutdown);
        tokio::join!(shutdown.run_until_cancelled(following), shutdown.run_until_cancelled(writing), saving);
    }
}

async fn detect_events(state: &AdminState, report: impl Fn(Event)) {
    sleep(STARTUP_GRACE).await;
    let mut views = state.snapshots.clone();
    let mut before = state.read(SystemTime::now().into());
    let failed = state.live.journal().failed_clusters();
    let mut services = services::ServiceEvents::from_snapshot(&before, failed);
    let mut callers = callers::CallerEvents::default();
    let mut federation = federation::FederationEvents::default();
    loop {
        views.mark_unchanged();
        let mut now = state.read(SystemTime::now().into());
        if !down_clusters(&now.snapshot).is_subset(&down_clusters(&before.snapshot)) {
            sleep(DOWN_CONFIRMATION_DELAY).await;
            now = state.read(SystemTime::now().into());
        }
        let mut changes = services.update(&before, &now);
        changes.extend(federation.changes_since(&before, &now));
        // Observations from the view override observations from callers, because they name a more precise cause.
        let mut states = callers.current_observations(state, &now);
        states.extend(services.current_observations().chain(federation::current_observations(&now)));
        let news = state.live.journal().update(now.now, states, changes);
        news.into_iter().for_each(&report);
        before = now;
        sleep(CHECK_INTERVAL_MIN).await;
        tokio::select! {
            changed = views.changed() => if changed.is_err() { return },
            () = state.live.standby_called.notified() => {}
            () = sleep(CHECK_INTERVAL_MAX) => {}
        }
    }
}

fn down_clusters(view: &View) -> BTreeSet<&ClusterName> {
    let down = view.clusters.values().filter(|cluster| cluster.gateways.values().all(|one| one.reach == Reach::Down));
    down.map(|cluster| &cluster.name).collect()
}

/// Saves the journal after each change. During an ongoing event, also saves it periodically and at shutdown.
async fn save_on_change(state: &AdminState, unsaved: &Notify, shutdown: &CancellationToken) {
    loop {
        let has_changed = tokio::select! {
            biased;
            () = unsaved.notified() => true,
            _ = timeout(SAVE_INTERVAL_MAX, shutdown.cancelled()) => false,
        };
        let is_last = shutdown.is_cancelled();
        if has_changed || !state.live.ongoing_events().is_empty() {
            let journal = state.live.journal().clone();
            StateFile::new(&state.config.data_dir, FILE).save(journal).await;
        }
        if is_last {
            return;
        }
        shutdown.run_until_cancelled(sleep(SAVE_INTERVAL)).await;
    }
}

fn log_event(Event { key, text, severity, duration_ms, ended_at, .. }: &Event) {
    let kind = key.kind;
    let service = key.service.as_ref().map(tracing::field::display);
    match (duration_ms, ended_at) {
        (Some(_), Some(_)) => tracing::info!(?kind, service, "ended: {text}"),
        (Some(_), None) if *severity != Severity::Good => tracing::warn!(?kind, service, "{text}"),
        _ => tracing::info!(?kind, service, "{text}"),
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::sync::Arc;

    use isthmus_api::EventKind;
    use isthmus_model::health::{PeerHealth, PeerTable};
    use tokio::sync::watch;

    use super::*;
    use crate::observe::state::fixture::World;

    /// Returns whether the journal gets an outage when us-west counts as down for `length`.
    async fn is_recorded(length: Duration) -> bool {
        let mut state = World::sample().state;
        let views = watch::Sender::new(state.snapshots.borrow().clone());
        let peers = watch::Sender::new(state.peers.borrow().clone());
        state.snapshots = views.subscribe();
        state.peers = peers.subscribe();

        let outage = async {
            for (reach, length) in [(Reach::Up, 2 * STARTUP_GRACE), (Reach::Down, length), (Reach::Up, STARTUP_GRACE)] {
                peers.send_replace(Arc::new(PeerTable::unit(2, PeerHealth { reach, ..PeerHealth::default() })));
                views.send_modify(|view| {
                    let west: ClusterName = "us-west".parse().expect("valid");
                    let cluster = Arc::make_mut(view).clusters.get_mut(&west).expect("a member");
                    Arc::make_mut(cluster).gateways.values_mut().for_each(|gateway| gateway.reach = reach);
                });
                sleep(length).await;
            }
        };
        let is_recorded = Cell::new(false);
        let report = |event: Event| is_recorded.set(is_recorded.get() || event.key.kind == EventKind::ClusterDown);
        tokio::select! {
            () = detect_events(&state, report) => {}
            () = outage => {}
        }
        is_recorded.get()
    }

    #[tokio::test(start_paused = true)]
    async fn one_second_outage_records_no_event() {
        assert!(!is_recorded(Duration::from_secs(1)).await);
        assert!(is_recorded(Duration::from_secs(3)).await);
    }
}
