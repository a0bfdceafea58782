//! Active health checks that services configure. An instance that fails them counts as failed on all its ports.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use isthmus_model::catalog::LocalCatalog;
use isthmus_model::health::FailedEndpoints;
use isthmus_model::service::{AppProtocol, HealthCheck, ServicePort};
use isthmus_proxy::app_health::AppHealthCheck;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

/// The interval of polling for due checks.
const LOOK_EVERY: Duration = Duration::from_millis(250);
/// The timeout of a check.
const ANSWER_WITHIN: Duration = Duration::from_secs(2);
/// The most concurrent checks.
const AT_ONCE: usize = 64;
/// The most instances that are checked.
const INSTANCES_MAX: usize = 4_096;

/// An instance that is checked.
struct Target {
    check: Arc<HealthCheck>,
    /// All ports of the instance, which fail together.
    ports: Vec<SocketAddr>,
}

/// Returns the instances to check, by the address of the check.
fn check_targets(catalog: &LocalCatalog) -> BTreeMap<SocketAddr, Target> {
    let targets = catalog.services.values().flat_map(|service| {
        let asked = service.health.as_ref().and_then(|check| {
            let speaks_http = |port: &&ServicePort| check.path.is_none() || port.protocol != AppProtocol::Tcp;
            let first = service.ports.iter().find(speaks_http).or(service.ports.first());
            Some((check, check.port.or(first.map(|port| port.port))?))
        });
        asked.into_iter().flat_map(move |(check, port)| {
            service.ready().filter_map(move |endpoint| {
                let at = |port: &u16| SocketAddr::new(endpoint.address, *port);
                let ports = endpoint.ports.values().chain(&endpoint.sidecar_port).map(at).collect();
                Some((at(endpoint.ports.get(&port)?), Target { check: check.clone(), ports }))
            })
        })
    });
    targets.take(INSTANCES_MAX).collect()
}

/// The health state of an instance.
struct Health {
    due: Instant,
    has_failed: bool,
    /// Consecutive results that contradict `has_failed`.
    against: u32,
}

impl Health {
    /// Records a result. The first one decides at once, so that a starting application gets no requests.
    fn record_result(known: Option<Self>, check: &HealthCheck, is_good: bool, now: Instant) -> Self {
        let due = now + check.every;
        let Some(Self { has_failed, against, .. }) = known else {
            return Self { due, has_failed: !is_good, against: 0 };
        };
        if is_good != has_failed {
            return Self { due, has_failed, against: 0 };
        }
        let needed = if has_failed { check.healthy } else { check.unhealthy };
        if against + 1 >= needed {
            Self { due, has_failed: !has_failed, against: 0 }
        } else {
            Self { due, has_failed, against: against + 1 }
        }
    }
}

async fn run_check(address: SocketAddr, check: Arc<HealthCheck>) -> (SocketAddr, bool) {
    let probe = AppHealthCheck { port: address.port(), path: check.path.clone(), grpc: None, headers: Vec::new() };
    let answer = timeout(ANSWER_WITHIN, probe.run(address)).await;
    // 2xx and 3xx pass, as with the kubelet.
    (address, matches!(answer, Ok(Ok(status)) if status.is_success() || status.is_redirection()))
}

/// Checks until `shutdown`, and publishes the addresses of failed instances.
pub(super) fn start(
    catalog: watch::Receiver<Arc<LocalCatalog>>,
    shutdown: CancellationToken,
) -> watch::Receiver<FailedEndpoints> {
    let (publish, watch) = watch::channel(FailedEndpoints::default());
    let checking = async move {
        let mut known: BTreeMap<SocketAddr, Health> = BTreeMap::new();
        loop {
            let current = catalog.borrow().clone();
            let targets = check_targets(&current);
            known.retain(|address, _| targets.contains_key(address));
            let now = Instant::now();
            let is_due = |address: &SocketAddr| known.get(address).is_none_or(|health| health.due <= now);
            let due = targets.iter().filter(|(address, _)| is_due(address));
            let due: Vec<_> = due.map(|(address, target)| (*address, target.check.clone())).collect();
            let answers: Vec<_> = futures_util::stream::iter(due)
                .map(|(address, check)| run_check(address, check))
                .buffer_unordered(AT_ONCE)
                .collect()
                .await;
            for (address, is_good) in answers {
                if let Some(target) = targets.get(&address) {
                    let health = Health::record_result(known.remove(&address), &target.check, is_good, now);
                    known.insert(address, health);
                }
            }
            let failed = known.iter().filter(|(_, health)| health.has_failed).filter_map(|(at, _)| targets.get(at));
            let failed: FailedEndpoints = failed.flat_map(|target| target.ports.iter().copied()).collect();
            publish.send_if_modified(|known| {
                let news = *known != failed;
                *known = failed;
                news
            });
            sleep(LOOK_EVERY).await;
        }
    };
    tokio::spawn(shutdown.run_until_cancelled_owned(checking));
    watch
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn thresholds_count_answers_in_a_row() {
        let check = HealthCheck { path: None, port: None, every: LOOK_EVERY, healthy: 2, unhealthy: 3 };
        let now = Instant::now();
        let after = |answers: &[bool]| {
            let hear = |known, is_good: &bool| Some(Health::record_result(known, &check, *is_good, now));
            answers.iter().fold(None, hear).is_some_and(|health| health.has_failed)
        };
        assert!(after(&[false]) && !after(&[true]), "the first answer decides");
        assert!(!after(&[true, false, false]) && after(&[true, false, false, false]));
        assert!(!after(&[true, false, false, true, false, false]), "in a row");
        assert!(after(&[false, true]) && !after(&[false, true, true]));
    }
}
