//! Queries for the addresses of services: with few names, with many, and while something always changes.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use isthmus_tests::bench::Report;
use tokio::time::sleep;

use super::catalog::{catalog, names};
use crate::installed::Programs;
use crate::isthmus::{Cluster, DNS, Mode, Service, host};
use crate::load::dnsperf;
use crate::peer::Peer;
use crate::proxies::{self, KNOT};
use crate::rounds::take_turns;
use crate::stage::{HTTP, Stage, hosts, open};
use crate::table::{Tables, judge_processor};

/// The CPU of a query, as a multiple of Knot's. Clients cache names for 5 s, so one path to an answer is worth more.
const PROCESSOR_MAX: f64 = 2.0;
/// The maximum processor time with many names or with changes, as a multiple of that with few names.
const GROWTH_MAX: f64 = 1.1;
const FEW: (&str, usize) = ("Isthmus, 1,000 names", 1_000);
const MANY: (&str, usize) = ("Isthmus, 50,000 names", 50_000);
const CHANGING: (&str, usize) = ("Isthmus, 10 changes a second", 1_000);
const CHANGE_EVERY: Duration = Duration::from_millis(100);

/// The range that names resolve to: benchmark addresses (RFC 2544), on which nothing listens.
const ADDRESSES: &str = "vip_range: 198.18.0.0/15\n";

pub(crate) async fn measure(
    programs: &Programs,
    is_brief: bool,
    tables: &mut Tables,
    report: &mut Report,
) -> io::Result<()> {
    let dnsperf = programs.dnsperf.needed()?;
    let stage = Stage::new()?;
    let mut peers = Vec::new();
    let mut directory = PathBuf::new();
    for ((name, services), host) in
        [(FEW, hosts::GATEWAY), (MANY, hosts::OTHER_GATEWAY), (CHANGING, hosts::CHANGING_GATEWAY)]
    {
        if is_brief && name == MANY.0 {
            continue;
        }
        let manifests = catalog(&stage, services, |_| String::new());
        let cluster = Cluster::start_with(&stage, host, &manifests, ADDRESSES, Mode::USUAL).await?;
        cluster.agreed(services).await?;
        directory = cluster.directory().to_owned();
        peers.push(Peer::new(name, stage.at(host, DNS), vec![cluster.gateway]));
    }
    // The names that all have.
    let asked: Vec<String> = names(FEW.1).iter().map(|name| host(name)).collect();
    peers.extend(proxies::knot(&stage, programs, &asked).await?);
    dnsperf::write(stage.directory(), asked.into_iter())?;
    let ask = async |peer: &Peer, duration| dnsperf::run(dnsperf, stage.directory(), peer, duration).await;
    open(&peers, async |peer| ask(peer, Duration::from_secs(1)).await.map(drop)).await?;
    let manifests = directory.join("manifests");
    let rows = tokio::select! {
        rows = take_turns(&peers, ask) => rows?,
        error = change(&stage, &manifests) => return Err(error),
    };
    judge_processor(report, "dns: CPU a query for knot's", &rows, &[KNOT], PROCESSOR_MAX);
    for (name, what) in [
        (MANY.0, "dns: CPU a query with 50,000 names for that with 1,000"),
        (CHANGING.0, "dns: CPU a query with 10 changes a second for that without"),
    ] {
        let Some(row) = rows.iter().find(|row| row.name == name) else { continue };
        judge_processor(report, what, &[row.clone(), rows[0].clone()], &[FEW.0], GROWTH_MAX);
    }
    tables.add("dns: addresses of services", "query", rows);
    Ok(())
}

/// Has one service after the other come and go, without end.
async fn change(stage: &Stage, manifests: &Path) -> io::Error {
    for number in 0_u64.. {
        let name = format!("comes-{}", number % 2);
        let service =
            Service { name: &name, ports: &[("http", HTTP)], address: stage.ip(hosts::PLAIN), sidecar_port: None };
        if let Err(error) = fs::write(manifests.join("changing.yaml"), service.manifest()) {
            return error;
        }
        sleep(CHANGE_EVERY).await;
    }
    io::ErrorKind::Other.into()
}
