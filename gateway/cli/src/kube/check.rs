//! `isthmus check`: finds problems in an installation or in manifests, and names the command that fixes each.

mod admission;
mod certificates;
mod cilium;
mod definitions;
mod load_balancers;
mod node_agents;
mod platform;
mod pods;
mod preflight;
mod problems;
mod references;
mod standbys;
mod stranded;
mod upgrade;
mod versions;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::SystemTime;

use isthmus_api::{NameLookup, Status};
use isthmus_config::kube::{ClusterDns, INJECT_LABEL, MANAGER, NAMESPACE, NODE_AGENT, WEBHOOK, ZONE};
use isthmus_model::registry::voters::VOTERS_MIN;
use isthmus_settings::sidecar::INBOUND_PORT;
use isthmus_sources::{MCS_GROUP, Problem, ProblemSeverity, ReadOptions, SIDECAR_LABEL};
use k8s_openapi::api::admissionregistration::v1::MutatingWebhookConfiguration;
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::Pod;
use kube::api::{DynamicObject, ListParams, PostParams};
use kube::{Api, Client, ResourceExt, discovery};
use platform::KubePlatform;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::{client, current_context, installed_config, progress};
use crate::advice::with_target_flags;
use crate::client::{AdminAddress, AdminClient, unreadable};
use crate::{Asker, CliError, Output, notify, print, problem};

pub(crate) const EXAMPLES: &str = "\
Prints what is wrong, and a command that helps where there is one. Exits with 1 if something is broken.

Examples:
  isthmus check --context us-east
  # Also with 1 for warnings
  isthmus check --context us-east --strict
  # A gateway on a machine, as before an upgrade
  isthmus check --admin unix:/var/lib/isthmus/admin.sock
  # Before the installation
  isthmus check --context us-east --pre
  # Manifests, offline
  isthmus check -f manifests/
  # And whether the cluster has the objects that they refer to
  isthmus check -f manifests/ --context us-east";

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Check this manifest, or all in this directory; with --context, also whether the cluster has what they refer to
    #[arg(short, long, value_name = "FILE|DIR")]
    pub(crate) file: Option<PathBuf>,
    /// Accept instances at loopback addresses, as the demo's gateways do
    #[arg(long, requires = "file")]
    allow_loopback: bool,
    /// Check whether Isthmus can be installed in the cluster
    #[arg(long, conflicts_with = "file")]
    pre: bool,
    /// Exit with 1 for warnings too
    #[arg(long)]
    strict: bool,
    /// Whether the gateway to check runs on a machine, and not in a cluster.
    #[arg(skip)]
    pub(crate) is_on_machine: bool,
}

/// A fault or a warning.
#[derive(Debug, Serialize)]
struct CheckFinding {
    severity: ProblemSeverity,
    what: String,
    /// The command or action that fixes it.
    remedy: String,
}

fn error_finding(what: impl Into<String>, remedy: impl Into<String>) -> CheckFinding {
    CheckFinding { severity: ProblemSeverity::Error, what: what.into(), remedy: remedy.into() }
}

fn warning_finding(what: impl Into<String>, remedy: impl Into<String>) -> CheckFinding {
    CheckFinding { severity: ProblemSeverity::Warning, ..error_finding(what, remedy) }
}

