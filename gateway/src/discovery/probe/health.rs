//! Runs the health checks that services configure. Each instance of each service has a check of its own, and a slow one
//! delays no other.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use isthmus_model::catalog::LocalCatalog;
use isthmus_model::health::LocalHealth;
use isthmus_model::name::ServiceName;
use isthmus_model::rules::server_tls::ServerTls;
use isthmus_model::rules::tenancy::SharedLimit;
use isthmus_model::service::{CheckKey, HealthCheck, HealthProtocol, LocalService};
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
/// How long the services that are not probed wait too. Most checks answer sooner, and a change then applies as a whole.
const OTHER_SERVICES_DELAY: Duration = Duration::from_millis(100);
/// The pause before a starting gateway repeats a failed check.
const STARTUP_RETRY_DELAY: Duration = Duration::from_millis(100);
/// How long the results of removed checks are kept, so that the view can apply the next catalog first.
const RESULT_REMOVAL_DELAY: Duration = Duration::from_millis(100);
/// The most concurrent checks.
const CONCURRENT_CHECKS_MAX: usize = 256;
/// The maximum number of checks. Each pair of service and instance is one check.
const CHECKS: SharedLimit = SharedLimit { limit: 4_096, unit: "health checks" };

/// The settings of one check that may change while its result holds.
#[derive(Clone, PartialEq, Eq)]
struct CheckSettings {
    check: Arc<HealthCheck>,
    /// The TLS origination of the checked port, by which a check over TLS verifies the certificate.
    tls_policy: Option<Arc<ServerTls>>,
}

impl CheckSettings {
    fn of(catalog: &LocalCatalog, name: &ServiceName, service: &LocalService) -> Option<Self> {
        let port = service.health_check_port()?;
        let policy = catalog.traffic.get(name).map(|policy| policy.ports.get(&port).unwrap_or(policy));
        Some(Self { check: service.health.clone()?, tls_policy: policy.and_then(|policy| policy.tls.clone()) })
    }
}

/// Returns the checks that run, with their settings.
fn wanted_checks(catalog: &LocalCatalog) -> BTreeMap<CheckKey, CheckSettings> {
    let checked = catalog
        .probed_services()
        .filter_map(|(name, service)| Some((name, service, CheckSettings::of(catalog, name, service)?)));
    let checks = checked.flat_map(|(name, service, settings)| {
        service
            .ready_endpoints()
            .filter_map(move |endpoint| Some((service.health_check_key(name, endpoint)?, settings.clone())))
    });
    let mut checks: BTreeMap<CheckKey, CheckSettings> = checks.collect();
    if checks.len() > CHECKS.limit {
        let admitted = CHECKS.admit(checks.keys().map(|key| (&key.service.namespace, key.clone(), 1)));
        checks.retain(|key, _| admitted.contains(key));
    }
    checks
}

