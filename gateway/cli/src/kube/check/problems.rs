//! Findings from the problems that a gateway reports (`isthmus problem list`).

use isthmus_api::{Problem, Problems};

use super::{Finding, broken, warning};
use crate::table::printable;

/// The most problems that are listed individually.
const LISTED_MAX: usize = 10;

/// Returns a finding for each problem of the registry, a cluster or a sidecar. Problems of objects are also in their
/// status, so they are only counted. `command` lists them.
pub(super) fn listed(Problems { problems, suppressed }: &Problems, command: &str) -> Vec<Finding> {
    let serious = problems.iter().filter(|problem| problem.severity != "notice");
    let (objects, others): (Vec<&Problem>, Vec<_>) = serious.partition(|problem| problem.object.is_some());
    // Only outages are errors: other problems, such as an API server's restart, stay listed for a minute.
    let finding = |problem: &Problem| {
        let about = problem.about.as_deref().unwrap_or("services");
        let what = printable(&format!("{about}: {}", problem.reason));
        if problem.is_outage() { broken(what, "") } else { warning(what, "") }
    };
    let mut findings: Vec<Finding> = others.into_iter().take(LISTED_MAX).map(finding).collect();
    if !objects.is_empty() {
        let count = objects.len() + suppressed;
        findings.push(warning(format!("{count} problems with objects of this cluster"), command));
    }
    findings
}
