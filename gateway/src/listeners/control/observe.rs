//! A sidecar's `Observe` stream, on which it reports its traffic and receives telemetry settings, taps and dry runs.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use isthmus_model::name::Label;
use isthmus_model::name::spiffe::SpiffeId;
use isthmus_model::rules::plugin::PLUGINS_MAX;
use isthmus_model::rules::telemetry::{CallCounts, Edge, LogFilter, PerSide, TelemetrySettings};
use isthmus_model::value::time::UnixMillis;
use isthmus_model::view::{PolicyTarget, View};
use isthmus_wire::comparison::{decode_reports, encode_reports};
use isthmus_wire::observe::{Comparison, DryRun, DryRunResult, Instruction, Overload, Report, Taps};
use isthmus_wire::telemetry::{CALLS_PER_REPORT_MAX, decode_calls, encode_settings};
use isthmus_wire::{overload, skip_notices};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep_until, timeout};
use tonic::{Status, Streaming};

use super::attach::{ControlContext, HELLO_TIMEOUT};
use crate::sidecars::attached::{ObservedSidecar, PendingDryRun};
use crate::sidecars::live::{REPORT_INTERVAL, ReporterId};

/// The shortest interval between two reports. Sidecars wait at least a second.
const REPORT_INTERVAL_MIN: Duration = Duration::from_millis(500);

pub(super) type InstructionSender = mpsc::Sender<Result<Instruction, Status>>;

/// Serves the stream until it ends.
pub(super) async fn serve(
    inputs: Arc<ControlContext>,
    mut incoming: Streaming<Report>,
    outgoing: &InstructionSender,
) -> Result<(), Status> {
    let first = timeout(HELLO_TIMEOUT, incoming.message()).await;
    let first =
        first.map_err(|_| Status::deadline_exceeded("timed out waiting for the first report"))??.unwrap_or_default();
    let watched = inputs.attached.by_ticket(&first.ticket);
    let (watched, asked) =
        watched.ok_or_else(|| Status::unauthenticated("unknown ticket: no attached sidecar has it"))?;
    watched.record_report(UnixMillis(first.clock), Some(first.software));
    tokio::select! {
        ended = serve_stream(&inputs, &watched, asked, incoming, outgoing) => ended,
        // Detaching here also works while `serve_stream` is blocked on a sidecar that does not read.
        () = watched.wait_until_detached() => Ok(()),
        () = inputs.shutdown.cancelled() => Err(Status::unavailable("the gateway is stopping")),
    }
}

