//! The problems of access policies that some callers in the own cluster pass.

use std::collections::{BTreeMap, BTreeSet};

use isthmus_api::{Problem, Proxy};
use isthmus_model::name::spiffe::WorkloadName;
use isthmus_model::name::{NamespacedName, ServiceName};
use isthmus_model::rules::tenancy::is_root;
use isthmus_model::view::{Service, View};

use super::GatewaySnapshot;

/// The most services or workloads that one problem names.
const NAMED_MAX: usize = 5;

impl GatewaySnapshot {
    /// Whether `sidecar` belongs to a workload whose sidecars are too old to apply the policies of `service`.
    pub(crate) fn has_caller_without_direct_policies(&self, service: &ServiceName, sidecar: Option<&Proxy>) -> bool {
        let workload = sidecar.and_then(|sidecar| sidecar.workload.parse::<WorkloadName>().ok());
        let callers = self.without_direct_policies.get(service);
        callers.zip(workload).is_some_and(|(callers, workload)| callers.contains(&workload))
    }
}

/// Returns a notice for each `ALLOW` policy that binds only other clusters at an exported service.
pub(super) fn partial_allow_notices(view: &View) -> impl Iterator<Item = Problem> {
    let mut bare: BTreeMap<_, Vec<&Service>> = BTreeMap::new();
    if view.authorizations.values().any(|policy| policy.says.action.is_allow()) {
        let exported = view.offered.keys().filter_map(|name| view.services.get(name));
        for service in exported.filter(|service| service.endpoints.iter().any(|endpoint| !endpoint.is_in_mesh())) {
            bare.entry(&service.name.namespace).or_default().push(service);
        }
    }

    view.authorizations.iter().filter_map(move |(name, policy)| {
        let in_scope = bare.iter().filter(|(namespace, _)| is_root(&name.namespace) || ***namespace == name.namespace);
        let services = in_scope.flat_map(|(_, services)| services);
        let open = services.filter(|service| view.binds_only_other_clusters(policy, service));
        let open = name_some(open.map(|service| &service.name))?;
        Some(partial_allow_notice(name, &open))
    })
}

fn partial_allow_notice(policy: &NamespacedName, services: &str) -> Problem {
    let reason = format!(
        "this ALLOW policy binds only other clusters at the instances of {services} that have no sidecar: to bind \
         callers in this cluster too, give them a sidecar, or write a DENY policy"
    );
    Problem::about(format!("AuthorizationPolicy {policy}"), "notice", &reason)
}

/// Returns a warning for each service whose policies some of its `callers` cannot apply.
pub(super) fn old_sidecar_warnings(
    callers: &BTreeMap<ServiceName, BTreeSet<WorkloadName>>,
) -> impl Iterator<Item = Problem> {
    callers.iter().filter_map(|(service, callers)| {
        let reason = format!(
            "its instances have no sidecar, so the callers' sidecars apply its policies, and those of {} are too old \
             for that: check that the policies admit these callers, and upgrade their sidecars",
            name_some(callers.iter())?
        );
        Some(Problem::about(format!("service {service}"), "warning", &reason))
    })
}

/// Lists up to [`NAMED_MAX`] names; `None` if there is none.
fn name_some(mut names: impl Iterator<Item = impl ToString>) -> Option<String> {
    let first: Vec<_> = names.by_ref().take(NAMED_MAX).map(|name| name.to_string()).collect();
    let others = if names.next().is_some() { " and others" } else { "" };
    (!first.is_empty()).then(|| format!("{}{others}", first.join(", ")))
}
