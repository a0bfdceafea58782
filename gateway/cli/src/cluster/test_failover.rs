//! `isthmus cluster test-failover`: repeats recent calls as dry runs, as if a cluster were lost.
//!
//! Losing a cluster moves three kinds of calls. Calls that the cluster serves go to other clusters. Calls that it relays
//! need another path. Calls that originate there must be made by the same workloads in other clusters, or enter at
//! their ingress.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::{StreamExt, stream};
use isthmus_api::{
    CONTEXT_OF, CallExamples, EntryPoint, ExplainRequest, Explanation, INGRESS_STEP, Status, Step, StepState,
};
use isthmus_model::name::ClusterName;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::advice::{CliTarget, TARGET};
use crate::client::unreadable;
use crate::table::printable;
use crate::{Asker, CliError, notify};

pub(super) const EXAMPLES: &str = "\
It exits with 1 if a call would fail. No call moves, and no application gets a request.
Run it in a cluster that administers the federation: other clusters try only their own calls.

Examples:
  isthmus cluster test-failover
  isthmus cluster test-failover us-east -n shop --strict";

/// The maximum number of callers that are tested concurrently. A sidecar makes one dry run at a time.
const CONCURRENT_CALLERS_MAX: usize = 8;
/// The maximum number of other clusters from which a workload's call is tested.
const OTHER_CLUSTERS_MAX: usize = 3;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The cluster that is assumed to be lost; by default, each in turn
    cluster: Option<ClusterName>,
    /// Also exit with 1 if some calls could not be tried, or there were none
    #[arg(long)]
    strict: bool,
}

#[derive(Default, Serialize, Deserialize)]
struct FailoverReport {
    trials: Vec<Trial>,
    /// The calls that could not be tried, each with the reason.
    not_tried: BTreeSet<String>,
    /// The ingresses that lack a route which other ingresses have. They may serve other hosts.
    #[serde(default)]
    unrouted: BTreeSet<String>,
    /// The number of calls that never fail over, such as most calls to cluster-local names.
    staying: usize,
}

#[derive(Serialize, Deserialize)]
struct Trial {
    call: ExplainRequest,
    #[serde(flatten)]
    explanation: Explanation,
}

pub(super) async fn run(asker: &Asker, args: &Args) -> Result<(), CliError> {
    if let Some(cluster) = &args.cluster {
        // Validate the name: the gateway refuses this request if the cluster is not a member.
        asker.client.get(&format!("/v1/clusters/{cluster}/evacuation")).await?;
    }
    let status: Status =
        serde_json::from_value(asker.client.get("/v1/status").await?).map_err(|error| unreadable(&error))?;
    let mut answer = asker.client.post_slow("/v1/calls", &()).await?;
    answer.get_mut("calls").into_iter().for_each(|calls| asker.namespace.filter(calls, &["from", "to"]));
    let examples: CallExamples = serde_json::from_value(answer).map_err(|error| unreadable(&error))?;
    notify("isthmus: trying the calls of the last hour ...");
    let mut by_caller: BTreeMap<_, Vec<_>> = BTreeMap::new();
    examples.calls.iter().for_each(|call| by_caller.entry(&call.from).or_default().push(call));
    let trying = by_caller.values().map(|calls| test_workload_calls(asker, args, calls, &examples));
    let mut parts = stream::iter(trying).buffered(CONCURRENT_CALLERS_MAX);
    let mut report = FailoverReport::default();
    while let Some(part) = parts.next().await.transpose()? {
        report.trials.extend(part.trials);
        report.not_tried.extend(part.not_tried);
        report.unrouted.extend(part.unrouted);
        report.staying += part.staying;
    }
    report.not_tried.extend(examples.gaps.iter().cloned());
    asker.print(json!(report), |report| describe_report(report, &status.cluster))?;
    match report.trials.iter().filter(|trial| !trial.explanation.works).count() {
        0 if args.strict && (report.trials.is_empty() || !report.not_tried.is_empty()) => Err(CliError::Failed(
            "the test is not complete: with --strict, there must be at least one call, and none may be skipped"
                .to_owned(),
        )),
        0 => Ok(()),
        failed => Err(CliError::Failed(format!("{failed} of {} calls would fail", report.trials.len()))),
    }
}

