//! Runs the health checks that services configure. Each instance of each service has a check of its own, and a slow one
//! delays no other.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use isthmus_model::catalog::LocalCatalog;
use isthmus_model::health::LocalHealth;
use isthmus_model::name::ServiceName;
use isthmus_model::service::{CheckKey, HealthCheck};
use isthmus_proxy::app_health::{AppCheckError, AppHealthCheck};
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout};

/// The timeout of a check.
const CHECK_TIMEOUT: Duration = Duration::from_secs(2);
/// How long gateway startup waits for the first health check results: enough for a thousand unresponsive instances.
const STARTUP_CHECKS_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a catalog update waits for the results of its new checks. Without this wait, editing a check would close
/// all connections.
const NEW_CHECKS_TIMEOUT: Duration = Duration::from_millis(500);
/// The timeout if all checks of a running service are new. Without their results, the cluster would report that the
/// service has no healthy instance, which opens its standby.
const REPLACED_CHECKS_TIMEOUT: Duration = CHECK_TIMEOUT.saturating_add(NEW_CHECKS_TIMEOUT);
/// The pause before a starting gateway repeats a failed check.
const STARTUP_RETRY_DELAY: Duration = Duration::from_millis(100);
/// How long the results of removed checks are kept, so that the view can apply the next catalog first.
const RESULT_REMOVAL_DELAY: Duration = Duration::from_millis(100);
/// The most concurrent checks.
const CONCURRENT_CHECKS_MAX: usize = 256;
/// The maximum number of checks. Each pair of service and instance is one check.
const CHECKS_MAX: usize = 4_096;

/// Returns the checks that run, with their settings.
fn wanted_checks(catalog: &LocalCatalog) -> BTreeMap<CheckKey, &Arc<HealthCheck>> {
    let checked = catalog.services.iter().filter_map(|(name, service)| Some((name, service, service.health.as_ref()?)));
    let checks = checked.flat_map(|(name, service, settings)| {
        service
            .ready_endpoints()
            .filter_map(move |endpoint| Some((service.health_check_key(name, endpoint)?, settings)))
    });
    checks.take(CHECKS_MAX).collect()
}

/// Returns the services with instances whose check never runs, each with the reason and the remedy.
pub(crate) fn unchecked_instances(catalog: &LocalCatalog) -> impl Iterator<Item = (&ServiceName, String)> {
    let running = wanted_checks(catalog);
    catalog.services.iter().filter(|(_, service)| service.health.is_some()).filter_map(move |(name, service)| {
        let checks =
            service.ready_endpoints().map(|endpoint| (endpoint.address, service.health_check_key(name, endpoint)));
        let mut unchecked =
            checks.filter(|(_, check)| !check.as_ref().is_some_and(|check| running.contains_key(check)));
        let (address, check) = unchecked.next()?;
        let why = match check {
            Some(_) => format!("a gateway runs {CHECKS_MAX} checks at most; remove `health` from some services"),
            None => "the instance lacks the port of the health check; add it, or check another port".to_owned(),
        };
        let count = unchecked.count() + 1;
        Some((
            name,
            format!("{count} of its instances get no health check and count as unhealthy, such as {address}: {why}"),
        ))
    })
}

/// The state of one check.
#[derive(Clone, Copy)]
struct Health {
    is_healthy: bool,
    /// Consecutive results that contradict `is_healthy`.
    contrary_results: u32,
    /// The time of the last result.
    at: Instant,
}

impl Health {
    /// Returns the state after a new result. The thresholds do not apply to the first result, nor to the first after
    /// this process was suspended, because the instance may have changed its role meanwhile.
    fn record_result(known: Option<Self>, check: &HealthCheck, is_good: bool, at: Instant) -> Self {
        let valid_for = (check.every + CHECK_TIMEOUT).saturating_mul(check.unhealthy);
        let needed = if is_good { check.healthy } else { check.unhealthy };
        match known.filter(|known| at - known.at <= valid_for) {
            Some(known) if known.is_healthy != is_good && known.contrary_results + 1 < needed => {
                Self { contrary_results: known.contrary_results + 1, at, ..known }
            }
            _ => Self { is_healthy: is_good, contrary_results: 0, at },
        }
    }
}

