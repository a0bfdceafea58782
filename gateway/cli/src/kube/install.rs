//! `isthmus install`.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::PathBuf;
use std::time::Duration;

use isthmus_api::{Clusters, Grant, Invitation, Status, TokenCreated, TokenRequest};
use isthmus_config::duration;
use isthmus_config::kube::{CREDENTIAL_SECRET, JOIN_SECRET, NAMESPACE, TOKEN_KEY};
use isthmus_model::name::{ClusterName, FederationDomain};
use isthmus_model::registry::token::ClusterRole;
use k8s_openapi::api::admissionregistration::v1::MutatingWebhookConfiguration;
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{Node, Secret};
use kube::api::{DeleteParams, ListParams};
use kube::{Api, Client, ResourceExt};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::apply::{Applier, Release};
use super::settings::ValueOverrides;
use super::{chart, check, check_owner, client, current_context, failed, progress};
use crate::client::{AdminAddress, AdminClient, unreadable};
use crate::root_source::RootArgs;
use crate::token::describe_role;
use crate::{Asker, CliError, ca, cluster, notify, print};

pub(crate) const EXAMPLES: &str = "\
Run it again to change settings, or with a newer `isthmus` to upgrade. What was set before stays until it is set again; null removes a setting.

Examples:
  # The first cluster of a federation
  isthmus install --context us-east --federation acme.mesh --cluster us-east --found
  # Another one
  isthmus install --context us-west --cluster us-west --join-via us-east
  # With a root or intermediate CA of your own
  isthmus install --context us-east --federation acme.mesh --cluster us-east --found \\
    --root-cert ca.crt --root-key ca.key
  # Later: another image, and one more gateway
  isthmus install --context us-west --image registry.example/isthmus:0.5.0 --set replicas=3
  # The first cluster without load balancers, as in kind; one that joins needs no option for that
  isthmus install --context kind-a --federation acme.mesh --cluster a --found \\
    --set eastWest.type=NodePort
  # For a repository that Argo CD or Flux applies
  isthmus install --dry-run --values values.yaml > isthmus.yaml";

/// The chart value that enables injection in namespaces labelled for Istio.
const ISTIO_LABEL: &str = "inject.istioLabel";
const KIALI_MARK: &str = "inject.kialiMark";
/// The lifetime of the join token.
const TOKEN_TTL: Duration = Duration::from_secs(3600);
/// The timeout for reading the installed settings from the current context, in a dry run that also works without a
/// cluster.
const SETTINGS_READ_TIMEOUT: Duration = Duration::from_secs(3);
/// The retry interval for requests to a gateway that is not ready.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The federation's domain
    #[arg(long, value_name = "DOMAIN")]
    federation: Option<FederationDomain>,
    /// The cluster's name in the federation
    #[arg(long, value_name = "NAME")]
    cluster: Option<ClusterName>,
    /// Found the federation with this cluster
    #[arg(long)]
    found: bool,
    /// Join the federation of this kubeconfig context's cluster
    #[arg(long, value_name = "CONTEXT", conflicts_with = "found")]
    join_via: Option<String>,
    /// The cluster's role: keeper (root's key and vote), voter (vote), witness (vote, no exports), guest (neither key
    /// nor vote) or untrusted (a guest that needs permission to call or export)
    #[arg(long, requires = "join_via")]
    role: Option<ClusterRole>,
    #[command(flatten)]
    root: RootArgs,
    /// The image of gateways and sidecars; by default that of this release
    #[arg(long, value_name = "IMAGE")]
    image: Option<String>,
    /// A file with values of the Helm chart; later files take precedence
    #[arg(long, value_name = "FILE")]
    values: Vec<PathBuf>,
    /// A value of the Helm chart, as in eastWest.type=NodePort; one for each --set
    #[arg(long, value_name = "PATH=VALUE")]
    set: Vec<String>,
    /// Print the objects and change nothing; works offline if the values set federation, cluster and locality
    #[arg(long, conflicts_with_all = ["root", "root_cert"])]
    dry_run: bool,
    /// Upgrade although gateways or sidecars are known that this version refuses
    #[arg(long, conflicts_with = "dry_run")]
    force: bool,
    /// How long the gateways may take to become ready
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = duration::parse)]
    timeout: Duration,
}