pub(crate) async fn run(asker: &Asker, context: Option<&str>, args: Args) -> Result<(), CliError> {
    let output = asker.output;
    let mut foreign = BTreeMap::new();
    let mut platform = None;
    let findings = match &args.file {
        Some(path) => {
            let options = ReadOptions {
                has_gateways: true,
                // Any trust domain works here, because policies refer to the local cluster as `cluster.local`.
                trust_domain: "own.example.mesh".parse().ok(),
                is_federation_unknown: true,
                allow_loopback: args.allow_loopback,
                ..ReadOptions::default()
            };
            let checked = isthmus_sources::check(path, &options);
            let checked = checked.map_err(|error| CliError::Failed(format!("{}: {error}", path.display())))?;
            let finding = |problem: &Problem| CheckFinding {
                severity: problem.severity,
                ..error_finding(problem.to_string(), "")
            };
            let mut findings: Vec<CheckFinding> = checked.problems.iter().map(finding).collect();
            if context.is_some() {
                let client = client(context).await.map_err(CliError::Failed)?;
                findings.extend(definitions::find_missing_crds(&client, &checked.kinds).await?);
                findings.extend(references::find_missing_targets(&client, &checked.references).await?);
            } else if output == Output::Table {
                definitions::commands(&checked.kinds).for_each(notify);
            }
            foreign = checked.foreign;
            findings
        }
        None if args.pre => {
            let client = client(context).await.map_err(CliError::Failed)?;
            let mut findings = preflight(&client).await?;
            platform = KubePlatform::detect(&client).await;
            findings.extend(load_balancers::check_before_installation(&client).await);
            findings
        }
        None if args.is_on_machine => check_machine(&asker.client).await?,
        None => Installation::of(context).await?.check().await?,
    };
    if output == Output::Table && !foreign.is_empty() {
        let kinds: Vec<String> = foreign.iter().map(|(kind, count)| format!("{count} {kind}")).collect();
        print(&format!("not checked, because they are for other software: {}\n", kinds.join(", ")))?;
    }
    if let (Output::Table, Some(platform)) = (output, &platform) {
        print(&platform.describe())?;
    }
    match output {
        Output::Json => {
            print(&format!("{:#}\n", json!({ "findings": findings, "not_checked": foreign, "platform": platform })))?
        }
        Output::Table if findings.is_empty() => print("ok\n")?,
        Output::Table => print(&with_target_flags(&findings.iter().map(format_finding).collect::<String>()))?,
    }
    let count = |severity| findings.iter().filter(|finding| finding.severity == severity).count();
    match (count(ProblemSeverity::Error), count(ProblemSeverity::Warning)) {
        (0, 0) => Ok(()),
        (0, _) if !args.strict => Ok(()),
        (errors, warnings) => Err(CliError::Failed(format!("{errors} errors, {warnings} warnings"))),
    }
}

async fn check_machine(gateway: &AdminClient) -> Result<Vec<CheckFinding>, CliError> {
    let mut findings = versions::find_outdated(gateway).await?;
    findings.extend(problems::to_findings(&problem::fetch_all(gateway, None).await?, "isthmus problem list"));
    Ok(findings)
}

/// Fails if gateways or sidecars are known that this version would refuse.
pub(super) async fn run_upgrade_checks(context: Option<&str>, set: &StatefulSet) -> Result<(), CliError> {
    let mut findings =
        Vec::from_iter(progress::gateway_image(set).and_then(|image| versions::find_outdated_image(&image)));
    if findings.is_empty() && progress::has_ready_gateway(set) {
        let context = context.map(str::to_owned).or_else(current_context).unwrap_or_default();
        match versions::find_outdated(&AdminClient::new(AdminAddress::Context(context, None))).await {
            Ok(outdated) => findings = outdated,
            // An installation may be meant to mend the gateways that do not answer.
            Err(error) => {
                notify(format_args!("the versions of other gateways and of sidecars are not checked: {error}"))
            }
        }
    }
    let text: String = findings.iter().map(format_finding).collect();
    if findings.iter().any(|finding| finding.severity == ProblemSeverity::Error) {
        return Err(CliError::Failed(format!("nothing was changed:\n{text}To upgrade without them, add --force.")));
    }
    if !text.is_empty() {
        notify(text.trim_end());
    }
    Ok(())
}

async fn preflight(client: &Client) -> Result<Vec<CheckFinding>, CliError> {
    preflight::check(client).await.map_err(|error| super::failed("cannot inspect the cluster", &error))
}

/// Checks whether a cluster is fit for an installation. Prints the findings, and fails if one is an error.
pub(super) async fn run_preinstall_checks(client: &Client) -> Result<(), CliError> {
    let mut findings = preflight(client).await?;
    findings.extend(KubePlatform::detect(client).await.and_then(|platform| platform.chart_values_warning()));
    let broken = findings.iter().any(|finding| finding.severity == ProblemSeverity::Error);
    let text: String = findings.iter().map(format_finding).collect();
    if broken {
        return Err(CliError::Failed(format!("Isthmus cannot be installed in this cluster:\n{}", text.trim_end())));
    }
    if !text.is_empty() {
        notify(text.trim_end());
    }
    Ok(())
}

fn format_finding(CheckFinding { severity, what, remedy }: &CheckFinding) -> String {
    let severity = if *severity == ProblemSeverity::Error { "error" } else { "warning" };
    let remedy = if remedy.is_empty() { String::new() } else { format!("\n  {remedy}") };
    format!("{severity}: {what}{remedy}\n")
}

/// The installation to check.
struct Installation {
    client: Client,
    context: String,
    gateway: AdminClient,
    /// The Helm release that manages it.
    release: Option<String>,
}

