//! The sidecar's side: builds the next view from the current one and an update.

use std::collections::HashSet;
use std::net::IpAddr;
use std::sync::Arc;

use isthmus_model::name::ServiceName;
use isthmus_model::value::map::OrdMap;
use isthmus_model::view::{Coverage, RemoteBackend, Service, Site, View};

use super::decode::{self, RemoteClusters};
use super::{QUESTIONS_PER_STREAM_MAX, SERVICES_PER_VIEW_MAX};
use super::{authentication, authorization, direct, external, plugins};
use crate::control;
use crate::error::WireError;
use crate::field;

type ServicesByName = OrdMap<ServiceName, Arc<Service>>;

/// Returns the view after `update`. The proximity of clusters is computed from the view's own site.
///
/// # Errors
/// When the update is invalid. The sidecar should then restart its stream with an empty view, because the gateway
/// assumes that the update was applied.
pub fn apply(view: &View, update: control::Update) -> Result<View, WireError> {
    field::count("services", update.services.len(), SERVICES_PER_VIEW_MAX)?;
    field::count("absent", update.absent.len(), SERVICES_PER_VIEW_MAX)?;
    field::count("absent_addresses", update.absent_addresses.len(), QUESTIONS_PER_STREAM_MAX)?;
    let clusters = match &update.clusters {
        Some(message) => decode::clusters(message, &view.site, &view.clusters)?,
        None => view.clusters.clone(),
    };
    let (mut absent, mut absent_addresses) = match &view.coverage {
        Coverage::Complete => (HashSet::new(), HashSet::new()),
        Coverage::Partial { absent, absent_addresses } => (absent.clone(), absent_addresses.clone()),
    };
    let mut services = view.services.clone();
    for name in &update.absent {
        let name = field::name("absent", name)?;
        services.remove(&name);
        absent.insert(name);
    }
    for record in &update.services {
        let service = decode::service(record, &view.site, &clusters)?;
        absent.remove(&service.name);
        services.insert(service.name.clone(), Arc::new(service));
    }
    for address in &update.absent_addresses {
        absent_addresses.insert(field::address("absent_addresses", address)?);
    }
    if update.clusters.is_some() {
        link_backends(&mut services, &clusters)?;
    }
    let vips = build_vip_index(&services)?;
    absent_addresses.retain(|address| !vips.contains_key(address));
    field::count("services", services.len(), SERVICES_PER_VIEW_MAX)?;
    field::count("absent", absent.len(), SERVICES_PER_VIEW_MAX)?;
    field::count("absent_addresses", absent_addresses.len(), QUESTIONS_PER_STREAM_MAX)?;
    let (roots, denied, epoch) = match &update.roots {
        Some(roots) => decode::roots(roots)?,
        None => (view.roots.clone(), view.denied.clone(), view.epoch),
    };
    let coverage = Coverage::Partial { absent, absent_addresses };
    Ok(View {
        generation: update.generation,
        roots,
        denied,
        departures: decode_or_keep(update.roots.as_ref(), decode::departures, &view.departures)?,
        epoch,
        has_current_rules: update.has_current_rules.unwrap_or(view.has_current_rules),
        clusters,
        destination_limits: decode_or_keep(
            update.destination_limits.as_deref(),
            super::destination_limits::decode,
            &view.destination_limits,
        )?,
        services,
        vips,
        unimported: decode_or_keep(update.unimported.as_deref(), decode::unimported_services, &view.unimported)?,
        control_ports: decode_or_keep(update.control_ports.as_ref(), decode::control_ports, &view.control_ports)?,
        authorizations: decode_or_keep(update.authorizations.as_ref(), authorization::decode, &view.authorizations)?,
        authentications: decode_or_keep(
            update.authentications.as_ref(),
            authentication::decode,
            &view.authentications,
        )?,
        guarded: decode_or_keep(update.guarded.as_deref(), direct::decode, &view.guarded)?,
        outside: decode_or_keep(update.external_hosts.as_deref(), external::decode, &view.outside)?,
        egress: decode_or_keep(update.external_hosts.as_deref(), external::decode_egress, &view.egress)?,
        plugins: decode_or_keep(update.plugins.as_deref(), plugins::decode, &view.plugins)?,
        forwarders: decode_or_keep(update.forwarders.as_deref(), authorization::decode_forwarders, &view.forwarders)?,
        agreement: decode_or_keep(update.agreement.as_deref(), decode::replica_freshness, &view.agreement)?,
        ..View::empty(Site::clone(&view.site), coverage)
    })
}

/// Decodes `message` if it is present; otherwise returns a clone of `known`.
fn decode_or_keep<M, T: Clone>(
    message: Option<&M>,
    decode: impl FnOnce(&M) -> Result<T, WireError>,
    known: &T,
) -> Result<T, WireError> {
    message.map_or_else(|| Ok(known.clone()), decode)
}

/// Links the backends of all services to `clusters`; services whose clusters are as before stay untouched.
fn link_backends(services: &mut ServicesByName, clusters: &RemoteClusters) -> Result<(), WireError> {
    for service in services.clone().values() {
        let linked = |remote: &RemoteBackend| {
            clusters.get(&remote.cluster.name).is_some_and(|cluster| Arc::ptr_eq(cluster, &remote.cluster))
        };
        if !service.remotes.iter().all(linked) {
            let mut relinked = Service::clone(service);
            for remote in &mut relinked.remotes {
                let Some(cluster) = clusters.get(&remote.cluster.name) else {
                    let service = service.name.clone();
                    let cluster = remote.cluster.name.clone();
                    return Err(WireError::UnknownCluster { service, cluster });
                };
                remote.cluster = cluster.clone();
            }
            let subsets = relinked.known_subsets();
            services.insert(service.name.clone(), Arc::new(relinked.with_subsets(&subsets)));
        }
    }
    Ok(())
}

/// Builds the index of services by virtual address. Fails if two services share an address.
fn build_vip_index(services: &ServicesByName) -> Result<OrdMap<IpAddr, ServiceName>, WireError> {
    let mut vips = OrdMap::new();
    for service in services.values() {
        for address in service.addresses() {
            if vips.insert(address, service.name.clone()).is_some() {
                return Err(WireError::Duplicate { field: "services.vip", value: address.to_string() });
            }
        }
    }
    Ok(vips)
}