async fn serve_stream(
    inputs: &ControlContext,
    watched: &ObservedSidecar,
    mut asked: mpsc::Receiver<PendingDryRun>,
    mut incoming: Streaming<Report>,
    outgoing: &InstructionSender,
) -> Result<(), Status> {
    let gone = |_| Status::cancelled("the sidecar disconnected");
    // The number of the last dry run, and the channel for its result.
    let mut dry_run = 0;
    let mut waiting = None::<oneshot::Sender<DryRunResult>>;
    let mut view = inputs.view.clone();
    let orders = inputs.live.orders();
    let mut interval = REPORT_INTERVAL;
    let mut sent_settings = None;
    let mut taps = None;
    let mut ordered_anew = orders.watch();
    let mut reported = Instant::now();
    loop {
        let current = view.borrow_and_update().clone();
        ordered_anew.mark_unchanged();
        let ordered = orders.of(&current, &watched.identity, watched.address);
        let settings = settings_for(&inputs.telemetry, &current, watched, ordered.logged);
        let next = inputs.live.report_interval();
        let is_new = sent_settings.as_ref() != Some(&settings);
        // The first instruction always lists the taps, because the sidecar may still run those of another gateway.
        let has_other_taps = taps.as_ref() != Some(&ordered.taps);
        if is_new || next != interval || has_other_taps {
            let instruction = Instruction {
                settings: is_new.then(|| encode_settings(&settings)),
                report_interval: u64::try_from(next.as_millis()).unwrap_or_default(),
                taps: has_other_taps.then(|| Taps { taps: ordered.taps.clone() }),
                ..Instruction::default()
            };
            interval = next;
            sent_settings = Some(settings);
            taps = Some(ordered.taps);
            outgoing.send(Ok(instruction)).await.map_err(gone)?;
        }
        tokio::select! {
            () = inputs.live.changed(interval) => {}
            _ = ordered_anew.changed() => {}
            () = sleep_until(ordered.until.unwrap_or_else(Instant::now)), if ordered.until.is_some() => {}
            changed = view.changed() => if changed.is_err() { return Ok(()) },
            () = given_up(&mut waiting) => waiting = None,
            Some((question, answer)) = asked.recv(), if waiting.is_none() => {
                dry_run += 1;
                waiting = Some(answer);
                let instruction = Instruction { dry_run: Some(DryRun { number: dry_run, ..question }), ..Instruction::default() };
                outgoing.send(Ok(instruction)).await.map_err(gone)?;
            }
            report = incoming.message() => {
                let Some(mut report) = report? else { return Ok(()) };
                if let Some(dry_run_result) = report.dry_run_result.take() {
                    // Drop the result of an earlier dry run, whose client has given up.
                    if let Some(answer) = waiting.take_if(|_| dry_run_result.number == dry_run) {
                        let _ = answer.send(dry_run_result);
                    }
                    continue;
                }
                // Delay an early report, and thereby all later ones.
                sleep_until(reported + REPORT_INTERVAL_MIN).await;
                reported = Instant::now();
                watched.record_report(UnixMillis(report.clock), None);
                orders.take(watched.address, std::mem::take(&mut report.tapped));
                if report.plugins.len() > PLUGINS_MAX {
                    return Err(Status::invalid_argument(format!("a sidecar has at most {PLUGINS_MAX} plug-ins")));
                }
                watched.record_state(std::mem::take(&mut report.plugins), report.redirection_lost, report.ports_exhausted);
                record_report(inputs, &watched.identity, &report)?;
                let skipped = skip_notices::decode(&report.skipped).map_err(|error| Status::invalid_argument(error.to_string()))?;
                inputs.live.record_skipped(&current, skipped);
                record_overloads(inputs, &current, watched, &report.overloads)?;
                record_unknown_keys(inputs, &current, &report.unknown_key_issuers);
                let pooled = exchange_results(inputs, &current, watched, &report.comparisons)?;
                if !pooled.is_empty() {
                    outgoing.send(Ok(Instruction { pooled, ..Instruction::default() })).await.map_err(gone)?;
                }
            }
        }
    }
}

/// Records the reported issuers that a policy names. Made-up ones would crowd out the others.
fn record_unknown_keys(inputs: &ControlContext, view: &View, issuers: &[String]) {
    if issuers.is_empty() {
        return;
    }
    let reported: BTreeSet<&String> = issuers.iter().collect();
    let rules = view.authentications.values().flat_map(|policy| policy.rules.iter());
    for rule in rules.filter(|rule| reported.contains(&rule.issuer)) {
        inputs.unknown_keys.add(&rule.issuer);
    }
}

/// Returns when the client of the dry run has given up.
async fn given_up(waiting: &mut Option<oneshot::Sender<DryRunResult>>) {
    match waiting {
        Some(answer) => answer.closed().await,
        None => std::future::pending().await,
    }
}

/// Returns a sidecar's telemetry settings. A temporary log filter, `logged`, overrides the configured ones.
fn settings_for(
    defaults: &TelemetrySettings,
    view: &View,
    watched: &ObservedSidecar,
    logged: Option<LogFilter>,
) -> TelemetrySettings {
    let target = PolicyTarget::Workload(watched.identity.as_workload(), watched.address);
    let mut settings = defaults.with(view.telemetry_for(target));
    if let Some(filter) = logged {
        settings.logged = PerSide::both(filter);
    }
    settings
}

