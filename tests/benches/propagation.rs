//! Measures propagation times: of one cluster's manifest change to a second cluster's DNS and a third cluster's
//! sidecars, of a rule change to all sidecars of its cluster, and of a share change to the sidecars of all clusters.
//!
//! A service is exported by renaming a file into us-east's manifests. Until the export arrives, eu-central's DNS
//! answers NXDOMAIN and the sidecar in us-west answers 404. The time in us-west ends with the complete response from
//! us-east to the first request that finds the service, so a client that can resolve the service can also call it.
//!
//! A change is committed once a majority of gateways has it on disk, and here they share one disk. The disk's sync time
//! is measured as well, because tail latency caused by the machine also shows there.

use std::fs::{self, File};
use std::io::{self, Write};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use isthmus_tests::bench::{ClusterPart, Demo, Quantity, Report, Samples, run};
use isthmus_tests::harness::{dns, http};
use tokio::time::{MissedTickBehavior, interval, timeout};

/// With this many samples, the 99th percentile excludes the two slowest.
const CHANGES: usize = 200;
/// The polling interval. A reported time is too long by at most this interval plus the duration of one poll.
const PACE: Duration = Duration::from_millis(1);
/// The timeout after which a change counts as lost.
const SHOWN_WITHIN: Duration = Duration::from_secs(10);
/// A page of the registry's file.
const SYNCED_LEN: usize = 4096;
/// The target for the 99th percentile.
const TARGET: Duration = Duration::from_millis(100);

/// The service whose share changes.
const SHARE_SERVICE: &str = "steered";

fn main() -> ExitCode {
    run("propagation", Box::pin(propagation()))
}

/// The measured durations.
#[derive(Default)]
struct Seen {
    export_dns: Vec<Duration>,
    export_sidecar: Vec<Duration>,
    withdrawal_dns: Vec<Duration>,
    withdrawal_sidecar: Vec<Duration>,
    disk_sync: Vec<Duration>,
    rule: Vec<Duration>,
    share: Vec<Duration>,
}

async fn propagation() -> io::Result<Report> {
    let demo = Demo::start(Path::new(isthmus_tests::harness::isthmus(env!("CARGO_BIN_EXE_isthmus")))).await?;
    let exporter = Exporter::of(&demo, "us-east");
    let dns_server = demo.cluster("eu-central").dns;
    let sidecar = demo.cluster("us-west").workload("productpage").outbound;
    let mut seen = Seen::default();
    for number in 0..CHANGES {
        let service = format!("bench-{number}");
        seen.disk_sync.push(sync(&demo.scratch().join("synced"))?);
        let begun = Instant::now();
        let file = exporter.export(&service, "")?;
        let (by_dns, by_sidecar) = both(begun, dns_server, sidecar, &service, Presence::Shown).await?;
        seen.export_dns.push(by_dns);
        seen.export_sidecar.push(by_sidecar);
        let begun = Instant::now();
        fs::remove_file(file)?;
        let (by_dns, by_sidecar) = both(begun, dns_server, sidecar, &service, Presence::Gone).await?;
        seen.withdrawal_dns.push(by_dns);
        seen.withdrawal_sidecar.push(by_sidecar);
    }
    for turn in 0..CHANGES {
        let begun = Instant::now();
        exporter.rule(turn)?;
        seen.rule.push(rule_applied(begun, demo.cluster("us-east"), turn).await?);
    }
    Exporter::of(&demo, "eu-central").export(SHARE_SERVICE, "")?;
    for turn in 0..=CHANGES {
        let (share, cluster) = if turn % 2 == 0 { (100, "us-east") } else { (0, "eu-central") };
        let begun = Instant::now();
        exporter.export(SHARE_SERVICE, &format!("isthmus.dev/share: \"{share}\""))?;
        let took = share_applied(begun, &demo, cluster).await?;
        // Skip the first iteration, which exports the service instead of changing its share.
        seen.share.extend((turn > 0).then_some(took));
    }
    drop(demo);
    let mut report = Report::default();
    report_on(&mut report, "exported, DNS of eu-central", seen.export_dns);
    report_on(&mut report, "exported, called in us-west", seen.export_sidecar);
    report_on(&mut report, "withdrawn, DNS of eu-central", seen.withdrawal_dns);
    report_on(&mut report, "withdrawn, refused in us-west", seen.withdrawal_sidecar);
    report_on(&mut report, "a changed rule, at the last sidecar of us-east", seen.rule);
    report_on(&mut report, "a changed share, at the last sidecar of two clusters", seen.share);
    let disk_sync: Samples = seen.disk_sync.into_iter().collect();
    report.figure("the disk, one sync: p50", Quantity::Time(disk_sync.percentile(50)));
    report.figure("the disk, one sync: p99", Quantity::Time(disk_sync.percentile(99)));
    report.figure("the disk, one sync: slowest", Quantity::Time(disk_sync.max()));
    Ok(report)
}