/// The task of one check.
struct HealthChecker {
    key: CheckKey,
    /// Closed when the check is removed.
    settings: watch::Receiver<Arc<HealthCheck>>,
    permits: Arc<Semaphore>,
    /// Whether the gateway is starting, and the check has no result yet.
    is_starting: bool,
    publish: watch::Sender<Arc<LocalHealth>>,
}

impl HealthChecker {
    /// Repeats the check until it is removed. Drops `first_round` after the first result.
    async fn run(mut self, mut first_round: Option<mpsc::Sender<Infallible>>) {
        let mut known: Option<Health> = None;
        loop {
            let settings = self.settings.borrow_and_update().clone();
            let began = Instant::now();
            let attempts = if std::mem::take(&mut self.is_starting) { settings.unhealthy } else { 1 };
            let was_healthy = known.is_some_and(|known| known.is_healthy);
            let is_good = self.passes_within(attempts).await.unwrap_or(was_healthy);
            let health = Health::record_result(known, &settings, is_good, Instant::now());
            if known.replace(health).map(|before| before.is_healthy) != Some(health.is_healthy) {
                let CheckKey { service, address, .. } = &self.key;
                if first_round.is_none() || !health.is_healthy {
                    tracing::info!(%service, %address, passes = health.is_healthy, "a health check has a new result");
                }
                // Test for removal under the lock, so that a removed check cannot publish a late result.
                self.publish.send_if_modified(|all| {
                    self.settings.has_changed().is_ok() && set_passed(all, &self.key, health.is_healthy)
                });
            }
            first_round = None;
            tokio::select! {
                biased;
                changed = self.settings.changed() => if changed.is_err() { return },
                () = sleep_until(began + settings.every) => {}
            }
        }
    }

    /// Whether one of `attempts` checks passes. A running gateway tolerates single failures, so a starting one must not
    /// fail over for one. No attempt begins after [`CHECK_TIMEOUT`], because the gateway serves nothing meanwhile.
    /// `None` if the gateway has no local port for the check, which says nothing about the instance.
    async fn passes_within(&self, attempts: u32) -> Option<bool> {
        let deadline = Instant::now() + CHECK_TIMEOUT;
        let mut failures = 0;
        while !self.run_check().await? {
            failures += 1;
            if failures >= attempts || Instant::now() + STARTUP_RETRY_DELAY >= deadline {
                return Some(false);
            }
            sleep(STARTUP_RETRY_DELAY).await;
        }
        Some(true)
    }

    async fn run_check(&self) -> Option<bool> {
        let _turn = self.permits.acquire().await;
        let CheckKey { address, path, .. } = &self.key;
        let probe = AppHealthCheck { port: address.port(), path: path.clone(), grpc: None, headers: Vec::new() };
        let answer = Box::pin(timeout(CHECK_TIMEOUT, probe.run(*address))).await;
        match answer {
            // 2xx and 3xx pass, as with the kubelet.
            Ok(Ok(status)) => Some(status.is_success() || status.is_redirection()),
            Ok(Err(AppCheckError::NoLocalPort(_))) => None,
            Ok(Err(AppCheckError::Failed(..))) | Err(_) => Some(false),
        }
    }
}

/// Records whether the check `key` passes. Returns whether `health` changed.
fn set_passed(health: &mut Arc<LocalHealth>, key: &CheckKey, has_passed: bool) -> bool {
    let passed = Arc::make_mut(health).passed.get_or_insert_default();
    if has_passed { passed.insert(key.clone(), ()).is_none() } else { passed.remove(key).is_some() }
}

/// Returns how long the catalog `next` waits for its new checks, after the catalog `before`.
fn new_checks_timeout(before: &LocalCatalog, next: &LocalCatalog) -> Duration {
    let running = wanted_checks(before);
    let wanted = wanted_checks(next);
    let still_checked: BTreeSet<_> =
        wanted.keys().filter(|key| running.contains_key(key)).map(|key| &key.service).collect();
    let had_instances = |name| before.services.get(name).is_some_and(|service| !service.endpoints.is_empty());
    let is_replaced = wanted.keys().any(|key| !still_checked.contains(&key.service) && had_instances(&key.service));
    if is_replaced { REPLACED_CHECKS_TIMEOUT } else { NEW_CHECKS_TIMEOUT }
}