impl Installation {
    async fn of(context: Option<&str>) -> Result<Self, CliError> {
        let client = client(context).await.map_err(CliError::Failed)?;
        let context = context.map(str::to_owned).or_else(current_context).unwrap_or_default();
        let gateway = AdminClient::new(AdminAddress::Context(context.clone(), None));
        let release = super::helm_release(&client).await.ok().flatten();
        Ok(Self { client, context, gateway, release })
    }

    async fn check(&self) -> Result<Vec<CheckFinding>, CliError> {
        let sets: Api<StatefulSet> = Api::namespaced(self.client.clone(), NAMESPACE);
        let set = sets.get_opt(progress::GATEWAYS).await;
        let Some(set) = set.map_err(|error| super::failed("cannot read the installation", &error))? else {
            return Ok(vec![error_finding("Isthmus is not installed in this cluster", "isthmus install --help")]);
        };
        let mut findings = Vec::new();
        let image = progress::gateway_image(&set).unwrap_or_default();
        if !progress::is_complete(&set) {
            let status = set.status.unwrap_or_default();
            let ready = status.ready_replicas.unwrap_or(0);
            let what = format!("{ready} of {} gateways are ready, or a change is not complete", status.replicas);
            findings
                .push(error_finding(what, format!("kubectl --context {} -n {NAMESPACE} describe pods", self.context)));
        }
        findings.extend(stranded::check_gateways(&self.client, &self.context).await);
        findings.extend(definitions::find_deleted_crds(&self.client, &self.install_definitions()).await?);
        findings.extend(self.check_federation().await?);
        findings.extend(self.check_dns_lookup().await);
        findings.extend(certificates::check_listeners(&self.client, SystemTime::now()).await);
        findings.extend(self.check_webhook().await);
        if let Some(missing) = self.check_node_agents().await {
            findings.push(missing);
            findings.extend(admission::check_tolerations(&self.client, NODE_AGENT).await);
        }
        findings.extend(cilium::check(&self.client, &self.install()).await);
        findings.extend(load_balancers::check_installed(&self.client, &self.install()).await);
        findings.extend(admission::check_duplicate_selectors(&self.client, NAMESPACE).await);
        findings.extend(detect_other_mcs_controller(&self.client).await);

        findings.extend(self.check_pods(&image).await.map_err(|error| super::failed("cannot list pods", &error))?);
        Ok(findings)
    }

    async fn ask<T: DeserializeOwned>(&self, path: &str) -> Result<T, CliError> {
        serde_json::from_value(self.gateway.get(path).await?).map_err(|error| unreadable(&error))
    }

    /// Checks the federation's status as a gateway reports it.
    async fn check_federation(&self) -> Result<Vec<CheckFinding>, CliError> {
        let outdated = match versions::find_outdated(&self.gateway).await {
            Ok(outdated) => outdated,
            Err(error) => return Ok(vec![error_finding(error.to_string(), "")]),
        };
        let status: Status = match self.ask("/v1/status").await {
            Ok(status) => status,
            Err(error) => return Ok(outdated.into_iter().chain([error_finding(error.to_string(), "")]).collect()),
        };
        let ask = |command: &str| format!("isthmus --context {} {command}", self.context);
        let mut findings = match (self.ask("/v1/ca").await, self.ask("/v1/ca/requests").await) {
            (Ok(ca), Ok(requests)) => certificates::of_federation(&ca, &requests, SystemTime::now(), ask),
            (Err(error), _) | (_, Err(error)) => vec![error_finding(error.to_string(), ask("registry show"))],
        };
        findings.extend(outdated);
        findings.extend(problems::to_findings(
            &problem::fetch_all(&self.gateway, Some(&self.context)).await?,
            &ask("problem list"),
        ));
        findings.extend(self.check_direct_calls(&status).await?);
        findings.extend(self.check_standby_connections(&status).await?);
        let voting: BTreeSet<_> = status.registry.voters.iter().map(|voter| &voter.cluster).collect();
        if voting.len() < VOTERS_MIN {
            let what =
                format!("fewer than {VOTERS_MIN} clusters vote in the registry, and no backups of it are written");
            let keygen = "isthmus backup create-key --out backup.key";
            let schedule = format!("{} --set config.backup.recipient=\"$({keygen})\"", self.install());
            findings.extend((!self.has_backups().await).then(|| warning_finding(what, schedule)));
        }
        Ok(findings)
    }

