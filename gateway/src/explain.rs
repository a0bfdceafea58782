//! Explains step by step whether a workload reaches a service, from the gateway's state and a dry run by the caller's
//! sidecar. Pure.

mod name;

use std::fmt::Display;
use std::net::IpAddr;

use isthmus_api::time::{CLOCK_SKEW_MAX, apart, span};
use isthmus_api::{ExplainRequest, Explanation, MovedCalls, Proxy, Step, StepState};
use isthmus_model::decision::membership::Denial::NotHere;
use isthmus_model::decision::plan::deciding_rule;
use isthmus_model::health::Reach;
use isthmus_model::name::spiffe::SpiffeId;
use isthmus_model::name::{ClusterName, NamespacedName, ServiceName};
use isthmus_model::service::AppProtocol;
use isthmus_model::view::{RemoteBackend, Service};
use isthmus_wire::observe::{Cause, DryRunResult};

use crate::state::GatewaySnapshot;
pub(crate) use name::called_instance;

/// The status of a dry run that is refused because it has no JWT.
const NO_TOKEN: u32 = 401;
/// The status of a dry run whose call depends on an external authorization service, which a dry run does not ask.
const DEPENDS: u32 = 202;

/// The inputs of an explanation.
pub(crate) struct Facts<'a> {
    pub(crate) now: &'a GatewaySnapshot,
    pub(crate) asked: &'a ExplainRequest,
    /// The sidecars that may belong to the caller. The first one made the dry run.
    pub(crate) callers: &'a [&'a Proxy],
    /// All sidecars of the cluster.
    pub(crate) proxies: &'a [Proxy],
    /// Whether the gateway runs on Kubernetes, so that remedies can use `kubectl`.
    pub(crate) is_on_kubernetes: bool,
    /// The reason why pods cannot resolve names of the federation; `None` if they can.
    pub(crate) no_names: Option<String>,
    /// The result of the dry run. `None` if the sidecar did not answer.
    pub(crate) dry_run_result: Option<DryRunResult>,
    /// The calls to its backend that the sidecar moves by comparison.
    pub(crate) moved: Vec<MovedCalls>,
}

/// The result of one step.
#[derive(Debug, PartialEq, Eq)]
enum Finding {
    Good(String),
    /// The problem and its remedy.
    Bad(String, String),
    Untried(String),
}

use Finding::{Bad, Good, Untried};

/// Evaluates the steps up to the first failure, and suggests a remedy.
pub(crate) fn explain(facts: &Facts<'_>) -> Explanation {
    let way: [(&str, &dyn Fn() -> Finding); 7] = [
        ("name", &|| facts.name()),
        ("catalog", &|| facts.catalog()),
        ("route", &|| facts.route()),
        ("gateway", &|| facts.gateway()),
        ("identity", &|| facts.identity()),
        ("policy", &|| facts.policy()),
        ("instance", &|| facts.instance()),
    ];
    let (mut steps, mut remedy, mut is_known) = (Vec::new(), None, true);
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
    Explanation { works: remedy.is_none() && is_known, steps, remedy }
}

