//! Whether a cluster has the objects that manifests refer to.

use std::collections::BTreeMap;

use isthmus_sources::{CrossReference, ObjectIdentity};
use kube::api::DynamicObject;
use kube::error::DiscoveryError;
use kube::{Api, Client, Error, discovery};

use super::{CheckFinding, warning_finding};
use crate::CliError;
use crate::kube::failed;

/// Returns a finding for each reference to an object that the cluster lacks.
///
/// # Errors
/// When the API server does not answer.
pub(super) async fn find_missing_targets(
    client: &Client,
    references: &[CrossReference],
) -> Result<Vec<CheckFinding>, CliError> {
    let mut known: BTreeMap<&ObjectIdentity, Result<Option<DynamicObject>, String>> = BTreeMap::new();
    let mut findings = Vec::new();
    for CrossReference { place, from, to, port } in references {
        if !known.contains_key(to) {
            known.insert(to, look_up(client, to).await?);
        }
        let has_port = |object: &DynamicObject| {
            let mut ports = object.data["spec"]["ports"].as_array().into_iter().flatten();
            port.is_none_or(|port| ports.any(|known| known["port"] == port))
        };
        let reason = match known.get(to) {
            Some(Ok(Some(object))) if has_port(object) => continue,
            Some(Ok(Some(_))) => format!("{to} has no port {}", port.unwrap_or_default()),
            Some(Err(reason)) => format!("cannot look for {to}: {reason}"),
            Some(Ok(None)) | None => format!("there is no {to}"),
        };
        findings.push(warning_finding(format!("{place}: {from}: {reason}"), ""));
    }
    Ok(findings)
}

/// Looks up the object. The inner error says why its existence is unknown.
async fn look_up(client: &Client, target: &ObjectIdentity) -> Result<Result<Option<DynamicObject>, String>, CliError> {
    let found = match get(client, target).await {
        // Routes may lead to services that only other clusters have.
        Ok(None) if target.group.is_empty() && target.kind == "Service" => {
            get(
                client,
                &ObjectIdentity {
                    group: "multicluster.x-k8s.io".to_owned(),
                    kind: "ServiceImport".to_owned(),
                    ..target.clone()
                },
            )
            .await
        }
        found => found,
    };
    match found {
        Ok(found) => Ok(Ok(found)),
        Err(Error::Api(refusal)) => Ok(Err(refusal.message)),
        Err(error) => Err(failed("cannot look up what the manifests refer to", &error)),
    }
}

async fn get(client: &Client, target: &ObjectIdentity) -> Result<Option<DynamicObject>, Error> {
    let group = match discovery::group(client, &target.group).await {
        Err(Error::Discovery(DiscoveryError::MissingApiGroup(_))) => return Ok(None),
        group => group?,
    };
    let Some((resource, _)) = group.recommended_kind(&target.kind) else { return Ok(None) };
    Api::namespaced_with(client.clone(), &target.namespace, &resource).get_opt(&target.name).await
}
