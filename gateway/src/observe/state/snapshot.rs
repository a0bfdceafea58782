//! The admin API's responses, computed from a snapshot of the watched state. Pure: the snapshot includes the time.

mod addresses;
mod availability;
mod certificates;
mod clusters;
mod declaration;
mod denials;
mod exports;
mod exposure;
mod fences;
mod instances;
mod issuance;
mod machines;
mod membership;
mod paths;
mod policies;
mod ports;
mod replicas;
mod residency;
mod routes;
mod services;
mod steering;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::SystemTime;

pub(crate) use clusters::reach;
pub(crate) use fences::FenceEffect;
pub(crate) use issuance::is_offline;
use isthmus_api as api;
use isthmus_api::time::{CLOCK_SKEW_MAX, apart};
use isthmus_config::{CatalogSource, GatewayConfig};
use isthmus_federation::own_identity::IdentityStatus;
use isthmus_federation::status::Role;
use isthmus_federation::{Handle, RegistryStatus};
use isthmus_model::catalog::LocalCatalog;
use isthmus_model::health::{PeerTable, Reach};
use isthmus_model::name::spiffe::WorkloadName;
use isthmus_model::name::{ClusterName, NamespacedName, ServiceName};
use isthmus_model::registry::Registry;
use isthmus_model::registry::exposure::KeyHolders;
use isthmus_model::registry::node::NodeId;
use isthmus_model::value::time::UnixMillis;
use isthmus_model::view::View;
use isthmus_proxy::istiod::Istiod;
use isthmus_proxy::net::ports::PortsExhausted;
use isthmus_proxy::plugins::PluginState;
use isthmus_sources::{ObjectKey, ObjectKind, ProblemCause, ProblemSeverity, SourceState};
pub(crate) use routes::route_object;

use super::{AdminState, ReplicasReader};
use crate::discovery::probe::unchecked_instances;
use crate::io::fetch::problems::FetchProblem;
use crate::listeners::expiry::HeldCertificates;
use crate::listeners::vips::BoundListeners;
use crate::peering::paths::PathReport;
use crate::sidecars::live::Live;

/// The problem text for a service that was called and has no instance.
const WITHOUT_INSTANCES: &str =
    "it was called and has no instance: add an EndpointSlice for it, or a ServiceExport in the cluster where it runs";

/// The watched state at one moment.
pub(crate) struct GatewaySnapshot {
    pub(crate) config: Arc<GatewayConfig>,
    pub(crate) snapshot: Arc<View>,
    pub(crate) registry: Arc<Registry>,
    pub(crate) status: RegistryStatus,
    standing: IdentityStatus,
    pub(crate) source: Arc<SourceState>,
    /// The catalog with the instances of host names.
    catalog: Arc<LocalCatalog>,
    pub(crate) peers: Arc<PeerTable>,
    pub(crate) vips: Arc<BoundListeners>,
    pub(crate) now: UnixMillis,
    /// Whether the gateway runs on Kubernetes, so that advice can use `kubectl` and the chart.
    pub(crate) is_in_pod: bool,
    /// The clusters that have had a root's key.
    pub(crate) key_holders: KeyHolders,
    /// Why sidecars were refused, by workload address.
    refused: BTreeMap<IpAddr, String>,
    /// Services that were called and have no instance.
    empty_services: Vec<ServiceName>,
    /// The recent calls. Only `problems` reads them, because a scan is costly.
    live: Live,
    paths: Arc<PathReport>,
    /// Why the last request to istiod failed.
    istiod: Option<String>,
    /// The term of Istio's authority that ends first.
    istio_authority: Option<isthmus_identity::CertificateTerm>,
    certificates: HeldCertificates,
    plaintext: BTreeMap<WorkloadName, Vec<IpAddr>>,
    /// Objects that refer to something which cannot be fetched.
    unfetched: BTreeMap<ObjectKey, FetchProblem>,
    /// The plug-ins of this gateway.
    plugins: BTreeMap<NamespacedName, PluginState>,
    /// The number of attached sidecars that run plug-ins without Landlock.
    sidecars_without_landlock: usize,
    /// The addresses of the sidecars that have lost their traffic redirection rules.
    lost_redirection: Vec<IpAddr>,
    /// This gateway's recent lack of local ports, and the addresses of the sidecars that report one.
    exhausted_ports: Option<PortsExhausted>,
    sidecars_without_ports: Vec<IpAddr>,
    /// The workloads whose sidecars are too old to apply the policies of a service that they call, by service.
    without_direct_policies: BTreeMap<ServiceName, BTreeSet<WorkloadName>>,
    replicas: ReplicasReader,
}

