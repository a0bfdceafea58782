//! Waits for the gateways' pods, and prints why they are not ready.

use std::collections::BTreeMap;
use std::time::Duration;

use isthmus_config::kube::{GATEWAY_PODS, NAMESPACE};
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::Pod;
use kube::api::{DeleteParams, ListParams, LogParams};
use kube::{Api, Client, ResourceExt};
use tokio::time::{Instant, sleep};

use super::failed;
use super::tunnel::is_ready;
use crate::table::printable;
use crate::{CliError, notify};

/// The gateways' StatefulSet.
pub(super) const GATEWAYS: &str = "isthmus";
const LOOK_INTERVAL: Duration = Duration::from_millis(500);

/// Waits until every gateway runs the latest configuration and is ready.
pub(super) async fn wait(client: &Client, deadline: Instant) -> Result<(), CliError> {
    let sets: Api<StatefulSet> = Api::namespaced(client.clone(), NAMESPACE);
    let pods: Api<Pod> = Api::namespaced(client.clone(), NAMESPACE);
    let mut reported: BTreeMap<String, String> = BTreeMap::new();
    loop {
        let is_late = Instant::now() > deadline;
        // A failed request is retried until the deadline.
        let unread = match sets.get(GATEWAYS).await {
            Ok(set) if is_complete(&set) => return Ok(()),
            Ok(_) => None,
            Err(error) => Some(failed("cannot read the gateways' StatefulSet", &error)),
        };
        if let Some(error) = unread.filter(|_| is_late) {
            return Err(error);
        }
        let list = pods.list(&ListParams::default().labels(GATEWAY_PODS)).await;
        for pod in list.iter().flat_map(|list| &list.items) {
            let state = if is_ready(pod) { "ready".to_owned() } else { state(&pods, pod).await };
            if reported.get(&pod.name_any()) != Some(&state) {
                notify(format_args!("{}: {state}", pod.name_any()));
                reported.insert(pod.name_any(), state);
            }
        }
        if is_late {
            return Err(CliError::Failed(format!(
                "the gateways did not become ready in time. See `kubectl -n {NAMESPACE} describe pod` and `kubectl -n {NAMESPACE} logs -l {GATEWAY_PODS}`"
            )));
        }
        sleep(LOOK_INTERVAL).await;
    }
}

/// Deletes the gateways' pods that are not ready, so that they are created anew.
pub(super) async fn delete_unready(client: &Client) -> Result<(), CliError> {
    let to_error = |error: kube::Error| failed("cannot replace the gateways' pods", &error);
    let pods: Api<Pod> = Api::namespaced(client.clone(), NAMESPACE);
    let list = pods.list(&ListParams::default().labels(GATEWAY_PODS)).await.map_err(to_error)?;
    for pod in list.items.iter().filter(|pod| !is_ready(pod)) {
        pods.delete_opt(&pod.name_any(), &DeleteParams::default()).await.map_err(to_error)?;
    }
    Ok(())
}

/// Returns the gateways' image, which new sidecars get too.
pub(super) fn gateway_image(set: &StatefulSet) -> Option<String> {
    set.spec.as_ref()?.template.spec.as_ref()?.containers.first()?.image.clone()
}

/// Whether a gateway is ready.
pub(super) fn has_ready_gateway(set: &StatefulSet) -> bool {
    set.status.as_ref().and_then(|status| status.ready_replicas).unwrap_or(0) > 0
}

pub(super) fn is_complete(set: &StatefulSet) -> bool {
    let wanted = set.spec.as_ref().and_then(|spec| spec.replicas).unwrap_or(1);
    set.status.as_ref().is_some_and(|status| {
        status.observed_generation == set.metadata.generation
            && status.ready_replicas == Some(wanted)
            && status.updated_replicas.unwrap_or(0) == wanted
    })
}

/// Returns why a pod is not ready: its status in the cluster, or the problem in its last log line.
pub(super) async fn state(pods: &Api<Pod>, pod: &Pod) -> String {
    if pod.metadata.deletion_timestamp.is_some() {
        return "stopping".to_owned();
    }
    let Some(status) = &pod.status else { return "the pod has no status yet".to_owned() };
    let conditions = status.conditions.as_deref().unwrap_or_default();
    let unscheduled =
        conditions.iter().find(|condition| condition.type_ == "PodScheduled" && condition.status != "True");
    if let Some(condition) = unscheduled {
        return format!("not scheduled: {}", condition.message.as_deref().unwrap_or("no reason given"));
    }
    let containers = status.container_statuses.as_deref().unwrap_or_default();
    let waiting = containers.iter().find_map(|container| container.state.as_ref()?.waiting.as_ref());
    let is_restarted = containers.iter().any(|container| container.restart_count > 0);
    if let Some(waiting) = waiting.filter(|_| !is_restarted) {
        let reason = waiting.reason.as_deref().unwrap_or("waiting");
        return waiting.message.as_ref().map_or(reason.to_owned(), |message| format!("{reason}: {message}"));
    }
    let last = LogParams { tail_lines: Some(1), previous: waiting.is_some(), ..LogParams::default() };
    let line = pods.logs(&pod.name_any(), &last).await.unwrap_or_default();
    problem_in_log_line(line.trim()).map_or_else(|| "starting".to_owned(), |text| printable(&text))
}

/// Returns the message of a log line with its cause, if it is a warning or an error, or says what the gateway waits
/// for.
fn problem_in_log_line(line: &str) -> Option<String> {
    if let Some(fatal) = line.strip_prefix("isthmus: ") {
        return Some(fatal.to_owned());
    }
    // A log line begins with the time, the level and the module.
    let is_level = |word: &&str| ["TRACE", "DEBUG", "INFO", "WARN", "ERROR"].contains(word);
    let Some(level) = line.split_whitespace().nth(1).filter(is_level) else {
        return (!line.is_empty()).then(|| line.to_owned());
    };
    let (_, text) = line.split_once(": ")?;
    let is_field = |word: &str| {
        word.split_once('=').is_some_and(|(name, _)| name.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'_'))
    };
    let message = Vec::from_iter(text.split(' ').take_while(|word| !is_field(word))).join(" ");
    let cause = [" error=", " reason="]
        .iter()
        .find_map(|field| Some(format!(": {}", text.split_once(field)?.1.trim_matches('"'))));
    (["WARN", "ERROR"].contains(&level) || message.contains("wait")).then(|| message + &cause.unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_line_is_shown_only_for_warnings_errors_and_waiting_messages() {
        for (line, shown) in [
            ("2026-01-01T00:00:00Z  INFO isthmus_gateway::app: serving cluster=a", None),
            ("2026-01-01T00:00:00Z  INFO a::b: waiting for an address node=1", Some("waiting for an address")),
            (
                "2026-01-01T00:00:00Z  WARN a::b: cannot join node=1 error=no route: at all",
                Some("cannot join: no route: at all"),
            ),
            ("isthmus: the token has expired", Some("the token has expired")),
            ("gateway.yaml:3: wrong", Some("gateway.yaml:3: wrong")),
            ("", None),
        ] {
            assert_eq!(problem_in_log_line(line).as_deref(), shown);
        }
    }
}
