//! `isthmus uninstall`.

use std::time::Duration;

use isthmus_api::{Clusters, Status};
use isthmus_config::kube::{ClusterDns, FOUNDER_MAP, GATEWAY_PODS, LEASE, NAMESPACE, OWNED, WEBHOOK, gateway_class};
use isthmus_sources::{INGRESS, SIDECAR_LABEL};
use k8s_openapi::api::admissionregistration::v1::MutatingWebhookConfiguration;
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{ConfigMap, Namespace, PersistentVolumeClaim, Pod};
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::MicroTime;
use k8s_openapi::jiff::Timestamp;
use kube::api::{ApiResource, DeleteParams, DynamicObject, GroupVersionKind, ListParams, Patch, PatchParams};
use kube::{Api, Client, Error, ResourceExt};
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::apply::{Applier, INSTALL};
use super::{check_owner, client, failed, progress, running, statuses};
use crate::client::{AdminAddress, AdminClient, unreadable};
use crate::{Asker, CliError, cluster, notify};

pub(crate) const EXAMPLES: &str = "\
The cluster leaves the federation first. The volumes of a federation's last cluster stay, with the registry, unless --purge is given.

Examples:
  isthmus uninstall --context us-west
  # Also the namespace, and the resource definitions that it created and nobody uses
  isthmus uninstall --context us-west --purge";

/// The time for which this command holds the gateways' Lease. Helm deletes the gateways as soon as the command ends.
const LEASE_SECONDS: u32 = 60;
/// The time within which the leading gateway tries to renew its Lease, and notices that it has lost it.
const LEASE_NOTICED_AFTER: Duration = Duration::from_secs(8);
/// How long the gateways' pods may take to end.
const END_WITHIN: Duration = Duration::from_secs(60);
const LOOK_INTERVAL: Duration = Duration::from_millis(500);
/// The name prefix of the gateways' PersistentVolumeClaims: the claim template's name, then the StatefulSet's.
const CLAIM_PREFIX: &str = "data-isthmus-";
const DEFINITIONS: [&str; 2] = ["serviceexports.multicluster.x-k8s.io", "serviceimports.multicluster.x-k8s.io"];

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Go on although pods have a sidecar, or the cluster cannot leave the federation
    #[arg(long)]
    force: bool,
    /// Also delete the gateways' volumes, the namespace, and its resource definitions that have no objects
    #[arg(long)]
    purge: bool,
    /// Remove only the objects that the gateways wrote; for Helm, which deletes the rest itself
    #[arg(long, hide = true, conflicts_with_all = ["force", "purge"])]
    written: bool,
    /// With --written: the gateways have no right to change the cluster's DNS
    #[arg(long, hide = true, requires = "written")]
    keep_dns: bool,
}

pub(crate) async fn run(context: Option<&str>, args: Args) -> Result<(), CliError> {
    let client = client(context).await.map_err(CliError::Failed)?;
    if args.written {
        return revert_gateway_changes(&client, args.keep_dns).await;
    }
    check_owner(&client, |release| format!("helm uninstall {release}")).await?;
    check_sidecars(&client, args.force).await?;
    let has_left = match leave(context).await {
        Err(error) if args.force => {
            notify(format_args!("the cluster did not leave the federation: {error}"));
            false
        }
        left => left?,
    };
    if has_left {
        // An ended membership cannot be resumed. Kubernetes deletes the volumes once the pods are gone.
        delete_membership(&client).await?;
    }
    // Without gateways, the webhook would block the creation of pods.
    delete_webhook(&client).await?;
    // Running gateways would write the other objects again.
    end_gateways(&client).await?;
    restore_dns(&client).await?;
    clean_up_objects(&client).await?;
    Applier::new(client.clone()).delete_chart().await?;
    if args.purge {
        purge(&client).await?;
    }
    Ok(())
}

/// Removes the objects and DNS entries that the gateways wrote, while the gateways still run.
async fn revert_gateway_changes(client: &Client, keeps_dns: bool) -> Result<(), CliError> {
    take_lease(client).await?;
    sleep(LEASE_NOTICED_AFTER).await;
    // The former leader may have renewed the Lease once more, with a shorter duration.
    take_lease(client).await?;
    if !keeps_dns {
        restore_dns(client).await?;
    }
    clean_up_objects(client).await
}

/// Takes the Lease, which stops the gateways from writing. If there is no Lease, no gateway has written yet.
async fn take_lease(client: &Client) -> Result<(), CliError> {
    let leases: Api<Lease> = Api::namespaced(client.clone(), NAMESPACE);
    let spec = json!({ "holderIdentity": "uninstall", "leaseDurationSeconds": LEASE_SECONDS, "renewTime": MicroTime(Timestamp::now()) });
    match leases.patch(LEASE, &PatchParams::default(), &Patch::Merge(json!({ "spec": spec }))).await {
        Err(Error::Api(answer)) if answer.is_not_found() => Ok(()),
        taken => taken.map(drop).map_err(|error| failed("cannot keep the gateways from writing", &error)),
    }
}