impl AdminState {
    /// Takes a snapshot of the watched state.
    pub(crate) fn read(&self, now: UnixMillis) -> GatewaySnapshot {
        let snapshot = self.snapshots.borrow().clone();
        GatewaySnapshot {
            config: self.config.clone(),
            empty_services: self.empty_services.still_without_instances(&snapshot),
            live: self.live.clone(),
            snapshot,
            registry: self.registry.borrow().clone(),
            status: self.status.borrow().clone(),
            standing: self.standing.borrow().clone(),
            source: self.source.borrow().clone(),
            catalog: self.catalog.borrow().clone(),
            peers: self.peers.borrow().clone(),
            vips: self.vips.borrow().clone(),
            now,
            is_in_pod: self.pod.is_some(),
            key_holders: self.replica.as_ref().map(Handle::key_holders).unwrap_or_default(),
            refused: self.refused.reasons(),
            paths: self.paths.report(),
            istiod: self.istiod.as_ref().and_then(Istiod::failure),
            istio_authority: self.istiod.as_ref().and_then(Istiod::authority),
            certificates: self.certificates.clone(),
            plaintext: self.plaintext.recent_clients(),
            unfetched: self.fetched.problems.all(),
            plugins: self.plugins.borrow().clone(),
            sidecars_without_landlock: self.attached.without_landlock(),
            lost_redirection: self.attached.with_lost_redirection(),
            exhausted_ports: PortsExhausted::recent(),
            sidecars_without_ports: self.attached.with_exhausted_ports(),
            without_direct_policies: self.attached.without_direct_policies(),
            replicas: self.replicas.clone(),
        }
    }

    /// Returns the current problems, with the time at which each was first seen.
    pub(crate) fn problems(&self) -> api::Problems {
        let now = self.read(SystemTime::now().into());
        let mut page = now.problems();
        self.live.problems.date(now.now, &mut page.problems);
        page
    }
}

impl GatewaySnapshot {
    pub(crate) fn status(&self) -> api::Status {
        let mut clusters = api::ClusterCounts::default();
        for cluster in self.clusters().clusters {
            match cluster.reach {
                Reach::Up => clusters.up += 1,
                Reach::Down => clusters.down += 1,
                Reach::Unknown => clusters.unknown += 1,
            }
        }
        let api::Problems { problems, suppressed } = self.problems();
        api::Status {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            federation: self.config.federation.clone(),
            cluster: self.config.cluster.clone(),
            gateway: self.config.gateway.clone(),
            locality: self.config.locality.clone(),
            registry: self.registry_state(),
            clusters,
            exports: self.exports_of(&self.config.cluster),
            services: self.registry.exports().len(),
            problems: problems.iter().filter(|problem| problem.severity != "notice").count() + suppressed,
            survives: self.fault_tolerance().describe(),
            losses: None,
            ongoing: None,
            denied: Vec::new(),
            services_stale_for_ms: self.millis_since(self.source.stale_since.map(Into::into)),
            vips: self.vips(),
            issuance: self.issuance_status(),
            without_landlock: api::WithoutLandlock {
                gateway: self.plugins.values().any(|plugin| plugin.lacks_landlock),
                sidecars: self.sidecars_without_landlock,
            },
            data_residency: self.residency_rules(),
            is_fenced: self.is_fenced(),
            fenced: self.fenced_clusters(),
            missing_definitions: self.missing_definitions(),
            applies_direct_policies: true,
        }
    }

    fn missing_definitions(&self) -> Vec<String> {
        let problems = self.source.problems.iter();
        let missing = problems.filter(|problem| problem.cause == Some(ProblemCause::MissingDefinition));
        missing.map(|problem| problem.reason.clone()).collect()
    }

    fn vips(&self) -> api::Vips {
        let BoundListeners { bound, unbound, .. } = &*self.vips;
        let first = unbound.first_key_value();
        api::Vips {
            bound: *bound,
            unbound: unbound.len(),
            first_unbound: first.map(|(address, reason)| api::UnboundVip { address: *address, reason: reason.clone() }),
        }
    }

