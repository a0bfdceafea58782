//! Conversion of `export-to`, the list of clusters that may call a service. Sidecars without support for `export-to`
//! and untrusted clusters get deny policies instead.

use std::sync::Arc;

use isthmus_model::name::NamespacedName;
use isthmus_model::rules::authorization::{
    AccessRules, AuthorizationPolicy, AuthzAction, AuthzOperation, AuthzRule, AuthzSource, ValueMatch,
};
use isthmus_model::rules::pattern::Pattern;
use isthmus_model::rules::selector::Selector;
use isthmus_model::service::{ClusterTrust, EXPORT_TO_MAX, ExportTo};
use isthmus_model::view::{RemoteCluster, Service, View};

use super::Asked;
use crate::error::WireError;
use crate::{control, field};

/// The first version of the rule format that supports `export-to` and untrusted clusters.
pub const FORM: u32 = 7;

pub(super) fn encode(list: &ExportTo) -> control::ExportTo {
    control::ExportTo { clusters: list.0.iter().map(ToString::to_string).collect() }
}

pub(super) fn decode(record: &control::ExportTo) -> Result<Arc<ExportTo>, WireError> {
    const FIELD: &str = "services.export_to";
    field::count(FIELD, record.clusters.len(), EXPORT_TO_MAX)?;
    let patterns = record.clusters.iter().map(|text| field::name(FIELD, text));
    Ok(Arc::new(ExportTo(patterns.collect::<Result<_, _>>()?)))
}

/// Returns deny policies that enforce `export-to` in an older sidecar. They also deny all untrusted clusters, which
/// that sidecar's other policies would admit.
pub(super) fn legacy_deny_policies<'a>(
    full: &'a View,
    asked: &'a Asked,
) -> impl Iterator<Item = (NamespacedName, AuthorizationPolicy)> + 'a {
    let own = asked.own_addresses().filter(|_| asked.rules_form < FORM).flat_map(|address| full.services_at(address));
    own.filter(|service| service.exported_here).filter_map(|service| deny_policy(full, service))
}

fn deny_policy(full: &View, service: &Service) -> Option<(NamespacedName, AuthorizationPolicy)> {
    let may_call = |other: &RemoteCluster| {
        other.trust == ClusterTrust::Trusted
            && ExportTo::allows_cluster(service.export_to.as_deref(), &other.name, other.trust)
    };
    let refused =
        full.clusters.values().filter(|other| !may_call(other)).map(|other| Pattern::Exact(other.name.to_string()));
    let clusters = Some(ValueMatch::any_of(refused)).filter(|clusters| !clusters.is_any())?;
    let rule = AuthzRule {
        from: vec![AuthzSource { clusters, ..AuthzSource::default() }],
        to: vec![AuthzOperation { services: ValueMatch::any_of([service.name.clone()]), ..AuthzOperation::default() }],
        when: Vec::new(),
    };
    // The slash prevents a collision with the name of a real object. Denied callers see this name.
    let name = NamespacedName {
        namespace: service.name.namespace.clone(),
        name: format!("export-to-for-old-sidecars/{}", service.name.name),
    };
    let says = Arc::new(AccessRules { action: AuthzAction::Deny, rules: vec![rule] });
    Some((name, AuthorizationPolicy::new(vec![Selector::All], says)))
}
