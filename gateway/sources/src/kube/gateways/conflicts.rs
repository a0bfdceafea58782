//! Resolves port and hostname conflicts between Gateway listeners.
//!
//! Precedence goes to trusted namespaces, then to listeners that are already served, then to older objects. With age
//! alone, a team could edit an old object to take over the hosts of all newer objects.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use isthmus_model::name::NamespacedName;
use isthmus_model::rules::ingress::{IngressGateway, IngressListener, ListenerProtocol, StatusReason};
use isthmus_model::rules::tenancy::{SharedLimit, TrustedNamespaces};

use super::{ISTIO, SET, name_in_istio};
use crate::kube::attachment::Gateways;

/// The status reason for a listener whose hosts another one has.
pub const HOSTNAME_CONFLICT: &str = "HostnameConflict";
/// The status reason for a listener whose port another one has, with another protocol.
pub const PROTOCOL_CONFLICT: &str = "ProtocolConflict";
/// Each takes a socket in every gateway, and an entry in the tables of every node.
const PORTS: SharedLimit = SharedLimit { limit: 1_024, unit: "ports of Gateways" };

/// Returns the reason why two listeners of one address cannot both be served. With `may_merge`, they may have the same
/// host, and its clients get the routes of both.
fn conflict(one: &IngressListener, other: &IngressListener, may_merge: bool) -> Option<&'static str> {
    use ListenerProtocol::{Https, Passthrough};
    let first = *one.protocol.as_ref().ok()?;
    let second = *other.protocol.as_ref().ok().filter(|_| one.port == other.port)?;
    if first != second && !(first.is_tls() && second.is_tls()) {
        return Some(PROTOCOL_CONFLICT);
    }
    let is_alike = first == second && one.clients == other.clients;
    let is_merged = may_merge && (is_alike || matches!((first, second), (Https, Passthrough) | (Passthrough, Https)));
    (one.distinct_host() == other.distinct_host() && !is_merged).then_some(HOSTNAME_CONFLICT)
}

/// Refuses the listeners of one object that conflict with each other. As the Gateway API demands, none of them wins.
pub(super) fn within(gateway: &mut IngressGateway) {
    let all = gateway.listeners.clone();
    for (index, listener) in gateway.listeners.iter_mut().enumerate() {
        let mut others = all.iter().enumerate().filter(|(other, _)| *other != index);
        if let Some((reason, other)) = others.find_map(|(_, other)| Some((conflict(&all[index], other, true)?, other)))
        {
            let message =
                format!("the listener {} has port {} too: use another port or hostname", other.name, other.port);
            listener.protocol = Err(StatusReason::new(reason, message));
        }
    }
}

/// The [claims](IngressListener::claim_key) of served listeners, by the Gateway that owns the address. The key `None`
/// is the shared address.
pub(super) type ListenerClaims = BTreeMap<Option<NamespacedName>, BTreeSet<String>>;

/// Returns the claims of the listeners that are served.
#[must_use]
pub fn listener_claims(gateways: &Gateways) -> ListenerClaims {
    let mut claims = ListenerClaims::new();
    for (name, gateway) in gateways {
        for listener in &gateway.listeners {
            let addresses =
                [Some(owner_of(name, gateway).clone())].into_iter().chain(listener.is_shared.then_some(None));
            addresses
                .for_each(|address| claims.entry(address).or_default().extend(listener.claim_key(&name.namespace)));
        }
    }
    claims
}

/// Returns the Gateway itself, or the parent of a ListenerSet.
fn owner_of<'a>(name: &'a NamespacedName, gateway: &'a IngressGateway) -> &'a NamespacedName {
    gateway.parent.as_ref().unwrap_or(name)
}

/// A listener that may be served.
#[derive(Clone, Copy)]
struct ListenerCandidate<'a> {
    object: &'a NamespacedName,
    /// The parent Gateway if `object` is a ListenerSet, otherwise `object` itself.
    owner: &'a NamespacedName,
    listener: &'a IngressListener,
    /// The position of the object, and of the listener in it.
    position: (usize, usize),
}