/// Returns the services with instances whose check never runs, each with the reason and the remedy.
pub(crate) fn unchecked_instances(catalog: &LocalCatalog) -> impl Iterator<Item = (&ServiceName, String)> {
    let running = wanted_checks(catalog);
    catalog.probed_services().filter(|(_, service)| service.health.is_some()).filter_map(move |(name, service)| {
        let checks =
            service.ready_endpoints().map(|endpoint| (endpoint.address, service.health_check_key(name, endpoint)));
        let mut unchecked =
            checks.filter(|(_, check)| !check.as_ref().is_some_and(|check| running.contains_key(check)));
        let (address, check) = unchecked.next()?;
        let why = match check {
            Some(_) => format!("a gateway runs {} checks at most; remove `health` from some services", CHECKS.limit),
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
    settings: watch::Receiver<CheckSettings>,
    permits: Arc<Semaphore>,
    /// Whether the gateway is starting, and the check has no result yet.
    is_starting: bool,
    publish: watch::Sender<Arc<LocalHealth>>,
}

impl HealthChecker {
    /// Repeats the check until it is removed. Drops `first_round` after the first result.
    async fn run(mut self, mut first_round: Option<mpsc::Sender<!>>) {
        let mut known: Option<Health> = None;
        loop {
            let settings = self.settings.borrow_and_update().check.clone();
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
        let CheckKey { address, protocol: HealthProtocol { path, grpc, has_tls, host }, .. } = &self.key;
        let authority = host.iter().map(|host| ("host".to_owned(), authority(host.as_str(), address.port())));
        let probe = AppHealthCheck {
            port: address.port(),
            path: path.clone(),
            grpc: grpc.clone(),
            headers: authority.collect(),
        };
        let tls_policy = self.settings.borrow().tls_policy.clone();
        let checking = async {
            if !has_tls {
                return probe.run(*address).await;
            }
            let server_name = host.as_ref().map_or_else(|| address.ip().to_string(), ToString::to_string);
            probe.run_over_tls(*address, &server_name, tls_policy.as_deref()).await
        };
        let answer = Box::pin(timeout(CHECK_TIMEOUT, checking)).await;
        match answer {
            // 2xx and 3xx pass, as with the kubelet.
            Ok(Ok(status)) => Some(status.is_success() || status.is_redirection()),
            Ok(Err(AppCheckError::NoLocalPort(_))) => None,
            Ok(Err(AppCheckError::Failed(..))) | Err(_) => Some(false),
        }
    }
}

/// Returns the value of `Host`. It omits the usual ports, as clients do, because some servers compare it as text.
fn authority(host: &str, port: u16) -> String {
    if matches!(port, 80 | 443) { host.to_owned() } else { format!("{host}:{port}") }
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
    // A draining address takes no new calls, so its result does not bridge the wait.
    let takes_calls = |key: &CheckKey| {
        let mut endpoints = next.services.get(&key.service).into_iter().flat_map(|service| service.endpoints.iter());
        endpoints.any(|endpoint| endpoint.address == key.address.ip() && endpoint.accepts_traffic())
    };
    let mut still_checked = BTreeSet::new();
    for key in wanted.keys().filter(|key| running.contains_key(key)) {
        if !still_checked.contains(&key.service) && takes_calls(key) {
            still_checked.insert(&key.service);
        }
    }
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
    let mut running: BTreeMap<CheckKey, watch::Sender<CheckSettings>> = BTreeMap::new();
    loop {
        let current = catalog.borrow_and_update().clone();
        let is_first = before.is_none();
        let mut removed = std::mem::take(&mut running);
        let (first_round, mut ended) = mpsc::channel(1);
        for (key, wanted) in wanted_checks(&current) {
            let task = removed.remove(&key).unwrap_or_else(|| {
                let (task, settings) = watch::channel(wanted.clone());
                let check = HealthChecker {
                    key: key.clone(),
                    settings,
                    permits: turns.clone(),
                    is_starting: is_first,
                    publish: publish.clone(),
                };
                tokio::spawn(check.run(Some(first_round.clone())));
                task
            });
            task.send_if_modified(|settings| std::mem::replace(settings, wanted.clone()) != wanted);
            running.insert(key, task);
        }
        drop(first_round);
        let patience = before
            .replace(current.clone())
            .map_or(STARTUP_CHECKS_TIMEOUT, |before| new_checks_timeout(&before, &current));
        // After the timeout, the remaining instances count as unhealthy.
        let results = timeout(patience, ended.recv());
        if current.imports.is_some() && !is_first {
            release_other_services_until(results, catalog.clone(), &current, &release).await;
        } else {
            let _ = results.await;
            release.send_replace(current);
        }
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

/// Waits for the `results` of the new checks in `checked`, and then releases that. Only the probed services wait: on
/// Kubernetes, one team's slow host must not delay the pods of all others.
async fn release_other_services_until(
    results: impl Future,
    mut catalog: watch::Receiver<Arc<LocalCatalog>>,
    checked: &Arc<LocalCatalog>,
    release: &watch::Sender<Arc<LocalCatalog>>,
) {
    let released = release.borrow().clone();
    let mut latest = checked.clone();
    let releasing = async {
        sleep(OTHER_SERVICES_DELAY).await;
        loop {
            latest = catalog.borrow_and_update().clone();
            release.send_replace(with_probed_services_of(&latest, &released));
            if catalog.changed().await.is_err() {
                return;
            }
        }
    };
    tokio::select! {
        biased;
        _ = results => {}
        () = releasing => {}
    }
    release.send_replace(with_probed_services_of(&latest, checked));
}

/// Returns `latest`, with each of its probed services as `earlier` has it.
fn with_probed_services_of(latest: &Arc<LocalCatalog>, earlier: &Arc<LocalCatalog>) -> Arc<LocalCatalog> {
    if Arc::ptr_eq(latest, earlier) {
        return latest.clone();
    }
    let mut merged = LocalCatalog::clone(latest);
    for (name, _) in latest.probed_services() {
        match earlier.services.get(name) {
            Some(service) => merged.services.insert(name.clone(), service.clone()),
            None => merged.services.remove(name),
        };
    }
    Arc::new(merged)
}

#[cfg(test)]
mod tests;
