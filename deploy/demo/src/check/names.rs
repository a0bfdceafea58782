//! The DNS step: exported names resolve in every cluster, and other names do not.

use anyhow::ensure;

use super::{CheckContext, dns};
use crate::layout::{GREETER_PORT, service_name};

/// A service that nobody exports.
const UNEXPORTED: &str = "secrets";

/// Queries the DNS server of every gateway.
pub(super) async fn resolve(check: CheckContext<'_>) -> anyhow::Result<String> {
    let host = |service: &str| service_name(service).host();
    let mut addresses = Vec::new();
    for cluster in &check.layout.clusters {
        let server = cluster.config.listen.dns;
        let range = cluster.config.vip_range;
        for service in ["reviews", "details", "greeter"] {
            let address = dns::address(server, &host(service)).await?;
            ensure!(
                range.is_some_and(|range| range.contains(&address)),
                "{service} is at {address} in {}",
                cluster.name
            );
            if service == "reviews" {
                addresses.push(address.to_string());
            }
        }
        let (port, target) = dns::service(server, &format!("_tcp._tcp.{}", host("greeter"))).await?;
        ensure!(port == GREETER_PORT && target == host("greeter"), "{} says {target}:{port}", cluster.name);
        dns::absent(server, &host(UNEXPORTED)).await?;
        // The Multi-Cluster Services API forbids a name for one cluster's share of a service.
        dns::absent(server, &format!("us-east.{}", host("reviews"))).await?;
    }
    Ok(format!("reviews at {}; details also where it does not run; SRV; NXDOMAIN", addresses.join(", ")))
}