impl ListenerCandidate<'_> {
    /// Returns the listener's sort key; the lowest wins a conflict. `served` holds the claims already served at the
    /// address.
    fn precedence_key(&self, trusted: &TrustedNamespaces, served: Option<&BTreeSet<String>>) -> impl Ord + use<> {
        let namespace = &self.object.namespace;
        let claim = self.listener.claim_key(namespace);
        let host = self.listener.claim_prefix(namespace);
        let is_served = served.zip(claim).is_some_and(|(served, claim)| served.contains(&claim));
        let next = served.and_then(|served| served.range(host.clone()..).next());
        (!trusted.contains(namespace), !is_served, !next.is_some_and(|claim| claim.starts_with(&host)), self.position)
    }

    fn conflict_reason(&self, reason: &str) -> StatusReason {
        let NamespacedName { namespace, name } = self.object;
        let (kind, name) =
            name.strip_prefix(SET).map_or(("Gateway", name.trim_start_matches(ISTIO)), |name| ("ListenerSet", name));
        let what = if reason == HOSTNAME_CONFLICT { "these hosts" } else { "this port" };
        StatusReason::new(
            reason,
            format!("the {kind} {namespace}/{name} has {what}: change this listener, or attach routes to that {kind}"),
        )
    }

    /// Whether `other` is in a different namespace and its hosts overlap with this listener's. The port is irrelevant:
    /// a team that receives traffic for another team's host could pass a certificate authority's challenges.
    fn overlaps_foreign_hosts(&self, other: &Self) -> bool {
        let hosts = self.listener.host.as_ref().zip(other.listener.host.as_ref());
        self.object.namespace != other.object.namespace
            && self.both_have_hosts(other)
            && hosts.is_none_or(|(one, other)| one.intersection(other).is_some())
    }

    fn both_have_hosts(&self, other: &Self) -> bool {
        [self, other].iter().all(|one| one.listener.protocol != Ok(ListenerProtocol::Tcp))
    }

    /// Whether this is a catch-all listener, whose hosts ListenerSets may overlap. That holds for a wildcard listener
    /// of the Gateway itself, and for a listener without a host in the Gateway's namespace or a trusted namespace.
    fn is_catch_all(&self, trusted: &TrustedNamespaces) -> bool {
        let namespace = &self.object.namespace;
        match &self.listener.host {
            Some(host) => self.object == self.owner && host.exact_name().is_none(),
            None => *namespace == self.owner.namespace || trusted.contains(namespace),
        }
    }

    /// Returns the refusal for `other` if it conflicts with this listener. Both belong to the same Gateway, through
    /// different objects.
    fn conflict_within_gateway(&self, other: &Self, trusted: &TrustedNamespaces) -> Option<StatusReason> {
        let is_below_default = self.is_catch_all(trusted) || other.is_catch_all(trusted);
        let taken = (!is_below_default && self.overlaps_foreign_hosts(other)).then_some(HOSTNAME_CONFLICT);
        Some(self.conflict_reason(conflict(self.listener, other.listener, false).or(taken)?))
    }

    /// Returns the refusal for `other`, a listener of another Gateway, if it conflicts with this listener at the shared
    /// address.
    fn conflict_at_shared_address(&self, other: &Self) -> Option<StatusReason> {
        let may_merge = self.object.namespace == other.object.namespace || self.both_have_hosts(other);
        let taken = self.overlaps_foreign_hosts(other).then_some(HOSTNAME_CONFLICT);
        Some(self.conflict_reason(taken.or_else(|| conflict(self.listener, other.listener, may_merge))?))
    }
}

type Objects = Vec<(NamespacedName, IngressGateway)>;

fn listener_candidates(objects: &Objects) -> impl Iterator<Item = ListenerCandidate<'_>> {
    objects.iter().enumerate().flat_map(|(number, (object, gateway))| {
        let served = gateway.listeners.iter().enumerate().filter(|(_, listener)| listener.protocol.is_ok());
        let owner = owner_of(object, gateway);
        served.map(move |(index, listener)| ListenerCandidate { object, owner, listener, position: (number, index) })
    })
}

