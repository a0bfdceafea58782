//! Reports the services for which `vip_range` has no address.

use ipnet::IpNet;
use isthmus_api as api;
use isthmus_federation::addresses::is_release_suspended;
use isthmus_model::view::Service;

use super::GatewaySnapshot;

/// The most services that are listed. They all have the same cause.
const LISTED_MAX: usize = 100;
/// The host bits of a /24. Addresses are released in time for ranges of this size and larger ones.
const HOST_BITS_MIN: u8 = 8;

impl GatewaySnapshot {
    pub(super) fn missing_addresses(&self) -> Vec<api::Problem> {
        let Some(range) = self.config.vip_range else { return Vec::new() };
        let problem = |service: &Service| {
            let host = self.host_without_address(service, &range)?;
            let reason = format!("{host} has no virtual address: {}", self.why_no_address(&range));
            Some(api::Problem::about(format!("service {}", service.name), "error", &reason))
        };
        self.snapshot.services.values().filter_map(|service| problem(service)).take(LISTED_MAX).collect()
    }

    /// Returns the global name of an exported service, or one of its cluster names, if that has no address.
    fn host_without_address(&self, service: &Service, range: &IpNet) -> Option<String> {
        let name = &service.name;
        let is_complete = service.vip.is_some() && service.named_clusters.iter().all(|named| named.vip.is_some());
        if is_complete || !service.federated || !self.registry.exports().contains_key(name) {
            return None;
        }
        if self.registry.vips().get(name).and_then(|number| number.address(range)).is_none() {
            return Some(name.host());
        }
        let named = service.named_clusters.iter().find(|named| named.vip.is_none())?;
        Some(name.host_in(&named.cluster))
    }

    fn why_no_address(&self, range: &IpNet) -> String {
        const ENLARGE: &str = "Set a larger `vip_range`, such as a /16";
        if range.max_prefix_len() - range.prefix_len() < HOST_BITS_MIN {
            return format!("{range} is too small. {ENLARGE}");
        }
        let cause = format!("when it was exported, {range} was full, or its cluster had taken three quarters of it");
        if is_release_suspended(&self.registry, self.now) {
            return format!("{cause}. No address is freed in the first week of a drain. {ENLARGE}");
        }
        format!(
            "{cause}. Withdrawn services count for an hour. {ENLARGE}, or withdraw all of its exports for more than an hour"
        )
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use isthmus_model::registry::command::{Command, RegistryEntry};
    use isthmus_model::service::Export;

    use super::*;
    use crate::observe::state::fixture::World;

    /// Returns the sample gateway after its cluster has exported `count` further services.
    fn gateway(range: Option<&str>, count: usize) -> GatewaySnapshot {
        let mut gateway = World::sample().state.read(std::time::SystemTime::now().into());
        let range: Option<IpNet> = range.map(|range| range.parse().expect("valid"));
        Arc::make_mut(&mut gateway.config).vip_range = range;
        let sample = gateway.snapshot.services.values().next().cloned().expect("a service");
        for number in 0..count {
            let name = format!("pr/s{number}").parse().expect("valid");
            let service = Service { name, ..Service::clone(&sample) };
            apply(&mut gateway, Command::SetExport { service: service.name.clone(), export: Export::default() });
            let number = gateway.registry.vips().get(&service.name).expect("assigned");
            let service = Service { vip: range.and_then(|range| number.address(&range)), ..service };
            Arc::make_mut(&mut gateway.snapshot).services.insert(service.name.clone(), Arc::new(service));
        }
        gateway
    }

    fn apply(gateway: &mut GatewaySnapshot, command: Command) {
        let entry = RegistryEntry::new(gateway.config.cluster.clone(), gateway.now, command);
        Arc::make_mut(&mut gateway.registry).apply(&entry).expect("accepted");
    }

    fn reasons(gateway: &GatewaySnapshot) -> Vec<String> {
        let reasons = gateway.problems().problems.into_iter().map(|problem| problem.reason);
        reasons.filter(|reason| reason.contains("has no virtual address")).collect()
    }

    #[test]
    fn a_service_beyond_the_range_is_reported_with_cause_and_remedy() {
        let mut full = gateway(Some("10.11.0.0/24"), 254);
        let expected = "s253.pr.svc.clusterset.local has no virtual address: when it was exported, 10.11.0.0/24 was full, \
            or its cluster had taken three quarters of it. Withdrawn services count for an hour. Set a larger \
            `vip_range`, such as a /16, or withdraw all of its exports for more than an hour";
        assert_eq!(reasons(&full), [expected]);

        let cluster = full.config.cluster.clone();
        apply(&mut full, Command::Drain { cluster, draining: true });
        assert!(reasons(&full)[0].contains("first week of a drain"));

        let tiny = reasons(&gateway(Some("10.11.0.0/28"), 200));
        assert_eq!(tiny.len(), LISTED_MAX);
        assert!(tiny[0].contains("10.11.0.0/28 is too small"));
    }

    #[test]
    fn nothing_is_reported_with_room_or_without_a_range() {
        assert!(reasons(&gateway(Some("10.11.0.0/24"), 253)).is_empty());
        assert!(reasons(&gateway(None, 1)).is_empty());
    }
}
