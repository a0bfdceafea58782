//! The gateway's own telemetry: its data plane's logs, traces and call counts, the age of problems, and warnings of
//! expiring certificates.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use isthmus_model::rules::telemetry::TelemetrySettings;
use isthmus_model::view::{PolicyTarget, View};
use isthmus_proxy::DataPlane;
use tokio::sync::watch;
use tokio::time::{Instant, interval};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::observe::state::AdminState;
use crate::sidecars::live::ReporterId;

/// How often problems are polled.
const PROBLEMS_EVERY: Duration = Duration::from_secs(10);
/// How often the log repeats the warning of an expiring certificate.
const EXPIRY_LOGGED_EVERY: Duration = Duration::from_secs(24 * 3600);

/// Starts the telemetry tasks, which run until `shutdown`.
pub(crate) fn start(state: &AdminState, plane: &DataPlane, tasks: &TaskTracker, shutdown: &CancellationToken) {
    let spawn = |work| tasks.spawn(shutdown.clone().run_until_cancelled_owned(work));
    spawn(Box::pin(follow_settings(state.config.telemetry(), state.clone(), plane.clone())) as Work);
    spawn(Box::pin(state.live.clone().follow(plane.clone())));
    spawn(Box::pin(state.live.clone().follow_skipped(plane.clone())));
    spawn(Box::pin(state.live.comparisons.clone().run_exchanges(ReporterId::default(), plane.clone())));
    spawn(Box::pin(state.live.overloads.clone().follow(plane.clone())));
    spawn(Box::pin(date_problems(state.clone())));
    spawn(Box::pin(log_expiring_certificates(state.clone())));
    let plane = plane.clone();
    let ended = shutdown.clone().cancelled_owned();
    tasks.spawn(async move { plane.export_spans(ended).await });
}

/// Polls the current problems, to record when each first appeared.
async fn date_problems(state: AdminState) {
    let mut look = interval(PROBLEMS_EVERY);
    loop {
        look.tick().await;
        state.problems();
    }
}

async fn log_expiring_certificates(state: AdminState) {
    let mut look = interval(PROBLEMS_EVERY);
    let mut logged = BTreeMap::<String, Instant>::new();
    loop {
        look.tick().await;
        logged.retain(|_, at| at.elapsed() < EXPIRY_LOGGED_EVERY);
        for problem in state.read(SystemTime::now().into()).expiry_problems() {
            let text = format!("{}: {}", problem.about.unwrap_or_default(), problem.reason);
            logged.entry(text).or_insert_with_key(|text| {
                tracing::warn!("{text}");
                Instant::now()
            });
        }
    }
}

type Work = std::pin::Pin<Box<dyn Future<Output = ()> + Send>>;

/// Applies to the data plane the `Telemetry` objects that select all workloads or the ingress.
async fn follow_settings(defaults: TelemetrySettings, state: AdminState, plane: DataPlane) {
    let mut view: watch::Receiver<Arc<View>> = state.snapshots;
    let own = state.config.listen.east_west.ip();
    loop {
        let current = view.borrow_and_update().clone();
        let targets = [PolicyTarget::Workload(None, own), PolicyTarget::Ingress(&[])];
        let objects = targets.into_iter().flat_map(|target| current.telemetry_for(target));
        plane.telemetry().set_settings(Arc::new(defaults.with(objects)));
        if view.changed().await.is_err() {
            return;
        }
    }
}
