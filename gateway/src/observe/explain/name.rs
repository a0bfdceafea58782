//! The first step of `isthmus explain`: checks that the called name exists and resolves to the service's instances.

use isthmus_api::ExplainRequest;
use isthmus_model::name::ServiceName;
use isthmus_model::service::AppProtocol;
use isthmus_model::service::headless::{InstanceName, NamedInstance};
use isthmus_model::view::Service;
use isthmus_wire::observe::DryRunResult;

use super::StepResult::{self, Bad, Good};
use super::{Facts, WITHIN_RESIDENCY, is_readable, listed};
use crate::observe::state::GatewaySnapshot;

/// Returns the target instance if the request uses a per-instance host name.
fn called_instance<'a>(service: &'a Service, asked: &ExplainRequest) -> Option<&'a NamedInstance> {
    let name = InstanceName::from_host(asked.host.as_ref()?)?;
    service.instance_named(&name.cluster, &name.hostname)
}

/// Returns the called port, by default the first, with its protocol. `None` if there is no such port.
pub(crate) fn called_port(now: &GatewaySnapshot, asked: &ExplainRequest) -> Option<(u16, AppProtocol)> {
    let service = now.snapshot.services.get(&asked.to)?;
    let instance = called_instance(service, asked);
    let first = || instance.map_or_else(|| Some(service.ports.first()?.port), |one| one.ports.values().next().copied());
    let port = asked.port.or_else(first)?;
    Some((port, service.port(instance.and_then(|one| one.service_port(port)).unwrap_or(port))?.protocol))
}