/// Returns the position and refusal of each listener that conflicts with a higher-ranked listener.
fn refused_listeners<'a>(
    ranked: &[ListenerCandidate<'a>],
    find_conflict: impl Fn(&ListenerCandidate<'a>, &ListenerCandidate<'a>) -> Option<StatusReason>,
) -> Vec<((usize, usize), StatusReason)> {
    let mut winners = Vec::new();
    let mut losers = Vec::new();
    for candidate in ranked {
        match winners.iter().find_map(|winner| find_conflict(winner, candidate)) {
            Some(refusal) => losers.push((candidate.position, refusal)),
            None => winners.push(*candidate),
        }
    }
    losers
}

/// Resolves listener conflicts, and returns the gateways with a refusal set on each losing listener. `served` holds the
/// claims that are currently served.
pub(super) fn resolve(mut objects: Objects, trusted: &TrustedNamespaces, served: &ListenerClaims) -> Gateways {
    let owners: BTreeMap<_, _> =
        objects.iter().map(|(name, one)| (name.clone(), (one.since, one.infrastructure.is_some()))).collect();
    objects.sort_by_cached_key(|(name, gateway)| {
        let since = owners.get(owner_of(name, gateway)).map_or(0, |(since, _)| *since).max(gateway.since);
        (since, gateway.parent.is_some(), gateway.since, name.clone())
    });
    refuse_unserved_listeners(&mut objects);

    let mut by_owner: BTreeMap<&NamespacedName, Vec<ListenerCandidate<'_>>> = BTreeMap::new();
    listener_candidates(&objects).for_each(|one| by_owner.entry(one.owner).or_default().push(one));
    let lost = by_owner.into_iter().flat_map(|(owner, mut siblings)| {
        // The Gateway API puts a Gateway's own listeners before those of its ListenerSets.
        let served = served.get(&Some(owner.clone()));
        siblings.sort_by_cached_key(|one| (one.object != owner, one.precedence_key(trusted, served)));
        refused_listeners(&siblings, |winner, one| {
            winner.conflict_within_gateway(one, trusted).filter(|_| winner.object != one.object)
        })
    });
    for ((number, index), refusal) in lost.collect::<Vec<_>>() {
        objects[number].1.listeners[index].protocol = Err(refusal);
    }
    // Resolve conflicts within each object only now, so that an already refused listener cannot invalidate other
    // listeners of its object.
    objects.iter_mut().for_each(|(_, gateway)| within(gateway));

    let mut shared: Vec<_> = listener_candidates(&objects).filter(|one| one.listener.is_shared).collect();
    shared.sort_by_cached_key(|one| one.precedence_key(trusted, served.get(&None)));
    let lost = refused_listeners(&shared, |winner, one| {
        winner.conflict_at_shared_address(one).filter(|_| winner.owner != one.owner)
    });
    for ((number, index), refusal) in lost {
        let (name, gateway) = &mut objects[number];
        let has_service = owners.get(owner_of(name, gateway)).is_some_and(|(_, has_service)| *has_service);
        gateway.listeners[index].is_shared = false;
        if !has_service {
            gateway.listeners[index].protocol = Err(refusal);
        }
    }
    objects.into_iter().map(|(name, gateway)| (name, Arc::new(gateway))).collect()
}

/// Marks a listener as refused if its Gateway or ListenerSet is refused, or if it exceeds the limit on ports.
fn refuse_unserved_listeners(objects: &mut Objects) {
    let wanted = objects.iter().filter(|(_, gateway)| gateway.refused.is_none()).flat_map(|(name, gateway)| {
        let served = gateway.listeners.iter().filter(|listener| listener.protocol.is_ok());
        served
            .map(move |listener| (&name.namespace, (gateway.since, owner_of(name, gateway).clone(), listener.port), 1))
    });
    let admitted = PORTS.admit(wanted);
    for (name, gateway) in objects {
        let since = gateway.since;
        let owner = owner_of(name, gateway).clone();
        for listener in gateway.listeners.iter_mut().filter(|listener| listener.protocol.is_ok()) {
            listener.is_shared |= name_in_istio(name).is_some();
            let is_beyond = !admitted.contains(&(since, owner.clone(), listener.port));
            let beyond = || is_beyond.then(|| StatusReason::new("PortUnavailable", PORTS.left_out(&name.namespace)));
            if let Some(refusal) = gateway.refused.clone().or_else(beyond) {
                listener.protocol = Err(refusal);
            }
        }
    }
}
