//! Measures real gateways with large manifests: a federation of 10,000 services, and namespaces that exceed a shared
//! limit.

#[path = "../e2e/federation.rs"]
#[allow(dead_code, clippy::panic, reason = "shared with the end-to-end tests, which use all of it")]
mod federation;

use std::io;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use federation::{Cluster, resident, start};
use isthmus_tests::bench::{Quantity, Report, run};
use isthmus_tests::harness::dns::RecordType::A;
use isthmus_tests::harness::{peak, wait_until};
use tokio::time::sleep;

/// The number of manifests per file. A short-form manifest expands to three objects, and a file may have 2,000 objects.
const MANIFESTS_PER_FILE: usize = 500;
/// Time after which the memory for reading the files has been released.
const SETTLE_TIME: Duration = Duration::from_secs(10);
const SERVICES: usize = 10_000;
/// The memory target for a gateway with [`SERVICES`] services.
const MEMORY_MAX: Quantity = Quantity::Bytes(120_000_000);

fn main() -> ExitCode {
    run("large", Box::pin(large()))
}

async fn large() -> io::Result<Report> {
    let mut report = Report::default();
    many_services(&mut report).await?;
    let wildcards = (0..750).map(wildcard).chain((0..24_000).map(|number| host_rule(number, number % 750)));
    over_limit(&mut report, "750 wildcards and 24,000 hosts", wildcards).await?;
    over_limit(&mut report, "500,000 Services", (0..500_000).map(service)).await?;
    Ok(report)
}

async fn many_services(report: &mut Report) -> io::Result<()> {
    let [mut east, mut west] = start(["us-east", "us-west"]).await;
    write(&east, (0..SERVICES).map(|number| export(&east, &format!("s-{number}"))));
    let has_all = async || west.admin("/v1/status").await.is_some_and(|status| status["services"] == SERVICES);
    wait_until("all services in the other cluster", has_all).await;
    sleep(SETTLE_TIME).await;
    for (which, cluster) in [("exporting", &mut east), ("other", &mut west)] {
        let what = format!("{SERVICES} services: the {which} gateway, resident");
        report.below(what, Quantity::Bytes(resident(pid(cluster)?)), MEMORY_MAX);
    }
    Ok(())
}

/// Exceeds a gateway's object limit from one namespace, then measures how long an export in another namespace takes to
/// apply.
async fn over_limit(report: &mut Report, name: &str, manifests: impl Iterator<Item = String>) -> io::Result<()> {
    let [mut cluster] = start(["us-east"]).await;
    let (took, most) = peak(pid(&mut cluster)?, async {
        write(&cluster, manifests);
        // When this file's service resolves, the gateway has read all earlier files too.
        cluster.write("first.yaml", &export(&cluster, "first"));
        let is_known = async || !cluster.dig(&federation::host("first"), A).await.addresses().is_empty();
        wait_until("the files to be read", is_known).await;
        sleep(SETTLE_TIME).await;
        let begun = Instant::now();
        cluster.write("second.yaml", &export(&cluster, "second"));
        cluster.vip("second").await;
        begun.elapsed()
    })
    .await;
    let problems = cluster.admin("/v1/problems").await.unwrap_or_default();
    let reason = problems["problems"][0]["reason"].as_str().ok_or_else(|| io::Error::other("no limit was reported"))?;
    println!("  {name}: {reason}");
    report.figure(format!("{name}: resident, at most"), Quantity::Bytes(most));
    report.figure(format!("{name}: until another namespace's export applies"), Quantity::Time(took));
    Ok(())
}

fn pid(cluster: &mut Cluster) -> io::Result<u32> {
    cluster.process().pid().ok_or_else(|| io::Error::other("the gateway has ended"))
}

fn write(cluster: &Cluster, manifests: impl Iterator<Item = String>) {
    for (number, manifests) in Vec::from_iter(manifests).chunks(MANIFESTS_PER_FILE).enumerate() {
        cluster.write(&format!("large-{number}.yaml"), &manifests.join("\n---\n"));
    }
}

/// Returns the manifest of an exported service. All exports share one instance, so that only one is probed.
fn export(cluster: &Cluster, name: &str) -> String {
    format!("{{service: shop/{name}, ports: {{http: 9080, grpc: 9090}}, instances: [{}]}}", cluster.host(20))
}

fn service(number: usize) -> String {
    format!(
        "{{apiVersion: v1, kind: Service, metadata: {{name: s-{number}, namespace: big}}, spec: {{ports: [{{port: 80}}]}}}}"
    )
}

fn wildcard(number: usize) -> String {
    let spec = format!("{{hosts: ['*.d{number}.example.com'], ports: [{{number: 80, name: http, protocol: HTTP}}]}}");
    istio("ServiceEntry", number, &spec)
}

fn host_rule(number: usize, wildcard: usize) -> String {
    let host = format!("h{number}.d{wildcard}.example.com");
    let spec = format!("{{hosts: [{host}], http: [{{timeout: 5s, route: [{{destination: {{host: {host}}}}}]}}]}}");
    istio("VirtualService", number, &spec)
}

fn istio(kind: &str, number: usize, spec: &str) -> String {
    format!(
        "{{apiVersion: networking.istio.io/v1, kind: {kind}, metadata: {{name: o-{number}, namespace: big}}, spec: {spec}}}"
    )
}
