//! The `Observe` stream, which runs beside `Attach`: the sidecar reports its traffic, and receives log settings, taps
//! and dry runs. While calls are degraded, it also exchanges call results with other sidecars.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use isthmus_model::name::NamespacedName;
use isthmus_model::value::time::UnixMillis;
use isthmus_wire::comparison::{decode_reports, encode_reports};
use isthmus_wire::control::control_client::ControlClient;
use isthmus_wire::observe::{DryRun, DryRunResult, Instruction, PluginState as PluginMessage, Report, Taps};
use isthmus_wire::telemetry::{CALLS_PER_REPORT_MAX, decode_settings, encode_calls};
use isthmus_wire::{overload, skip_notices};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, sleep_until};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use tonic::transport::Channel;

use crate::comparisons::Comparisons;
use crate::metrics::Metrics;
use crate::net::ports::PortsExhausted;
use crate::plugins::PluginState;

/// The default and maximum report interval. The gateway may ask for a shorter one.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);
/// The shortest report interval.
const REPORT_INTERVAL_MIN: Duration = Duration::from_secs(1);
/// The pause before a stream that ended is reopened.
const PAUSE: Duration = Duration::from_secs(5);

/// The last dry run that the gateway requested, and the channel for its result.
pub type DryRunRequest = Option<(DryRun, mpsc::Sender<DryRunResult>)>;

/// Keeps an `Observe` stream open on the connection of `client`. Runs until the session aborts it.
pub(super) async fn keep_stream_open(
    client: ControlClient<Channel>,
    ticket: Vec<u8>,
    metrics: Arc<Metrics>,
    comparisons: Arc<Comparisons>,
    dry_runs: watch::Sender<DryRunRequest>,
) {
    loop {
        if let Err(status) = send_reports(client.clone(), ticket.clone(), &metrics, &comparisons, &dry_runs).await {
            tracing::debug!(%status, "the Observe stream to the gateway failed; retrying");
        }
        // Stop the taps of the ended stream; the next stream brings its own.
        metrics.telemetry.taps().follow(Taps::default());
        sleep(PAUSE).await;
    }
}

fn unix_millis() -> u64 {
    UnixMillis::from(SystemTime::now()).0
}

fn encode_plugin(name: NamespacedName, state: PluginState) -> PluginMessage {
    PluginMessage {
        name: name.to_string(),
        url: state.url,
        digest: state.digest.map(|digest| digest.0.to_vec()).unwrap_or_default(),
        problem: state.problem.unwrap_or_default(),
        lacks_landlock: state.lacks_landlock,
    }
}

async fn send_reports(
    mut client: ControlClient<Channel>,
    ticket: Vec<u8>,
    metrics: &Metrics,
    comparisons: &Comparisons,
    dry_runs: &watch::Sender<DryRunRequest>,
) -> Result<(), Status> {
    let (outbox, reports) = mpsc::channel(1);
    let (answers, mut answered) = mpsc::channel(1);
    let first =
        Report { ticket, software: env!("CARGO_PKG_VERSION").to_owned(), clock: unix_millis(), ..Report::default() };
    // This does not block: the channel has room for one message.
    let _ = outbox.send(first).await;
    let mut instructions = client.observe(ReceiverStream::new(reports)).await?.into_inner();
    let mut interval = REPORT_INTERVAL;
    let mut reported = Instant::now();
    let mut plugins = metrics.plugins.states();
    plugins.mark_changed();
    let mut has_news = false;
    loop {
        let taps = metrics.telemetry.taps();
        let pause = if taps.is_on() || has_news { REPORT_INTERVAL_MIN } else { interval };
        tokio::select! {
            instruction = instructions.message() => {
                let Some(Instruction { settings, report_interval, dry_run, taps, pooled }) = instruction? else { return Ok(()) };
                comparisons.add_pooled_results(&decode_reports(&pooled).map_err(|error| Status::invalid_argument(error.to_string()))?);
                if let Some(settings) = settings {
                    match decode_settings(settings) {
                        Ok(settings) => metrics.telemetry.set_settings(Arc::new(settings)),
                        Err(error) => tracing::warn!(%error, "the gateway's log settings are of a later version: the last ones stay"),
                    }
                }
                if report_interval > 0 {
                    interval = Duration::from_millis(report_interval).clamp(REPORT_INTERVAL_MIN, REPORT_INTERVAL);
                }
                if let Some(taps) = taps {
                    metrics.telemetry.taps().follow(taps);
                }
                if let Some(dry_run) = dry_run {
                    dry_runs.send_replace(Some((dry_run, answers.clone())));
                }
            }
            dry_run_result = answered.recv() => {
                if outbox.send(Report { dry_run_result, ..Report::default() }).await.is_err() {
                    return Ok(());
                }
            }
            // `changed` cannot fail, because `metrics` owns the sender.
            Ok(()) = plugins.changed(), if !has_news => has_news = !plugins.borrow_and_update().is_empty(),
            () = comparisons.wait_for_reports(), if !has_news => has_news = true,
            () = metrics.skip_notices.wait(), if !has_news => has_news = true,
            () = metrics.unknown_keys.wait(), if !has_news => has_news = true,
            () = metrics.overloads.wait(), if !has_news => has_news = true,
            // Delay the report after dialing another cluster, because a call is counted only when it ends.
            () = metrics.pairs.dialed_remote.notified(), if !has_news && !taps.is_on() => {
                has_news = true;
                reported = Instant::now();
            }
            () = sleep_until(reported + pause) => {
                has_news = false;
                let (covers, calls) = metrics.pairs.take_calls();
                let covers = u64::try_from(covers.as_millis()).unwrap_or(u64::MAX);
                let calls = calls.iter().map(|(edge, tally)| encode_calls(edge, tally)).collect();
                let operations = metrics.operations.take_calls();
                let operations = operations.iter().take(CALLS_PER_REPORT_MAX).map(|(edge, tally)| encode_calls(edge, tally)).collect();
                reported = Instant::now();
                let plugins = plugins.borrow().clone().into_iter().map(|(name, state)| encode_plugin(name, state)).collect();
                let comparisons = encode_reports(&comparisons.take_reports());
                let redirection_lost = metrics.redirection_lost.get() == 1;
                let ports_exhausted = PortsExhausted::recent().is_some();
                let skipped = metrics.skip_notices.take().into_iter().map(skip_notices::encode).collect();
                let overloads = overload::encode(&metrics.overloads.reports());
                let unknown_key_issuers = metrics.unknown_keys.take().into_iter().collect();
                let report = Report { calls, operations, covers, clock: unix_millis(), tapped: taps.take(), plugins, comparisons, redirection_lost, ports_exhausted, skipped, overloads, unknown_key_issuers, ..Report::default() };
                if outbox.send(report).await.is_err() {
                    return Ok(());
                }
            }
        }
    }
}
