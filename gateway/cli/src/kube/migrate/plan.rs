//! The plan: what changes in each namespace, the order of the move, and its next step. Pure.

use std::collections::BTreeMap;

use isthmus_config::kube::INJECT_LABEL;
use isthmus_sources::{ClusterSurvey, ProblemSeverity, Remark};
use serde::Serialize;
use serde_json::Value;

use super::inventory::{Contents, ControlPlane, ISTIO_NAMESPACE, Inventory};
use super::linkerd;
use super::mesh_config::MeshConfigTranslation;
use super::workload::{DataPlaneKind, sidecar_settings};
use crate::advice::shell_quote;
use crate::kube::{forbids_redirection, restart_command};

const AMBIENT_LABEL: &str = "istio.io/dataplane-mode";
/// The fields and condition keys of an AuthorizationPolicy that need the caller's certificate.
const IDENTITIES: [&str; 9] = [
    "principals",
    "notPrincipals",
    "namespaces",
    "notNamespaces",
    "serviceAccounts",
    "notServiceAccounts",
    "source.principal",
    "source.namespace",
    "source.serviceAccount",
];

/// The answer of `isthmus migrate plan`.
#[derive(Debug, Serialize)]
pub(super) struct MigrationPlan {
    pub(super) context: String,
    pub(super) control_planes: Vec<ControlPlane>,
    /// The findings about the whole cluster.
    pub(super) cluster: Findings,
    /// In the order of the move; those with nothing to move come last.
    pub(super) namespaces: Vec<NamespacePlan>,
    /// The next step: commands, and comments that begin with `#`.
    pub(super) next: Vec<String>,
}

/// The plan for a namespace.
#[derive(Debug, Serialize)]
pub(super) struct NamespacePlan {
    pub(super) name: String,
    /// Its place in the move, from 1; `None` if it has no pod in another mesh.
    pub(super) order: Option<usize>,
    /// The number of each workload's pods by their data plane.
    pub(super) workloads: BTreeMap<String, BTreeMap<DataPlaneKind, usize>>,
    #[serde(flatten)]
    pub(super) findings: Findings,
}

/// Objects by their worst remark.
#[derive(Debug, Default, Serialize)]
pub(super) struct Findings {
    pub(super) unchanged: Vec<String>,
    pub(super) different: Vec<MigrationFinding>,
    pub(super) replace: Vec<MigrationFinding>,
}

/// An object with its remarks.
#[derive(Debug, Serialize)]
pub(super) struct MigrationFinding {
    pub(super) object: String,
    pub(super) reasons: Vec<String>,
}

impl Findings {
    fn add(&mut self, object: String, remarks: &[Remark]) {
        let reasons = remarks.iter().map(|remark| remark.reason.clone()).collect();
        match remarks.iter().map(|remark| remark.severity).min() {
            None => self.unchanged.push(object),
            Some(ProblemSeverity::Warning) => self.different.push(MigrationFinding { object, reasons }),
            Some(ProblemSeverity::Error) => self.replace.push(MigrationFinding { object, reasons }),
        }
    }

    /// Adds an object only if there is something to say about it.
    fn note(&mut self, object: &str, remarks: &[Remark]) {
        if !remarks.is_empty() {
            self.add(object.to_owned(), remarks);
        }
    }
}

impl MigrationPlan {
    /// With `only`, the plan shows that namespace, and its next step is that namespace's.
    pub(super) fn new(
        context: &str,
        inventory: &Inventory,
        translation: &MeshConfigTranslation,
        survey: &ClusterSurvey,
        only: Option<&str>,
    ) -> Self {
        let has_plaintext = has_plaintext(inventory);
        let all = inventory.namespaces.iter();
        let all = all.map(|(name, contents)| NamespacePlan::new(name, contents, survey, has_plaintext));
        let mut namespaces: Vec<_> = all.filter(|plan| plan.is_concerned() || only == Some(&plan.name)).collect();
        // The least risk first: teams learn on namespaces where nothing changes.
        namespaces.sort_by_key(|plan| {
            let Findings { different, replace, .. } = &plan.findings;
            (!plan.has_data_plane(DataPlaneKind::is_other_mesh), replace.len(), different.len(), plan.workloads.len())
        });
        for (plan, order) in
            namespaces.iter_mut().filter(|plan| plan.has_data_plane(DataPlaneKind::is_other_mesh)).zip(1..)
        {
            plan.order = Some(order);
        }
        let mut cluster = Findings::default();
        cluster.note("MeshConfig", &translation.remarks);
        cluster.note("Istio's Secrets", &secrets(inventory));
        let control_planes = inventory.control_planes.iter().cloned().collect();
        let mut plan = Self { context: context.to_owned(), control_planes, cluster, namespaces, next: Vec::new() };
        let istio = inventory.istio_setting().map(|value| format!("config.istio={value}"));
        let settings: Vec<String> = translation.settings.iter().cloned().chain(istio).collect();
        plan.next = plan.next_step(inventory, &settings, only);
        plan.namespaces.retain(|plan| only.is_none_or(|only| plan.name == only));
        plan
    }