    /// Whether the gateways write backups.
    async fn has_backups(&self) -> bool {
        installed_config(&self.client).await.is_some_and(|config| config["backup"]["recipient"].is_string())
    }

    /// Has a gateway look up a name of the federation, as any pod would.
    async fn check_dns_lookup(&self) -> Option<CheckFinding> {
        let lookup: NameLookup = self.ask("/v1/names").await.ok()?;
        let what = format!("pods cannot look up names of other clusters' services: {}", lookup.failure?);
        let config: Value = self.ask("/v1/config").await.unwrap_or_default();
        let gateways_do = config["dns"]["configure"] != false;
        let dns = ClusterDns::new(self.client.clone());
        if dns.is_loading(gateways_do).await {
            let what = format!("the cluster's DNS is being set up for {ZONE}, which usually takes a minute or two");
            return Some(warning_finding(what, "nothing to do: check again in two minutes"));
        }
        Some(match dns.remedy(&self.context, gateways_do).await {
            Ok(None) => warning_finding(
                what,
                "the zone is in the configuration of the cluster's DNS: see its logs, and the gateways'",
            ),
            Ok(Some(remedy)) => error_finding(what, remedy),
            Err(reason) => error_finding(what, reason),
        })
    }

    /// The command that applies the chart again.
    fn install(&self) -> String {
        let context = &self.context;
        match &self.release {
            Some(release) => {
                let upgrade = super::chart::helm_upgrade_command(release);
                format!("{upgrade} --kube-context {context} --namespace {NAMESPACE} --reset-then-reuse-values")
            }
            None => format!("isthmus install --context {context}"),
        }
    }

    /// The command that applies the chart's CRDs again. Helm does that only in a first installation.
    fn install_definitions(&self) -> String {
        match self.release {
            Some(_) => format!("helm show crds CHART | kubectl --context {} apply -f -", self.context),
            None => self.install(),
        }
    }

    /// Tests the webhook with a dry-run creation of a pod.
    async fn check_webhook(&self) -> Option<CheckFinding> {
        let webhooks: Api<MutatingWebhookConfiguration> = Api::all(self.client.clone());
        if let Ok(None) = webhooks.get_opt(WEBHOOK).await {
            return Some(error_finding("new pods get no sidecar: the webhook is not installed", self.install()));
        }
        let pod = json!({
            "metadata": { "generateName": "isthmus-check-", "labels": { INJECT_LABEL: "enabled" } },
            "spec": { "containers": [{ "name": "check", "image": "check" }] },
        });
        let pod: Pod = serde_json::from_value(pod).ok()?;
        let pods: Api<Pod> = Api::namespaced(self.client.clone(), "default");
        let created = pods.create(&PostParams { dry_run: true, ..PostParams::default() }, &pod).await;
        let is_injected = |pod: &Pod| pod.labels().get(SIDECAR_LABEL) == Some(&INBOUND_PORT.to_string());
        match created {
            Ok(pod) if is_injected(&pod) => None,
            Ok(_) => Some(error_finding("new pods get no sidecar: the webhook was not asked", self.install())),
            // The user lacks the permission, or Pod Security forbids sidecars in this namespace.
            Err(kube::Error::Api(status)) if status.is_forbidden() => {
                Some(warning_finding(format!("cannot try whether new pods get a sidecar: {}", status.message), ""))
            }
            Err(error) => {
                Some(error_finding(super::failed("new pods with a sidecar cannot be created", &error).to_string(), ""))
            }
        }
    }
}

/// Detects another controller of the Multi-Cluster Services API.
async fn detect_other_mcs_controller(client: &Client) -> Option<CheckFinding> {
    let group = discovery::group(client, MCS_GROUP).await.ok()?;
    let (resource, _) = group.recommended_kind("ServiceImport")?;
    let imports: Api<DynamicObject> = Api::all_with(client.clone(), &resource);
    let imports = imports.list_metadata(&ListParams::default()).await.ok()?.items;
    let writers = imports.iter().flat_map(ResourceExt::managed_fields).filter_map(|fields| fields.manager.as_ref());
    // kubectl is no controller: users may annotate ServiceImports.
    let other = writers.into_iter().find(|writer| *writer != MANAGER && !writer.starts_with("kubectl"))?;
    let what = format!("{other:?} writes ServiceImports too: each undoes what the other one writes");
    Some(warning_finding(what, "remove one of the two controllers of the Multi-Cluster Services API"))
}
