//! The resource definitions of other projects that manifests need in a cluster.

use std::collections::BTreeSet;

use isthmus_sources::GroupKind;
use kube::error::DiscoveryError;
use kube::{Client, Error, discovery};

use super::{CheckFinding, error_finding};
use crate::CliError;
use crate::kube::failed;

/// The projects whose kinds are read: the end of their API groups, the name, and the file that has only the
/// definitions.
const PROJECTS: [(&str, &str, &str); 3] = [
    (
        "gateway.networking.k8s.io",
        "the Gateway API",
        "https://github.com/kubernetes-sigs/gateway-api/releases/download/v1.6.1/standard-install.yaml",
    ),
    (
        ".istio.io",
        "Istio",
        "https://raw.githubusercontent.com/istio/api/1.28.0/kubernetes/customresourcedefinitions.gen.yaml",
    ),
    (
        "gateway.envoyproxy.io",
        "Envoy Gateway",
        "https://github.com/envoyproxy/gateway/releases/download/v1.6.0/envoy-gateway-crds.yaml",
    ),
];

/// Returns a sentence for each project whose kinds are among `kinds`.
pub(super) fn commands(kinds: &BTreeSet<GroupKind>) -> impl Iterator<Item = String> {
    let used = PROJECTS.into_iter().filter(|(groups, ..)| kinds.iter().any(|kind| kind.group.ends_with(groups)));
    used.map(|(_, name, file)| {
        format!("a cluster gets the kinds of {name} with: kubectl apply --server-side -f {file}")
    })
}

/// Returns a finding for each project with kinds that the cluster lacks.
///
/// # Errors
/// When the API server does not answer.
pub(super) async fn find_missing_crds(
    client: &Client,
    kinds: &BTreeSet<GroupKind>,
) -> Result<Vec<CheckFinding>, CliError> {
    let mut findings = Vec::new();
    for (groups, name, file) in PROJECTS {
        let mut lacking = Vec::new();
        for GroupKind { group, kind } in kinds.iter().filter(|kind| kind.group.ends_with(groups)) {
            match discovery::group(client, group).await {
                Ok(group) if group.recommended_kind(kind).is_some() => {}
                Ok(_) | Err(Error::Discovery(DiscoveryError::MissingApiGroup(_))) => lacking.push(kind.as_str()),
                Err(error) => return Err(failed("cannot look for the kinds of the manifests", &error)),
            }
        }
        if !lacking.is_empty() {
            let what = format!("the cluster lacks these kinds of {name}: {}", lacking.join(", "));
            findings.push(error_finding(what, format!("kubectl apply --server-side -f {file}")));
        }
    }
    Ok(findings)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn manual_lists_the_same_crd_files() {
        let manual = include_str!("../../../../../docs/reference/manifests.md");
        assert!(PROJECTS.iter().all(|(.., file)| manual.contains(file)));
    }
}