    fn next_step(&self, inventory: &Inventory, settings: &[String], only: Option<&str>) -> Vec<String> {
        let context = shell_quote(&self.context);
        if inventory.installed.is_none() || !settings.is_empty() {
            let (comment, names) = match inventory.installed {
                Some(_) if settings == ["config.istio=null"] => {
                    ("# Istio is removed. Stop asking istiod for certificates.", "")
                }
                Some(_) => ("# Give the gateways Istio's settings.", ""),
                None => (
                    "# Install the gateways, under names of your own. No pod changes yet.",
                    " --federation example.mesh --cluster first --found",
                ),
            };
            let settings = settings.iter().map(|setting| format!(" --set {}", shell_quote(setting)));
            let command = format!("isthmus install --context {context}{names}{}", settings.collect::<String>());
            return vec![comment.to_owned(), command];
        }
        let mut restarts = inventory.with_other_istiod().map(|name| restart_command(&context, name)).peekable();
        if restarts.peek().is_some() {
            let comment = "# Restart the pods that got their sidecar before the gateways got this address of istiod.";
            return [comment.to_owned()].into_iter().chain(restarts).collect();
        }
        let is_next = |plan: &&NamespacePlan| plan.order.is_some() && only.is_none_or(|only| plan.name == only);
        let Some(first) = self.namespaces.iter().find(is_next) else {
            let comment = match only {
                Some(only) => format!("# No pod of {only} is in another mesh."),
                None if self.control_planes.is_empty() => "# No other mesh is left.".to_owned(),
                None => "# No pod is in another mesh. Move the ingress, then remove that mesh. Keep the CustomResourceDefinitions of Istio and the Gateway API.".to_owned(),
            };
            return vec![comment, format!("isthmus check --context {context}")];
        };
        let name = &first.name;
        let applying = self.namespaces.iter().filter(|plan| plan.name == *name || plan.name == ISTIO_NAMESPACE);
        let open = applying.map(|plan| &plan.findings).chain([&self.cluster]).flat_map(|findings| &findings.replace);
        let mut lines: Vec<String> = open.map(|finding| format!("# First replace: {}.", finding.object)).collect();
        let mut objects = inventory.namespaces.values().flat_map(|contents| &contents.objects);
        if has_plaintext(inventory) && objects.any(needs_identities) {
            lines.push(
                "# First relax the policies that need mutual TLS, where calls will cross between the meshes."
                    .to_owned(),
            );
        }
        let refusing = refusing(inventory).join(", ");
        if !refusing.is_empty() {
            lines.push(format!(
                "# First let Linkerd admit clients without an identity, where moved pods call: {refusing}."
            ));
        }
        let ambient = if first.has_data_plane(|plane| plane == DataPlaneKind::Ambient) {
            format!(" {AMBIENT_LABEL}-")
        } else {
            String::new()
        };
        let restore = if ambient.is_empty() { String::new() } else { format!(" {AMBIENT_LABEL}=ambient") };
        let label = format!("kubectl --context {context} label namespace {name}");
        lines.extend([
            format!("{label} --overwrite {INJECT_LABEL}=enabled{ambient}"),
            restart_command(&context, name),
            format!("# To move back, restart them again after: {label} {INJECT_LABEL}-{restore}"),
        ]);
        lines
    }
}

