//! The problem of clusters whose policies disagree about a caller.

use isthmus_api::Problem;

use crate::sidecars::live::UnevenDenial;

pub(super) fn denial_problem(UnevenDenial { service, caller, denying, usual }: &UnevenDenial) -> Problem {
    let reason = format!(
        "calls from {caller} go to {denying} instead of {usual}, and the mesh denies them there: each cluster has its own \
         policies, so let those of {denying} admit this caller; `isthmus explain` names the policy"
    );
    Problem::about(format!("service {service}"), "warning", &reason)
}
