//! ReferenceGrant (`gateway.networking.k8s.io`): a namespace lets routes of other namespaces use its services, and
//! their listeners use its Secrets and ConfigMaps.

use std::collections::BTreeSet;

use isthmus_model::name::Label;
use isthmus_model::rules::{RouteKind, RouteName};
use serde::{Deserialize, Serialize};

use super::{FieldError, ObjectKind, label};

/// The most entries in each list, as in the Gateway API.
const ENTRIES_MAX: usize = 16;

/// The manifest.
pub(crate) type Manifest = super::Manifest<Spec>;

/// The specification. An unknown field is an error, because it may restrict the grant.
#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Spec {
    from: Vec<GrantFromSpec>,
    to: Vec<Referred>,
}

#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
struct GrantFromSpec {
    group: String,
    kind: String,
    namespace: String,
}

#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
struct Referred {
    group: String,
    kind: String,
    name: Option<String>,
}

/// The routes and gateways that may use objects in the grant's namespace, and those objects.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct GrantRecord {
    /// The routes, by kind and namespace.
    from: BTreeSet<(RouteKind, Label)>,
    /// The services; `None` for all.
    to: BTreeSet<Option<Label>>,
    /// The Gateways and ListenerSets, by kind and namespace.
    listeners: BTreeSet<(String, Label)>,
    /// The Secrets and ConfigMaps; `None` for all of a kind.
    objects: BTreeSet<(ObjectKind, Option<String>)>,
}

impl GrantRecord {
    /// Whether a route may use `service`.
    pub(crate) fn permits(&self, RouteName { kind, name }: &RouteName, service: &Label) -> bool {
        self.from.contains(&(*kind, name.namespace.clone()))
            && (self.to.contains(&None) || self.to.contains(&Some(service.clone())))
    }

    /// Whether the Gateways or ListenerSets of `namespace` may use a Secret or ConfigMap.
    pub(crate) fn permits_listeners(&self, kind: &str, namespace: &Label, target_kind: ObjectKind, name: &str) -> bool {
        self.listeners.contains(&(kind.to_owned(), namespace.clone()))
            && [None, Some(name.to_owned())].into_iter().any(|name| self.objects.contains(&(target_kind, name)))
    }
}

/// Reads a ReferenceGrant. Entries for other kinds are left to other controllers.
///
/// # Errors
/// If a name is invalid, or there are too many entries.
pub(crate) fn convert(manifest: Manifest) -> Result<GrantRecord, FieldError> {
    let Spec { from, to } = manifest.spec;
    for (field, found) in [("from", from.len()), ("to", to.len())] {
        if found > ENTRIES_MAX {
            return Err(FieldError::about(
                field,
                format!("spec.{field} has {found} entries, {ENTRIES_MAX} are allowed"),
            ));
        }
    }
    let is_ours = |one: &&GrantFromSpec| one.group == "gateway.networking.k8s.io";
    let kind = |one: &GrantFromSpec| {
        let kind = RouteKind::ALL.into_iter().find(|kind| kind.text() == one.kind)?;
        (if kind == RouteKind::Virtual { one.group == "networking.istio.io" } else { is_ours(&one) }).then_some(kind)
    };
    let listeners = from.iter().filter(is_ours).filter(|one| ["Gateway", "ListenerSet"].contains(&one.kind.as_str()));
    let listeners = listeners.map(|one| Ok((one.kind.clone(), label("spec.from.namespace", &one.namespace)?)));
    let listeners = listeners.collect::<Result<_, FieldError>>()?;
    let object = |one: &Referred| match (one.group.as_str(), one.kind.as_str()) {
        ("", "Secret") => Some((ObjectKind::Secret, one.name.clone())),
        ("", "ConfigMap") => Some((ObjectKind::ConfigMap, one.name.clone())),
        _ => None,
    };
    let objects = to.iter().filter_map(object).collect();
    let is_service = |one: &Referred| {
        matches!((one.group.as_str(), one.kind.as_str()), ("", "Service") | ("multicluster.x-k8s.io", "ServiceImport"))
    };
    let from = from.iter().filter_map(|one| Some((kind(one)?, label("spec.from.namespace", &one.namespace))));
    let from = from.map(|(kind, namespace)| Ok((kind, namespace?)));
    let to = to.iter().filter(|one| is_service(one));
    let to = to.map(|one| one.name.as_deref().map(|name| label("spec.to.name", name)).transpose());
    Ok(GrantRecord { from: from.collect::<Result<_, _>>()?, to: to.collect::<Result<_, _>>()?, listeners, objects })
}
