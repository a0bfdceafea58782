//! The ingress's objects, joined into the gateways of the catalog. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use isthmus_model::name::{Label, NamespacedName};
use isthmus_model::rules::ingress::{
    CaBundleRef, IngressGateway, IngressListener, IngressService, ListenerProtocol, StatusReason,
};
use isthmus_model::rules::tenancy::TrustedNamespaces;
use kube::core::SelectorExt;
use serde::Serialize;

use super::manifest::{Allowed, GatewayRecord};
use super::{GATEWAY_NAMESPACE, INGRESS, INVALID_PARAMETERS, IngressKind, close_listener, conflicts};
use crate::kube::attachment::Gateways;
use crate::object::{FieldError, GrantRecord, ObjectKind};

/// The labels of each namespace.
pub(in crate::kube) type NamespaceLabels = BTreeMap<Label, BTreeMap<String, String>>;
type GrantRecords<'a> = [(&'a Label, &'a GrantRecord)];

/// The addresses at which Gateways of the Gateway API are served.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum IngressSharing {
    /// Each at its own.
    Separate,
    /// All at one.
    Shared,
    /// At both, while their clients move.
    Both,
}

/// An object of the ingress.
#[derive(Debug, PartialEq, Eq)]
pub(in crate::kube) enum IngressRecord {
    /// A Gateway of any class, or a ListenerSet.
    Gateway(Box<GatewayRecord>),
    /// An own GatewayClass.
    Class {
        /// Its ConfigMap.
        parameters: Result<Option<NamespacedName>, StatusReason>,
        /// The fields that are not followed.
        remarks: Vec<FieldError>,
    },
    Service {
        service: IngressService,
        /// Whether it is the shared one, and Gateways of the Gateway API use it.
        is_for_all: bool,
    },
}

/// All objects of the ingress.
#[derive(Debug, Default)]
pub(in crate::kube) struct Records {
    /// The operator's choice. Without one, an installation keeps the shared address as long as it has it.
    pub(in crate::kube) sharing: Option<IngressSharing>,
    pub(in crate::kube) all: BTreeMap<(IngressKind, NamespacedName), IngressRecord>,
}

impl Allowed {
    /// Returns the chosen namespaces; `None` for all.
    fn selected_namespaces(&self, own: &Label, all: &NamespaceLabels) -> Option<BTreeSet<Label>> {
        match self {
            Self::None => Some(BTreeSet::new()),
            Self::Same => Some([own.clone()].into()),
            Self::All => None,
            Self::Selected(selector) => {
                Some(all.iter().filter(|(_, labels)| selector.matches(labels)).map(|(name, _)| name.clone()).collect())
            }
        }
    }
}

impl Records {
    pub(in crate::kube) fn sharing(&self) -> IngressSharing {
        let is_shared =
            self.all.values().any(|record| matches!(record, IngressRecord::Service { is_for_all: true, .. }));
        self.sharing.unwrap_or(if is_shared { IngressSharing::Shared } else { IngressSharing::Separate })
    }

    pub(in crate::kube) fn services(&self) -> Arc<[IngressService]> {
        self.all
            .values()
            .filter_map(
                |record| if let IngressRecord::Service { service, .. } = record { Some(service.clone()) } else { None },
            )
            .collect()
    }

    /// Returns the ConfigMap of a class, if it is an own one.
    fn class_config_map(&self, name: &str) -> Option<&Result<Option<NamespacedName>, StatusReason>> {
        let key = NamespacedName { namespace: GATEWAY_NAMESPACE.parse().ok()?, name: name.to_owned() };
        match self.all.get(&(IngressKind::GatewayClass, key)) {
            Some(IngressRecord::Class { parameters, .. }) => Some(parameters),
            // Gateways create this one themselves.
            _ => (name == INGRESS).then_some(&Ok(None)),
        }
    }