pub(crate) async fn run(context: Option<&str>, args: Args) -> Result<(), CliError> {
    let via = args.join_via.clone().map(|context| AdminClient::new(AdminAddress::Context(context, None)));
    let given = overrides_from_args(&args)?;
    // A dry run with all required values needs no cluster, for example in a pipeline that renders manifests for git.
    let is_complete = args.dry_run && context.is_none() && via.is_none() && given.config("locality").is_some();
    if is_complete && !is_installed_here(&given).await {
        return print(&rendered(&given.checked()?, true)?);
    }
    let client = client(context).await.map_err(CliError::Failed)?;

    if !args.dry_run {
        check_owner(&client, chart::helm_upgrade_command).await?;
    }
    let mut applier = Applier::new(client.clone());
    let mut settings = with_installed_settings(given, &applier).await?;
    let federation = complete(&mut settings, via.as_ref(), &client).await?;
    args.check_root(&federation)?;
    // Start the timeout only after the logins, which may be interactive.
    let deadline = Instant::now() + args.timeout;
    // Istio may be installed later, so its absence is checked each time and not stored.
    let to_keep = settings.to_json();
    match settings.get(ISTIO_LABEL).and_then(Value::as_bool) {
        None if !has_istio(&client).await? => {
            notify("namespaces with the label istio-injection=enabled get sidecars too, because there is no Istio");
            settings.set(ISTIO_LABEL, true.into());
        }
        Some(true) if has_istio(&client).await? => {
            let why = "Istio adds its own sidecars to namespaces with the label istio-injection=enabled";
            return Err(CliError::Usage(format!("{ISTIO_LABEL} cannot be true: {why}")));
        }
        _ => {}
    }
    if settings.get(KIALI_MARK) == Some(&true.into()) && has_istio(&client).await? {
        let why = "Istio, which is installed here, would take the sidecars for its own";
        return Err(CliError::Usage(format!("{KIALI_MARK} cannot be true: {why}")));
    }
    let cluster = settings.config("cluster").unwrap_or_default().to_owned();
    let values = settings.checked()?;
    if args.dry_run {
        return print(&rendered(&values, true)?);
    }
    let installed = installed_gateways(&client).await?;
    if let Some(set) = installed.as_ref().filter(|_| !args.force) {
        check::run_upgrade_checks(context, set).await?;
    }
    // A cluster with a ready gateway needs no join token.
    let is_running = installed.as_ref().is_some_and(progress::has_ready_gateway);
    if !is_running {
        check::run_preinstall_checks(&client).await?;
    }
    if !is_running && via.is_none() && values["config"]["found"] != true && !has_token(&client).await? {
        return Err(CliError::Usage(format!(
            "how is the cluster to become a member? Give --found or --join-via CONTEXT, or put a token into Secret {JOIN_SECRET} \
             (namespace {NAMESPACE}, key `{TOKEN_KEY}`)"
        )));
    }
    applier.prepare().await?;
    if let Some(via) = via.filter(|_| !is_running) {
        let token = create_token(&via, &cluster, args.role, deadline).await?;
        let metadata = json!({ "name": JOIN_SECRET, "namespace": NAMESPACE });
        let data = json!({ TOKEN_KEY: token });
        applier
            .apply(json!({ "apiVersion": "v1", "kind": "Secret", "metadata": metadata, "stringData": data }))
            .await?;
    }
    let release = Release { rendered: rendered(&values, false)?, settings: to_keep };
    put_into_effect(&mut applier, &client, &release, args.timeout).await?;
    // The gateways have joined. If the token stayed, a gateway that lost its volume would try to use it again.
    let secrets: Api<Secret> = Api::namespaced(client.clone(), NAMESPACE);
    let deleted = secrets.delete_opt(JOIN_SECRET, &DeleteParams::default()).await;
    deleted.map_err(|error| failed(format_args!("cannot delete Secret {JOIN_SECRET}"), &error))?;
    if args.root.is_given() {
        let context = context.map(str::to_owned).or_else(current_context).unwrap_or_default();
        let client = AdminClient::new(AdminAddress::Context(context, None));
        ca::use_root(&Asker::of(client), args.root, &federation).await?;
    }
    show_members(context, &cluster, deadline).await
}

impl Args {
    /// Validates a root's files before anything is changed.
    fn check_root(&self, federation: &FederationDomain) -> Result<(), CliError> {
        if self.root.is_given() && !self.found {
            let why = "--root and --root-cert need --found; `isthmus --context NAME ca rotate` changes the root later";
            return Err(CliError::Usage(why.to_owned()));
        }
        self.root.read(federation).map(drop)
    }
}

/// Merges `given` over the installed settings. Prints a notice if this keeps the image of another release, which an
/// operator who upgrades may not expect.
async fn with_installed_settings(given: ValueOverrides, applier: &Applier) -> Result<ValueOverrides, CliError> {
    let keeps_image = given.get("image").is_none();
    let settings = applier.stored_settings().await?.with(given);
    if let Some(image) = settings.image_of_other_release().filter(|_| keeps_image) {
        let own = chart::release_image();
        notify(format_args!("the image stays {image}: to upgrade, name another with --image, such as {own}"));
    }
    Ok(settings)
}

