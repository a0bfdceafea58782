//! Explains step by step whether a workload reaches a service, from the gateway's state and a dry run by the caller's
//! sidecar or the gateway. Pure.

mod caller;
mod direct;
mod ingress;
mod name;
mod network_policy;
mod policy;
mod relay;
mod route;

use std::collections::BTreeSet;
use std::fmt::Display;

use isthmus_api::time::{CLOCK_SKEW_MAX, apart, span};
use isthmus_api::{EntryPoint, ExplainRequest, Explanation, MovedCalls, Proxy, Step, StepState};
use isthmus_model::access::membership::MembershipDenial::NotHere;
use isthmus_model::health::Reach;
use isthmus_model::name::spiffe::SpiffeId;
use isthmus_model::name::{ClusterName, Label, NamespacedName, ServiceName};
use isthmus_model::service::AppProtocol;
use isthmus_model::view::{RemoteBackend, Service};
use isthmus_wire::observe::{Cause, DryRunResult};

use crate::observe::state::{FenceEffect, GatewaySnapshot};
pub(crate) use caller::{ExplainedCaller, OutboundHop};
pub(crate) use direct::simulate_direct_call;
pub(crate) use ingress::{RoutedRequest, judge_ingress};
pub(crate) use name::called_port;

/// The status of a dry run that is refused because it has no JWT.
const NO_TOKEN: u32 = 401;
/// The status of a dry run whose call depends on an external authorization service, which a dry run does not ask.
const DEPENDS: u32 = 202;

/// The step that is about the caller alone.
const CALLER_STEP: &str = "catalog";

/// The remedy for a call that data residency leaves without an instance.
const WITHIN_RESIDENCY: &str =
    "use instances in a cluster that the rule allows, or change `data_residency`: see docs/how-to/data-residency.md";

/// The inputs of an explanation.
pub(crate) struct Facts<'a> {
    pub(crate) now: &'a GatewaySnapshot,
    pub(crate) asked: &'a ExplainRequest,
    pub(crate) caller: &'a ExplainedCaller<'a>,
    /// All sidecars of the cluster.
    pub(crate) proxies: &'a [Proxy],
    /// The namespace of a user who may read no other. Only its names are suggested.
    pub(crate) readable: Option<&'a Label>,
    /// The reason why pods cannot resolve names of the federation; `None` if they can.
    pub(crate) dns_error: Option<String>,
    /// The result of the dry run. `None` if the sidecar did not answer.
    pub(crate) dry_run_result: Option<DryRunResult>,
    /// The calls to the backend that the sidecar's brownout failover shifts to other clusters.
    pub(crate) moved_calls: Vec<MovedCalls>,
    /// Sentences about other clusters' routes for the called service, which the call bypasses.
    pub(crate) bypassed_routes: Vec<String>,
}

/// The result of one step.
#[derive(Debug, PartialEq, Eq)]
enum StepResult {
    Good(String),
    /// The problem and its remedy.
    Bad(String, String),
    Untried(String),
}

use StepResult::{Bad, Good, Untried};

/// Evaluates the steps up to the first failure, and suggests a remedy.
pub(crate) fn explain(facts: &Facts<'_>) -> Explanation {
    let way: [(&str, &dyn Fn() -> StepResult); 7] = [
        ("name", &|| facts.check_name()),
        (CALLER_STEP, &|| facts.check_sidecar()),
        ("route", &|| facts.check_route()),
        ("gateway", &|| facts.check_gateway()),
        ("identity", &|| facts.check_identity()),
        ("policy", &|| facts.check_policy()),
        ("instance", &|| facts.check_instance()),
    ];
    let mut steps = Vec::new();
    let mut remedy = None;
    let mut is_known = true;
    for (name, look) in way {
        let (state, text) = match remedy {
            Some(_) => (StepState::Untried, "not tried".to_owned()),
            None => match look() {
                Good(text) => (StepState::Good, text),
                Untried(text) => {
                    is_known = false;
                    (StepState::Untried, text)
                }
                Bad(text, mending) => {
                    remedy = Some(mending);
                    (StepState::Bad, text)
                }
            },
        };
        steps.push(Step { name: name.to_owned(), state, text });
    }
    let clusters = facts.serving_clusters();
    let relays = clusters.iter().filter_map(|cluster| facts.now.sole_relay_to(cluster)).cloned().collect();
    Explanation { works: remedy.is_none() && is_known, steps, remedy, clusters, relays }
}

