//! Attaches routes to the listeners of gateways.
//!
//! A route is attached to the listeners that its `parentRefs` name and that admit it. In the catalog, these
//! listeners are its parents, and it has the hosts that it shares with them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use isthmus_model::name::NamespacedName;
use isthmus_model::rules::http::{HostPattern, HttpRoute, Match, Parent, Redirect, RouteAction, RouteRule, Scheme};
use isthmus_model::rules::ingress::{IngressGateway, IngressListener, ListenerProtocol};
use isthmus_model::rules::{RouteKind, RouteName};
use isthmus_model::value::map::OrdMap;
use kube::api::DynamicObject;
use serde_json::Value;

use super::gateways::{of_istio, of_set};
use crate::object::virtual_service::MESH;

/// Gateways by name.
pub(super) type Gateways = OrdMap<NamespacedName, Arc<IngressGateway>>;

/// A route's reference to the listeners of a gateway.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ParentGateway {
    gateway: NamespacedName,
    /// One listener, selected by name or port; `None` means all listeners.
    section: Option<String>,
    port: Option<u16>,
}

/// Returns the gateways in a route's `parentRefs`.
pub(super) fn parents(route: &DynamicObject) -> Vec<ParentGateway> {
    let Some(own) = route.metadata.namespace.as_deref() else { return Vec::new() };
    let references = route.data["spec"]["parentRefs"].as_array().into_iter().flatten();
    let named = route.data["spec"]["gateways"].as_array().into_iter().flatten().filter_map(Value::as_str);
    let virtual_parent = |name: &str| {
        let (namespace, name) = name.split_once('/').unwrap_or((own, name));
        Some(ParentGateway { gateway: of_istio(&namespace.parse().ok()?, name), section: None, port: None })
    };
    let named = named.filter(|name| *name != MESH).filter_map(virtual_parent);
    references.filter_map(|parent| parent_gateway(own, parent)).chain(named).collect()
}

/// Returns the gateway that an entry of `parentRefs` names, if any. `own` is the route's namespace.
fn parent_gateway(own: &str, parent: &Value) -> Option<ParentGateway> {
    let namespace = parent["namespace"].as_str().unwrap_or(own).parse().ok()?;
    let name = parent["name"].as_str()?;
    Some(ParentGateway {
        gateway: match parent["kind"].as_str().unwrap_or("Gateway") {
            "Gateway" => NamespacedName { namespace, name: name.to_owned() },
            "ListenerSet" => of_set(&namespace, name),
            _ => return None,
        },
        section: parent["sectionName"].as_str().map(str::to_owned),
        port: parent["port"].as_u64().and_then(|port| u16::try_from(port).ok()),
    })
}

/// The reason why no listener of a gateway accepts a route.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Detached {
    /// The gateway has no such listener.
    Unknown,
    /// The listeners do not allow routes of this kind or namespace, or are not served.
    NotAllowed,
    /// The listeners' hostnames do not match the route's.
    OtherHosts,
}

impl Detached {
    /// Returns the reason and message for the route's status.
    #[must_use]
    pub fn reason_and_message(self) -> (&'static str, &'static str) {
        match self {
            Self::Unknown => {
                ("NoMatchingParent", "the Gateway has no such listener: check parentRefs.sectionName and port")
            }
            Self::NotAllowed => (
                "NotAllowedByListeners",
                "no listener takes the route: check the Gateway's allowedRoutes, and the conditions of its listeners",
            ),
            Self::OtherHosts => {
                ("NoMatchingListenerHostname", "the listeners are for other hosts: check the route's hostnames")
            }
        }
    }
}

/// Returns why the route is not attached to the gateway in this entry of `parentRefs`, or `None` if it is attached.
#[must_use]
pub fn detached(name: &RouteName, route: &Value, parent: &Value, gateways: &Gateways) -> Option<Detached> {
    let hostnames = route["spec"]["hostnames"].as_array().into_iter().flatten();
    let hostnames: Vec<HostPattern> = hostnames.filter_map(|host| host.as_str()?.parse().ok()).collect();
    let Some(parent) = parent_gateway(name.name.namespace.as_str(), parent) else { return Some(Detached::Unknown) };
    let named = parent.listeners(gateways).count();
    let mut admitting =
        parent.listeners(gateways).map(|(_, listener)| listener).filter(|listener| admits(listener, name)).peekable();
    if named == 0 {
        Some(Detached::Unknown)
    } else if admitting.peek().is_none() {
        Some(Detached::NotAllowed)
    } else if admitting.all(|listener| hosts_in_common(listener, &hostnames).is_none()) {
        Some(Detached::OtherHosts)
    } else {
        None
    }
}

/// Whether a route is only for gateways of other controllers.
pub(super) fn is_foreign(
    parents: &[ParentGateway],
    route: Option<&HttpRoute>,
    is_ours: impl Fn(&NamespacedName) -> bool,
) -> bool {
    let has_services = route.is_some_and(|route| !route.parents.is_empty() || !route.external_hosts.is_empty());
    !parents.is_empty() && !has_services && !parents.iter().any(|parent| is_ours(&parent.gateway))
}