impl NamespacePlan {
    fn new(name: &str, contents: &Contents, survey: &ClusterSurvey, has_plaintext: bool) -> Self {
        let workloads = contents.workloads.iter().map(|(name, workload)| (name.clone(), workload.pods.clone()));
        let mut plan =
            Self { name: name.to_owned(), order: None, workloads: workloads.collect(), findings: Findings::default() };
        if plan.has_data_plane(DataPlaneKind::is_other_mesh) {
            let remarks =
                of_namespace(&contents.metadata, plan.has_data_plane(|plane| plane == DataPlaneKind::Ambient));
            plan.findings.note(&format!("Namespace {name}"), &remarks);
            contents.workloads.iter().for_each(|(name, workload)| plan.findings.note(name, &workload.remarks));
        }
        for object in &contents.objects {
            let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
            let name = format!("{} {}", text(&object["kind"]), text(&object["metadata"]["name"]));
            if object["kind"] == "Service" {
                plan.findings.note(&name, &linkerd::remarks_for_object(object, survey));
            } else if let Some(mut remarks) = survey.judge(object) {
                remarks.extend(linkerd::remarks_for_object(object, survey));
                if has_plaintext && needs_identities(object) {
                    remarks.push(Remark::warning(
                        "it needs mutual TLS, and calls to and from pods of Linkerd or of ambient mode are in plaintext: they fail, or have no identity",
                    ));
                }
                plan.findings.add(name, &remarks);
            }
        }
        plan.findings.unchanged.sort();
        plan
    }

    /// Whether a pod has such a data plane.
    fn has_data_plane(&self, predicate: impl Fn(DataPlaneKind) -> bool) -> bool {
        self.workloads.values().flat_map(BTreeMap::keys).copied().any(predicate)
    }

    fn is_concerned(&self) -> bool {
        let Findings { unchanged, different, replace } = &self.findings;
        self.has_data_plane(|plane| plane != DataPlaneKind::None)
            || unchanged.len() + different.len() + replace.len() > 0
    }
}

/// Returns what changes for a namespace with pods in another mesh.
fn of_namespace(metadata: &Value, is_ambient: bool) -> Vec<Remark> {
    let settings = sidecar_settings(metadata).map(|name| format!("the annotation {name} has no effect on a namespace"));
    let mut remarks: Vec<Remark> = settings.map(Remark::warning).collect();
    if let Some(level) = forbids_redirection(&metadata["labels"]) {
        remarks.push(Remark::error(format!(
            "pod security {level} forbids the redirection by an init container, which needs NET_ADMIN: install with --set inject.redirectBy=node"
        )));
    }
    if is_ambient {
        remarks.push(Remark::warning(format!(
            "it is in ambient mode, and its pods get sidecars. Remove {AMBIENT_LABEL} first: until its restart, a pod has neither mutual TLS nor policies"
        )));
    }
    remarks
}

/// Returns the namespaces in which Linkerd may refuse the calls of moved pods.
fn refusing(inventory: &Inventory) -> Vec<&str> {
    let refuses = |contents: &Contents| {
        let mut workloads = contents.workloads.values().filter(|one| one.pods.contains_key(&DataPlaneKind::Linkerd));
        let has_server = contents.objects.iter().any(linkerd::refuses_plaintext);
        workloads.any(|workload| has_server || workload.refuses_plaintext)
    };
    inventory.namespaces.iter().filter(|(_, contents)| refuses(contents)).map(|(name, _)| name.as_str()).collect()
}

/// Whether some pods are in a mesh with which there is no mutual TLS.
fn has_plaintext(inventory: &Inventory) -> bool {
    let workloads = inventory.namespaces.values().flat_map(|contents| contents.workloads.values());
    workloads
        .flat_map(|workload| workload.pods.keys())
        .any(|plane| matches!(plane, DataPlaneKind::Ambient | DataPlaneKind::Linkerd))
}

/// Whether an object is a policy that demands mutual TLS, or depends on the callers' certificates.
fn needs_identities(object: &Value) -> bool {
    let has = |word: &&str| object["spec"].to_string().contains(&format!("\"{word}\""));
    match object["kind"].as_str() {
        Some("PeerAuthentication") => has(&"STRICT"),
        Some("DestinationRule") => has(&"ISTIO_MUTUAL"),
        Some("AuthorizationPolicy") => IDENTITIES.iter().any(has),
        _ => false,
    }
}

/// Reports an own certificate authority, and other clusters of the mesh.
fn secrets(inventory: &Inventory) -> Vec<Remark> {
    let Some(secrets) = &inventory.secrets else {
        return vec![Remark::warning("you may not list them, so the plan misses an own root and other clusters")];
    };
    let remark = |(name, labels): (&String, &BTreeMap<String, String>)| match name.as_str() {
        "cacerts" => Some(Remark::warning(
            "cacerts: a federation has a root of its own, unless it is founded with --root-cert and --root-key",
        )),
        _ => labels.contains_key("istio/multiCluster").then(|| {
            let instead = "join it by `isthmus install --join-via`, and export its services";
            Remark::error(format!("{name}: moved pods do not find that cluster's instances: {instead}"))
        }),
    };
    secrets.iter().filter_map(remark).collect()
}

#[cfg(test)]
mod tests;
