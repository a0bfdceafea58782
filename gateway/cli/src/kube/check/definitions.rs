//! The resource definitions that an installation or manifests need in a cluster.

use std::collections::BTreeSet;

use isthmus_sources::{GroupKind, MCS_GROUP, MCS_KINDS};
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
            if !is_served(client, group, kind).await? {
                lacking.push(kind.as_str());
            }
        }
        if !lacking.is_empty() {
            let what = format!("the cluster lacks these kinds of {name}: {}", lacking.join(", "));
            findings.push(error_finding(what, format!("kubectl apply --server-side -f {file}")));
        }
    }
    Ok(findings)
}

/// Returns a finding for each definition of the installation that is missing. `install` is the command that applies them.
///
/// # Errors
/// When the API server does not answer.
pub(super) async fn find_deleted_crds(client: &Client, install: &str) -> Result<Vec<CheckFinding>, CliError> {
    let mut findings = Vec::new();
    for kind in MCS_KINDS {
        if !is_served(client, MCS_GROUP, kind).await? {
            let what = format!("the CRD of {kind} is missing, and all {kind}s with it");
            let then = if kind == "ServiceExport" { ", and then your ServiceExports," } else { "" };
            findings.push(error_finding(format!("{what}. Apply it{then} again:"), install));
        }
    }
    Ok(findings)
}

async fn is_served(client: &Client, group: &str, kind: &str) -> Result<bool, CliError> {
    match discovery::group(client, group).await {
        Ok(group) => Ok(group
            .versions()
            .any(|version| group.versioned_resources(version).iter().any(|(resource, _)| resource.kind == kind))),
        Err(Error::Discovery(DiscoveryError::MissingApiGroup(_))) => Ok(false),
        Err(error) => Err(failed(format_args!("cannot look for the kind {kind}"), &error)),
    }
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
