//! Reports CustomResourceDefinitions that have disappeared.
//!
//! Kubernetes deletes all objects of a kind with its definition. To a watch, that looks as if users had deleted them.

use std::time::Duration;

use tokio::time::sleep;

use super::index::IndexUpdate;
use super::watch::KubeWatcher;
use crate::check::GroupKind;
use crate::problem::{Problem, ProblemCause, ProblemSeverity};

/// The API group of the definitions that come with an installation.
pub const MCS_GROUP: &str = "multicluster.x-k8s.io";
/// The kinds of these definitions.
pub const MCS_KINDS: [&str; 2] = ["ServiceExport", "ServiceImport"];
/// The interval for checking a definition that must exist, or has disappeared. Each check takes two small requests.
pub(super) const CHECK_EVERY: Duration = Duration::from_secs(10);

impl KubeWatcher {
    /// Checks the definitions of an installation. Their absence is reported also if it began before this process.
    pub(super) async fn check_installed_definitions(self) {
        loop {
            for kind in MCS_KINDS {
                // The watches report an API server that does not answer.
                let Ok(served) = self.served_version(MCS_GROUP, kind, &["v1alpha1", "v1beta1"]).await else { continue };
                if self.send(definition_update(MCS_GROUP, kind, served.is_some())).await.is_err() {
                    return;
                }
            }
            sleep(CHECK_EVERY).await;
        }
    }
}

pub(super) fn definition_update(group: &str, kind: &str, is_served: bool) -> IndexUpdate {
    IndexUpdate::Definition { kind: GroupKind { group: group.to_owned(), kind: kind.to_owned() }, is_served }
}

/// Returns the problem of a missing definition. That of another project is a warning: it goes when Istio is removed.
pub(super) fn missing(GroupKind { group, kind }: &GroupKind) -> Problem {
    let (severity, remedy) = match (group.as_str(), kind.as_str()) {
        (MCS_GROUP, "ServiceExport") => (
            ProblemSeverity::Error,
            "Run `isthmus install` or apply the chart's crds/, and then apply the ServiceExports again",
        ),
        (MCS_GROUP, _) => (ProblemSeverity::Error, "Run `isthmus install` or apply the chart's crds/"),
        _ => (
            ProblemSeverity::Warning,
            "Apply it and then its objects again (docs/reference/manifests.md). If it was removed on purpose, this \
             message ends when the gateways restart",
        ),
    };
    let reason = format!(
        "the CRD of {kind} ({group}) is missing, and Kubernetes deletes all objects of a kind with its CRD. {remedy}"
    );
    Problem { severity, cause: Some(ProblemCause::MissingDefinition), ..Problem::of_source(&reason) }
}
