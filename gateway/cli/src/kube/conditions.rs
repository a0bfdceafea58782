//! Finds objects whose status conditions report a failure or a conflict.

use std::collections::BTreeSet;

use isthmus_api::Problem;
use isthmus_config::kube::CONTROLLER;
use kube::{Client, ResourceExt};
use serde_json::Value;

use crate::kube::statuses;

/// The most findings for one kind. Further ones appear once these are fixed.
const FINDINGS_MAX: usize = 10;

/// Adds a problem for each failing condition that the gateway has not listed, in `namespace` or else in all. Skips kinds
/// that the user may not list.
pub(crate) async fn add_failing_conditions(client: &Client, namespace: Option<&str>, problems: &mut Vec<Problem>) {
    for (kind, _, all) in statuses::objects(client, namespace).await {
        let found = all.iter().flat_map(|object| {
            let name = format!("{}/{}", object.namespace().unwrap_or_default(), object.name_any());
            let is_about = |problem: &&Problem| {
                problem.object.iter().chain(&problem.about).any(|subject| subject.ends_with(&format!(" {name}")))
            };
            // Ignore notices when deduplicating: a failing condition must be reported at least as a warning.
            let serious = problems.iter().filter(|problem| problem.severity != "notice");
            let listed = Vec::from_iter(serious.filter(is_about).map(|problem| &problem.reason));
            let is_new = move |trouble: &String| {
                let cause = trouble.split_once(": ").map_or("", |(_, cause)| cause);
                !listed.iter().any(|reason| reason.contains(cause) || cause.contains(*reason))
            };
            troubles(&object.data).into_iter().filter(is_new).map(move |trouble| Problem {
                object: Some(format!("{kind} {name}")),
                ..Problem::about("kubernetes".to_owned(), "warning", &trouble)
            })
        });
        problems.extend(Vec::from_iter(found.take(FINDINGS_MAX)));
    }
}

/// Returns an object's failing conditions, without those of other controllers' parents and ancestors.
fn troubles(object: &Value) -> Vec<String> {
    let status = &object["status"];
    let list = |value: &Value| value.as_array().cloned().unwrap_or_default();
    let parents = list(&status["parents"]).into_iter().chain(list(&status["ancestors"]));
    let parents = parents.filter(|parent| parent["controllerName"] == CONTROLLER);
    let places = [status.clone()].into_iter().chain(list(&status["listeners"])).chain(parents);
    let mut troubles = Vec::new();
    for place in places {
        let listener = place["name"].as_str().map(|name| format!("listener {name}: ")).unwrap_or_default();
        // Several conditions may have one cause.
        let mut causes = BTreeSet::new();
        for condition in list(&place["conditions"]) {
            if let Some((kind, cause)) = trouble(&condition)
                && causes.insert(cause.clone())
            {
                troubles.push(format!("{listener}{kind}: {cause}"));
            }
        }
    }
    troubles
}

/// Returns `Type=Status` and the cause of a failing condition.
fn trouble(condition: &Value) -> Option<(String, String)> {
    let text = |field: &str| condition[field].as_str().unwrap_or_default();
    let is_bad = if ["Conflict", "Conflicted", "InsecureFrontendValidationMode"].contains(&text("type")) {
        "True"
    } else {
        "False"
    };
    let cause = Some(text("message")).filter(|message| !message.is_empty()).unwrap_or(text("reason"));
    (text("status") == is_bad).then(|| (format!("{}={is_bad}", text("type")), cause.to_owned()))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_failing_conditions_of_this_controller_are_reported() {
        let condition =
            |kind: &str, status: &str| json!({ "type": kind, "status": status, "reason": "R", "message": "M" });
        let reported = |status: Value| troubles(&json!({ "status": status }));
        let export = json!({ "conditions": [condition("Valid", "True"), condition("Conflict", "True")] });
        assert_eq!(reported(export), ["Conflict=True: M"]);
        assert!(reported(json!({ "conditions": [condition("Conflict", "False")] })).is_empty());
        let parent =
            |controller: &str| json!({ "controllerName": controller, "conditions": [condition("Accepted", "False")] });
        assert_eq!(reported(json!({ "parents": [parent(CONTROLLER), parent("other")] })), ["Accepted=False: M"]);
        let listener = json!({ "name": "https", "conditions": [condition("Conflicted", "False"), condition("ResolvedRefs", "False")] });
        assert_eq!(reported(json!({ "listeners": [listener] })), ["listener https: ResolvedRefs=False: M"]);
    }
}
