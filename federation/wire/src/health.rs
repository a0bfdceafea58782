//! The messages of the health stream, which carry the capacity of each service that a cluster exports.
//!
//! A stream starts with [`full_update`] and continues with [`delta_update`]. The receiver keeps one table per stream
//! and passes each message to [`apply_delta`]. A [`heartbeat`] shows that the sender is alive when nothing changed.
//! There are no sequence numbers: HTTP/2 is reliable, so a message is only lost together with its stream.

mod stream;
pub mod summary;

use std::collections::{BTreeMap, BTreeSet};

use isthmus_model::health::{Activity, PeerHealth, ProtocolReport, Reach};
use isthmus_model::name::ServiceName;
use isthmus_model::registry::node::NodeId;
use isthmus_model::registry::{EXPORTS_PER_CLUSTER_MAX, Epoch, NODES_MAX};
use isthmus_model::service::headless::{INSTANCES_PER_CLUSTER_MAX, NamedInstances};
use isthmus_model::service::selection::{
    LABELS_MAX, SIDECARS_PER_CLUSTER_MAX, SidecarGroup, SidecarGroups, VARIANTS_PER_CLUSTER_MAX,
    VARIANTS_PER_SERVICE_MAX, Variant, Variants,
};
use isthmus_model::service::{
    Capacity, ENDPOINTS_PER_SERVICE_MAX, IDENTITIES_PER_EXPORT_MAX, ReportedServer, ReportedServers,
    SERVERS_PER_CLUSTER_MAX,
};
use isthmus_model::value::freshness::CatalogFreshness;
use isthmus_model::value::map::{DiffItem, OrdMap, key};
use isthmus_model::value::time::UnixMillis;

pub use stream::{Updates, watch};

use crate::error::WireError;
use crate::peer::{HealthUpdate, ServiceCapacity, ServiceInstances, ServiceSidecars, ServiceVariants};
use crate::{field, instances, peer, sidecars};

/// The largest encoded [`HealthUpdate`]: [`EXPORTS_PER_CLUSTER_MAX`] services of at most 150 bytes each,
/// [`SERVERS_PER_CLUSTER_MAX`] service accounts of at most 65,
/// [`INSTANCES_PER_CLUSTER_MAX`] instances of at most 750, [`VARIANTS_PER_CLUSTER_MAX`] variants of at most 700, and
/// [`SIDECARS_PER_CLUSTER_MAX`] sidecars of at most 160. For gRPC's decoding limit, whose default of 4 MiB is too
/// small.
const HEALTH_UPDATE_BYTES_MAX: usize = 32 * 1024 * 1024;

/// A cluster's capacity, by service.
pub type Capacities = OrdMap<ServiceName, Capacity>;

/// The current state of a cluster's exported services.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ExportedHealth {
    /// The capacity of each service.
    pub services: Capacities,
    /// The instances of headless services: [`INSTANCES_PER_CLUSTER_MAX`] at most.
    pub instances: OrdMap<ServiceName, NamedInstances>,
    /// The variants of services: [`VARIANTS_PER_CLUSTER_MAX`] at most.
    pub variants: OrdMap<ServiceName, Variants>,
    /// The sidecars of services: [`SIDECARS_PER_CLUSTER_MAX`] at most.
    pub sidecars: OrdMap<ServiceName, SidecarGroups>,
    /// The identities that answer for `services`: [`SERVERS_PER_CLUSTER_MAX`] at most.
    pub servers: OrdMap<ServiceName, ReportedServers>,
}

/// The first message of a stream.
#[must_use]
pub fn full_update(offered: &ExportedHealth) -> HealthUpdate {
    delta_update(&ExportedHealth::default(), offered).unwrap_or_else(heartbeat)
}