async fn restore_dns(client: &Client) -> Result<(), CliError> {
    let restored = ClusterDns::new(client.clone()).restore().await;
    restored.map_err(|reason| CliError::Failed(format!("cannot restore the cluster's DNS configuration: {reason}")))
}

/// Restores the status of objects, and deletes the gateways' objects.
async fn clean_up_objects(client: &Client) -> Result<(), CliError> {
    // A cluster without the Gateway API also answers 404, which `delete_opt` ignores.
    let classes: Api<DynamicObject> = Api::all_with(client.clone(), &gateway_class());
    let deleted = classes.delete_opt(INGRESS, &DeleteParams::default()).await;
    deleted.map_err(|error| failed(format_args!("cannot delete GatewayClass {INGRESS}"), &error))?;
    statuses::withdraw(client).await.map_err(|error| failed("cannot reset the status of objects", &error))?;
    delete_owned(client).await
}

async fn check_sidecars(client: &Client, force: bool) -> Result<(), CliError> {
    let pods = Api::<Pod>::all(client.clone()).list_metadata(&running().labels(SIDECAR_LABEL)).await;
    let mut pods = pods.map_err(|error| failed("cannot look for pods with a sidecar", &error))?.items;
    pods.retain(|pod| pod.metadata.deletion_timestamp.is_none());
    match pods.first() {
        Some(pod) if !force => Err(CliError::Failed(format!(
            "{} pods have a sidecar, which stops working without a gateway, for example {}/{}. Remove the label isthmus.dev/inject and restart them, or give --force",
            pods.len(),
            pod.metadata.namespace.as_deref().unwrap_or_default(),
            pod.name_any()
        ))),
        _ => Ok(()),
    }
}

/// Ends the cluster's membership, unless it is the last member or no gateway runs. Returns whether it left.
async fn leave(context: Option<&str>) -> Result<bool, CliError> {
    let context = context.map(str::to_owned).or_else(super::current_context).unwrap_or_default();
    let asker = Asker::of(AdminClient::new(AdminAddress::Context(context, None)));
    let status = match asker.client.get("/v1/status").await {
        Err(CliError::Unreachable { source, .. }) if source.kind() == std::io::ErrorKind::NotFound => {
            notify(
                "no gateway runs: if the federation still lists the cluster, run `isthmus cluster leave NAME --now` in another one",
            );
            return Ok(false);
        }
        answer => serde_json::from_value::<Status>(answer?).map_err(|error| unreadable(&error))?,
    };
    let members = asker.client.get("/v1/clusters").await?;
    let members: Clusters = serde_json::from_value(members).map_err(|error| unreadable(&error))?;
    if members.clusters.iter().all(|member| member.name == status.cluster) {
        return Ok(false);
    }
    cluster::run(&asker, cluster::Command::Leave { cluster: status.cluster, now: false }).await?;
    Ok(true)
}

/// Deletes the gateways' volumes, and the ConfigMap with the founder's key.
async fn delete_membership(client: &Client) -> Result<(), CliError> {
    let to_error = |error: Error| failed("cannot delete the gateways' volumes", &error);
    let claims: Api<PersistentVolumeClaim> = Api::namespaced(client.clone(), NAMESPACE);
    let all = claims.list_metadata(&ListParams::default()).await.map_err(to_error)?.items;
    for claim in all.iter().map(ResourceExt::name_any).filter(|name| name.starts_with(CLAIM_PREFIX)) {
        claims.delete_opt(&claim, &DeleteParams::default()).await.map_err(to_error)?;
        notify(format_args!("deleted PersistentVolumeClaim {claim}"));
    }
    let maps: Api<ConfigMap> = Api::namespaced(client.clone(), NAMESPACE);
    let deleted = maps.delete_opt(FOUNDER_MAP, &DeleteParams::default()).await;
    deleted.map(drop).map_err(|error| failed(format_args!("cannot delete ConfigMap {FOUNDER_MAP}"), &error))
}

async fn delete_webhook(client: &Client) -> Result<(), CliError> {
    let webhooks: Api<MutatingWebhookConfiguration> = Api::all(client.clone());
    let deleted = webhooks.delete_opt(WEBHOOK, &DeleteParams::default()).await;
    deleted.map(drop).map_err(|error| failed("cannot delete the webhook", &error))
}

