//! Active probing of this cluster's endpoints, to check that something listens where the catalog says.
//!
//! A probe is a TCP connection that is closed at once. It detects a workload that died without a change to its
//! manifest; how well a workload serves is learnt from requests. Only sidecar and HTTP ports are probed: databases and
//! brokers count such connections as errors, and MariaDB locks out a host that has caused 100 of them. [`health`] runs
//! the health checks that services configure. On Kubernetes, both apply only to services with host names.

mod health;

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
pub(crate) use health::unchecked_instances;
use isthmus_model::catalog::LocalCatalog;
use isthmus_model::health::LocalHealth;
use isthmus_model::value::map::OrdMap;
use isthmus_proxy::net::ports::PortsExhausted;
use isthmus_proxy::net::tcp::TcpStream;
use isthmus_runtime::grid::sleep_about;
use tokio::sync::{oneshot, watch};
use tokio_util::sync::CancellationToken;

/// The period of the rounds of probes.
const INTERVAL: Duration = Duration::from_millis(500);
/// The timeout of a probe. Connecting within a cluster takes a millisecond; a host without power never answers.
const TIMEOUT: Duration = Duration::from_millis(500);
/// The consecutive unanswered probes after which an endpoint has failed. A full accept queue answers nothing for a
/// second or two, while the application still serves its open connections.
const SILENT_MAX: u32 = 4;
/// How long a starting gateway waits for its first round of probes, so that it does not report a dead instance as
/// ready.
const FIRST_ROUND_WITHIN: Duration = Duration::from_secs(1);
/// The most concurrent probes.
const AT_ONCE: usize = 64;
/// The most addresses probed per round. The rest rely on request failures and the source's readiness.
const ADDRESSES_MAX: usize = 4_096;
/// The most addresses that a log line gives as examples of a change.
const LOGGED_MAX: usize = 3;

/// Returns the addresses to probe, and whether each is an application behind a sidecar.
fn probe_targets(catalog: &LocalCatalog) -> BTreeMap<SocketAddr, bool> {
    let ports = catalog.probed_services().flat_map(|(_, service)| {
        let http: BTreeSet<u16> =
            service.ports.iter().filter(|port| port.protocol.is_http()).map(|port| port.port).collect();
        service.ready_endpoints().flat_map(move |endpoint| {
            let has_sidecar = endpoint.sidecar_port.is_some();
            let applications = endpoint.ports.iter().filter(|(port, _)| http.contains(port));
            let applications = applications.map(|(_, target)| (*target, has_sidecar));
            let ports: Vec<(u16, bool)> = applications.chain(endpoint.sidecar_port.map(|port| (port, false))).collect();
            ports.into_iter().map(|(port, is_behind)| (SocketAddr::new(endpoint.address, port), is_behind))
        })
    });
    ports.take(ADDRESSES_MAX).collect()
}

/// The result of a probe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TcpProbeResult {
    Accepted,
    /// Nothing listens.
    Refused,
    Silence,
    /// The gateway had no port for the probe.
    NotSent,
}

async fn probe(address: SocketAddr) -> (SocketAddr, TcpProbeResult) {
    let answer = match tokio::time::timeout(TIMEOUT, TcpStream::connect(address)).await {
        Ok(Ok(_)) => TcpProbeResult::Accepted,
        Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused => TcpProbeResult::Refused,
        Ok(Err(error)) if PortsExhausted::find_in(&error).is_some() => TcpProbeResult::NotSent,
        Ok(Err(_)) | Err(_) => TcpProbeResult::Silence,
    };
    (address, answer)
}

/// The addresses that fail their probes, each with whether it has ever accepted a connection. A gateway keeps them over
/// a restart: one round cannot tell a dead host from a busy one, nor a dead application from one on loopback.
pub type FailedProbes = BTreeMap<SocketAddr, bool>;

/// The number of consecutive probes that each address has not answered.
#[derive(Default)]
struct Misses {
    known: BTreeMap<SocketAddr, u32>,
    /// The addresses that have ever accepted a connection. An application behind a sidecar may listen on loopback only,
    /// so its refusals count as failures only once it has accepted one.
    accepted: BTreeSet<SocketAddr>,
}