/// Returns the caller's possible addresses: the instances of the service or service account of that name.
pub(crate) fn addresses_of<'a>(
    now: &'a GatewaySnapshot,
    asked: &'a ExplainRequest,
) -> impl Iterator<Item = IpAddr> + 'a {
    let from = asked.from.to_string();
    now.snapshot.services.values().flat_map(move |service| {
        let is_service = service.name.to_string() == from;
        let meant = service.endpoints.iter().filter(move |endpoint| is_service || endpoint.workload == asked.from);
        meant.map(|endpoint| endpoint.address)
    })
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

    /// Whether the dry run went to an instance of this cluster, or to none.
    fn is_here(&self, dry_run_result: &DryRunResult) -> bool {
        dry_run_result.cluster.is_empty() || dry_run_result.cluster == self.own_cluster().as_str()
    }

    /// Returns the finding of a step that only the dry run can verify.
    fn tried(
        &self,
        step: Cause,
        bad: impl FnOnce(&DryRunResult) -> Finding,
        good: impl FnOnce(&DryRunResult) -> String,
    ) -> Finding {
        let Some(dry_run_result) = &self.dry_run_result else {
            return Untried("the caller's sidecar is of an earlier version, and tries nothing".to_owned());
        };
        let is_earlier = |step: Cause, other: Cause| i32::from(step) < i32::from(other);
        match dry_run_result.cause() {
            cause if cause == step => bad(dry_run_result),
            Cause::None if dry_run_result.backend.is_empty() => {
                Good("not needed: a rule of the route responds itself".to_owned())
            }
            Cause::None => Good(good(dry_run_result)),
            Cause::Unsupported if is_earlier(step, Cause::Policy) => Good(good(dry_run_result)),
            Cause::Unsupported => Untried("the other side is of an earlier version, and does not tell".to_owned()),
            // Without an instance, there was nothing to connect to.
            Cause::Instance if dry_run_result.upstream.is_empty() && step != Cause::Route => {
                Untried("not tried".to_owned())
            }
            cause if is_earlier(step, cause) => Good(good(dry_run_result)),
            _ => Untried("not tried".to_owned()),
        }
    }

    fn catalog(&self) -> Finding {
        let from = &self.asked.from;
        let Some(caller) = self.callers.first() else {
            let mut addresses = addresses_of(self.now, self.asked);
            let refused = addresses.find_map(|address| Some((address, self.now.refusal(address)?)));
            return match refused {
                Some((address, reason)) => {
                    Bad(format!("the gateway refuses the sidecar of {from} at {address}"), reason.to_owned())
                }
                None => Bad(
                    format!("no sidecar of {from} is attached in {}", self.own_cluster()),
                    "check the name with `isthmus sidecar list`, and the log of the workload's sidecar if it has one"
                        .to_owned(),
                ),
            };
        };
        let address = caller.address;
        let silent = caller.silent_for_ms.map(|silence| format!("has been silent for {}", span(silence)));
        // A sidecar that reports its version also supports dry runs.
        let unanswered =
            (caller.version.is_some() && self.dry_run_result.is_none()).then(|| "does not answer".to_owned());
        if let Some(problem) = silent.or(unanswered) {
            return Bad(format!("the caller's sidecar at {address} {problem}"), self.restart(caller));
        }
        let view = match caller.behind_for_ms {
            Some(behind) => format!("has not taken the latest services for {}", span(behind)),
            None => "has the latest services".to_owned(),
        };
        let others = self.callers.iter().filter(|other| other.silent_for_ms.is_some()).map(|other| other.address);
        let others = match others.collect::<Vec<_>>() {
            silent if silent.is_empty() => String::new(),
            silent => format!("; silent: {}", listed(silent.into_iter())),
        };
        Good(format!("the caller's sidecar at {address} {view}{others}"))
    }

    /// Returns instructions for restarting a workload with its sidecar.
    fn restart(&self, proxy: &Proxy) -> String {
        let (address, namespace) = (proxy.address, proxy.workload.split('/').next().unwrap_or_default());
        match self.is_on_kubernetes {
            true => format!(
                "start its pod anew: `kubectl -n {namespace} delete pod --field-selector status.podIP={address}`"
            ),
            false => "look at that sidecar's log, and start it again".to_owned(),
        }
    }

    /// A further cause of a failed connection. A policy that admits an application's port does not admit its sidecar's.
    fn network_policies(&self) -> &'static str {
        match self.is_on_kubernetes {
            true => "; a NetworkPolicy at either end can cause a timeout: see docs/reference/ports.md#networkpolicies",
            false => "",
        }
    }

    fn route(&self) -> Finding {
        let remedy = || format!("correct the routes for {}, or create what they lead to", self.asked.to);
        self.tried(
            Cause::Route,
            |dry_run_result| Bad(dry_run_result.reason.clone(), remedy()),
            |DryRunResult { backend, .. }| {
                let rule = self.deciding_rule(backend).map(|rule| format!("; shares: {rule}"));
                let shares: String =
                    rule.into_iter().chain(self.moved.iter().map(|moved| format!("; moved: {moved}"))).collect();
                match backend.strip_prefix(&format!("{}:", self.asked.to)) {
                    Some(_) => format!("to the service itself{shares}"),
                    None => format!("a rule leads to {backend}{shares}"),
                }
            },
        )
    }

    /// The rule that divides the calls of `backend` (`namespace/name:port`), if they may go to several clusters.
    fn deciding_rule(&self, backend: &str) -> Option<String> {
        let (service, port) = (self.backend()?, backend.rsplit_once(':')?.1.parse().ok()?);
        let own_rules = service.for_clients_in(Some(&self.asked.from.namespace));
        let service = own_rules.as_ref().unwrap_or(service);
        let may_leave = !self.asked.local || service.leaves_cluster();
        let has_choice = may_leave && service.remotes.len() + usize::from(service.exported_here) > 1;
        has_choice.then(|| deciding_rule(service, port, self.own_cluster()))
    }

    fn gateway(&self) -> Finding {
        let own = self.own_cluster();
        let remotes = || self.backend().into_iter().flat_map(|service| &service.remotes);
        let is_down =
            |remote: &RemoteBackend| remote.cluster.gateways.values().all(|gateway| gateway.reach == Reach::Down);
        let has_instance =
            self.backend().is_some_and(|service| service.endpoints.iter().any(|endpoint| endpoint.answers_any()));
        // While the remote gateways are down, a dry run finds no instance.
        let fails = self
            .dry_run_result
            .as_ref()
            .is_some_and(|dry_run_result| matches!(dry_run_result.cause(), Cause::Connection | Cause::Instance));
        if fails && !has_instance && remotes().next().is_some() && remotes().all(is_down) {
            let clusters = listed(remotes().map(|remote| &remote.cluster.name));
            let gateways = remotes().flat_map(|remote| remote.cluster.gateways.values());
            let addresses = listed(gateways.map(|gateway| gateway.east_west));
            let look = if self.is_on_kubernetes { "kubectl -n isthmus-system get pods" } else { "isthmus status" };
            let remedy = format!(
                "look there whether it runs (`{look}`) and who reaches it (`isthmus problem list`), and whether {own} reaches {addresses}"
            );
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
                    self.network_policies()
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
    fn distrust(&self, dry_run_result: &DryRunResult) -> Finding {
        let by_ntp = || "set that machine's clock, and keep it right: `timedatectl set-ntp true`".to_owned();
        let clocks = self.now.clocks_apart();
        if let Some((cluster, ahead)) = clocks.iter().find(|(cluster, _)| cluster.as_str() == dry_run_result.cluster) {
            return Bad(format!("the clock of {cluster}'s gateway is {} this gateway's", apart(*ahead)), by_ntp());
        }
        let is_callee = |proxy: &Proxy| {
            self.backend().is_some_and(|service| service.endpoints.iter().any(|one| one.address == proxy.address))
        };
        for proxy in self.proxies.iter().filter(|proxy| self.callers.first() == Some(proxy) || is_callee(proxy)) {
            let Proxy { workload, address, .. } = proxy;
            let is_wrong = |ahead: &i64| u128::from(ahead.unsigned_abs()) > CLOCK_SKEW_MAX.as_millis();
            if let Some(ahead) = proxy.clock_ahead_ms.filter(is_wrong) {
                return Bad(format!("the clock at {address} is {} this gateway's", apart(ahead)), by_ntp());
            }
            if proxy.certificate_ends.is_some_and(|ends| ends <= self.now.now) {
                let text = format!("the certificate of the sidecar of {workload} at {address} has expired");
                return Bad(text, self.restart(proxy));
            }
        }
        let remedy =
            "compare the certificates (`isthmus sidecar list`, `isthmus ca show`) and the clocks of both sides";
        Bad(dry_run_result.reason.clone(), remedy.to_owned())
    }

    fn identity(&self) -> Finding {
        let ends = self.callers.first().and_then(|caller| caller.certificate_ends);
        let left = ends.map(|ends| ends.0.saturating_sub(self.now.now.0));
        let refused = |dry_run_result: &DryRunResult| self.distrust(dry_run_result);
        self.tried(Cause::Identity, refused, |_| {
            let left = left.map(|left| format!("; the caller's certificate is valid for {}", span(left)));
            format!("both sides trust each other{}", left.unwrap_or_default())
        })
    }

    fn policy(&self) -> Finding {
        let denied = |dry_run_result: &DryRunResult| {
            let text = format!("{}: {}", dry_run_result.cluster, dry_run_result.reason);
            if dry_run_result.status == NO_TOKEN {
                return Bad(text, "send a token that the service accepts: this dry run has none".to_owned());
            }
            let domain = self.now.snapshot.site.trust_domain();
            let workload = self.callers.first().and_then(|caller| caller.workload.parse().ok());
            let principal = SpiffeId::workload(domain, workload.unwrap_or_else(|| self.asked.from.clone())).to_string();
            let principal = principal.strip_prefix("spiffe://").unwrap_or(&principal);
            let policy =
                dry_run_result.reason.split_once("AuthorizationPolicy ").and_then(|(_, name)| name.split(' ').next());
            let edit = match policy.and_then(|name| NamespacedName::try_from(name.to_owned()).ok()) {
                Some(policy) if self.is_on_kubernetes => {
                    format!(": `kubectl -n {} edit authorizationpolicy {}`", policy.namespace, policy.name)
                }
                _ => String::new(),
            };
            Bad(text, format!("in {}, let the policies allow the principal {principal}{edit}", dry_run_result.cluster))
        };
        let port = |service: &Service| service.port(self.asked.port?).map(|port| port.protocol);
        let is_tcp = self.called().and_then(port) == Some(AppProtocol::Tcp);
        self.tried(Cause::Policy, denied, |dry_run_result| match dry_run_result.status {
            DEPENDS => "allowed, if the service agrees that decides about such requests: it was not asked".to_owned(),
            _ if is_tcp => "the connection is allowed".to_owned(),
            _ => format!("{} {} is allowed", self.asked.method, self.asked.path),
        })
    }

    fn instance(&self) -> Finding {
        let ready = || {
            let own = self.own_cluster();
            let here = self.backend().filter(|service| !service.endpoints.is_empty()).map(|service| {
                let ready = service.endpoints.iter().filter(|endpoint| endpoint.answers_any()).count();
                format!("{own} {ready} of {}", service.endpoints.len())
            });
            let there = self.backend().into_iter().flat_map(|service| &service.remotes).map(|remote| {
                format!("{} {} of {}", remote.cluster.name, remote.capacity.ready, remote.capacity.total)
            });
            listed(here.into_iter().chain(there))
        };
        let refused = |dry_run_result: &DryRunResult| {
            let service = self.backend().map_or(&self.asked.to, |service| &service.name);
            // A caller or a gateway may still know an instance that has just left.
            let has_left = dry_run_result.reason.contains(&NotHere(service.clone()).to_string());
            if self.is_on_kubernetes && (has_left || self.backend().is_some_and(is_deserted)) {
                let (namespace, name) = (&service.namespace, &service.name);
                let remedy = format!(
                    "start a pod, or compare the labels of the pods with the selector: `kubectl -n {namespace} describe service {name}`"
                );
                return Bad(format!("no pod belongs to the Service {service}"), remedy);
            }
            if dry_run_result.upstream.is_empty() || has_left {
                let remedy = format!("start one, or see why none is ready: `isthmus service show {service}`");
                return Bad(format!("no instance is ready: {}", ready()), remedy);
            }
            let remedy = "check that the application runs, and listens on the port that the Service names";
            Bad(dry_run_result.reason.clone(), remedy.to_owned())
        };
        match &self.dry_run_result {
            Some(dry_run_result) if dry_run_result.cause() == Cause::Connection && self.is_here(dry_run_result) => {
                let remedy = format!(
                    "check that the instance at {} and its sidecar run{}",
                    dry_run_result.upstream,
                    self.network_policies()
                );
                Bad(dry_run_result.reason.clone(), remedy)
            }
            _ => self.tried(Cause::Instance, refused, |dry_run_result| match self.asked.send {
                true => format!("it answered {} in {} ms", dry_run_result.status, dry_run_result.took),
                false => format!("it takes connections; all this took {} ms", dry_run_result.took),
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