/// Tries the calls of one workload, in all of its clusters.
async fn test_workload_calls(
    asker: &Asker,
    args: &Args,
    calls: &[&ExplainRequest],
    examples: &CallExamples,
) -> Result<FailoverReport, CliError> {
    let mut report = FailoverReport::default();
    let mut planned = BTreeMap::new();
    for &example in calls {
        let call = &behind_ingress(example);
        let Some(today) = explain_call(asker, call, &mut report).await? else { continue };
        // Skip a call whose dry run is refused even with all clusters up: it lacks a token or header, or is denied on
        // purpose.
        let mut obstacle =
            failed_step(&today).filter(|step| ["name", "catalog", "route", "policy"].contains(&step.name.as_str()));
        // Keep the call if only some of its serving clusters refuse it: losing the accepting clusters would make it
        // fail.
        for lost in today.clusters.iter().filter(|_| today.clusters.len() > 1) {
            let rest = ExplainRequest { without: Some(lost.clone()), ..call.clone() };
            if obstacle.is_some() && explain_call(asker, &rest, &mut report).await?.is_some_and(|rest| rest.works) {
                obstacle = None;
            }
        }
        if let Some(step) = obstacle {
            report.not_tried.insert(format!(
                "{}: its dry run fails without any loss: {}",
                describe_call(call),
                step.text
            ));
            continue;
        }
        report.staying += usize::from(today.clusters.is_empty() && (call.local || today.works));
        // Without any instance, the call fails whichever cluster is lost.
        let is_unserved = !call.local && today.clusters.is_empty() && !today.works;
        let serving =
            today.clusters.into_iter().chain(args.cluster.clone().or(call.cluster.clone()).filter(|_| is_unserved));
        let needed = serving.chain(today.relays).filter(|lost| args.cluster.as_ref().is_none_or(|only| only == lost));
        let mut trials: Vec<_> = needed.map(|lost| ExplainRequest { without: Some(lost), ..call.clone() }).collect();
        if args.cluster.is_none() || args.cluster == call.cluster {
            trials.extend(match example.entry {
                Some(EntryPoint::Ingress { .. }) => {
                    calls_at_other_ingresses(asker, example, examples, &mut report).await?
                }
                _ => copies_in(examples.workloads.get(&call.from), &ExplainRequest { entry: None, ..call.clone() }),
            });
        }
        planned.extend(trials.into_iter().map(|trial| ((trial.without.clone(), describe_call(&trial)), trial)));
    }
    for call in planned.into_values() {
        let Some(explanation) = explain_call(asker, &call, &mut report).await? else { continue };
        match explanation.steps.iter().find(|step| step.state == StepState::Untried && explanation.remedy.is_none()) {
            Some(step) => drop(report.not_tried.insert(format!("{}: {}", describe_call(&call), step.text))),
            None => report.trials.push(Trial { call, explanation }),
        }
    }
    Ok(report)
}

/// Returns the part of a call that follows the route of its ingress, if it has passed one.
fn behind_ingress(call: &ExplainRequest) -> ExplainRequest {
    let mut call = call.clone();
    if let Some(EntryPoint::Ingress { request, .. }) = &mut call.entry {
        *request = None;
    }
    call
}

fn ingress_step(explanation: &Explanation) -> Option<&Step> {
    explanation.steps.iter().find(|step| step.name == INGRESS_STEP)
}

/// Returns copies of an external request that enter at other clusters. Records in `report` what they cannot show.
async fn calls_at_other_ingresses(
    asker: &Asker,
    example: &ExplainRequest,
    examples: &CallExamples,
    report: &mut FailoverReport,
) -> Result<Vec<ExplainRequest>, CliError> {
    // The other cluster's route chooses its own subsets.
    let mut call = example.clone();
    if let Some(EntryPoint::Ingress { subset, .. }) = &mut call.entry {
        *subset = None;
    }
    let routed = copies_in(examples.ingresses.get(&call.to), &call);

    // A request that its own ingress refuses as a dry run had a token or a header, and proves nothing about another one.
    let Some(today) = explain_call(asker, example, report).await? else { return Ok(Vec::new()) };
    if let Some(step) = ingress_step(&today).filter(|step| step.state != StepState::Good) {
        let call = describe_call(example);
        report
            .not_tried
            .insert(format!("{call} at another ingress: its dry run fails without any loss: {}", step.text));
        return Ok(routed.iter().map(behind_ingress).collect());
    }

    // An ingress without a route to the service may be meant for other hosts. It counts only if no other is left.
    if !routed.is_empty() {
        report.unrouted.extend(describe_unrouted(example, examples));
        return Ok(routed);
    }
    let copies = copies_in(Some(&examples.ingress_clusters), &call);
    if copies.is_empty() {
        report.not_tried.insert(format!("{}: no other cluster is known to have an ingress", describe_call(example)));
    }
    Ok(copies)
}

/// Names the ingresses without a route to the service of an external request.
fn describe_unrouted(call: &ExplainRequest, examples: &CallExamples) -> Option<String> {
    let host = &call.external_request()?.host;
    let unrouted = examples.ingress_clusters.difference(examples.ingresses.get(&call.to)?);
    let clusters = Vec::from_iter(unrouted.map(ClusterName::as_str)).join(", ");
    let to = &call.to;
    (!clusters.is_empty()).then(|| {
        format!("no route to {to} at the ingress of {clusters}: check that DNS sends no clients of {host} there")
    })
}