impl Misses {
    /// Continues from the failures before a restart.
    fn resume(failed: &FailedProbes) -> Self {
        Self {
            known: failed.keys().map(|address| (*address, SILENT_MAX)).collect(),
            accepted: failed.iter().filter(|(_, has_accepted)| **has_accepted).map(|(address, _)| *address).collect(),
        }
    }

    fn failures(&self) -> FailedProbes {
        let failed = self.known.iter().filter(|(_, misses)| **misses == SILENT_MAX);
        failed.map(|(address, _)| (*address, self.accepted.contains(address))).collect()
    }

    /// Records one round of probes to `addresses`, and returns the failed addresses.
    fn record_round(
        &mut self,
        addresses: &BTreeMap<SocketAddr, bool>,
        answers: impl IntoIterator<Item = (SocketAddr, TcpProbeResult)>,
    ) -> BTreeSet<SocketAddr> {
        self.accepted.retain(|address| addresses.contains_key(address));
        let mut missed = BTreeMap::new();
        for (address, answer) in answers {
            let before = self.known.get(&address).copied().unwrap_or(0);
            let is_behind_sidecar = addresses.get(&address).copied().unwrap_or(false);
            match answer {
                TcpProbeResult::Accepted => drop(self.accepted.insert(address)),
                TcpProbeResult::Refused if is_behind_sidecar && !self.accepted.contains(&address) => {}
                TcpProbeResult::Refused => drop(missed.insert(address, SILENT_MAX)),
                TcpProbeResult::Silence => drop(missed.insert(address, (before + 1).min(SILENT_MAX))),
                TcpProbeResult::NotSent => drop(missed.insert(address, before)),
            }
        }
        self.known = missed;
        self.failures().into_keys().collect()
    }
}

/// Logs the change with a few examples, because a lost node may have had thousands of endpoints.
fn log_changes(known: &BTreeSet<SocketAddr>, found: &BTreeSet<SocketAddr>) {
    let examples = |of: &BTreeSet<SocketAddr>, without: &BTreeSet<SocketAddr>| {
        of.difference(without).take(LOGGED_MAX).map(SocketAddr::to_string).collect::<Vec<_>>().join(", ")
    };
    let silent = examples(found, known);
    let back = examples(known, found);
    tracing::info!(failed = found.len(), %silent, %back, "the endpoints that do not answer have changed");
}

/// Runs probes and health checks until `shutdown`. Returns the catalog for the view, and the results. Each version of
/// `catalog` is passed on only after its new checks have run; otherwise the gateway would report to its sidecars and
/// peers that no instance is healthy. `failed` begins with the failures of the last run, and gets each change.
pub async fn start(
    catalog: watch::Receiver<Arc<LocalCatalog>>,
    failed: watch::Sender<FailedProbes>,
    shutdown: CancellationToken,
) -> (watch::Receiver<Arc<LocalCatalog>>, watch::Receiver<Arc<LocalHealth>>) {
    let (publish, health) =
        watch::channel(Arc::new(LocalHealth { passed: Some(OrdMap::new()), ..LocalHealth::default() }));
    let first = catalog.borrow().clone();
    let (release, mut checked) = watch::channel(first);
    let checking = health::run_checks(catalog.clone(), publish.clone(), release);
    tokio::spawn(shutdown.clone().run_until_cancelled_owned(checking));
    let (first_round, probed) = oneshot::channel();
    let probing = run_probes(catalog, failed, publish, Some(first_round));
    tokio::spawn(shutdown.run_until_cancelled_owned(probing));
    let _ = tokio::time::timeout(FIRST_ROUND_WITHIN, probed).await;
    // Fails only when the gateway stops.
    let _ = checked.changed().await;
    (checked, health)
}