/// Returns the message that turns `from` into `to`; `None` when they are equal. Parts that they share in memory are
/// skipped.
#[must_use]
pub fn delta_update(from: &ExportedHealth, to: &ExportedHealth) -> Option<HealthUpdate> {
    let ExportedHealth { services, instances, variants, sidecars, servers } = from;

    let mut update = heartbeat();
    for item in instances.diff(&to.instances) {
        let (name, instances) = match item {
            DiffItem::Add(name, instances) | DiffItem::Update { new: (name, instances), .. } => (name, &**instances),
            DiffItem::Remove(name, _) => (name, &[][..]),
        };
        update.instances.push(ServiceInstances { service: name.to_string(), instances: instances::encode(instances) });
    }
    for item in variants.diff(&to.variants) {
        let (name, variants) = match item {
            DiffItem::Add(name, variants) | DiffItem::Update { new: (name, variants), .. } => (name, &**variants),
            DiffItem::Remove(name, _) => (name, &[][..]),
        };
        let variants = variants.iter().map(|variant| peer::Variant {
            labels: variant.labels.clone().into_iter().collect(),
            ready: variant.capacity.ready,
            total: variant.capacity.total,
        });
        update.variants.push(ServiceVariants { service: name.to_string(), variants: variants.collect() });
    }
    for item in sidecars.diff(&to.sidecars) {
        let (name, groups) = match item {
            DiffItem::Add(name, groups) | DiffItem::Update { new: (name, groups), .. } => (name, &**groups),
            DiffItem::Remove(name, _) => (name, &[][..]),
        };
        update.sidecars.push(ServiceSidecars { service: name.to_string(), groups: sidecars::encode(groups) });
    }
    let changed = services.diff(&to.services).map(key).chain(servers.diff(&to.servers).map(key));
    for name in BTreeSet::from_iter(changed) {
        let servers = to.servers.get(name).map(|servers| &**servers).unwrap_or_default();
        match to.services.get(name) {
            Some(capacity) => update.services.push(encode(name, capacity, servers)),
            None => update.removed.push(name.to_string()),
        }
    }
    (update != heartbeat()).then_some(update)
}

/// The message that changes nothing.
#[must_use]
pub fn heartbeat() -> HealthUpdate {
    HealthUpdate::default()
}

/// Applies a message to `offered`.
///
/// # Errors
/// When the message is invalid; `offered` is then unchanged.
pub fn apply_delta(offered: &mut ExportedHealth, update: &HealthUpdate) -> Result<(), WireError> {
    let instances = apply_instances(&offered.instances, &update.instances)?;
    let variants = apply_variants(&offered.variants, &update.variants)?;
    let sidecars = apply_sidecars(&offered.sidecars, &update.sidecars)?;
    let servers = apply_servers(&offered.servers, update)?;
    apply_capacities(&mut offered.services, update)?;
    offered.servers = servers;
    offered.instances = instances;
    offered.variants = variants;
    offered.sidecars = sidecars;
    Ok(())
}

/// Applies an `update` that arrived at `heard_at` to a peer's `known` state, and returns the new state. Links and the
/// summary are unchanged.
///
/// # Errors
/// When the message is invalid.
pub fn apply_peer_update(
    known: PeerHealth,
    update: &HealthUpdate,
    heard_at: UnixMillis,
) -> Result<PeerHealth, WireError> {
    let mut offered = ExportedHealth {
        services: known.services,
        instances: known.instances,
        variants: known.variants,
        sidecars: known.sidecars,
        servers: known.servers,
    };
    apply_delta(&mut offered, update)?;
    let ExportedHealth { services, instances, variants, sidecars, servers } = offered;
    let HealthUpdate { stale, protocol, activity, .. } = *update;
    let activity = activity.map(|peer::Activity { is_rendezvous, has_calls, uses_limits }| Activity {
        is_rendezvous,
        has_calls,
        uses_limits,
    });
    let catalog = match (update.catalog_saved_at, update.catalog_disconnected_at) {
        (Some(at), _) => CatalogFreshness::SavedAt(UnixMillis(at)),
        (None, Some(at)) => CatalogFreshness::DisconnectedAt(UnixMillis(at)),
        (None, None) => CatalogFreshness::Current,
    };
    let registry =
        update.registry.map(|its| Epoch { restored_at: UnixMillis(its.restored_at), revision: its.revision });
    Ok(PeerHealth {
        reach: Reach::Up,
        heard_at: Some(heard_at),
        stale,
        catalog,
        registry: registry.unwrap_or(known.registry),
        services,
        instances,
        variants,
        sidecars,
        servers,
        protocol,
        protocol_reports: apply_protocol_reports(known.protocol_reports, &update.protocol_reports),
        activity,
        ..known
    })
}