/// Keeps only the verdicts of the steps that are about the called service: for a team that does not call it.
pub(crate) fn without_details(mut explanation: Explanation, asked: &ExplainRequest) -> Explanation {
    let ExplainRequest { from, to, .. } = asked;
    for step in explanation.steps.iter_mut().filter(|step| step.name != CALLER_STEP) {
        step.text = match step.state {
            StepState::Good => "passed".to_owned(),
            StepState::Untried => "not tried".to_owned(),
            StepState::Bad => {
                let owners = &to.namespace;
                let remedy =
                    format!("check the name, call it from {from} and ask again, or ask the owners of {owners}");
                explanation.remedy = Some(remedy);
                format!("failed; only the callers of {to} get details")
            }
        };
    }
    Explanation { clusters: BTreeSet::new(), relays: BTreeSet::new(), ..explanation }
}

/// Whether `name`, which is `NAMESPACE/NAME`, is in the `readable` namespace. Without one, all names are.
pub(crate) fn is_readable(name: &str, readable: Option<&Label>) -> bool {
    readable.is_none_or(|namespace| name.split('/').next() == Some(namespace.as_str()))
}

/// Returns the service and port that a dry run was routed to.
pub(crate) fn backend_of(dry_run_result: &DryRunResult) -> Option<(ServiceName, u16)> {
    let (name, port) = dry_run_result.backend.rsplit_once(':')?;
    name.parse().ok().zip(port.parse().ok())
}