    /// Returns the Gateway to which a Gateway's or ListenerSet's listeners belong, if its class is an own one.
    fn owner<'a>(
        &'a self,
        name: &'a NamespacedName,
        record: &'a GatewayRecord,
    ) -> Option<(&'a NamespacedName, &'a GatewayRecord)> {
        let name = record.gateway.parent.as_ref().unwrap_or(name);
        match self.all.get(&(IngressKind::Gateway, name.clone()))? {
            IngressRecord::Gateway(owner) if self.class_config_map(&owner.class).is_some() => Some((name, owner)),
            _ => None,
        }
    }

    fn served(&self) -> impl Iterator<Item = (&NamespacedName, &GatewayRecord, (&NamespacedName, &GatewayRecord))> {
        self.all.iter().filter_map(|((_, name), record)| match record {
            IngressRecord::Gateway(record) => Some((name, &**record, self.owner(name, record)?)),
            _ => None,
        })
    }

    /// Returns the Gateways of own classes, and their ListenerSets.
    pub(in crate::kube) fn names(&self) -> impl Iterator<Item = &NamespacedName> {
        self.served().map(|(name, ..)| name)
    }

    /// Returns the remarks about the fields of own objects, each with its object's kind and key.
    pub(in crate::kube) fn remarks(&self) -> impl Iterator<Item = (IngressKind, &NamespacedName, &FieldError)> {
        self.all.iter().flat_map(|((kind, name), record)| {
            let remarks = match record {
                IngressRecord::Gateway(record) if self.owner(name, record).is_some() => record.remarks.as_slice(),
                IngressRecord::Class { remarks, .. } => remarks.as_slice(),
                _ => &[],
            };
            remarks.iter().map(move |remark| (*kind, name, remark))
        })
    }

    /// Returns the Gateway API and Istio gateways, with listener conflicts resolved. Listeners that were served
    /// `before` have precedence.
    pub(in crate::kube) fn gateways(
        &self,
        of_istio: impl Iterator<Item = (NamespacedName, IngressGateway)>,
        namespaces: &NamespaceLabels,
        grants: &GrantRecords<'_>,
        trusted: &TrustedNamespaces,
        before: &Gateways,
    ) -> Gateways {
        let sharing = self.sharing();
        let own = self.served().map(|(name, record, (owner_name, owner))| {
            let mut gateway = record.gateway.clone();
            let is_set = gateway.parent.is_some();
            let kind = if is_set { "ListenerSet" } else { "Gateway" };
            for ((listener, from), closed) in gateway.listeners.iter_mut().zip(&record.routes_from).zip(&record.closed)
            {
                listener.namespaces = from.selected_namespaces(&name.namespace, namespaces);
                listener.is_shared = sharing != IngressSharing::Separate;
                enforce_grants(listener, (kind, &name.namespace), grants);
                add_client_validation(listener, (owner_name, owner), grants);
                let is_terminated = listener.protocol.as_ref().is_ok_and(|protocol| protocol.is_terminated());
                if let Some(reason) = closed.as_ref().or(owner.closed_tls.as_ref().filter(|_| is_terminated)) {
                    close_listener(listener, reason.clone());
                }
            }
            let class = self.class_config_map(&owner.class).cloned().unwrap_or(Ok(None));
            if let Some(infrastructure) = &mut gateway.infrastructure {
                infrastructure.class_parameters = class.clone().ok().flatten();
            }
            let has_parameters = class != Ok(None)
                || owner.gateway.infrastructure.as_ref().is_some_and(|own| !own.parameters.is_empty());
            // They may keep a Gateway off the internet, which the shared address would not.
            let is_apart = has_parameters && sharing == IngressSharing::Shared;
            let apart = || {
                StatusReason::new(
                    INVALID_PARAMETERS,
                    "parametersRef needs a Service for each Gateway: see `ingress_services`".to_owned(),
                )
            };
            gateway.listeners.iter_mut().for_each(|listener| listener.is_shared &= !has_parameters);
            gateway.refused = owner.gateway.refused.clone().or(class.err()).or(is_apart.then(apart));
            if is_set {
                let allowed = owner.sets_from.selected_namespaces(&owner_name.namespace, namespaces);
                gateway.refused = listener_set_refusal(
                    allowed.is_none_or(|allowed| allowed.contains(&name.namespace)),
                    gateway.refused,
                );
            }
            gateway.infrastructure.take_if(|_| sharing == IngressSharing::Shared);
            (name.clone(), gateway)
        });
        // Add the claims recorded on the Services, so that a newly started gateway knows which listeners the other
        // gateways serve.
        let mut served = conflicts::listener_claims(before);
        for service in self.services().iter() {
            served.entry(service.gateway.clone()).or_default().extend(service.claims.iter().cloned());
        }
        conflicts::resolve(own.chain(of_istio).collect(), trusted, &served)
    }
}

