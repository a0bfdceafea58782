//! Chooses the sidecar's UID. Connections from that UID bypass redirection, so no other container of the pod may use
//! it. Does no I/O.

use std::ops::RangeInclusive;

use serde_json::Value;

/// The namespace annotation with OpenShift's UID range: `START/LENGTH` or `START-END`.
pub(in crate::kube) const UID_RANGE_ANNOTATION: &str = "openshift.io/sa.scc.uid-range";
/// The UID range outside OpenShift. The webhook cannot see an image's UID, but images do not use the top of this range.
/// The range fits the 65,536 UIDs of a pod with a user namespace.
const DEFAULT_UID_RANGE: RangeInclusive<u32> = 1..=61_337;

/// Returns the highest UID in the namespace's `range` that `spec` does not use. OpenShift assigns the lowest UID to
/// applications.
pub(super) fn choose_uid(spec: &Value, range: Option<&str>) -> u32 {
    let containers = ["containers", "initContainers"].into_iter().filter_map(|list| spec[list].as_array()).flatten();
    let taken: Vec<&Value> = containers.chain([spec]).map(|owner| &owner["securityContext"]["runAsUser"]).collect();
    let mut users = range.and_then(parse).into_iter().chain([DEFAULT_UID_RANGE]).flat_map(Iterator::rev);
    users.find(|user| !taken.iter().any(|taken| **taken == *user)).unwrap_or(*DEFAULT_UID_RANGE.end())
}

fn parse(range: &str) -> Option<RangeInclusive<u32>> {
    let (start, rest) = range.split_once(['/', '-'])?;
    let start: u32 = start.parse().ok()?;
    let rest: u32 = rest.parse().ok()?;
    Some(start.max(1)..=if range.contains('/') { start.checked_add(rest)?.checked_sub(1)? } else { rest })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn sidecar_uid_differs_from_uids_of_other_containers() {
        let user = |user: u32| json!({ "runAsUser": user });
        assert_eq!(choose_uid(&json!({ "securityContext": user(1337) }), None), 61_337);
        let spec = json!({
            "securityContext": user(61_337),
            "initContainers": [{ "securityContext": user(61_336) }],
            "containers": [{ "securityContext": user(61_335) }],
        });
        assert_eq!(choose_uid(&spec, None), 61_334);
    }

    #[test]
    fn sidecar_uid_is_highest_of_namespace_range_or_default() {
        let users = ["1000680000/10000", "5000-5999", "0/1", "many"].map(|range| choose_uid(&json!({}), Some(range)));
        assert_eq!(users, [1_000_689_999, 5999, 61_337, 61_337]);
    }
}
