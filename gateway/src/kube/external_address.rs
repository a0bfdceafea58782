//! The names and addresses at which other clusters reach the gateways: a load balancer's or a node's.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use isthmus_config::kube::{NAMESPACE, cause};
use isthmus_model::name::host::HostPort;
use isthmus_model::registry::node::ADVERTISED_MAX;
use k8s_openapi::api::core::v1::Service;
use kube::{Api, Client};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::LastFailure;

/// The Service for connections from other clusters.
pub const SERVICE: &str = "isthmus-eastwest";
/// The interval and the duration of fast polling after startup, while the load balancer has no address yet.
const FAST_POLL_INTERVAL: Duration = Duration::from_secs(1);
const FAST_POLL_DURATION: Duration = Duration::from_secs(300);
/// The polling interval once there is an address, or fast polling has ended.
const SLOW_POLL_INTERVAL: Duration = Duration::from_secs(30);

/// Publishes the external names and addresses of [`SERVICE`] whenever they change. The list is empty if the Service
/// does not exist.
pub(super) async fn poll_external_hosts(client: Client, node: IpAddr, publish: watch::Sender<Option<Vec<HostPort>>>) {
    let services: Api<Service> = Api::namespaced(client, NAMESPACE);
    let mut last = LastFailure::default();
    let began = Instant::now();
    loop {
        let service = services.get_opt(SERVICE).await.map_err(cause);
        match service.and_then(|service| service.map_or(Ok(Vec::new()), |service| external_hosts(&service, node))) {
            Ok(found) => {
                if publish.borrow().as_ref() != Some(&found) {
                    let hosts: Vec<String> = found.iter().map(ToString::to_string).collect();
                    tracing::info!(?hosts, "this gateway's external addresses have changed");
                    publish.send_replace(Some(found));
                }
                last = LastFailure::default();
            }
            Err(reason) => {
                if last.is_new(&reason) {
                    tracing::warn!(reason, "cannot determine the address to advertise to other clusters");
                }
            }
        }
        let has_address = publish.borrow().as_ref().is_some_and(|hosts| !hosts.is_empty());
        sleep(if has_address || began.elapsed() >= FAST_POLL_DURATION {
            SLOW_POLL_INTERVAL
        } else {
            FAST_POLL_INTERVAL
        })
        .await;
    }
}

fn external_hosts(service: &Service, node: IpAddr) -> Result<Vec<HostPort>, String> {
    let spec = service.spec.as_ref();
    let port = spec.and_then(|spec| spec.ports.as_ref()?.first());
    let port = port.ok_or_else(|| format!("Service {SERVICE} has no port"))?;
    let number = |port: i32| u16::try_from(port).map_err(|_| format!("Service {SERVICE} has an invalid port number"));
    if spec.is_some_and(|spec| spec.type_.as_deref() == Some("NodePort")) {
        let assigned = port.node_port.ok_or_else(|| format!("Service {SERVICE} has no node port yet"))?;
        return Ok(vec![SocketAddr::new(node, number(assigned)?).into()]);
    }
    let port = number(port.port)?;
    let status = service.status.as_ref();
    let listed = status.and_then(|status| status.load_balancer.as_ref()?.ingress.as_ref()).into_iter().flatten();
    let hosts = listed.filter_map(|ingress| ingress.ip.as_ref().or(ingress.hostname.as_ref()));
    let hosts = hosts.filter_map(|host| HostPort::with_default_port(host, port).ok());
    let hosts: Vec<HostPort> = hosts.take(ADVERTISED_MAX).collect();
    if hosts.is_empty() {
        return Err(format!(
            "Service {SERVICE} has no load balancer yet; if this cluster has none, install with `--set eastWest.type=NodePort`, \
             or with `--set eastWest.withoutService=true` to be reached through relays"
        ));
    }
    Ok(hosts)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn hosts_as_text(spec: &Value, status: &Value) -> Result<String, String> {
        let service = serde_json::from_value(json!({ "spec": spec, "status": status })).expect("a Service");
        let hosts = external_hosts(&service, [10, 0, 0, 7].into())?;
        Ok(hosts.iter().map(ToString::to_string).collect::<Vec<_>>().join(" "))
    }

    #[test]
    fn load_balancer_service_yields_its_ingress_ips_or_hostname() {
        let spec = json!({ "type": "LoadBalancer", "ports": [{ "port": 15443, "nodePort": 31000 }] });
        let at = |ingress: Value| hosts_as_text(&spec, &json!({ "loadBalancer": { "ingress": ingress } }));
        let both = json!([{ "ip": "203.0.113.9" }, { "ip": "2001:db8::9" }]);
        assert_eq!(at(both).as_deref(), Ok("203.0.113.9:15443 [2001:db8::9]:15443"));
        assert_eq!(at(json!([{ "hostname": "lb.example" }])).as_deref(), Ok("lb.example:15443"));
        assert!(hosts_as_text(&spec, &json!({})).is_err_and(|why| why.contains("NodePort")));
    }

    #[test]
    fn node_port_service_yields_the_local_node_address() {
        let spec = json!({ "type": "NodePort", "ports": [{ "port": 15443, "nodePort": 31000 }] });
        assert_eq!(hosts_as_text(&spec, &json!({})).as_deref(), Ok("10.0.0.7:31000"));
    }
}