async fn end_gateways(client: &Client) -> Result<(), CliError> {
    let to_error = |error: Error| failed("cannot end the gateways", &error);
    let sets: Api<StatefulSet> = Api::namespaced(client.clone(), NAMESPACE);
    sets.delete_opt(progress::GATEWAYS, &DeleteParams::default()).await.map_err(to_error)?;
    let pods: Api<Pod> = Api::namespaced(client.clone(), NAMESPACE);
    let gateways = ListParams::default().labels(GATEWAY_PODS);
    let deadline = Instant::now() + END_WITHIN;
    loop {
        let running = pods.list_metadata(&gateways).await.map_err(to_error)?.items;
        if running.is_empty() {
            return Ok(());
        }
        if Instant::now() > deadline {
            return Err(CliError::Failed(
                "the gateways' pods do not end: see `kubectl -n isthmus-system get pods`".to_owned(),
            ));
        }
        for pod in running {
            // The gateways serve no clients any more, so they need no time to drain.
            pods.delete_opt(&pod.name_any(), &DeleteParams::default().grace_period(1)).await.map_err(to_error)?;
        }
        sleep(LOOK_INTERVAL).await;
    }
}

/// Deletes the gateways' objects: ServiceImports, their Services and EndpointSlices, and ClusterProperties.
async fn delete_owned(client: &Client) -> Result<(), CliError> {
    let kinds = [
        ("multicluster.x-k8s.io", "v1beta1", "ServiceImport"),
        ("multicluster.x-k8s.io", "v1alpha1", "ServiceImport"),
        ("", "v1", "Service"),
        ("discovery.k8s.io", "v1", "EndpointSlice"),
        ("about.k8s.io", "v1", "ClusterProperty"),
        ("about.k8s.io", "v1beta1", "ClusterProperty"),
        ("about.k8s.io", "v1alpha1", "ClusterProperty"),
    ];
    for (group, version, kind) in kinds {
        let to_error = |error: Error| failed(format_args!("cannot delete the {kind}s of the gateways"), &error);
        let resource = ApiResource::from_gvk(&GroupVersionKind::gvk(group, version, kind));
        let owned = Api::<DynamicObject>::all_with(client.clone(), &resource)
            .list_metadata(&ListParams::default().labels(OWNED))
            .await;
        let owned = match owned {
            Err(Error::Api(answer)) if answer.is_not_found() => continue,
            owned => owned.map_err(to_error)?.items,
        };
        for object in owned {
            let api: Api<DynamicObject> = match object.metadata.namespace.as_deref() {
                Some(namespace) => Api::namespaced_with(client.clone(), namespace, &resource),
                None => Api::all_with(client.clone(), &resource),
            };
            api.delete_opt(&object.name_any(), &DeleteParams::default()).await.map_err(to_error)?;
        }
    }
    Ok(())
}

async fn purge(client: &Client) -> Result<(), CliError> {
    let definitions: Api<CustomResourceDefinition> = Api::all(client.clone());
    for name in DEFINITIONS {
        let to_error = |error: Error| failed(format_args!("cannot delete {name}"), &error);
        let Some(definition) = definitions.get_opt(name).await.map_err(to_error)? else { continue };
        let mut writers = definition.managed_fields().iter().filter_map(|fields| fields.manager.as_deref());
        // The API server is always a field manager, because it writes the CRD's status.
        if !writers.all(|writer| [INSTALL, "kube-apiserver"].contains(&writer)) {
            notify(format_args!("kept CustomResourceDefinition {name}, which other software created"));
            continue;
        }
        let names = &definition.spec.names;
        let mut versions = definition.spec.versions.iter();
        let version = versions.find(|version| version.served).map_or("v1beta1", |version| &version.name);
        let gvk = GroupVersionKind::gvk(&definition.spec.group, version, &names.kind);
        let resource = ApiResource::from_gvk_with_plural(&gvk, &names.plural);
        let used = Api::<DynamicObject>::all_with(client.clone(), &resource)
            .list_metadata(&ListParams::default().limit(1))
            .await;
        if used.map_err(to_error)?.items.is_empty() {
            definitions.delete(name, &DeleteParams::default()).await.map_err(to_error)?;
            notify(format_args!("deleted CustomResourceDefinition {name}"));
        } else {
            notify(format_args!("kept CustomResourceDefinition {name}, which still has objects"));
        }
    }
    let namespaces: Api<Namespace> = Api::all(client.clone());
    namespaces
        .delete_opt(NAMESPACE, &DeleteParams::default())
        .await
        .map_err(|error| failed("cannot delete the namespace", &error))?;
    notify(format_args!("deleted Namespace {NAMESPACE}"));
    Ok(())
}
