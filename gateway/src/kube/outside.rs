//! The address at which other clusters reach the gateways: a load balancer's or a node's.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use isthmus_config::kube::{NAMESPACE, cause};
use k8s_openapi::api::core::v1::Service;
use kube::{Api, Client};
use tokio::sync::watch;
use tokio::time::sleep;

use super::LastFailure;

/// The Service for connections from other clusters.
pub const SERVICE: &str = "isthmus-eastwest";
/// The polling interval until the first address is known.
const FIRST_INTERVAL: Duration = Duration::from_secs(1);
/// The polling interval afterwards. Clouds' DNS records for load balancers are cached for a minute.
const NEXT_INTERVAL: Duration = Duration::from_secs(30);

/// A Service's external address.
#[derive(Debug, PartialEq, Eq)]
enum Outside {
    Address(SocketAddr),
    /// A name that DNS resolves, as load balancers of AWS have.
    Host(String, u16),
}

/// Publishes the address whenever it changes.
pub(super) async fn follow(client: Client, node: IpAddr, publish: watch::Sender<Option<SocketAddr>>) {
    let services: Api<Service> = Api::namespaced(client, NAMESPACE);
    let mut last = LastFailure::default();
    loop {
        let known = *publish.borrow();
        match find(&services, node, known).await {
            Ok(found) => {
                if known != Some(found) {
                    tracing::info!(address = %found, "other clusters reach this gateway here");
                    publish.send_replace(Some(found));
                }
                last = LastFailure::default();
            }
            Err(reason) => {
                if last.is_new(&reason) {
                    tracing::warn!(reason, "cannot find the address for other clusters");
                }
            }
        }
        sleep(if publish.borrow().is_some() { NEXT_INTERVAL } else { FIRST_INTERVAL }).await;
    }
}

async fn find(services: &Api<Service>, node: IpAddr, known: Option<SocketAddr>) -> Result<SocketAddr, String> {
    let service = services.get(SERVICE).await.map_err(cause)?;
    match read(&service, node)? {
        Outside::Address(address) => Ok(address),
        Outside::Host(host, port) => {
            let found = tokio::net::lookup_host((host.as_str(), port)).await;
            let found: Vec<SocketAddr> = found.map_err(|error| format!("{host}: {error}"))?.collect();
            // DNS returns the addresses in any order, so keep the current one while it is listed.
            let kept = known.filter(|known| found.contains(known));
            kept.or(found.first().copied()).ok_or_else(|| format!("{host} has no address"))
        }
    }
}

fn read(service: &Service, node: IpAddr) -> Result<Outside, String> {
    let spec = service.spec.as_ref();
    let port = spec.and_then(|spec| spec.ports.as_ref()?.first());
    let port = port.ok_or_else(|| format!("Service {SERVICE} has no port"))?;
    let number = |port: i32| u16::try_from(port).map_err(|_| format!("Service {SERVICE} has a wrong port"));
    if spec.is_some_and(|spec| spec.type_.as_deref() == Some("NodePort")) {
        let assigned = port.node_port.ok_or_else(|| format!("Service {SERVICE} has no node port yet"))?;
        return Ok(Outside::Address(SocketAddr::new(node, number(assigned)?)));
    }
    let status = service.status.as_ref().and_then(|status| status.load_balancer.as_ref()?.ingress.as_ref()?.first());
    let address = status.and_then(|ingress| ingress.ip.as_deref()?.parse::<IpAddr>().ok());
    let host = status.and_then(|ingress| ingress.hostname.clone());
    match (address, host) {
        (Some(ip), _) => Ok(Outside::Address(SocketAddr::new(ip, number(port.port)?))),
        (None, Some(host)) => Ok(Outside::Host(host, number(port.port)?)),
        (None, None) => Err(format!(
            "Service {SERVICE} has no load balancer yet; if this cluster has none, install with `--set eastWest.type=NodePort`"
        )),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn outside(spec: &Value, status: &Value) -> Result<Outside, String> {
        let service = serde_json::from_value(json!({ "spec": spec, "status": status })).expect("a Service");
        read(&service, [10, 0, 0, 7].into())
    }

    #[test]
    fn a_load_balancer_has_an_address_or_a_name() {
        let spec = json!({ "type": "LoadBalancer", "ports": [{ "port": 15443, "nodePort": 31000 }] });
        let at = |ingress: Value| outside(&spec, &json!({ "loadBalancer": { "ingress": [ingress] } }));
        assert_eq!(at(json!({ "ip": "203.0.113.9" })), Ok(Outside::Address(([203, 0, 113, 9], 15443).into())));
        assert_eq!(at(json!({ "hostname": "lb.example" })), Ok(Outside::Host("lb.example".to_owned(), 15443)));
        assert!(outside(&spec, &json!({})).is_err_and(|why| why.contains("NodePort")));
    }

    #[test]
    fn a_node_port_is_at_the_own_node() {
        let spec = json!({ "type": "NodePort", "ports": [{ "port": 15443, "nodePort": 31000 }] });
        assert_eq!(outside(&spec, &json!({})), Ok(Outside::Address(([10, 0, 0, 7], 31000).into())));
    }
}