/// Runs the checks of `catalog`, and publishes the set of passing checks. Each catalog version is sent to `release`
/// once its new checks have a result.
pub(super) async fn run_checks(
    mut catalog: watch::Receiver<Arc<LocalCatalog>>,
    publish: watch::Sender<Arc<LocalHealth>>,
    release: watch::Sender<Arc<LocalCatalog>>,
) {
    let turns = Arc::new(Semaphore::new(CONCURRENT_CHECKS_MAX));
    let mut before: Option<Arc<LocalCatalog>> = None;
    let mut running: BTreeMap<CheckKey, watch::Sender<Arc<HealthCheck>>> = BTreeMap::new();
    loop {
        let current = catalog.borrow_and_update().clone();
        let mut removed = std::mem::take(&mut running);
        let (first_round, mut ended) = mpsc::channel(1);
        for (key, wanted) in wanted_checks(&current) {
            let task = removed.remove(&key).unwrap_or_else(|| {
                let (task, settings) = watch::channel(wanted.clone());
                let check = HealthChecker {
                    key: key.clone(),
                    settings,
                    permits: turns.clone(),
                    is_starting: before.is_none(),
                    publish: publish.clone(),
                };
                tokio::spawn(check.run(Some(first_round.clone())));
                task
            });
            task.send_if_modified(|settings| std::mem::replace(settings, wanted.clone()) != *wanted);
            running.insert(key, task);
        }
        drop(first_round);
        let patience = before
            .replace(current.clone())
            .map_or(STARTUP_CHECKS_TIMEOUT, |before| new_checks_timeout(&before, &current));
        // After the timeout, the remaining instances count as unhealthy.
        let _ = timeout(patience, ended.recv()).await;
        release.send_replace(current);
        if !removed.is_empty() {
            sleep(RESULT_REMOVAL_DELAY).await;
        }
        for key in removed.into_keys() {
            publish.send_if_modified(|all| set_passed(all, &key, false));
        }
        if catalog.changed().await.is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use isthmus_model::service::{Endpoint, LocalService};
    use isthmus_model::value::map::OrdMap;
    use isthmus_tests::harness::pace_clock;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    const CHECK: HealthCheck =
        HealthCheck { path: None, port: Some(80), every: Duration::from_secs(1), healthy: 2, unhealthy: 3 };

    #[test]
    fn health_changes_only_after_threshold_of_consecutive_results() {
        let now = Instant::now();
        let after = |answers: &[bool]| {
            let hear = |known, is_good: &bool| Some(Health::record_result(known, &CHECK, *is_good, now));
            answers.iter().fold(None, hear).is_some_and(|health| !health.is_healthy)
        };
        assert!(after(&[false]) && !after(&[true]), "the first answer decides");
        assert!(!after(&[true, false, false]) && after(&[true, false, false, false]));
        assert!(!after(&[true, false, false, true, false, false]), "in a row");
        assert!(after(&[false, true]) && !after(&[false, true, true]));
    }

    #[test]
    fn first_result_after_long_process_pause_bypasses_threshold() {
        let before = Health::record_result(None, &CHECK, true, Instant::now());
        assert!(!Health::record_result(Some(before), &CHECK, false, before.at + 60 * CHECK.every).is_healthy);
    }

    #[tokio::test(start_paused = true)]
    async fn catalog_is_published_only_after_its_new_checks_have_results() {
        pace_clock();
        let listeners = [(); 2].map(|()| std::net::TcpListener::bind("127.0.0.1:0").expect("bound"));
        let [first, second] = listeners.each_ref().map(|listener| {
            let port = listener.local_addr().expect("bound").port();
            let endpoint = serde_json::json!({"address": "127.0.0.1", "ports": {"80": port}, "workload": "shop/db", "ready": true});
            let endpoints = Arc::from([serde_json::from_value(endpoint).expect("an endpoint")]);
            let service = LocalService { endpoints, health: Some(Arc::new(CHECK)), ..LocalService::default() };
            Arc::new(LocalCatalog { services: OrdMap::unit("shop/db".parse().expect("valid"), service), ..LocalCatalog::default() })
        });
        assert_eq!(new_checks_timeout(&first, &second), REPLACED_CHECKS_TIMEOUT);
        assert_eq!(new_checks_timeout(&first, &first), NEW_CHECKS_TIMEOUT);
        assert_eq!(new_checks_timeout(&LocalCatalog::default(), &first), NEW_CHECKS_TIMEOUT);
        let (source, catalog) = watch::channel(first.clone());
        let (mut checked, mut health) = crate::probe::start(catalog, Default::default(), Default::default()).await;
        let has_passed = |health: &LocalHealth, catalog| {
            wanted_checks(catalog)
                .keys()
                .all(|key| health.passed.as_ref().is_some_and(|passed| passed.contains_key(key)))
        };
        assert!(has_passed(health.borrow().as_ref(), &first), "at the start");
        source.send_replace(second.clone());
        checked.changed().await.expect("running");
        assert!(has_passed(health.borrow().as_ref(), &second), "after an edit");
        health.wait_for(|health| !has_passed(health, &first)).await.expect("the old result goes");
    }

    #[test]
    fn instances_beyond_the_limit_or_without_the_port_are_reported() {
        let mut catalog = LocalCatalog::default();
        for (name, count, port) in [("shop/a", 4_090, 80), ("shop/b", 10, 80), ("shop/c", 1, 81)] {
            let endpoint = |number: u32| -> Endpoint {
                let address = Ipv4Addr::from(0x0A00_0000 + number);
                let ports = BTreeMap::from([(port, port)]);
                let fields = serde_json::json!({"address": address, "ports": ports, "workload": name, "ready": true});
                serde_json::from_value(fields).expect("an endpoint")
            };
            let endpoints = (0..count).map(endpoint).collect();
            let health = Some(Arc::new(CHECK));
            catalog
                .services
                .insert(name.parse().expect("valid"), LocalService { endpoints, health, ..LocalService::default() });
        }
        let found: Vec<String> = unchecked_instances(&catalog).map(|(name, why)| format!("{name}: {why}")).collect();
        let [beyond, lacking] = &found[..] else { panic!("{found:?}") };
        assert!(beyond.starts_with("shop/b: 4 of") && beyond.contains("10.0.0.6: a gateway runs 4096"), "{beyond}");
        assert!(lacking.starts_with("shop/c: 1 of") && lacking.contains("lacks the port"), "{lacking}");
    }

    #[tokio::test(start_paused = true)]
    async fn a_starting_gateway_tolerates_as_many_failed_checks_as_a_running_one() {
        pace_clock();
        for (failures, is_healthy) in [(CHECK.unhealthy - 1, true), (CHECK.unhealthy, false)] {
            let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("bound");
            let port = listener.local_addr().expect("bound").port();
            tokio::spawn(async move {
                for number in 0..=failures {
                    let (mut stream, _) = listener.accept().await.expect("a check");
                    let _ = stream.read(&mut [0; 1024]).await;
                    let status = if number < failures { 503 } else { 200 };
                    let _ =
                        stream.write_all(format!("HTTP/1.1 {status} X\r\ncontent-length: 0\r\n\r\n").as_bytes()).await;
                }
            });
            let endpoint = serde_json::json!({"address": "127.0.0.1", "ports": {"80": port}, "workload": "shop/db", "ready": true});
            let service = LocalService {
                endpoints: Arc::from([serde_json::from_value(endpoint).expect("an endpoint")]),
                health: Some(Arc::new(HealthCheck { path: Some("/".into()), ..CHECK })),
                ..LocalService::default()
            };
            let services = OrdMap::unit("shop/db".parse().expect("valid"), service);
            let (_source, catalog) = watch::channel(Arc::new(LocalCatalog { services, ..LocalCatalog::default() }));

            let (_, health) = crate::probe::start(catalog, Default::default(), Default::default()).await;
            assert_eq!(health.borrow().passed.as_ref().map(OrdMap::len), Some(usize::from(is_healthy)));
        }
    }
}