fn report_on(report: &mut Report, what: &str, seen: Vec<Duration>) {
    let seen: Samples = seen.into_iter().collect();
    report.figure(format!("{what}: p50 of {}", seen.count()), Quantity::Time(seen.percentile(50)));
    report.below(format!("{what}: p99"), Quantity::Time(seen.percentile(99)), Quantity::Time(TARGET));
    report.figure(format!("{what}: slowest"), Quantity::Time(seen.max()));
}

/// Measures how long the disk takes to sync as much data as one entry of the registry's log.
fn sync(path: &Path) -> io::Result<Duration> {
    let mut file = File::create(path)?;
    file.write_all(&[0; SYNCED_LEN])?;
    let begun = Instant::now();
    file.sync_data()?;
    Ok(begun.elapsed())
}

/// Writes manifests for services that are backed by a running application in one cluster.
struct Exporter {
    manifests: PathBuf,
    scratch: PathBuf,
    app: SocketAddr,
}

impl Exporter {
    fn of(demo: &Demo, cluster: &str) -> Self {
        let cluster = demo.cluster(cluster);
        let app = cluster.workload(if cluster.name == "us-east" { "details" } else { "ratings" }).app;
        Self { manifests: cluster.manifests.clone(), scratch: demo.scratch().join("pending.yaml"), app }
    }

    /// Renames a complete file into place, as editors and `kubectl get -o yaml` with `mv` do. Returns its path.
    fn export(&self, service: &str, annotations: &str) -> io::Result<PathBuf> {
        let address = self.app.ip();
        let port = self.app.port();
        let manifests = format!(
            "apiVersion: v1\nkind: Service\nmetadata: {{name: {service}, namespace: shop}}\n\
             spec: {{ports: [{{name: http, port: {port}}}]}}\n\
             ---\napiVersion: discovery.k8s.io/v1\nkind: EndpointSlice\nmetadata:\n  name: {service}-1\n  \
             namespace: shop\n  labels: {{kubernetes.io/service-name: {service}}}\naddressType: IPv4\n\
             endpoints: [{{addresses: [\"{address}\"]}}]\nports: [{{name: http, port: {port}}}]\n\
             ---\napiVersion: multicluster.x-k8s.io/v1beta1\nkind: ServiceExport\n\
             metadata: {{name: {service}, namespace: shop, annotations: {{{annotations}}}}}\n"
        );
        fs::write(&self.scratch, manifests)?;
        let file = self.manifests.join(format!("{service}.yaml"));
        fs::rename(&self.scratch, &file)?;
        Ok(file)
    }