fn record_report(inputs: &ControlContext, identity: &SpiffeId, report: &Report) -> Result<(), Status> {
    if report.calls.len().max(report.operations.len()) > CALLS_PER_REPORT_MAX {
        return Err(Status::invalid_argument(format!("a report has at most {CALLS_PER_REPORT_MAX} entries")));
    }
    let calls: Result<Vec<_>, _> = report.calls.iter().chain(&report.operations).map(decode_calls).collect();
    let calls = calls.map_err(|error| Status::invalid_argument(error.to_string()))?;
    let calls = calls.into_iter().map(|(edge, tally)| restrict_to_identity(identity, edge, tally));
    inputs.live.record_calls(&identity.to_string(), Duration::from_millis(report.covers), calls);
    Ok(())
}

/// Records the overloads that a sidecar reports. An untrusted namespace speaks only for its own services.
fn record_overloads(
    inputs: &ControlContext,
    view: &View,
    watched: &ObservedSidecar,
    records: &[Overload],
) -> Result<(), Status> {
    let reports = overload::decode(records).map_err(|error| Status::invalid_argument(error.to_string()))?;
    let tenant = untrusted_namespace(view, watched);
    let believed = reports.into_iter().filter(|report| {
        view.services.contains_key(&report.service)
            && tenant.as_ref().is_none_or(|own| *own == report.service.namespace)
    });
    inputs.live.overloads.record_from_sidecar(watched.address, believed);
    Ok(())
}

fn untrusted_namespace(view: &View, watched: &ObservedSidecar) -> Option<Label> {
    let namespace = &watched.identity.as_workload()?.namespace;
    (!view.forwarders.namespaces.contains(namespace)).then(|| namespace.clone())
}

/// Records this sidecar's call statistics, and returns other data planes' statistics for the services that are slow or
/// failing for it.
fn exchange_results(
    inputs: &ControlContext,
    view: &View,
    watched: &ObservedSidecar,
    own: &[Comparison],
) -> Result<Vec<Comparison>, Status> {
    let own = decode_reports(own).map_err(|error| Status::invalid_argument(error.to_string()))?;
    let workload = watched.identity.as_workload().cloned();
    let tenant = untrusted_namespace(view, watched);
    Ok(encode_reports(
        &inputs
            .live
            .comparisons
            .exchange_reports(&ReporterId { tenant, workload, address: Some(watched.address) }, own),
    ))
}

/// Restricts a report to calls that this sidecar can make or receive: it may name an app only in its own namespace.
fn restrict_to_identity(identity: &SpiffeId, edge: Edge, tally: CallCounts) -> (Edge, CallCounts) {
    let own = identity.trust_domain.cluster.as_str();
    let namespace = identity.as_workload().map_or("", |workload| workload.namespace.as_str());
    if edge.source.is_empty() {
        // An empty source marks inbound calls from clients without an identity.
        let is_own = edge.service.split_once('/').is_some_and(|(of, _)| of == namespace);
        let service = if is_own { edge.service } else { "".into() };
        return (Edge { source_cluster: "".into(), cluster: own.into(), service, ..edge }, tally);
    }
    let app = edge.source.split_once('/').map_or(&*edge.source, |(_, app)| app);
    let source = format!("{namespace}/{app}").into();
    (Edge { source, source_cluster: own.into(), ..edge }, tally)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reported_calls_are_restricted_to_the_sidecars_namespace_and_cluster() {
        let identity = "spiffe://us-east.acme.mesh/ns/shop/sa/web".parse().expect("valid");
        let vouched = |source: &str, cluster: &str| {
            let edge =
                Edge { source: source.into(), source_cluster: "x".into(), cluster: cluster.into(), ..Edge::default() };
            let (edge, _) = restrict_to_identity(&identity, edge, CallCounts::default());
            [edge.source, edge.source_cluster, edge.cluster].map(String::from)
        };
        assert_eq!(vouched("bank/web", "us-west"), ["shop/web", "us-east", "us-west"]);
        assert_eq!(vouched("", "us-west"), ["", "", "us-east"]);
    }
}