/// Whether the current context's cluster answers, and has the installation that `given` describes.
async fn is_installed_here(given: &ValueOverrides) -> bool {
    let Ok(client) = client(None).await else { return false };
    let stored = async { Applier::new(client).stored_settings().await.ok() };
    let stored = tokio::time::timeout(SETTINGS_READ_TIMEOUT, stored).await.ok().flatten();
    stored.is_some_and(|stored| ["federation", "cluster"].iter().all(|name| stored.config(name) == given.config(name)))
}

/// Fills in unset values: the federation, whose domain is returned, and the cluster's locality.
async fn complete(
    settings: &mut ValueOverrides,
    via: Option<&AdminClient>,
    client: &Client,
) -> Result<FederationDomain, CliError> {
    if let Some(via) = via
        && settings.config("federation").is_none()
    {
        let status: Status = get_json(via, "/v1/status").await?;
        settings.set("config.federation", status.federation.to_string().into());
    }
    for name in ["cluster", "federation"] {
        if settings.config(name).is_none() {
            return Err(CliError::Usage(format!("a first installation needs --{name}")));
        }
    }
    if settings.config("locality").is_none() {
        let locality = locality(client, settings.config("cluster").unwrap_or_default()).await?;
        notify(format_args!("locality: {locality}"));
        settings.set("config.locality", locality.into());
    }
    let federation = settings.config("federation").unwrap_or_default().parse();
    federation.map_err(|error| CliError::Usage(format!("config.federation: {error}")))
}

/// Applies a release and waits for the gateways. If they do not become ready, rolls back to the last release that did.
async fn put_into_effect(
    applier: &mut Applier,
    client: &Client,
    release: &Release,
    timeout: Duration,
) -> Result<(), CliError> {
    let former = applier.last_ready().await?;
    applier.apply_release(release, former.as_ref()).await?;
    let Err(error) = progress::wait(client, Instant::now() + timeout).await else {
        return applier.apply_release(release, Some(release)).await;
    };
    let Some(former) = former.filter(|former| former != release) else { return Err(error) };
    notify(format_args!("{error}\ngoing back to the last version and settings that worked"));
    applier.apply_release(&former, Some(&former)).await?;
    // A StatefulSet does not replace an unready pod: the rollout would wait for ever.
    progress::delete_unready(client).await?;
    progress::wait(client, Instant::now() + timeout).await?;
    Err(CliError::Failed(
        "the gateways did not become ready. The former version runs again, with its settings".to_owned(),
    ))
}

fn overrides_from_args(args: &Args) -> Result<ValueOverrides, CliError> {
    let mut settings = ValueOverrides::load(&args.values)?;
    let named = [
        ("config.federation", args.federation.as_ref().map(ToString::to_string)),
        ("config.cluster", args.cluster.as_ref().map(ToString::to_string)),
        ("image", args.image.clone()),
    ];
    for (path, value) in named {
        if let Some(value) = value {
            settings.set(path, value.into());
        }
    }
    if args.found {
        settings.set("config.found", true.into());
    }
    for assignment in &args.set {
        settings.assign(assignment)?;
    }
    Ok(settings)
}

/// Renders the chart's objects. `with_definitions` adds the CRDs, which [`Applier::prepare`] otherwise creates.
fn rendered(values: &Value, with_definitions: bool) -> Result<String, CliError> {
    let objects = chart::render(values).map_err(|error| CliError::Failed(error.to_string()))?;
    Ok(if with_definitions { format!("{}---\n{objects}", chart::CRDS) } else { objects })
}

pub(super) async fn get_json<T: serde::de::DeserializeOwned>(gateway: &AdminClient, path: &str) -> Result<T, CliError> {
    serde_json::from_value(gateway.get(path).await?).map_err(|error| unreadable(&error))
}

/// Returns the cluster's locality: the region of most of its nodes, and a zone if all of them are in it. Without such
/// labels, each cluster is a region of its own.
async fn locality(client: &Client, cluster: &str) -> Result<String, CliError> {
    let nodes = Api::<Node>::all(client.clone()).list_metadata(&ListParams::default()).await;
    let nodes = nodes.map_err(|error| failed("cannot list the nodes; set config.locality", &error))?;
    let places = nodes.items.iter().filter_map(|node| {
        let labels = node.labels();
        Some((labels.get("topology.kubernetes.io/region")?.clone(), labels.get("topology.kubernetes.io/zone").cloned()))
    });
    Ok(usual_place(places).unwrap_or_else(|| cluster.to_owned()))
}

