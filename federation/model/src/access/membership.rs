//! Decides whether an authenticated peer may reach a service in this cluster, and at which application address.
//!
//! The default is to deny. A peer of the local cluster may call any service that the receiving workload backs; a peer
//! of another member cluster may call only services that the local cluster exports to it.

use std::net::{IpAddr, SocketAddr};

use crate::name::spiffe::SpiffeId;
use crate::name::{ClusterName, ServiceName};
use crate::service::{AppProtocol, ExportTo};
use crate::view::{Service, View};

/// The reason why a peer is denied.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MembershipDenial {
    /// The peer's cluster left, or never was a member.
    #[error("cluster {0} is not a member of the federation")]
    NotMember(ClusterName),
    /// The service is unknown here, or not exported. Both have the same reason, so that other clusters cannot discover
    /// unexported services.
    #[error("{0} is not exported by this cluster")]
    NotExported(ServiceName),
    /// The service has no such port here.
    #[error("{0} has no port {1} here")]
    NoSuchPort(ServiceName, u16),
    /// The service has no instance at the address where the request arrived.
    #[error("{0} does not run here")]
    NotHere(ServiceName),
}

/// Checks a request of `peer` for `port` of `service` that arrived at a workload on `own_address`, and returns the
/// address on which the application listens.
///
/// # Errors
/// The [`MembershipDenial`].
pub fn may_call_at(
    view: &View,
    peer: &SpiffeId,
    service: &ServiceName,
    port: u16,
    own_address: IpAddr,
) -> Result<SocketAddr, MembershipDenial> {
    let found = may_call(view, peer, service)?;
    let mut here = found.endpoints.iter().filter(|endpoint| endpoint.address == own_address).peekable();
    if here.peek().is_none() {
        return Err(MembershipDenial::NotHere(service.clone()));
    }
    let app_port = here.find_map(|endpoint| endpoint.ports.get(&port));
    let app_port = app_port.ok_or_else(|| MembershipDenial::NoSuchPort(service.clone(), port))?;
    Ok(SocketAddr::new(own_address, *app_port))
}

/// Decides whether `peer` may call `service` in this cluster at all.
///
/// # Errors
/// The [`MembershipDenial`].
pub fn may_call<'a>(view: &'a View, peer: &SpiffeId, service: &ServiceName) -> Result<&'a Service, MembershipDenial> {
    let peer_cluster = &peer.trust_domain.cluster;
    if peer.trust_domain.federation != view.site.federation || !view.is_member(peer_cluster) {
        return Err(MembershipDenial::NotMember(peer_cluster.clone()));
    }
    let foreign = *peer_cluster != view.site.cluster;
    let is_open = |found: &Service| {
        found.exported_here
            && ExportTo::allows_cluster(found.export_to.as_deref(), peer_cluster, view.trust_in(peer_cluster))
    };
    let found = view.services.get(service).filter(|found| !foreign || is_open(found));
    found.map(|found| &**found).ok_or_else(|| MembershipDenial::NotExported(service.clone()))
}

/// The local services (at least one) that target `port` of the workload at `address`, and their protocol. If they
/// disagree on the protocol, it is detected per connection.
#[must_use]
pub fn services_at(view: &View, address: IpAddr, port: u16) -> Option<(Vec<ServiceName>, AppProtocol)> {
    let there = view.services.values().filter_map(|service| {
        let mut here = service.endpoints.iter().filter(|endpoint| endpoint.address == address);
        let (offered, _) = here.find_map(|endpoint| endpoint.ports.iter().find(|(_, target)| **target == port))?;
        Some((service.name.clone(), service.port(*offered)?.protocol))
    });
    let (names, protocols): (Vec<_>, Vec<_>) = there.unzip();
    let protocol = *protocols.first()?;
    let agreed = protocols.iter().all(|other| *other == protocol);
    Some((names, if agreed { protocol } else { AppProtocol::Detect }))
}

#[cfg(test)]
mod tests;