    /// Writes a rule for `details` that puts `turn` in a response header.
    fn rule(&self, turn: usize) -> io::Result<()> {
        let header = format!("{{name: x-turn, value: \"{turn}\"}}");
        let route = format!(
            "apiVersion: gateway.networking.k8s.io/v1\nkind: HTTPRoute\nmetadata: {{name: details, namespace: shop}}\nspec:\n  \
             parentRefs: [{{group: \"\", kind: Service, name: details}}]\n  rules:\n  \
             - filters: [{{type: ResponseHeaderModifier, responseHeaderModifier: {{set: [{header}]}}}}]\n    \
             backendRefs: [{{name: details, port: 9080}}]\n"
        );
        fs::write(&self.scratch, route)?;
        fs::rename(&self.scratch, self.manifests.join("rule.yaml"))
    }
}

/// The expected result of a change.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Presence {
    Shown,
    Gone,
}

/// Returns the times from `begun` until DNS, and until the sidecar, report the service as present or gone.
async fn both(
    begun: Instant,
    server: SocketAddr,
    sidecar: SocketAddr,
    service: &str,
    presence: Presence,
) -> io::Result<(Duration, Duration)> {
    let host = format!("{service}.shop.svc.clusterset.local");
    let url = format!("http://{host}:9080/");
    let by_dns = until(async || {
        let answer = dns::query(server, &host, dns::RecordType::A).await.ok()?;
        let found = match presence {
            Presence::Shown => answer.code == 0 && !answer.addresses().is_empty(),
            Presence::Gone => answer.code == 3,
        };
        found.then(|| begun.elapsed())
    });
    let by_sidecar = until(async || {
        let response = http::get_via_proxy(sidecar, &url).await.ok()?;
        let wanted = match presence {
            Presence::Shown => 200,
            Presence::Gone => 404,
        };
        (response.status == wanted).then(|| begun.elapsed())
    });
    let both = async { tokio::join!(by_dns, by_sidecar) };
    let late = || io::Error::new(io::ErrorKind::TimedOut, format!("no change of {service} showed in {SHOWN_WITHIN:?}"));
    timeout(SHOWN_WITHIN, both).await.map_err(|_| late())
}

/// Returns the time from `begun` until all sidecars of the cluster apply the rule of `turn`. Polls them in sequence.
async fn rule_applied(begun: Instant, cluster: &ClusterPart, turn: usize) -> io::Result<Duration> {
    let turn = turn.to_string();
    let each = async {
        for workload in &cluster.workloads {
            until(async || {
                let url = "http://details.shop.svc.clusterset.local:9080/";
                let response = http::get_via_proxy(workload.outbound, url).await.ok()?;
                (response.field("x-turn") == Some(&turn)).then_some(())
            })
            .await;
        }
        begun.elapsed()
    };
    let late = |_| io::Error::new(io::ErrorKind::TimedOut, format!("a rule did not show in {SHOWN_WITHIN:?}"));
    timeout(SHOWN_WITHIN, each).await.map_err(late)
}

/// Returns the time from `begun` until the sidecars of us-east and us-west all call [`SHARE_SERVICE`] in `cluster`.
async fn share_applied(begun: Instant, demo: &Demo, cluster: &str) -> io::Result<Duration> {
    let url = format!("http://{SHARE_SERVICE}.shop.svc.clusterset.local:9080/");
    let each = async {
        for workload in ["us-east", "us-west"].iter().flat_map(|name| &demo.cluster(name).workloads) {
            let answer = async || http::get_via_proxy(workload.outbound, &url).await.ok()?.json().ok();
            until(async || answer().await.filter(|story| story["cluster"] == cluster)).await;
        }
        begun.elapsed()
    };
    let late = |_| io::Error::new(io::ErrorKind::TimedOut, format!("a share did not show in {SHOWN_WITHIN:?}"));
    timeout(SHOWN_WITHIN, each).await.map_err(late)
}

/// Polls every [`PACE`] until there is a value.
async fn until<T>(mut look: impl AsyncFnMut() -> Option<T>) -> T {
    let mut turn = interval(PACE);
    turn.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        turn.tick().await;
        if let Some(found) = look().await {
            return found;
        }
    }
}
