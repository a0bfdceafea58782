//! `isthmus demo --check`: a smoke test of an installed binary. The clusters have joined, names resolve, and calls and
//! connections arrive. Failures and recovery are tested in `tests/e2e`.

mod call;
mod dns;
mod names;

use std::time::{Duration, Instant};

use anyhow::{Context, ensure};

use super::admin::Admin;
use super::layout::{DemoCluster, Layout, authority, service, service_name};
use super::notice::print;
use super::patience::until;
use super::processes::Fleet;
use super::{http, start};

/// How long a change of the federation may take to show: an election and a few health intervals.
const SETTLED_WITHIN: Duration = Duration::from_secs(20);

/// The context of a step.
#[derive(Clone, Copy)]
struct CheckContext<'a> {
    layout: &'a Layout,
    fleet: &'a Fleet,
}

/// Runs the check.
///
/// # Errors
/// The step that failed, and why.
pub(super) async fn run(layout: &Layout, fleet: &Fleet, ready: Duration) -> anyhow::Result<()> {
    let begun = Instant::now();
    let check = CheckContext { layout, fleet };
    print(format_args!("ready    {:>6} ms", ready.as_millis()))?;
    check.step("join", check.join()).await?;
    check.step("resolve", names::resolve(check)).await?;
    check.step("call", check.call()).await?;
    check.step("tcp", check.tcp()).await?;
    print(format_args!("all steps passed in {:.1} s", begun.elapsed().as_secs_f64()))
}

impl CheckContext<'_> {
    async fn step(&self, what: &str, step: impl Future<Output = anyhow::Result<String>>) -> anyhow::Result<()> {
        let begun = Instant::now();
        let done = tokio::select! {
            done = Box::pin(step) => done,
            death = self.fleet.death() => {
                let death = death?;
                Err(anyhow::anyhow!("{death}\n{}", death.log_tail()))
            }
        };
        let took = begun.elapsed().as_millis();
        match done {
            Ok(seen) => print(format_args!("ok       {took:>6} ms  {what}: {seen}")),
            Err(error) => {
                print(format_args!("FAILED   {took:>6} ms  {what}"))?;
                Err(error.context(format!("the step \"{what}\" failed")))
            }
        }
    }

    fn east_cluster(&self) -> &DemoCluster {
        self.layout.founder()
    }

    fn west_cluster(&self) -> &DemoCluster {
        self.layout.cluster("us-west")
    }

    fn eu_cluster(&self) -> &DemoCluster {
        self.layout.cluster("eu-central")
    }

    /// Checks that every gateway lists the three clusters and three voters. A kept state directory may have more
    /// members.
    async fn join(&self) -> anyhow::Result<String> {
        start::is_complete(self.layout).await?;
        let status = Admin::from_cluster(self.east_cluster()).status().await?;
        let leader = status.registry.leader.and_then(|member| member.cluster).context("nobody leads the registry")?;
        let counts = status.clusters;
        let clusters = counts.up + counts.down + counts.unknown;
        let voters = status.registry.voters.len();
        Ok(format!("every gateway lists {clusters} clusters and {voters} voters, {leader} leads"))
    }

    /// Calls over HTTP by all three paths; the call tree must be complete and every callee must know its caller.
    async fn call(&self) -> anyhow::Result<String> {
        let page = call::get_via_proxy(self.west_cluster().config.listen.egress, service("productpage"))
            .await
            .context("egress")?;
        call::ensure_whole(&page)?;
        let gateway = call::text(&page, "/caller")?;
        ensure!(gateway.starts_with("spiffe://us-west.acme.mesh/"), "productpage was called by {gateway}");
        let outbound = self.east_cluster().workload("productpage").outbound();
        let reviews = call::get_via_proxy(outbound, service("reviews")).await.context("outbound")?;
        call::ensure_whole(&reviews)?;
        let caller = call::text(&reviews, "/caller")?;
        ensure!(caller == "spiffe://us-east.acme.mesh/ns/shop/sa/productpage", "reviews was called by {caller}");
        ensure!(call::text(&reviews, "/cluster")? == "us-east", "a local instance comes first");
        let details = service("details");
        let vip = dns::address(self.eu_cluster().config.listen.dns, &service_name(details.name).host()).await?;
        let answer = call::get_directly((vip, details.port).into(), details).await.context("virtual address")?;
        ensure!(call::text(&answer, "/cluster")? == "us-east", "details runs in us-east only: {answer}");
        Ok(format!("egress of us-west, sidecar in us-east as {caller}, {vip} in eu-central"))
    }

    /// Connects over plain TCP, by CONNECT and by virtual address.
    async fn tcp(&self) -> anyhow::Result<String> {
        let greeter = service("greeter");
        let outbound = self.east_cluster().workload("productpage").outbound();
        let connected = until(SETTLED_WITHIN, "a greeting by CONNECT", async || {
            call::greet(http::connect(outbound, &authority(greeter)).await?).await
        });
        let connected = connected.await?;
        let vip = dns::address(self.east_cluster().config.listen.dns, &service_name(greeter.name).host()).await?;
        let direct = until(SETTLED_WITHIN, "a greeting at the virtual address", async || {
            call::greet(tokio::net::TcpStream::connect((vip, greeter.port)).await?).await
        });
        let direct = direct.await?;
        for greeting in [&connected, &direct] {
            ensure!(greeting.starts_with("hello from ") && greeting.ends_with("/greeter"), "greeted with {greeting:?}");
        }
        Ok(format!("\"{connected}\" by CONNECT, \"{direct}\" at {vip}"))
    }
}
