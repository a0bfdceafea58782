//! Findings from the problems that a gateway reports (`isthmus problem list`).

use isthmus_api::{Problem, Problems};

use super::{CheckFinding, error_finding, warning_finding};
use crate::table::printable;

/// The most problems that are listed individually.
const LISTED_MAX: usize = 30;

/// Returns a finding for each error and warning, up to `LISTED_MAX`. `command` is suggested for listing the remaining
/// problems.
pub(super) fn to_findings(Problems { problems, suppressed }: &Problems, command: &str) -> Vec<CheckFinding> {
    let mut serious = problems.iter().filter(|problem| problem.severity != "notice");
    // Report only outages as errors, because transient problems, such as an API server restart, stay listed for a
    // minute.
    let finding = |problem: &Problem| {
        let about = problem.object.as_deref().or(problem.about.as_deref()).unwrap_or("services");
        let what = printable(&format!("{about}: {}", problem.reason));
        if problem.is_outage() { error_finding(what, "") } else { warning_finding(what, "") }
    };
    let mut findings: Vec<CheckFinding> = serious.by_ref().take(LISTED_MAX).map(finding).collect();
    if let further @ 1.. = serious.count() + suppressed {
        findings.push(warning_finding(format!("{further} more problems"), command));
    }
    findings
}