/// Probes until dropped. Drops `first_round` once the first results are published.
async fn run_probes(
    mut catalog: watch::Receiver<Arc<LocalCatalog>>,
    failed: watch::Sender<FailedProbes>,
    publish: watch::Sender<Arc<LocalHealth>>,
    mut first_round: Option<oneshot::Sender<()>>,
) {
    let before_restart = failed.borrow().clone();
    let mut misses = Misses::resume(&before_restart);
    let mut addresses = BTreeMap::new();
    catalog.mark_changed();
    loop {
        if catalog.borrow().has_changed() {
            let current = catalog.borrow_and_update().clone();
            addresses = probe_targets(&current);
        }
        let probes = futures_util::stream::iter(addresses.keys().copied()).map(probe).buffer_unordered(AT_ONCE);
        let answers: Vec<_> = probes.collect().await;
        let found = misses.record_round(&addresses, answers);
        let failures = misses.failures();
        if *failed.borrow() != failures {
            failed.send_replace(failures);
        }
        publish.send_if_modified(|known| {
            let is_news = known.unresponsive != found;
            if is_news {
                log_changes(&known.unresponsive, &found);
                Arc::make_mut(known).unresponsive = found;
            }
            is_news
        });
        drop(first_round.take());
        sleep_about(INTERVAL).await;
        // Most gateways on Kubernetes have nothing to probe, and need not wake up for that.
        if addresses.is_empty() && catalog.clone().changed().await.is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoint_fails_on_refusal_or_consecutive_timeouts() {
        let address = SocketAddr::from(([10, 0, 0, 1], 80));
        let mut misses = Misses::default();
        let addresses = BTreeMap::from([(address, false)]);
        let mut fails = |answer| !misses.record_round(&addresses, [(address, answer)]).is_empty();
        assert!(fails(TcpProbeResult::Refused) && !fails(TcpProbeResult::Accepted));
        for _ in 1..SILENT_MAX {
            assert!(!fails(TcpProbeResult::Silence));
        }
        assert!(fails(TcpProbeResult::Silence) && fails(TcpProbeResult::Silence) && !fails(TcpProbeResult::Accepted));
        assert!(!fails(TcpProbeResult::Silence), "misses count in a row only");
    }

    #[test]
    fn probe_without_a_local_port_changes_nothing() {
        let address = SocketAddr::from(([10, 0, 0, 1], 80));
        let mut misses = Misses::default();
        let addresses = BTreeMap::from([(address, false)]);
        let mut fails = |answer| !misses.record_round(&addresses, [(address, answer)]).is_empty();
        assert!((0..2 * SILENT_MAX).all(|_| !fails(TcpProbeResult::NotSent)));
        assert!(fails(TcpProbeResult::Refused) && fails(TcpProbeResult::NotSent));
    }

    #[test]
    fn an_application_on_loopback_behind_its_sidecar_does_not_fail() {
        let address = SocketAddr::from(([10, 0, 0, 1], 80));
        let mut misses = Misses::default();
        let behind = BTreeMap::from([(address, true)]);
        let mut fails = |answer| !misses.record_round(&behind, [(address, answer)]).is_empty();
        assert!(!fails(TcpProbeResult::Refused) && !fails(TcpProbeResult::Accepted) && fails(TcpProbeResult::Refused));
    }

    #[test]
    fn failed_endpoint_stays_failed_across_a_restart_until_it_recovers() {
        use TcpProbeResult::{Accepted, Refused, Silence};

        let address = SocketAddr::from(([10, 0, 0, 1], 80));
        let behind = BTreeMap::from([(address, true)]);
        for (first, after_restart, is_failed, case) in [
            (Accepted, Silence, true, "a dead host"),
            (Accepted, Refused, true, "a dead application"),
            (Accepted, Accepted, false, "recovery"),
            (Refused, Refused, false, "the return of an application on loopback"),
        ] {
            let mut before = Misses::default();
            for answer in [first].into_iter().chain([Silence; SILENT_MAX as usize]) {
                before.record_round(&behind, [(address, answer)]);
            }
            let failed = Misses::resume(&before.failures()).record_round(&behind, [(address, after_restart)]);
            assert_eq!(failed.contains(&address), is_failed, "{case}");
        }
    }
}