impl ParentGateway {
    /// Returns the listeners that this reference names, each with its index.
    fn listeners<'a>(&'a self, gateways: &'a Gateways) -> impl Iterator<Item = (usize, &'a IngressListener)> {
        let all = gateways.get(&self.gateway).into_iter().flat_map(|gateway| gateway.listeners.iter().enumerate());
        all.filter(|(_, listener)| {
            self.section.as_ref().is_none_or(|name| *name == listener.name)
                && self.port.is_none_or(|port| port == listener.port)
        })
    }
}

/// Whether a listener allows routes of this kind and namespace.
fn admits(listener: &IngressListener, route: &RouteName) -> bool {
    listener.protocol.is_ok()
        && listener.kinds.contains(&route.kind)
        && listener.namespaces.as_ref().is_none_or(|admitted| admitted.contains(&route.name.namespace))
}

/// Returns the intersection of a listener's and a route's hosts. An empty list means all hosts; `None` means that they
/// are disjoint.
fn hosts_in_common(listener: &IngressListener, hostnames: &[HostPattern]) -> Option<Vec<HostPattern>> {
    let Some(host) = &listener.host else { return Some(hostnames.to_vec()) };
    if hostnames.is_empty() {
        return Some(vec![host.clone()]);
    }
    let hosts: Vec<HostPattern> = hostnames.iter().filter_map(|own| own.intersection(host)).collect();
    (!hosts.is_empty()).then_some(hosts)
}

/// A listener that accepts a route.
struct AcceptingListener<'a> {
    gateway: &'a NamespacedName,
    index: usize,
    redirects: bool,
    /// The hosts that it shares with the route.
    hosts: Vec<HostPattern>,
}

fn accepting<'a>(
    route: &'a RouteName,
    hostnames: &'a [HostPattern],
    parents: &'a [ParentGateway],
    gateways: &'a Gateways,
) -> impl Iterator<Item = AcceptingListener<'a>> {
    parents.iter().flat_map(move |parent| {
        parent.listeners(gateways).filter(|(_, listener)| admits(listener, route)).filter_map(
            move |(index, listener)| {
                // A TCPRoute gets all connections of its listener.
                let hosts =
                    if route.kind == RouteKind::Tcp { Vec::new() } else { hosts_in_common(listener, hostnames)? };
                let redirects = listener.redirects && listener.protocol == Ok(ListenerProtocol::Http);
                Some(AcceptingListener { gateway: &parent.gateway, index, redirects, hosts })
            },
        )
    })
}

/// Returns the gateways with the number of routes attached to each listener.
pub(super) fn counted<'a>(
    gateways: &Gateways,
    routes: impl Iterator<Item = (&'a RouteName, &'a HttpRoute, &'a [ParentGateway])>,
) -> Gateways {
    let mut counted = gateways.clone();
    for (name, route, parents) in routes {
        let taken: BTreeSet<_> =
            accepting(name, &route.hostnames, parents, gateways).map(|one| (one.gateway, one.index)).collect();
        for (gateway, index) in taken {
            counted
                .get_mut(gateway)
                .into_iter()
                .for_each(|gateway| Arc::make_mut(gateway).listeners[index].routes += 1);
        }
    }
    counted
}

/// Attaches a route. It gets a copy for each Gateway, whose policies apply to it, and for listeners with different
/// hosts. The additional copies have names that no object can have.
pub(super) fn attach(
    name: &RouteName,
    route: &HttpRoute,
    parents: &[ParentGateway],
    gateways: &Gateways,
) -> Vec<(RouteName, HttpRoute)> {
    let mut groups: BTreeMap<_, BTreeSet<String>> = BTreeMap::new();
    for AcceptingListener { gateway, index, redirects, hosts } in accepting(name, &route.hostnames, parents, gateways) {
        let owner = gateways.get(gateway).and_then(|set| set.parent.as_ref()).unwrap_or(gateway);
        groups.entry((redirects, hosts, owner)).or_default().insert(IngressListener::key(gateway, index));
    }
    let mut attached: Vec<(RouteName, HttpRoute)> = vec![(name.clone(), route.clone())];
    for (number, ((redirects, hostnames, owner), listeners)) in groups.into_iter().enumerate() {
        let gateways = vec![owner.clone()];
        let parents = listeners.into_iter().map(|gateway| Parent::Gateway { gateway, section: None });
        if number == 0 && !redirects {
            let (_, first) = &mut attached[0];
            first.hostnames = hostnames;
            first.gateways = gateways;
            first.parents.extend(parents);
        } else {
            let mut name = name.clone();
            name.name.name.push_str(&format!("#{number}"));
            let mut copy = HttpRoute { hostnames, gateways, parents: parents.collect(), ..route.clone() };
            if redirects {
                copy.rules = Arc::from([to_https()]);
                copy.ingress_rules = None;
                copy.connections = Vec::new();
                copy.ingress_connections = None;
            }
            attached.push((name, copy));
        }
    }
    attached
}

/// Returns the rule of a listener that only redirects to HTTPS.
fn to_https() -> RouteRule {
    let to = Redirect {
        scheme: Some(Scheme::Https),
        host: None,
        port: None,
        derived_port: Default::default(),
        path: None,
        status: 301,
    };
    RouteRule::new(vec![Match::default()], RouteAction::Redirect(to))
}

#[cfg(test)]
mod tests;