fn apply_servers(
    known: &OrdMap<ServiceName, ReportedServers>,
    update: &HealthUpdate,
) -> Result<OrdMap<ServiceName, ReportedServers>, WireError> {
    const ACCOUNTS: &str = "health.services.accounts";
    let mut next = known.clone();
    for name in &update.removed {
        next.remove(&field::name::<ServiceName>("health.removed", name)?);
    }

    let mut has_new_servers = false;
    for record in &update.services {
        let name: ServiceName = field::name("health.services.service", &record.service)?;
        field::count(ACCOUNTS, record.accounts.len(), IDENTITIES_PER_EXPORT_MAX)?;
        let accounts = record.accounts.iter().map(|name| field::name(ACCOUNTS, name).map(ReportedServer::Account));
        let gateway = record.terminated.then_some(Ok(ReportedServer::Gateway));
        let servers: ReportedServers = gateway.into_iter().chain(accounts).collect::<Result<_, _>>()?;
        if servers.is_empty() {
            next.remove(&name);
        } else if next.get(&name) != Some(&servers) {
            next.insert(name, servers);
            has_new_servers = true;
        }
    }

    if has_new_servers {
        field::count(ACCOUNTS, next.values().map(|servers| servers.len()).sum(), SERVERS_PER_CLUSTER_MAX)?;
    }
    Ok(next)
}

/// Encodes the reports whose version differs from the one in `sent`.
#[must_use]
pub fn changed_protocol_reports(
    sent: &OrdMap<NodeId, ProtocolReport>,
    known: &OrdMap<NodeId, ProtocolReport>,
) -> Vec<peer::ReportedProtocol> {
    let changed = sent.diff(known).filter_map(|item| match item {
        DiffItem::Add(node, report) => Some((node, report)),
        DiffItem::Update { old, new } if old.1.protocol != new.1.protocol => Some(new),
        DiffItem::Update { .. } | DiffItem::Remove(..) => None,
    });
    changed
        .map(|(node, report)| peer::ReportedProtocol { node: *node, protocol: report.protocol, at: report.at.0 })
        .take(NODES_MAX)
        .collect()
}

fn apply_protocol_reports(
    mut known: OrdMap<NodeId, ProtocolReport>,
    changed: &[peer::ReportedProtocol],
) -> OrdMap<NodeId, ProtocolReport> {
    for report in changed {
        known.insert(report.node, ProtocolReport { protocol: report.protocol, at: UnixMillis(report.at) });
        // Reports about gateways that have left are not withdrawn. Node ids grow, so the lowest is the oldest.
        if known.len() > NODES_MAX {
            known = known.without_min().1;
        }
    }
    known
}

fn apply_sidecars(
    known: &OrdMap<ServiceName, SidecarGroups>,
    changed: &[ServiceSidecars],
) -> Result<OrdMap<ServiceName, SidecarGroups>, WireError> {
    let mut next = known.clone();
    for record in changed {
        let name = field::name("health.sidecars.service", &record.service)?;
        let sidecars = sidecars::decode(&record.groups)?;
        if sidecars.is_empty() {
            next.remove(&name);
        } else {
            next.insert(name, sidecars);
        }
    }
    if !changed.is_empty() {
        let groups = next.values().flat_map(|sidecars: &SidecarGroups| sidecars.iter());
        let count = groups.map(|group: &SidecarGroup| group.ids.len()).sum();
        field::count("health.sidecars", count, SIDECARS_PER_CLUSTER_MAX)?;
    }
    Ok(next)
}