fn listener_set_refusal(is_allowed: bool, parent_refusal: Option<StatusReason>) -> Option<StatusReason> {
    if is_allowed {
        parent_refusal.map(|refusal| StatusReason::new("ParentNotAccepted", refusal.message))
    } else {
        Some(StatusReason::new("NotAllowed", "the Gateway's allowedListeners do not name this namespace".to_owned()))
    }
}

/// The kind and namespace of an object that refers to others.
type Referrer<'a> = (&'static str, &'a Label);

/// Returns the reason why an object may not be used.
fn reference_refusal(
    (kind, own): Referrer<'_>,
    target_kind: ObjectKind,
    object: &NamespacedName,
    grants: &GrantRecords<'_>,
) -> Option<StatusReason> {
    let NamespacedName { namespace, name } = object;
    let mut there = grants.iter().filter(|(of, _)| *of == namespace);
    let is_permitted =
        namespace == own || there.any(|(_, grant)| grant.permits_listeners(kind, own, target_kind, name));
    let message = || {
        format!("no ReferenceGrant in namespace {namespace} lets {kind}s of namespace {own} use {target_kind:?} {name}")
    };
    (!is_permitted).then(|| StatusReason::new("RefNotPermitted", message()))
}

/// Removes the objects of other namespaces that no ReferenceGrant permits.
fn enforce_grants(listener: &mut IngressListener, referrer: Referrer<'_>, grants: &GrantRecords<'_>) {
    let IngressListener { secrets, unresolved, .. } = listener;
    secrets.retain(|secret| {
        reference_refusal(referrer, ObjectKind::Secret, secret, grants)
            .map(|refusal| *unresolved = Some(refusal))
            .is_none()
    });
    permit_authorities(listener, referrer, grants);
}

fn permit_authorities(
    IngressListener { clients, unresolved, .. }: &mut IngressListener,
    referrer: Referrer<'_>,
    grants: &GrantRecords<'_>,
) {
    let Some(clients) = clients else { return };
    clients.authorities.retain(|authority| {
        let kind = if matches!(authority, CaBundleRef::Secret(_)) { ObjectKind::Secret } else { ObjectKind::ConfigMap };
        reference_refusal(referrer, kind, authority.name(), grants).map(|refusal| *unresolved = Some(refusal)).is_none()
    });
}

/// Gives a listener the check of clients that its Gateway has for the port.
fn add_client_validation(
    listener: &mut IngressListener,
    (name, owner): (&NamespacedName, &GatewayRecord),
    grants: &GrantRecords<'_>,
) {
    let frontend = owner.frontend.get(&Some(listener.port)).or(owner.frontend.get(&None)).cloned().flatten();
    let is_terminated = listener.protocol.as_ref().copied().is_ok_and(ListenerProtocol::is_terminated);
    if let Some((clients, unresolved)) = frontend.filter(|_| is_terminated) {
        listener.clients = Some(clients);
        listener.unresolved = listener.unresolved.take().or(unresolved);
        permit_authorities(listener, ("Gateway", &name.namespace), grants);
    }
}