impl Facts<'_> {
    fn called(&self) -> Option<&Service> {
        self.now.snapshot.services.get(&self.asked.to).map(AsRef::as_ref)
    }

    /// Returns the service that a route leads to, or else the called service.
    fn backend(&self) -> Option<&Service> {
        let name =
            self.dry_run_result.as_ref().and_then(backend_of).map_or_else(|| self.asked.to.clone(), |(name, _)| name);
        self.now.snapshot.services.get(&name).map(AsRef::as_ref)
    }

    fn own_cluster(&self) -> &ClusterName {
        &self.now.config.cluster
    }

    /// Reports that `service` lacks an export or an instance. If a fence may be why, its remedy replaces the usual one.
    fn unless_fenced(&self, service: &ServiceName, text: String, remedy: String) -> StepResult {
        match self.now.fence_on(service) {
            Some(FenceEffect { cause, remedy }) => Bad(format!("{text}; {cause}"), remedy),
            None => Bad(text, remedy),
        }
    }

    /// Whether the dry run went to an instance of this cluster, or to none.
    fn is_here(&self, dry_run_result: &DryRunResult) -> bool {
        dry_run_result.cluster.is_empty() || dry_run_result.cluster == self.own_cluster().as_str()
    }

    /// Returns the finding of a step that only the dry run can verify.
    fn tried(
        &self,
        step: Cause,
        bad: impl FnOnce(&DryRunResult) -> StepResult,
        good: impl FnOnce(&DryRunResult) -> String,
    ) -> StepResult {
        let Some(dry_run_result) = &self.dry_run_result else {
            return Untried("the caller's sidecar does not answer".to_owned());
        };
        let is_earlier = |step: Cause, other: Cause| i32::from(step) < i32::from(other);
        match dry_run_result.cause() {
            cause if cause == step => bad(dry_run_result),
            Cause::None if dry_run_result.backend.is_empty() => {
                Good("not needed: a rule of the route responds itself".to_owned())
            }
            Cause::None => Good(good(dry_run_result)),
            // The caller's own data plane has refused the call.
            Cause::Policy if dry_run_result.backend.is_empty() => Untried("not tried".to_owned()),
            // Without an instance, there was nothing to connect to.
            Cause::Instance if dry_run_result.upstream.is_empty() && step != Cause::Route => {
                Untried("not tried".to_owned())
            }
            cause if is_earlier(step, cause) => Good(good(dry_run_result)),
            _ => Untried("not tried".to_owned()),
        }
    }

    fn check_gateway(&self) -> StepResult {
        if let Some(finding) = self.check_relays() {
            return finding;
        }
        let own = self.own_cluster();
        let is_left = |cluster: &ClusterName| self.asked.without.as_ref() != Some(cluster);
        let remotes = || {
            self.backend()
                .into_iter()
                .flat_map(|service| &service.remotes)
                .filter(|remote| is_left(&remote.cluster.name))
        };
        let is_down =
            |remote: &RemoteBackend| remote.cluster.gateways.values().all(|gateway| gateway.reach == Reach::Down);
        let has_instance = is_left(own)
            && self
                .backend()
                .is_some_and(|service| service.endpoints.iter().any(|endpoint| endpoint.has_healthy_port()));
        let needs_other_cluster = |result: &DryRunResult| match result.cause() {
            Cause::Connection | Cause::Identity | Cause::Instance => {
                !self.is_here(result) || (!has_instance && remotes().next().is_some())
            }
            _ => false,
        };
        if self.dry_run_result.as_ref().is_some_and(needs_other_cluster)
            && let Some(FenceEffect { cause, remedy }) = self.now.own_fence()
        {
            return Bad(cause, remedy);
        }
        // While the remote gateways are down, a dry run finds no instance.
        let fails = self
            .dry_run_result
            .as_ref()
            .is_some_and(|dry_run_result| matches!(dry_run_result.cause(), Cause::Connection | Cause::Instance));
        if fails && !has_instance && remotes().next().is_some() && remotes().all(is_down) {
            let clusters = listed(remotes().map(|remote| &remote.cluster.name));
            // Take the addresses from the registry: the view has only the next hop, which can be a relay or this
            // gateway.
            let gateways = remotes().flat_map(|remote| remote.cluster.gateways.keys());
            let nodes = gateways.filter_map(|id| self.now.registry.nodes().get(id));
            let hosts = BTreeSet::from_iter(nodes.flat_map(|node| node.contact().hosts).map(|host| host.to_string()));
            let path = match hosts.is_empty() {
                true => format!("it reaches {own} or a relay"),
                false => format!("{own} reaches {}", listed(hosts.iter())),
            };
            let kubectl =
                self.now.command_prefix("kubectl", remotes().next().map_or("", |remote| remote.cluster.name.as_str()));
            let look =
                if self.now.is_in_pod { format!(" (`{kubectl} -n isthmus-system get pods`)") } else { String::new() };
            let remedy = format!("check that it runs{look}, and that {path}; `isthmus problem list` has the errors");
            return Bad(format!("no gateway of {clusters} answers"), remedy);
        }
        let direct = || format!("none between: the instance is in {own}");
        let refused = |dry_run_result: &DryRunResult| match self.is_here(dry_run_result) {
            true => Good(direct()),
            false => Bad(
                format!("{}: {}", dry_run_result.cluster, dry_run_result.reason),
                format!(
                    "check that the gateway of {} runs, and that the caller reaches {}{}",
                    dry_run_result.cluster,
                    dry_run_result.upstream,
                    self.network_policy_hint()
                ),
            ),
        };
        self.tried(Cause::Connection, refused, |dry_run_result| match self.is_here(dry_run_result) {
            true => direct(),
            false => {
                let path = self.now.paths_to(&dry_run_result.cluster).map(|path| format!("; path: {path}"));
                format!("{} answers at {}{}", dry_run_result.cluster, dry_run_result.upstream, path.unwrap_or_default())
            }
        })
    }

    /// Attributes an identity failure to clock skew or an expired certificate, or else to the dry run's reason.
    fn explain_identity_failure(&self, dry_run_result: &DryRunResult) -> StepResult {
        let by_ntp = || "set that machine's clock, and keep it right: `timedatectl set-ntp true`".to_owned();
        let clocks = self.now.clocks_apart();
        if let Some((cluster, ahead)) = clocks.iter().find(|(cluster, _)| cluster.as_str() == dry_run_result.cluster) {
            return Bad(format!("the clock of {cluster}'s gateway is {} this gateway's", apart(*ahead)), by_ntp());
        }
        let is_callee = |proxy: &Proxy| {
            self.backend().is_some_and(|service| service.endpoints.iter().any(|one| one.address == proxy.address))
        };
        for proxy in self.proxies.iter().filter(|proxy| self.caller.sidecars.first() == Some(proxy) || is_callee(proxy))
        {
            let Proxy { workload, address, .. } = proxy;
            let is_wrong = |ahead: &i64| u128::from(ahead.unsigned_abs()) > CLOCK_SKEW_MAX.as_millis();
            if let Some(ahead) = proxy.clock_ahead_ms.filter(is_wrong) {
                return Bad(format!("the clock at {address} is {} this gateway's", apart(ahead)), by_ntp());
            }
            if proxy.certificate_ends.is_some_and(|ends| ends <= self.now.now) {
                let text = format!("the certificate of the sidecar of {workload} at {address} has expired");
                return Bad(text, self.restart_instructions(proxy));
            }
        }
        let remedy =
            "compare the certificates (`isthmus sidecar list`, `isthmus ca show`) and the clocks of both sides";
        Bad(dry_run_result.reason.clone(), remedy.to_owned())
    }

    fn check_identity(&self) -> StepResult {
        if self.caller.first_hop == OutboundHop::Direct {
            return Good("the call has no federation identity".to_owned());
        }
        let ends = self.caller.sidecars.first().and_then(|caller| caller.certificate_ends);
        let left = ends.map(|ends| ends.0.saturating_sub(self.now.now.0));
        let refused = |dry_run_result: &DryRunResult| self.explain_identity_failure(dry_run_result);
        self.tried(Cause::Identity, refused, |_| {
            let left = left.map(|left| format!("; the caller's certificate is valid for {}", span(left)));
            let whose = if self.caller.first_hop == OutboundHop::Gateway {
                "; the call has the gateway's identity"
            } else {
                ""
            };
            format!("both sides trust each other{}{whose}", left.unwrap_or_default())
        })
    }

    fn check_policy(&self) -> StepResult {
        let denied = |dry_run_result: &DryRunResult| {
            if dry_run_result.backend.is_empty() {
                return Bad(dry_run_result.reason.clone(), "add the service to that list".to_owned());
            }
            let text = format!("{}: {}", dry_run_result.cluster, dry_run_result.reason);
            if self.caller.first_hop == OutboundHop::Direct {
                return Bad(text, "give the caller a sidecar: see docs/how-to/sidecars.md".to_owned());
            }
            if dry_run_result.status == NO_TOKEN {
                return Bad(text, "send a token that the service accepts: this dry run has none".to_owned());
            }
            if matches!(self.asked.entry, Some(EntryPoint::Ingress { .. })) {
                return Bad(
                    text,
                    format!(
                        "let the policies admit the ingress of {}: see docs/reference/policies.md",
                        self.own_cluster()
                    ),
                );
            }
            let domain = self.now.snapshot.site.trust_domain();
            let workload = self.caller.sidecars.first().and_then(|caller| caller.workload.parse().ok());
            let principal = match workload {
                Some(workload) => SpiffeId::workload(domain, workload).to_string(),
                None => format!("{domain}/gateway/*, which is every client without a sidecar"),
            };
            let principal = principal.strip_prefix("spiffe://").unwrap_or(&principal);
            let policy =
                dry_run_result.reason.split_once("AuthorizationPolicy ").and_then(|(_, name)| name.split(' ').next());
            let edit = match policy.and_then(|name| NamespacedName::try_from(name.to_owned()).ok()) {
                Some(policy) if self.now.is_in_pod => {
                    let kubectl = self.now.command_prefix("kubectl", &dry_run_result.cluster);
                    format!(": `{kubectl} -n {} edit authorizationpolicy {}`", policy.namespace, policy.name)
                }
                _ => String::new(),
            };
            Bad(text, format!("in {}, let the policies allow the principal {principal}{edit}", dry_run_result.cluster))
        };
        let port = |service: &Service| service.port(self.asked.port?).map(|port| port.protocol);
        let is_tcp = self.called().and_then(port) == Some(AppProtocol::Tcp);
        self.tried(Cause::Policy, denied, |dry_run_result| {
            let allowed = match dry_run_result.status {
                DEPENDS => {
                    "allowed, if the service agrees that decides about such requests: it was not asked".to_owned()
                }
                _ if is_tcp => "the connection is allowed".to_owned(),
                _ => format!("{} {} is allowed", self.asked.method, self.asked.path),
            };
            match self.unapplied_policies(dry_run_result) {
                Some(note) => format!("{allowed}; {note}"),
                None => allowed,
            }
        })
    }

    /// Lists the ready and total instances of the called service in each cluster.
    fn ready_counts(&self) -> String {
        let own = self.own_cluster();
        let here = self.backend().filter(|service| !service.endpoints.is_empty()).map(|service| {
            let ready = service.endpoints.iter().filter(|endpoint| endpoint.has_healthy_port()).count();
            format!("{own} {ready} of {}", service.endpoints.len())
        });
        let there =
            self.backend().into_iter().flat_map(|service| &service.remotes).map(|remote| {
                format!("{} {} of {}", remote.cluster.name, remote.capacity.ready, remote.capacity.total)
            });
        listed(here.into_iter().chain(there))
    }

    fn check_instance(&self) -> StepResult {
        let ready = || self.ready_counts();
        let refused = |result: &DryRunResult| {
            let service = self.backend().map_or(&self.asked.to, |service| &service.name);
            let has_way_out =
                self.caller.first_hop != OutboundHop::Direct && self.backend().is_some_and(|one| one.fails_over());
            let stays = self.asked.local && !has_way_out && result.upstream.is_empty();
            if stays && self.backend().is_some_and(|one| one.remotes.iter().any(|remote| remote.capacity.ready > 0)) {
                let remedy =
                    format!("call {}, or see docs/how-to/failover.md#let-a-local-name-fail-over", service.host());
                return Bad(
                    format!("the local name does not fail over, and would find no instance here; ready: {}", ready()),
                    remedy,
                );
            }
            if let Some(confinement) = self.confinement().filter(|_| !stays && result.upstream.is_empty()) {
                let without = self.asked.without.as_ref().map(|lost| format!("without {lost}, ")).unwrap_or_default();
                let text = format!("{without}no instance may take the call: {confinement}; ready: {}", ready());
                return Bad(text, confinement.standby_remedy().unwrap_or_else(|| WITHIN_RESIDENCY.to_owned()));
            }
            if let Some(lost) = self.asked.without.as_ref().filter(|_| result.upstream.is_empty()) {
                let remedy =
                    format!("run and export {service} in another cluster, with the same namespace, ports and subsets");
                return Bad(format!("without {lost}, no instance would take the call; ready: {}", ready()), remedy);
            }
            // A caller or gateway with a stale view may still route to an instance that was just removed.
            let has_left = result.reason.contains(&NotHere(service.clone()).to_string());
            if self.now.is_in_pod && (has_left || self.backend().is_some_and(is_deserted)) {
                let namespace = &service.namespace;
                let name = &service.name;
                let remote = self
                    .backend()
                    .and_then(|one| one.remotes.first())
                    .filter(|_| !self.now.source.catalog.services.contains_key(service));
                let kubectl = self
                    .now
                    .command_prefix("kubectl", remote.map_or(self.own_cluster(), |one| &one.cluster.name).as_str());
                let remedy = format!(
                    "start a pod, or compare the labels of the pods with the selector: `{kubectl} -n {namespace} describe service {name}`"
                );
                return self.unless_fenced(service, format!("no pod belongs to the Service {service}"), remedy);
            }
            if result.upstream.is_empty() || has_left {
                let remedy = format!("start one, or see why none is ready: `isthmus service show {service}`");
                return self.unless_fenced(service, format!("no instance is ready: {}", ready()), remedy);
            }
            Bad(result.reason.clone(), self.application_remedy(result))
        };
        match &self.dry_run_result {
            Some(result) if result.cause() == Cause::Connection && self.is_here(result) => {
                let remedy = format!(
                    "check that the instance at {} and its sidecar run{}",
                    result.upstream,
                    self.network_policy_hint()
                );
                Bad(result.reason.clone(), remedy)
            }
            Some(result)
                if result.cause() == Cause::None && self.asked.send && self.caller.first_hop == OutboundHop::Direct =>
            {
                Untried("it is ready, but only the caller itself can send a request this way".to_owned())
            }
            _ => self.tried(Cause::Instance, refused, |result| match self.asked.send {
                _ if self.caller.first_hop == OutboundHop::Direct => {
                    "it is ready; NetworkPolicies were not tried".to_owned()
                }
                true => format!("it answered {} in {} ms", result.status, result.took),
                false => format!("it takes connections; all this took {} ms", result.took),
            }),
        }
    }
}

/// Whether a service has no instance anywhere, ready or not.
fn is_deserted(service: &Service) -> bool {
    service.endpoints.is_empty() && service.remotes.iter().all(|remote| remote.capacity.total == 0)
}

/// Formats a list as `a`, `a and b`, or `a, b and c`.
fn listed(items: impl Iterator<Item = impl Display>) -> String {
    let items: Vec<String> = items.map(|item| item.to_string()).collect();
    match items.as_slice() {
        [] => "nobody".to_owned(),
        [only] => only.clone(),
        [others @ .., last] => format!("{} and {last}", others.join(", ")),
    }
}

#[cfg(test)]
mod tests;
