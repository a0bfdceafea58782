//! Identifies the caller on a connection, and decides whether to trust the client information that it forwards.
//!
//! | certificate | caller | trusted as a forwarder |
//! | --- | --- | --- |
//! | none | anonymous | as far as the listener trusts its proxies |
//! | a workload's, of the federation | workload | never |
//! | a workload's, of istiod | workload | if it has an account of Istio's ingress, in a trusted namespace |
//! | a gateway's | gateway or ingress | if its cluster is local or trusted |
//!
//! Only `identify` turns a connection into the caller that policies see.

use std::net::IpAddr;

use crate::name::spiffe::SpiffeId;
use crate::rules::authorization::{Caller, CallerIdentity, ClientAddress, has_ingress_account};
use crate::service::ClusterTrust;
use crate::view::View;

/// The certificate that the peer of a connection presented.
#[derive(Clone, Copy, Debug)]
pub enum PeerCredential<'a> {
    /// No certificate.
    None,
    /// A certificate issued by the federation.
    Federation(&'a SpiffeId),
    /// A certificate issued by the local cluster's istiod.
    Istio(&'a SpiffeId),
}

/// Information that a proxying caller forwards about the original client.
#[derive(Clone, Copy, Debug, Default)]
pub struct ForwardedClient<'a> {
    /// The client's address.
    pub client: Option<IpAddr>,
    /// The Gateway objects of the request's route, if the request arrived through the ingress.
    pub ingress: Option<&'a str>,
}

/// Returns the caller that has connected from `address`.
#[must_use]
pub fn identify<'a>(
    view: &'a View,
    credential: PeerCredential<'a>,
    address: Option<IpAddr>,
    forwarded: ForwardedClient<'a>,
) -> Caller<'a> {
    let (PeerCredential::Federation(id) | PeerCredential::Istio(id)) = credential else {
        let client = forwarded.client.or(address).map_or(ClientAddress::Hidden, ClientAddress::At);
        return Caller { address, client, ..Caller::default() };
    };
    let cluster = &id.trust_domain.cluster;
    let trusted = &view.forwarders;
    let is_local = *cluster == view.site.cluster;
    let trust = view.trust_in(cluster);
    let (identity, is_trusted_forwarder) = match id.as_workload() {
        Some(workload) => {
            let is_ingress = matches!(credential, PeerCredential::Istio(_)) && has_ingress_account(workload);
            (CallerIdentity::Workload(id), is_ingress && trusted.namespaces.contains(&workload.namespace))
        }
        None => {
            let ingress = forwarded.ingress.map(|objects| CallerIdentity::Ingress { gateway: id, objects, is_local });
            (
                ingress.unwrap_or(CallerIdentity::Gateway(id)),
                is_local || (trust == ClusterTrust::Trusted && trusted.clusters.contains(cluster)),
            )
        }
    };
    // Ignore the source address of a connection from another cluster: it is a gateway's address.
    let address = address.filter(|_| is_local);
    let client = match (identity, forwarded.client) {
        (CallerIdentity::Workload(_), None) => address.map_or(ClientAddress::Hidden, ClientAddress::At),
        (_, Some(client)) if is_trusted_forwarder => ClientAddress::At(client),
        // A gateway always acts for some client, even if it forwards no client address.
        _ => ClientAddress::Unverified,
    };
    Caller { identity, trust, region: view.region_of(cluster), address, client, is_trusted_forwarder }
}

#[cfg(test)]
mod tests;
