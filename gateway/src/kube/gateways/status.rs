//! The status of Gateways and ListenerSets. Pure.

use std::net::IpAddr;

use isthmus_model::catalog::LocalCatalog;
use isthmus_model::name::NamespacedName;
use isthmus_model::rules::ingress::{ClientMode, IngressGateway, IngressListener, IngressService, StatusReason};
use isthmus_sources::{HOSTNAME_CONFLICT, INVALID_PARAMETERS, PROTOCOL_CONFLICT, closed_reason};
use serde_json::{Value, json};

use super::{GROUP, Troubles};
use crate::kube::UnusableSecrets;
use crate::kube::status::{StatusCondition, WatchedObject, now, serialize_conditions};

/// The condition reason for an object with listeners that are not served.
const LISTENERS_NOT_VALID: &str = "ListenersNotValid";
const INVALID: &str = "Invalid";

/// Builds a condition: true, or false with the refusal's reason.
pub(super) fn condition(kind: &'static str, refusal: Option<StatusReason>) -> StatusCondition {
    match refusal {
        None => StatusCondition { kind, is_true: true, reason: kind.into(), message: String::new() },
        Some(StatusReason { reason, message }) => {
            StatusCondition { kind, is_true: false, reason: reason.into(), message }
        }
    }
}

fn conditions_json(own: &[StatusCondition], known: &WatchedObject, before: &Value) -> Vec<Value> {
    serialize_conditions(
        own,
        known.generation,
        before["conditions"].as_array().map(Vec::as_slice).unwrap_or_default(),
        &now(),
    )
}

/// The state from which a status is derived.
pub(super) struct StatusInputs<'a> {
    pub(super) catalog: &'a LocalCatalog,
    pub(super) unusable: &'a UnusableSecrets,
    pub(super) troubles: &'a Troubles,
    /// The address of this gateway's node.
    pub(super) node: IpAddr,
}