fn usual_place(places: impl Iterator<Item = (String, Option<String>)>) -> Option<String> {
    let mut regions: BTreeMap<String, Vec<Option<String>>> = BTreeMap::new();
    for (region, zone) in places {
        regions.entry(region).or_default().push(zone);
    }
    let (region, zones) = regions.into_iter().max_by_key(|(_, zones)| zones.len())?;
    let first = zones.first().cloned().flatten();
    let zone = first.filter(|first| zones.iter().all(|zone| zone.as_ref() == Some(first)));
    Some(zone.map_or(region.clone(), |zone| format!("{region}/{zone}")))
}

/// Whether Istio adds its own sidecars in this cluster.
async fn has_istio(client: &Client) -> Result<bool, CliError> {
    let webhooks = Api::<MutatingWebhookConfiguration>::all(client.clone()).list_metadata(&ListParams::default()).await;
    let webhooks = webhooks.map_err(|error| failed("cannot look for Istio", &error))?;
    Ok(webhooks.items.iter().any(|webhook| webhook.name_any().starts_with("istio-")))
}

async fn installed_gateways(client: &Client) -> Result<Option<StatefulSet>, CliError> {
    let sets: Api<StatefulSet> = Api::namespaced(client.clone(), NAMESPACE);
    sets.get_opt(progress::GATEWAYS).await.map_err(|error| failed("cannot look for gateways", &error))
}

/// Whether an operator created a Secret with a join token or a credential.
async fn has_token(client: &Client) -> Result<bool, CliError> {
    let secrets: Api<Secret> = Api::namespaced(client.clone(), NAMESPACE);
    let found = tokio::try_join!(secrets.get_metadata_opt(JOIN_SECRET), secrets.get_metadata_opt(CREDENTIAL_SECRET));
    let (token, credential) = found.map_err(|error| failed("cannot look for a join token", &error))?;
    Ok(token.or(credential).is_some())
}

/// Creates a join token for one gateway of `cluster`. Retries while `via` lacks the address to put in the token.
async fn create_token(
    via: &AdminClient,
    cluster: &str,
    role: Option<ClusterRole>,
    deadline: Instant,
) -> Result<String, CliError> {
    let cluster = cluster.parse().map_err(|error| CliError::Failed(format!("config.cluster: {error}")))?;
    let grant = Grant::Join(Invitation { role, ..Invitation::for_cluster(cluster) });
    let request = TokenRequest { grant, ttl_seconds: TOKEN_TTL.as_secs() };
    loop {
        match via.post("/v1/tokens", &request).await {
            Ok(answer) => {
                let created: TokenCreated = serde_json::from_value(answer).map_err(|error| unreadable(&error))?;
                notify(describe_role(&created));
                return Ok(created.token);
            }
            Err(CliError::Unavailable(_)) if Instant::now() < deadline => sleep(RETRY_INTERVAL).await,
            Err(error) => return Err(error),
        }
    }
}

/// Prints the federation's clusters, once this one is among them.
async fn show_members(context: Option<&str>, own: &str, deadline: Instant) -> Result<(), CliError> {
    let Some(context) = context.map(str::to_owned).or_else(current_context) else { return Ok(()) };
    let gateway = AdminClient::new(AdminAddress::Context(context, None));
    loop {
        let members = get_json::<Clusters>(&gateway, "/v1/clusters").await;
        match members {
            Ok(members) if members.clusters.iter().any(|cluster| cluster.name.as_str() == own) => {
                return print(&cluster::list::table(&members));
            }
            Err(CliError::Unreachable { source, .. }) if source.kind() == ErrorKind::PermissionDenied => {
                notify(
                    "the gateways are ready. You may not run commands in their pods, so that the clusters are not listed",
                );
                return Ok(());
            }
            Ok(_) | Err(CliError::Unreachable { .. } | CliError::Unavailable(_)) if Instant::now() < deadline => {
                sleep(RETRY_INTERVAL).await;
            }
            Ok(_) => {
                return Err(CliError::Failed("the gateways run, but the federation does not list them yet".to_owned()));
            }
            Err(error) => return Err(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn locality_defaults_to_the_region_of_most_nodes() {
        let place = |nodes: &[(&str, &str)]| {
            usual_place(nodes.iter().map(|(region, zone)| ((*region).to_owned(), Some((*zone).to_owned()))))
        };
        assert_eq!(place(&[("r1", "a"), ("r1", "a")]).as_deref(), Some("r1/a"));
        assert_eq!(place(&[("r1", "a"), ("r2", "c"), ("r1", "b")]).as_deref(), Some("r1"));
        assert_eq!(place(&[]), None);
    }
}