fn apply_instances(
    known: &OrdMap<ServiceName, NamedInstances>,
    changed: &[ServiceInstances],
) -> Result<OrdMap<ServiceName, NamedInstances>, WireError> {
    let mut next = known.clone();
    for record in changed {
        let name = field::name("health.instances.service", &record.service)?;
        let instances = instances::decode(&record.instances)?;
        if instances.is_empty() {
            next.remove(&name);
        } else {
            next.insert(name, instances);
        }
    }
    if !changed.is_empty() {
        let count = next.values().map(|instances| instances.len()).sum();
        field::count("health.instances", count, INSTANCES_PER_CLUSTER_MAX)?;
    }
    Ok(next)
}

fn apply_variants(
    known: &OrdMap<ServiceName, Variants>,
    changed: &[ServiceVariants],
) -> Result<OrdMap<ServiceName, Variants>, WireError> {
    let mut next = known.clone();
    for record in changed {
        let name = field::name("health.variants.service", &record.service)?;
        field::count("health.variants", record.variants.len(), VARIANTS_PER_SERVICE_MAX)?;
        let variants: Variants = record.variants.iter().map(variant).collect::<Result<_, _>>()?;
        if variants.is_empty() {
            next.remove(&name);
        } else {
            next.insert(name, variants);
        }
    }
    if !changed.is_empty() {
        let count = next.values().map(|variants| variants.len()).sum();
        field::count("health.variants", count, VARIANTS_PER_CLUSTER_MAX)?;
    }
    Ok(next)
}

fn variant(record: &peer::Variant) -> Result<Variant, WireError> {
    field::count("health.variants.labels", record.labels.len(), LABELS_MAX)?;
    let text = |text: &String| field::text("health.variants.labels", text).map(str::to_owned);
    let labels = record.labels.iter().map(|(name, value)| Ok((text(name)?, text(value)?)));
    let labels = labels.collect::<Result<_, WireError>>()?;
    Ok(Variant { labels, capacity: capacity(record.ready, record.total)? })
}

fn apply_capacities(services: &mut Capacities, update: &HealthUpdate) -> Result<(), WireError> {
    field::count("health.services", update.services.len(), EXPORTS_PER_CLUSTER_MAX)?;
    field::count("health.removed", update.removed.len(), EXPORTS_PER_CLUSTER_MAX)?;
    let removed = update.removed.iter().map(|name| field::name::<ServiceName>("health.removed", name));
    let removed: BTreeSet<ServiceName> = removed.collect::<Result<_, _>>()?;
    let changed: BTreeMap<ServiceName, Capacity> = update.services.iter().map(decode).collect::<Result<_, _>>()?;
    let gone = removed.iter().filter(|name| services.contains_key(*name) && !changed.contains_key(*name)).count();
    let new = changed.keys().filter(|name| !services.contains_key(*name)).count();
    field::count("health.services", services.len() - gone + new, EXPORTS_PER_CLUSTER_MAX)?;
    for name in &removed {
        services.remove(name);
    }
    services.extend(changed);
    Ok(())
}

fn encode(name: &ServiceName, capacity: &Capacity, servers: &[ReportedServer]) -> ServiceCapacity {
    ServiceCapacity {
        service: name.to_string(),
        ready: capacity.ready,
        total: capacity.total,
        accounts: servers.iter().filter_map(ReportedServer::account).map(ToString::to_string).collect(),
        terminated: servers.contains(&ReportedServer::Gateway),
    }
}

fn decode(record: &ServiceCapacity) -> Result<(ServiceName, Capacity), WireError> {
    let name = field::name("health.services.service", &record.service)?;
    Ok((name, capacity(record.ready, record.total)?))
}

fn capacity(ready: u32, total: u32) -> Result<Capacity, WireError> {
    let instances = u32::try_from(ENDPOINTS_PER_SERVICE_MAX).unwrap_or(u32::MAX);
    at_most("health.total", total, instances)?;
    at_most("health.ready", ready, total)?;
    Ok(Capacity { ready, total })
}

fn at_most(field: &'static str, value: u32, limit: u32) -> Result<(), WireError> {
    if value <= limit { Ok(()) } else { Err(WireError::OutOfRange { field, value: value.into(), limit: limit.into() }) }
}