    fn registry_state(&self) -> api::RegistryState {
        let status = &self.status;
        let members = |nodes: &[NodeId]| nodes.iter().map(|node| self.member(*node)).collect();
        api::RegistryState {
            node: status.node,
            role: role(status.role),
            term: status.term,
            leader: status.leader.map(|node| self.member(node)),
            voters: members(&status.voters),
            learners: members(&status.learners),
            last_log: status.last_log,
            applied: status.applied,
            revision: self.registry.revision(),
            signed: self.registry.requires_signatures(),
            stale_since: status.stale_since,
            stale_for_ms: self.millis_since(status.stale_since),
            problems: status.problems.clone(),
        }
    }

    pub(crate) fn member(&self, node: NodeId) -> api::Member {
        let known = self.registry.nodes().get(&node);
        api::Member {
            node,
            cluster: known.map(|known| known.cluster.clone()),
            gateway: known.map(|known| known.gateway.clone()),
        }
    }

    pub(crate) fn snapshot_age(&self) -> api::SnapshotAge {
        let agreement = &self.snapshot.agreement;
        api::SnapshotAge {
            generation: self.snapshot.generation,
            services: self.snapshot.services.len(),
            clusters: self.snapshot.clusters.len(),
            leader: agreement.leader.clone(),
            stale_since: agreement.stale_since,
            stale_for_ms: self.millis_since(agreement.stale_since),
        }
    }

    pub(crate) fn problems(&self) -> api::Problems {
        let problem = api::Problem::about;
        let registry = self.status.problems.iter().map(|reason| problem("registry".to_owned(), "error", reason));
        let refused = self.refused.iter();
        let refused = refused.map(|(workload, why)| problem(format!("sidecar of {workload}"), "error", why));
        let empty = self.empty_services.iter();
        let empty = empty.map(|name| problem(format!("service {name}"), "warning", &self.why_empty(name)));
        let clocks = self.clocks_apart().into_iter().map(|(name, ahead)| {
            let why = format!("the clock of its gateway is {} this one's: set both by NTP", apart(ahead));
            problem(format!("cluster {name}"), "warning", &why)
        });
        let uneven_denials = self.live.uneven_denials(&self.snapshot);
        let others = registry
            .chain(self.outage_problems())
            .chain(self.inbound_reachability_problems())
            .chain(clocks)
            .chain(self.clock_problem())
            .chain(self.expiry_problems())
            .chain(refused)
            .chain(self.machine_problems())
            .chain(ports::port_problems(self.exhausted_ports, &self.sidecars_without_ports))
            .chain(self.missing_addresses())
            .chain(empty)
            .chain(uneven_denials.iter().map(denials::denial_problem))
            .chain(policies::old_sidecar_warnings(&self.without_direct_policies))
            .chain(policies::partial_allow_notices(&self.snapshot))
            .chain(self.of_objects());
        let istiod = self.istiod.iter().map(|why| {
            let why = format!("this gateway gets no certificate for its calls to Istio's sidecars: {why}");
            problem("istiod".to_owned(), "error", &why)
        });
        let others = others.chain(self.forbidden_exports()).chain(self.steering_problems()).chain(istiod);
        let others = others.chain(self.instance_problems()).chain(self.declaration_problems());
        let is_api = matches!(self.config.source, CatalogSource::Api(_));
        let unchecked = unchecked_instances(&self.catalog);
        let others = others.chain(unchecked.map(|(name, why)| problem(format!("service {name}"), "error", &why)));
        let manifests = self.source.problems.iter().map(|problem| api::Problem {
            about: match problem.cause {
                Some(ProblemCause::MissingDefinition) => Some(api::ABOUT_DEFINITIONS.to_owned()),
                _ => is_api.then(|| "kubernetes".to_owned()),
            },
            file: problem.file.clone(),
            line: problem.line,
            object: problem.object.as_ref().map(ToString::to_string),
            severity: match problem.severity {
                ProblemSeverity::Error => "error".to_owned(),
                ProblemSeverity::Warning => "warning".to_owned(),
            },
            reason: problem.reason.clone(),
            since: None,
        });
        let problems = others
            .chain(manifests)
            .chain(self.missing_backends())
            .chain(self.missing_keepers())
            .chain(self.exposure_problems())
            .chain(self.shared_exports());
        let problems = problems.chain(self.export_conflicts()).chain(self.membership_problems());
        let problems = problems.chain(self.fence_notices()).chain(self.residency_problems()).collect();
        api::Problems { problems, suppressed: self.source.problems_suppressed }
    }