impl StatusInputs<'_> {
    /// Returns the conditions `Accepted`, `ResolvedRefs`, `Programmed` and `Conflicted` of a listener.
    fn listener_conditions(&self, listener: &IngressListener) -> [StatusCondition; 4] {
        let UnusableSecrets { secrets, authorities } = self.unusable;
        let of_secret = listener.secrets.iter().find_map(|secret| secrets.get(secret));
        let of_authority =
            listener.clients.iter().flat_map(|clients| &clients.authorities).find_map(|one| authorities.get(one));
        let closed = closed_reason(listener).cloned();
        let unresolved = (listener.unresolved.clone().filter(|_| closed.is_none()))
            .or(of_secret.map(|reason| StatusReason::new("InvalidCertificateRef", reason.clone())))
            .or(of_authority.map(|reason| StatusReason::new("InvalidCACertificateRef", reason.clone())));
        let unchecked = self
            .unusable
            .all_authorities(listener)
            .map(|reason| StatusReason::new("NoValidCACertificate", reason.to_owned()));
        let refused = listener.protocol.clone().err().or(closed).or(unchecked);
        let conflict =
            refused.clone().filter(|refusal| [HOSTNAME_CONFLICT, PROTOCOL_CONFLICT].contains(&refusal.reason.as_str()));
        // A listener is programmed if at least one of its certificates is usable.
        let needs_certificate = listener.protocol.as_ref().is_ok_and(|protocol| protocol.is_terminated());
        let is_lacking = needs_certificate && listener.secrets.iter().all(|secret| secrets.contains_key(secret));
        let lacking =
            is_lacking.then(|| unresolved.as_ref().map_or("certificateRefs: name a Secret", |one| &one.message));
        let idle = refused.as_ref().map(|refusal| refusal.message.as_str()).or(lacking);
        let idle = conflict.clone().or(idle.map(|message| StatusReason::new(INVALID, message.to_owned())));
        let conflicted = match conflict {
            None => StatusCondition { is_true: false, reason: "NoConflicts".into(), ..condition("Conflicted", None) },
            conflict => StatusCondition { is_true: true, ..condition("Conflicted", conflict) },
        };
        [
            condition("Accepted", refused),
            condition("ResolvedRefs", unresolved),
            condition("Programmed", idle),
            conflicted,
        ]
    }

    /// Returns the condition `Accepted` of a Gateway or ListenerSet.
    fn accepted_condition(&self, name: &NamespacedName, gateway: &IngressGateway) -> StatusCondition {
        // A Gateway stays accepted while it waits for a certificate, because cert-manager needs its other listeners.
        let decisive = if gateway.parent.is_some() { 2 } else { 0 };
        let refused =
            gateway.listeners.iter().filter(|listener| !self.listener_conditions(listener)[decisive].is_true).count();
        let invalid = self.troubles.get(name).filter(|trouble| trouble.reason == INVALID_PARAMETERS);
        match gateway.refused.as_ref().or(invalid) {
            Some(refusal) => condition("Accepted", Some(refusal.clone())),
            None if refused == 0 => {
                let message = gateway.health_path.clone().and_then(Result::err).unwrap_or_default();
                StatusCondition { message, ..condition("Accepted", None) }
            }
            None => {
                let refusal = StatusReason::new(
                    LISTENERS_NOT_VALID,
                    format!("{refused} of {} listeners are not served", gateway.listeners.len()),
                );
                StatusCondition { is_true: refused < gateway.listeners.len(), ..condition("Accepted", Some(refusal)) }
            }
        }
    }

    /// Returns the addresses of a Gateway, and the reason why clients do not reach these `listeners` there.
    fn addresses(&self, name: &NamespacedName, listeners: &[IngressListener]) -> (Vec<String>, Option<StatusReason>) {
        let own = self.catalog.gateways.get(name).and_then(|gateway| gateway.infrastructure.as_ref());
        let service =
            |gateway| self.catalog.ingress_services.iter().find(|service| service.gateway.as_ref() == gateway);
        let has_address = |service: &&IngressService| service.is_node_port || !service.addresses.is_empty();
        // A Gateway that moves keeps the shared address until its own has one.
        let shared = service(None).filter(|_| listeners.iter().any(|listener| listener.is_shared));
        let service = own.and_then(|_| service(Some(name))).filter(has_address).or(shared);
        let mut addresses = service.map(|service| service.addresses.clone()).unwrap_or_default();
        addresses.extend(service.filter(|service| service.is_node_port).map(|_| self.node.to_string()));
        let mut served = listeners.iter().filter(|listener| listener.protocol.is_ok());
        let missing =
            own.into_iter().flat_map(|own| &own.addresses).find(|asked| !addresses.contains(&asked.to_string()));
        let refusal = if let Some(trouble) = self.troubles.get(name) {
            Some(trouble.clone())
        } else if let Some(asked) = missing {
            // A load balancer that refuses an address stays pending, and its Service does not say why.
            Some(StatusReason::new("AddressNotUsable", format!("its load balancer has not taken the address {asked}")))
        } else if addresses.is_empty() {
            Some(StatusReason::new("AddressNotAssigned", "its Service in isthmus-system has no address yet".to_owned()))
        } else {
            let closed =
                served.find(|listener| service.is_some_and(|service| !service.ports.contains_key(&listener.port)));
            closed
                .map(|listener| StatusReason::new("Pending", format!("its Service has no port {} yet", listener.port)))
        };
        (addresses, refusal)
    }

    /// Returns the status of a Gateway or ListenerSet; `None` if another controller manages it.
    pub(super) fn status(&self, name: &NamespacedName, known: &WatchedObject) -> Option<Value> {
        let gateway = self.catalog.gateways.get(name)?;
        let before = &known.data["status"];
        let listeners = gateway.listeners.iter().map(|listener| {
            let named = before["listeners"].as_array().into_iter().flatten().find(|known| known["name"] == listener.name);
            json!({
                "name": listener.name,
                "supportedKinds": listener.kinds.iter().map(|kind| json!({ "group": GROUP, "kind": kind.text() })).collect::<Value>(),
                "attachedRoutes": listener.routes,
                "conditions": conditions_json(&self.listener_conditions(listener), known, named.unwrap_or(&Value::Null)),
            })
        });
        let accepted = self.accepted_condition(name, gateway);
        let (addresses, unreachable) = self.addresses(gateway.parent.as_ref().unwrap_or(name), &gateway.listeners);
        let reason = if gateway.parent.is_some() { &accepted.reason } else { INVALID };
        let refused = (!accepted.is_true).then(|| StatusReason::new(reason, accepted.message.clone()));
        let mut own = vec![accepted, condition("Programmed", refused.or(unreachable))];
        let mut status = json!({ "listeners": listeners.collect::<Value>() });
        if gateway.parent.is_none() {
            let kind = |address: &str| if address.parse::<IpAddr>().is_ok() { "IPAddress" } else { "Hostname" };
            status["addresses"] =
                addresses.iter().map(|address| json!({ "type": kind(address), "value": address })).collect();
            let sets = self.catalog.gateways.iter().filter(|(_, set)| set.parent.as_ref() == Some(name));
            status["attachedListenerSets"] =
                sets.filter(|(name, set)| self.accepted_condition(name, set).is_true).count().into();
            if gateway
                .listeners
                .iter()
                .filter_map(|listener| listener.clients.as_ref())
                .any(|clients| clients.mode == ClientMode::Any)
            {
                let refusal = StatusReason::new(
                    "ConfigurationChanged",
                    "clients without a valid certificate are admitted".to_owned(),
                );
                own.push(StatusCondition {
                    is_true: true,
                    ..condition("InsecureFrontendValidationMode", Some(refusal))
                });
            }
        }
        status["conditions"] = conditions_json(&own, known, before).into();
        Some(status)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use isthmus_model::rules::ingress::{Infrastructure, ListenerProtocol};
    use isthmus_model::value::map::OrdMap;

    use super::*;

    /// Returns the reasons of a Gateway's conditions, and then of its first listener's.
    fn reasons(listeners: Vec<IngressListener>, unusable: &UnusableSecrets) -> [String; 2] {
        let name = NamespacedName::try_from("shop/public".to_owned()).expect("valid");
        let service = IngressService {
            ports: [(443, 8443)].into(),
            addresses: vec!["192.0.2.1".to_owned()],
            ..IngressService::default()
        };
        let gateways = OrdMap::unit(name.clone(), Arc::new(IngressGateway { listeners, ..IngressGateway::default() }));
        let catalog = LocalCatalog { gateways, ingress_services: [service].into(), ..LocalCatalog::default() };
        let inputs =
            StatusInputs { catalog: &catalog, unusable, troubles: &Troubles::new(), node: [10, 0, 0, 1].into() };
        let status = inputs.status(&name, &WatchedObject::default()).expect("it is served");
        [&status, &status["listeners"][0]].map(|of| {
            let conditions = of["conditions"].as_array().expect("a list").iter();
            conditions.filter_map(|condition| condition["reason"].as_str()).collect::<Vec<_>>().join(" ")
        })
    }

    #[test]
    fn gateway_with_invalid_health_path_is_accepted_with_error_in_message() {
        let name = NamespacedName::try_from("shop/public".to_owned()).expect("valid");
        let gateway = IngressGateway { health_path: Some(Err("no path".to_owned())), ..IngressGateway::default() };
        let (catalog, unusable, troubles) = &Default::default();
        let accepted = StatusInputs { catalog, unusable, troubles, node: [10, 0, 0, 1].into() }
            .accepted_condition(&name, &gateway);
        assert_eq!((accepted.is_true, accepted.message.as_str()), (true, "no path"));
    }

    #[test]
    fn unassigned_requested_address_is_reported_as_address_not_usable() {
        let name = NamespacedName::try_from("shop/public".to_owned()).expect("valid");
        let reason = |asked: Vec<IpAddr>, assigned: &[&str]| {
            let infrastructure = Some(Infrastructure { addresses: asked, ..Infrastructure::default() });
            let gateways =
                OrdMap::unit(name.clone(), Arc::new(IngressGateway { infrastructure, ..IngressGateway::default() }));
            let addresses = assigned.iter().map(ToString::to_string).collect();
            let service = IngressService { gateway: Some(name.clone()), addresses, ..IngressService::default() };
            let catalog = LocalCatalog { gateways, ingress_services: [service].into(), ..LocalCatalog::default() };
            let unusable = &UnusableSecrets::default();
            let troubles = &Troubles::new();
            let inputs = StatusInputs { catalog: &catalog, unusable, troubles, node: [10, 0, 0, 1].into() };
            inputs.addresses(&name, &[]).1.map(|refusal| refusal.reason.to_string())
        };
        let asked = || vec![[192, 0, 2, 1].into()];
        assert_eq!(reason(asked(), &[]).as_deref(), Some("AddressNotUsable"));
        assert_eq!(reason(asked(), &["192.0.2.1"]), None);
        assert_eq!(reason(Vec::new(), &[]).as_deref(), Some("AddressNotAssigned"));
    }

    #[test]
    fn closed_listener_is_neither_accepted_nor_programmed() {
        let listener = IngressListener {
            unresolved: Some(StatusReason::new("UnsupportedValue", "filters are not supported".to_owned())),
            ..IngressListener::new("a".to_owned(), 443, Ok(ListenerProtocol::Http))
        };
        assert_eq!(
            reasons(vec![listener], &UnusableSecrets::default()),
            ["ListenersNotValid Invalid", "UnsupportedValue ResolvedRefs Invalid NoConflicts"]
        );
    }

    #[test]
    fn programmed_condition_requires_accepted_gateway_and_listener_certificate() {
        let secret = NamespacedName::try_from("shop/tls".to_owned()).expect("valid");
        let unusable =
            UnusableSecrets { secrets: [(secret.clone(), "none".to_owned())].into(), ..UnusableSecrets::default() };
        let listener = |protocol| IngressListener {
            secrets: vec![secret.clone()],
            is_shared: true,
            ..IngressListener::new("a".to_owned(), 443, protocol)
        };
        assert_eq!(
            reasons(vec![listener(Ok(ListenerProtocol::Https))], &unusable),
            ["Accepted Programmed", "Accepted InvalidCertificateRef Invalid NoConflicts"]
        );
        assert_eq!(
            reasons(
                vec![listener(Err(StatusReason::new(PROTOCOL_CONFLICT, String::new())))],
                &UnusableSecrets::default()
            ),
            ["ListenersNotValid Invalid", "ProtocolConflict ResolvedRefs ProtocolConflict ProtocolConflict"]
        );
    }
}