#[cfg(test)]
mod tests {
    use isthmus_model::service::PORTS_PER_SERVICE_MAX;
    use isthmus_model::service::headless::NamedInstance;
    use std::sync::Arc;

    use isthmus_model::service::selection::{LABEL_TEXT_LEN_MAX, SidecarId, VariantId};
    use proptest::prelude::*;

    use super::*;

    fn capacities() -> impl Strategy<Value = Capacities> {
        let capacity = (0..5_u32, 0..5_u32).prop_map(|(ready, more)| Capacity { ready, total: ready + more });
        let name = (0..12_u8).prop_map(|number| format!("shop/s{number}").parse().expect("valid"));
        prop::collection::btree_map(name, capacity, 0..8).prop_map(Capacities::from)
    }

    fn offered() -> impl Strategy<Value = ExportedHealth> {
        let instance = |number: u8| NamedInstance {
            hostname: format!("db-{number}").parse().expect("valid"),
            address: [10, 0, 0, number].into(),
            ports: BTreeMap::from([(5432, 5432), (80, 8080)]),
            addressable: false,
        };
        // A service without instances is not listed.
        let instances = (1..4_u8).prop_map(move |count| (0..count).map(instance).collect::<NamedInstances>());
        let name = (0..12_u8).prop_map(|number| format!("shop/s{number}").parse().expect("valid"));
        let instances = prop::collection::btree_map(name, instances, 0..4).prop_map(OrdMap::from);
        let variant = |number: u8| Variant {
            labels: BTreeMap::from([("version".to_owned(), format!("v{number}"))]),
            capacity: Capacity { ready: 1, total: number.into() },
        };
        let variants = (1..4_u8).prop_map(move |count| (1..=count).map(variant).collect::<Variants>());
        let name = (0..12_u8).prop_map(|number| format!("shop/s{number}").parse().expect("valid"));
        let variants = prop::collection::btree_map(name, variants, 0..4).prop_map(OrdMap::from);
        let group = |count: u64| SidecarGroup { variant: Some(VariantId(7)), ids: (0..count).map(SidecarId).collect() };
        let sidecars = (1..4_u64).prop_map(move |count| -> SidecarGroups { Arc::new([group(count)]) });
        let name = (0..12_u8).prop_map(|number| format!("shop/s{number}").parse().expect("valid"));
        let sidecars = prop::collection::btree_map(name, sidecars, 0..4).prop_map(OrdMap::from);
        (capacities(), instances, variants, sidecars, 0..3_usize).prop_map(
            |(services, instances, variants, sidecars, count)| {
                let all = [ReportedServer::Gateway, ReportedServer::Account("reviews".parse().expect("valid"))];
                let listed = services.keys().filter(|_| count > 0);
                let servers = listed.map(|name| (name.clone(), ReportedServers::from(&all[..count]))).collect();
                ExportedHealth { services, instances, variants, sidecars, servers }
            },
        )
    }

    proptest! {
        #[test]
        fn applying_deltas_reproduces_the_health_table(states in prop::collection::vec(offered(), 1..6)) {
            let mut received = ExportedHealth::default();
            apply_delta(&mut received, &full_update(&states[0])).expect("own message");
            for pair in states.windows(2) {
                let update = delta_update(&pair[0], &pair[1]);
                prop_assert_eq!(update.is_none(), pair[0] == pair[1]);
                apply_delta(&mut received, &update.unwrap_or_else(heartbeat)).expect("own message");
                prop_assert_eq!(&received, &pair[1]);
            }
        }
    }

    fn capacity_update(service: &str, ready: u32, total: u32) -> HealthUpdate {
        let record = ServiceCapacity { service: service.to_owned(), ready, total, ..ServiceCapacity::default() };
        HealthUpdate { services: vec![record], ..heartbeat() }
    }