    /// Returns the problem text for a service that was called and has no instance.
    fn why_empty(&self, name: &ServiceName) -> String {
        match self.snapshot.services.get(name).and_then(|service| service.confinement.as_ref()) {
            Some(confinement) => format!("it was called, but {confinement}: run and export it in an allowed cluster"),
            None => match self.fence_on(name) {
                Some(FenceEffect { cause, remedy }) => format!("it was called and has no instance: {cause}; {remedy}"),
                None => WITHOUT_INSTANCES.to_owned(),
            },
        }
    }

    /// Returns the problems of objects whose resources are missing, and of fetched plug-ins that this gateway cannot
    /// run.
    fn of_objects(&self) -> impl Iterator<Item = api::Problem> {
        let failed = self.plugins.iter().filter_map(|(NamespacedName { namespace, name }, plugin)| {
            let object = ObjectKey { kind: ObjectKind::WasmPlugin, namespace: namespace.clone(), name: name.clone() };
            Some((object, plugin.problem.clone()?)).filter(|(object, _)| !self.unfetched.contains_key(object))
        });
        let unfetched = self.unfetched.iter().map(|(object, problem)| (object.clone(), problem.whole()));
        unfetched.chain(failed).map(|(object, why)| api::Problem::about(object.to_string(), "error", &why))
    }

    /// Returns the clusters whose gateway's clock is skewed, with the milliseconds that it is ahead.
    pub(crate) fn clocks_apart(&self) -> BTreeMap<&ClusterName, i64> {
        let apart = self.peers.iter().filter(|(id, _)| !self.is_switched_off(**id)).filter_map(|(id, peer)| {
            let ahead =
                peer.clock_ahead.filter(|ahead| u128::from(ahead.unsigned_abs()) > CLOCK_SKEW_MAX.as_millis())?;
            Some((&self.registry.nodes().get(id)?.cluster, ahead))
        });
        apart.collect()
    }

    pub(crate) fn plaintext(&self) -> api::PlaintextCalls {
        let called = self.plaintext.iter();
        let called = called
            .map(|(workload, clients)| api::PlaintextCall { workload: workload.to_string(), clients: clients.clone() });
        api::PlaintextCalls { workloads: called.collect() }
    }

    /// Why the gateway refused the sidecar of the workload at this address, if it did.
    pub(crate) fn refusal(&self, workload: IpAddr) -> Option<&str> {
        self.refused.get(&workload).map(String::as_str)
    }

    /// Returns the advice to change a setting of this cluster's gateways.
    fn advise_setting(&self, key: &str, value: bool) -> String {
        match self.is_in_pod {
            true => format!("run `isthmus upgrade --set config.{key}={value}`"),
            false => format!("set `{key}: {value}` in gateway.yaml"),
        }
    }

    /// Returns the command prefix that runs `program` against `cluster`, with `--context` if needed.
    pub(crate) fn command_prefix(&self, program: &str, cluster: &str) -> String {
        match self.is_in_pod && cluster != self.config.cluster.as_str() {
            true => format!("{program} --context {}{cluster}", api::CONTEXT_OF),
            false => program.to_owned(),
        }
    }

    /// Returns the `isthmus` command prefix that targets a reachable administrator cluster.
    fn administrator_command(&self) -> String {
        let own = &self.config.cluster;
        // If no administrator is reachable, use this cluster, which a takeover makes an administrator.
        let reached = self.registry.members().filter(|(id, _)| self.reach_of(**id) != Reach::Down);
        let mut candidates = std::iter::once(own).chain(reached.map(|(_, node)| &node.cluster));
        self.command_prefix(
            "isthmus",
            candidates.find(|cluster| self.registry.is_administrator(cluster)).unwrap_or(own).as_str(),
        )
    }

    fn millis_since(&self, moment: Option<UnixMillis>) -> Option<u64> {
        moment.map(|moment| self.now.0.saturating_sub(moment.0))
    }
}

fn role(role: Role) -> api::Role {
    match role {
        Role::Leader => api::Role::Leader,
        Role::Follower => api::Role::Follower,
        Role::Candidate => api::Role::Candidate,
        Role::Learner => api::Role::Learner,
        Role::Stopped => api::Role::Stopped,
    }
}
