//! Finds the calling workload, and the data plane that handles its calls.

use isthmus_api::time::span;
use isthmus_api::{EntryPoint, ExplainRequest, Proxy};
use isthmus_model::view::Service;

use super::StepResult::{self, Bad, Good, Untried};
use super::{Facts, listed};
use crate::kube::CallerInstance;
use crate::observe::state::GatewaySnapshot;

/// The first hop of a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OutboundHop {
    Sidecar,
    /// Through a virtual address, the forward proxy or the ingress.
    Gateway,
    /// Through a ClusterIP to a pod, without any data plane.
    Direct,
}

/// The workload whose call is explained.
pub(crate) struct ExplainedCaller<'a> {
    pub(crate) first_hop: OutboundHop,
    /// The caller's attached sidecars. The first sidecar performs the dry run.
    pub(crate) sidecars: Vec<&'a Proxy>,
    /// The caller's known instances.
    pub(crate) instances: Vec<CallerInstance>,
}

impl<'a> ExplainedCaller<'a> {
    /// Finds the caller by its service or service account. `pods` are additional instances that match the caller's
    /// name.
    pub(crate) fn find(
        now: &GatewaySnapshot,
        asked: &ExplainRequest,
        proxies: &'a [Proxy],
        pods: Vec<CallerInstance>,
    ) -> Self {
        let from = asked.from.to_string();
        let at = |address, has_sidecar| CallerInstance { address, has_sidecar, istio: None };
        let instances = match asked.entry {
            Some(EntryPoint::Sidecar(address)) => vec![at(address, true)],
            Some(EntryPoint::Gateway(Some(client))) => vec![at(client, false)],
            Some(_) => Vec::new(),
            None => {
                let endpoints = now.snapshot.services.values().flat_map(|service| {
                    let is_service = service.name.to_string() == from;
                    service.endpoints.iter().filter(move |endpoint| is_service || endpoint.workload == asked.from)
                });
                pods.into_iter().chain(endpoints.map(|one| at(one.address, one.sidecar_port.is_some()))).collect()
            }
        };
        let is_meant = |proxy: &&Proxy| match asked.entry {
            Some(ref entry) => *entry == EntryPoint::Sidecar(proxy.address),
            None => proxy.workload == from || instances.iter().any(|one| one.address == proxy.address),
        };
        let mut sidecars: Vec<&Proxy> = proxies.iter().filter(is_meant).collect();
        sidecars.sort_by_key(|proxy| (proxy.silent_for_ms.is_some(), proxy.workload != from, proxy.behind_for_ms));
        let first_hop = if !sidecars.is_empty() || instances.iter().any(|one| one.has_sidecar) {
            OutboundHop::Sidecar
        } else if asked.entry.is_none()
            && now.snapshot.services.get(&asked.to).is_some_and(|to| is_direct(now, asked, to))
        {
            OutboundHop::Direct
        } else {
            OutboundHop::Gateway
        };
        Self { first_hop, sidecars, instances }
    }
}

/// Whether Kubernetes sends the call to a pod, and not to a gateway.
fn is_direct(now: &GatewaySnapshot, asked: &ExplainRequest, to: &Service) -> bool {
    let Some(imports) = &now.source.catalog.imports else { return false };
    let may_leave =
        to.calls_may_leave_cluster() || (to.fails_over() && asked.without.as_ref() == Some(&now.config.cluster));
    (asked.local || !to.federated) && !(may_leave && imports.divertible.contains(&to.name.namespace))
}

impl Facts<'_> {
    /// Describes how the calls of a caller without a sidecar are routed. A client that belongs to no service is unknown
    /// to the gateway.
    fn check_without_sidecar(&self) -> StepResult {
        let from = &self.asked.from;
        let address = self.called().and_then(|service| service.vip).zip(super::called_port(self.now, self.asked));
        let address = address
            .map(|(vip, (port, _))| (vip, port).into())
            .filter(|_| !self.asked.local && self.asked.entry.is_none());
        if let Some((address, reason)) = address.and_then(|address| self.now.vips.unbound.get_key_value(&address)) {
            let remedy = "check that `vip_range` leads to the gateway's machine, or call through its forward proxy";
            return Bad(format!("the gateway cannot listen on {address}: {reason}"), remedy.to_owned());
        }
        let way =
            if self.caller.first_hop == OutboundHop::Direct { "go straight to a pod" } else { "pass the gateway" };
        if !self.caller.instances.is_empty() || self.asked.entry.is_some() {
            return Good(format!("{from} has no sidecar: its calls {way}"));
        }
        let text = format!("{from} is not in `isthmus sidecar list`; the calls of a client without a sidecar {way}");
        match self.closest_name(&from.to_string(), self.proxies.iter().map(|proxy| proxy.workload.clone())) {
            Some(meant) => Untried(format!("did you mean {meant}? {text}")),
            None => Good(text),
        }
    }

    pub(super) fn check_sidecar(&self) -> StepResult {
        if self.caller.first_hop != OutboundHop::Sidecar {
            return self.check_without_sidecar();
        }
        let from = &self.asked.from;
        let Some(caller) = self.caller.sidecars.first() else {
            let mut addresses = self.caller.instances.iter().map(|instance| instance.address);
            let refused = addresses.find_map(|address| Some((address, self.now.refusal(address)?)));
            return match refused {
                Some((address, reason)) => {
                    Bad(format!("the gateway refuses the sidecar of {from} at {address}"), reason.to_owned())
                }
                None => Bad(
                    format!("no sidecar of {from} is attached in {}", self.own_cluster()),
                    "see its sidecar's log, and `isthmus sidecar list`".to_owned(),
                ),
            };
        };
        let address = caller.address;
        let silent = caller.silent_for_ms.map(|silence| format!("has been silent for {}", span(silence)));
        // A sidecar that reports its version also supports dry runs.
        let unanswered =
            (caller.version.is_some() && self.dry_run_result.is_none()).then(|| "does not answer".to_owned());
        if let Some(problem) = silent.or(unanswered) {
            return Bad(format!("the caller's sidecar at {address} {problem}"), self.restart_instructions(caller));
        }
        let view = match caller.behind_for_ms {
            Some(behind) => format!("has not applied the latest services for {}", span(behind)),
            None => "has the latest services".to_owned(),
        };
        let others =
            self.caller.sidecars.iter().filter(|other| other.silent_for_ms.is_some()).map(|other| other.address);
        let others = match others.collect::<Vec<_>>() {
            silent if silent.is_empty() => String::new(),
            silent => format!("; silent: {}", listed(silent.into_iter())),
        };
        Good(format!("the caller's sidecar at {address} {view}{others}"))
    }

    /// Returns instructions for restarting a workload with its sidecar.
    pub(super) fn restart_instructions(&self, proxy: &Proxy) -> String {
        let address = proxy.address;
        let namespace = proxy.workload.split('/').next().unwrap_or_default();
        match self.now.is_in_pod {
            true => {
                format!("restart its pod: `kubectl -n {namespace} delete pod --field-selector status.podIP={address}`")
            }
            false => "look at that sidecar's log, and start it again".to_owned(),
        }
    }
}