impl Facts<'_> {
    /// Returns the known `namespace/name` closest to `written`: within one typo (two for a long name), or the same name in
    /// another namespace.
    pub(super) fn closest_name(&self, written: &str, known: impl Iterator<Item = String>) -> Option<String> {
        let known = known.filter(|name| is_readable(name, self.readable));
        let known = known.map(|name| (strsim::damerau_levenshtein(written, &name), name));
        let typos_max = if written.rsplit('/').next().is_some_and(|name| name.len() >= 6) { 2 } else { 1 };
        let is_near = |(typos, name): &(usize, String)| {
            *typos <= typos_max || name.split('/').nth(1) == written.split('/').nth(1)
        };
        known.filter(is_near).min().map(|(_, name)| name)
    }

    pub(super) fn check_name(&self) -> StepResult {
        let to = &self.asked.to;
        let own = self.own_cluster();
        let export = || self.advise_export();
        if self.now.snapshot.unimported.contains_key(to) {
            let text = format!("{to} is exported, but {own} lacks its namespace, and so does not import it");
            return Bad(text, format!("in {own}: `kubectl create namespace {}`", to.namespace));
        }
        let Some(service) = self.called() else {
            let is_hidden = self.now.registry.service_exports_visible_to(own, to).is_none();
            if let Some(offers) = self.now.registry.exports().get(to).filter(|_| is_hidden) {
                let remedy = format!(
                    "in {}, add {own} to the export's isthmus.dev/export-to",
                    listed(offers.iter().map(|(cluster, _)| cluster))
                );
                return Bad(format!("{to} is exported, but not to {own}"), remedy);
            }
            let known = self.now.snapshot.services.keys().chain(self.now.snapshot.unimported.keys());
            let meant = self.closest_name(&to.to_string(), known.map(ToString::to_string));
            let meant = meant.map(|name| format!("did you mean {name}? If not: ")).unwrap_or_default();
            let missing = format!("no cluster exports {to}, and {own} does not have it");
            return self.unless_fenced(to, missing, meant + &export());
        };
        let host = self.asked.host.as_deref().unwrap_or_default();
        let named = InstanceName::from_host(host).map(|instance| instance.cluster);
        let named = named.or_else(|| ServiceName::from_host_in(host).map(|(_, cluster)| cluster));
        if let Some(confinement) = named.and_then(|cluster| self.now.snapshot.exclusion_of(to, &cluster)) {
            return Bad(format!("{host} may not be called from {own}: {confinement}"), WITHIN_RESIDENCY.to_owned());
        }
        let ports: Vec<u16> = match called_instance(service, self.asked) {
            Some(instance) => instance.ports.values().copied().collect(),
            None => service.ports.iter().map(|port| port.port).collect(),
        };
        if let Some(port) = self.asked.port.filter(|port| !ports.contains(port)) {
            let others = listed(ports.iter());
            let remedy = format!("call port {others}, or add {port} to the Service");
            return Bad(format!("{to} has no port {port}; it has {others}"), remedy);
        }
        if self.asked.host.is_some() && !service.federated {
            return self.unless_fenced(to, format!("no cluster exports {to}"), export());
        }
        if self.asked.local || !service.federated {
            let text = format!("{} in {own}", to.name);
            // Outside Kubernetes, only the forward proxy resolves cluster-local names.
            let catalog = &self.now.source.catalog;
            let has_local_name =
                if catalog.imports.is_some() { catalog.services.contains_key(to) } else { self.asked.local };
            return match (has_local_name || self.asked.entry.is_some(), service.federated) {
                (true, true) => Good(format!("{text}, by its local name")),
                (true, false) => Good(format!("{text}, by its local name: no cluster exports it")),
                (false, true) => Bad(
                    format!("{own} has no Service {to}, and so no local name for it"),
                    format!("call {}", to.host()),
                ),
                (false, false) => {
                    self.unless_fenced(to, format!("{text} has no local name, and no cluster exports it"), export())
                }
            };
        }
        if let Some(reason) = self.dns_error.as_ref().filter(|_| self.asked.entry.is_none()) {
            let text = format!("pods do not find names of the federation: {reason}");
            let remedy =
                "the cluster's DNS has to forward clusterset.local: `isthmus check` tells whether it only needs time";
            return Bad(text, remedy.to_owned());
        }
        // A failed lookup is the caller's fault only if the service has a virtual address to resolve to.
        let dry_run_result =
            self.dry_run_result.as_ref().filter(|result| service.vip.is_some() && !result.unresolved.is_empty());
        if let Some(DryRunResult { unresolved, .. }) = dry_run_result {
            let remedy = match self.now.is_in_pod {
                true => {
                    "let its pod ask the cluster's DNS: remove `dnsPolicy` from the manifest, or set it to ClusterFirst"
                }
                false => {
                    "have the resolver of its machine ask the gateways for clusterset.local: see docs/how-to/dns.md"
                }
            };
            return Bad(format!("the caller does not find {}: {unresolved}", to.host()), remedy.to_owned());
        }
        self.describe_resolution(service)
    }

    fn advise_export(&self) -> String {
        let to @ ServiceName { namespace, name } = &self.asked.to;
        let object = format!(
            "{{apiVersion: multicluster.x-k8s.io/v1beta1, kind: ServiceExport, metadata: {{name: {name}, namespace: {namespace}}}}}"
        );
        // Prepend `---`, because kubectl parses input that starts with a brace as JSON.
        let apply = |kubectl: &str| format!("`printf '%s\\n' --- '{object}' | {kubectl} apply -f -`");
        match (self.now.is_in_pod, self.called()) {
            (true, Some(_)) => apply("kubectl"),
            (true, None) => format!("in the cluster where {to} runs: {}", apply("kubectl --context ITS_CONTEXT")),
            (false, _) => format!("where {to} runs, add this to the gateway's manifests: {object}"),
        }
    }

    /// Describes what the called name resolves to.
    fn describe_resolution(&self, service: &Service) -> StepResult {
        let host = self.asked.host.as_deref().unwrap_or_default();
        let to = &service.name;
        let instance = InstanceName::from_host(host);
        let cluster = ServiceName::from_host_in(host).map(|(_, cluster)| cluster);
        // A service without a virtual IP resolves to all its instances, so each instance must be reachable.
        let astray = self.now.unreachable_instances(service).find(|one| match &instance {
            Some(name) => (one.cluster, one.hostname) == (&name.cluster, &name.hostname),
            None => service.vip.is_none() && cluster.as_ref().is_none_or(|cluster| cluster == one.cluster),
        });
        if let Some(one) = astray {
            return Bad(format!("the instance {} of {} {}", one.hostname, one.cluster, one.reason), one.remedy);
        }
        let (text, address) = match (instance, cluster) {
            (Some(InstanceName { hostname, cluster, .. }), _) => {
                let Some(instance) = called_instance(service, self.asked) else {
                    let remedy = "check that it runs, and that its Service is headless and exported; a pod that is not ready \
                                  has a name only with `publishNotReadyAddresses: true`";
                    return Bad(format!("{cluster} has no ready instance {hostname} of {to}"), remedy.to_owned());
                };
                (format!("the instance {hostname} of {cluster}"), Some(instance.address))
            }
            (None, Some(cluster)) => {
                let Some(named) = service.named_cluster(cluster.as_str()) else {
                    let remedy = format!("in {cluster}, annotate its ServiceExport with isthmus.dev/cluster-name=true");
                    return Bad(format!("{cluster} does not export {to} with a name of its own"), remedy);
                };
                (format!("the instances in {cluster}"), named.vip)
            }
            (None, None) => {
                let here = service.exported_here.then_some(self.own_cluster());
                let there = service.remotes.iter().map(|remote| &remote.cluster.name);
                let excluded = service.confinement.iter().flat_map(|confinement| &confinement.excluded);
                (format!("offered by {}", listed(here.into_iter().chain(there).chain(excluded))), service.vip)
            }
        };
        Good(format!("{text}{}", address.map(|address| format!("; DNS answers {address}")).unwrap_or_default()))
    }
}
