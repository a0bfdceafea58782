//! The clusters that may call a service, for sidecars that know `export-to` and untrusted clusters, and for older ones.

use std::sync::Arc;

use isthmus_model::name::NamespacedName;
use isthmus_model::rules::authorization::{
    AccessRules, Action, AuthorizationPolicy, Operation, Rule, Source, ValueMatch,
};
use isthmus_model::rules::pattern::Pattern;
use isthmus_model::rules::selector::Selector;
use isthmus_model::service::{ClusterTrust, EXPORT_TO_MAX, ExportTo};
use isthmus_model::view::{RemoteCluster, Service, View};

use super::Asked;
use crate::error::WireError;
use crate::{control, field};

/// The first version of the rule format that has both.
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

/// Returns the policies with which an older sidecar refuses the clusters that its services do not list, and all untrusted
/// ones: it would let these pass its other policies.
pub(super) fn as_policies<'a>(
    full: &'a View,
    asked: &'a Asked,
) -> impl Iterator<Item = (NamespacedName, AuthorizationPolicy)> + 'a {
    let own = asked.own_addresses().filter(|_| asked.rules_form < FORM).flat_map(|address| full.services_at(address));
    own.filter(|service| service.exported_here).filter_map(|service| denial(full, service))
}

fn denial(full: &View, service: &Service) -> Option<(NamespacedName, AuthorizationPolicy)> {
    let may_call = |other: &RemoteCluster| {
        other.trust == ClusterTrust::Trusted && ExportTo::admits(service.export_to.as_deref(), &other.name, other.trust)
    };
    let refused =
        full.clusters.values().filter(|other| !may_call(other)).map(|other| Pattern::Exact(other.name.to_string()));
    let clusters = Some(ValueMatch::any_of(refused)).filter(|clusters| !clusters.is_any())?;
    let rule = Rule {
        from: vec![Source { clusters, ..Source::default() }],
        to: vec![Operation { services: ValueMatch::any_of([service.name.clone()]), ..Operation::default() }],
        when: Vec::new(),
    };
    // No object has a slash in its name. Callers see this one.
    let name = NamespacedName {
        namespace: service.name.namespace.clone(),
        name: format!("export-to-for-old-sidecars/{}", service.name.name),
    };
    let says = Arc::new(AccessRules { action: Action::Deny, rules: vec![rule] });
    Some((name, AuthorizationPolicy { selects: vec![Selector::All], says }))
}