/// Returns copies of `call` that originate in the other `clusters`, as if its own were lost.
fn copies_in(clusters: Option<&BTreeSet<ClusterName>>, call: &ExplainRequest) -> Vec<ExplainRequest> {
    let others = clusters.into_iter().flatten().filter(|other| call.cluster.as_ref() != Some(other));
    let there = |other: &ClusterName| ExplainRequest {
        without: call.cluster.clone(),
        cluster: Some(other.clone()),
        ..call.clone()
    };
    others.take(OTHER_CLUSTERS_MAX).map(there).collect()
}

/// Makes a dry run of `call`. If the caller's cluster cannot be queried, records the reason in `report` and returns
/// `None`.
async fn explain_call(
    asker: &Asker,
    call: &ExplainRequest,
    report: &mut FailoverReport,
) -> Result<Option<Explanation>, CliError> {
    match asker.client.post_slow("/v1/explain", call).await {
        Err(CliError::Failed(reason)) => {
            report.not_tried.insert(format!("{}: {reason}", describe_call(call)));
            Ok(None)
        }
        answer => serde_json::from_value(answer?).map_err(|error| unreadable(&error)),
    }
}

fn failed_step(explanation: &Explanation) -> Option<&Step> {
    explanation.steps.iter().find(|step| step.state == StepState::Bad)
}

fn describe_call(call: &ExplainRequest) -> String {
    let ExplainRequest { from, to, port, method, path, local, cluster, entry, .. } = call;
    let cluster = cluster.as_ref().map_or("", ClusterName::as_str);
    let port = port.unwrap_or_default();
    let name = match entry {
        Some(EntryPoint::Ingress { subset: Some(subset), .. }) => &format!(", subset {subset}"),
        _ if *local => ", local name",
        _ => "",
    };
    let target = match call.external_request() {
        Some(request) => &format!("{}://{}{}", request.scheme.text(), request.host, request.path),
        None => path,
    };
    format!("{from} in {cluster} → {to}:{port} ({method} {target}{name})")
}

/// Lists the calls that would fail, by lost cluster. `own` is the cluster that the command asks.
fn describe_report(
    FailoverReport { trials, not_tried, unrouted, staying }: &FailoverReport,
    own: &ClusterName,
) -> String {
    let mut lines = Vec::new();
    for lost in BTreeSet::from_iter(trials.iter().filter_map(|trial| trial.call.without.as_ref())) {
        let of_loss = || trials.iter().filter(|trial| trial.call.without.as_ref() == Some(lost));
        let working = of_loss().filter(|trial| trial.explanation.works).count();
        lines.push(format!("without {lost}, {working} of {} calls would work", of_loss().count()));
        for Trial { call, explanation } in of_loss() {
            let Some((step, remedy)) = failed_step(explanation).zip(explanation.remedy.as_ref()) else { continue };
            // A remedy from another cluster's gateway must run in that cluster, so add that cluster's context.
            let other = call
                .cluster
                .as_ref()
                .filter(|cluster| *cluster != own && matches!(TARGET.get(), Some(CliTarget::Context(_))));
            let remedy = other.map_or_else(
                || remedy.clone(),
                |other| CliTarget::Context(format!("{CONTEXT_OF}{other}")).add_to_commands(remedy),
            );
            lines.extend([
                format!("✗ {}", describe_call(call)),
                format!("    {}: {}", step.name, step.text),
                format!("    mend it: {remedy}"),
            ]);
        }
    }
    lines.extend(
        trials.is_empty().then(|| "no calls to test: none of those seen in the last hour would fail over".to_owned()),
    );
    lines.extend(
        (*staying > 0).then(|| format!("calls that stay in their own cluster, and cannot fail over: {staying}")),
    );
    lines.extend(unrouted.iter().map(|ingresses| format!("note: {ingresses}")));
    lines.extend(not_tried.iter().map(|gap| format!("not tried: {gap}")));
    lines.iter().map(|line| printable(line) + "\n").collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ingress_without_the_route_is_named_although_a_third_one_has_it() {
        let request = json!({ "scheme": "http", "host": "example.com", "port": 80, "path": "/" });
        let call = json!({
            "from": "isthmus-system/ingress", "to": "shop/web", "method": "GET", "path": "/", "send": false,
            "local": false, "cluster": "east", "entry": { "ingress": { "gateways": "-", "request": request } },
        });
        let call: ExplainRequest = serde_json::from_value(call).expect("valid");
        let note = |with_ingress: &[&str]| {
            let examples = json!({
                "calls": [], "workloads": {}, "gaps": [], "ingresses": { "shop/web": ["east", "west"] },
                "ingress_clusters": with_ingress,
            });
            describe_unrouted(&call, &serde_json::from_value(examples).expect("valid"))
        };
        assert_eq!(note(&["east", "west"]), None);
        let expected =
            "no route to shop/web at the ingress of north: check that DNS sends no clients of example.com there";
        assert_eq!(note(&["east", "north", "west"]).as_deref(), Some(expected));
    }
}