    #[test]
    fn a_bad_message_changes_nothing() {
        let mut received = ExportedHealth::default();
        apply_delta(&mut received, &capacity_update("shop/reviews", 1, 2)).expect("valid");
        let before = received.clone();
        let mut removing = capacity_update("Shop/Reviews", 0, 0);
        removing.removed.push("shop/reviews".to_owned());
        let flood = HealthUpdate { removed: vec![String::new(); EXPORTS_PER_CLUSTER_MAX + 1], ..heartbeat() };
        let mut foreign = capacity_update("shop/reviews", 1, 1);
        foreign.services[0].accounts = vec!["bank/teller".to_owned()];
        let mut crowd = capacity_update("shop/reviews", 1, 1);
        crowd.services[0].accounts = vec!["reviews".to_owned(); IDENTITIES_PER_EXPORT_MAX + 1];
        for bad in [
            removing,
            foreign,
            crowd,
            capacity_update("shop/reviews", 3, 2),
            capacity_update("shop/reviews", 0, u32::MAX),
            flood,
        ] {
            assert!(apply_delta(&mut received, &bad).is_err());
            assert_eq!(received, before);
        }
    }

    #[test]
    fn many_small_messages_cannot_grow_the_table_past_its_bound() {
        let services = (0..EXPORTS_PER_CLUSTER_MAX).map(|n| format!("shop/s{n}").parse().expect("valid"));
        let services = services.map(|name| (name, Capacity::default())).collect();
        let mut received = ExportedHealth { services, ..ExportedHealth::default() };
        let limit = EXPORTS_PER_CLUSTER_MAX;
        let refused = WireError::TooMany { field: "health.services", count: limit + 1, limit };
        assert_eq!(apply_delta(&mut received, &capacity_update("shop/more", 1, 1)), Err(refused));
        let mut swap = capacity_update("shop/more", 1, 1);
        swap.removed.push("shop/s0".to_owned());
        assert_eq!(apply_delta(&mut received, &swap), Ok(()));
    }

    #[test]
    fn the_largest_update_fits_its_bound() {
        let label = "a".repeat(63);
        let record = ServiceCapacity {
            service: format!("{label}/{label}"),
            ready: u32::MAX,
            total: u32::MAX,
            accounts: Vec::new(),
            terminated: true,
        };
        let capacity = prost::Message::encoded_len(&HealthUpdate { services: vec![record], ..heartbeat() });
        let instance = crate::peer::Instance {
            hostname: label.clone(),
            address: "ffff:ffff:ffff:ffff:ffff:ffff:ffff:ffff".to_owned(),
            ports: (0..PORTS_PER_SERVICE_MAX as u32).map(|port| (65_000 + port, 65_000 + port)).collect(),
            addressable: false,
        };
        let service = format!("{label}/{label}");
        let instances = vec![ServiceInstances { service: service.clone(), instances: vec![instance] }];
        let instance = prost::Message::encoded_len(&HealthUpdate { instances, ..heartbeat() });
        let labels = (0..LABELS_MAX).map(|number| (format!("{number:0>LABEL_TEXT_LEN_MAX$}"), label.clone())).collect();
        let variants = vec![peer::Variant { labels, ready: u32::MAX, total: u32::MAX }];
        let variants = vec![ServiceVariants { service, variants }];
        let variant = prost::Message::encoded_len(&HealthUpdate { variants, ..heartbeat() });
        let groups = vec![peer::SidecarGroup { variant: Some(u64::MAX), ids: vec![u64::MAX] }];
        let sidecars = vec![ServiceSidecars { service: format!("{label}/{label}"), groups }];
        let sidecar = prost::Message::encoded_len(&HealthUpdate { sidecars, ..heartbeat() });
        let all = capacity * EXPORTS_PER_CLUSTER_MAX
            + (label.len() + 2) * SERVERS_PER_CLUSTER_MAX
            + instance * INSTANCES_PER_CLUSTER_MAX
            + variant * VARIANTS_PER_CLUSTER_MAX
            + sidecar * SIDECARS_PER_CLUSTER_MAX;
        assert!(all <= HEALTH_UPDATE_BYTES_MAX, "{capacity}, {instance}, {variant} and {sidecar}");
    }
}
