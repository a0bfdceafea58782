//! Finds the instances of headless services that this cluster cannot reach by their DNS names.

use std::collections::BTreeSet;

use isthmus_api as api;
use isthmus_model::name::{ClusterName, Label, ServiceName};
use isthmus_model::view::Service;

use super::GatewaySnapshot;

/// An instance in another cluster that cannot be reached by its DNS name, with the reason and the remedy.
pub(crate) struct UnreachableInstance<'a> {
    pub(crate) cluster: &'a ClusterName,
    pub(crate) hostname: &'a Label,
    pub(crate) reason: &'static str,
    pub(crate) remedy: String,
}

impl GatewaySnapshot {
    /// Returns the instances of `service` that calls by DNS do not reach.
    pub(crate) fn unreachable_instances<'a>(
        &'a self,
        service: &'a Service,
    ) -> impl Iterator<Item = UnreachableInstance<'a>> {
        let is_on_kubernetes = self.source.catalog.imports.is_some();
        let waiting = service.aliased_instances.iter().filter(|one| one.vip.is_none()).map(move |one| UnreachableInstance {
            cluster: &one.cluster,
            hostname: &one.hostname,
            reason: "has no address in this cluster",
            remedy: match is_on_kubernetes {
                _ if one.ports.is_empty() => "list its TCP ports in the Service",
                true => "if this persists, see the gateways' log, and the limits in docs/reference/limits.md#pods-by-name",
                false => "if this persists, check that the registry has a quorum, and that `vip_range` has room",
            }
            .to_owned(),
        });
        let [flat, apart] = [true, false].map(|value| self.advise_setting("flat_network", value));
        let remedy = if self.snapshot.has_flat_network {
            format!("{apart} to give it an address in this cluster, or {flat} if pods reach each other")
        } else {
            format!(
                "the export omits the instance (docs/how-to/databases.md): list its network in `pod_networks`, or {flat}"
            )
        };
        // A cluster without virtual addresses is unaffected: it calls by name only, through its forward proxies.
        let may_be_unroutable =
            self.config.flat_network != Some(true) && (is_on_kubernetes || self.config.vip_range.is_some());
        let real = service
            .instances()
            .filter(move |(of, one)| may_be_unroutable && !one.addressable && **of != self.config.cluster);
        let reason = "resolves to its real address, which no gateway serves";
        waiting.chain(real.map(move |(cluster, one)| UnreachableInstance {
            cluster,
            hostname: &one.hostname,
            reason,
            remedy: remedy.clone(),
        }))
    }

    /// Returns one problem for each service with instances that cannot be reached by their DNS names.
    pub(super) fn instance_problems(&self) -> impl Iterator<Item = api::Problem> {
        let view = &self.snapshot;
        let elsewhere = view.remote_instances.keys().filter_map(|(_, name)| name.as_ref());
        let names: BTreeSet<&ServiceName> = elsewhere.chain(view.aliased_services.keys()).collect();
        names.into_iter().filter_map(|name| {
            let mut all = self.unreachable_instances(view.services.get(name)?);
            let UnreachableInstance { cluster, hostname, reason, remedy } = all.next()?;
            let others = match all.count() {
                0 => String::new(),
                count => format!(", like {count} more"),
            };
            let reason = format!("the instance {hostname} of {cluster} {reason}{others}: {remedy}");
            Some(api::Problem::about(format!("service {name}"), "warning", &reason))
        })
    }
}
