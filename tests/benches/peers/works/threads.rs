//! Many clients through one proxy with one thread and with several: a gateway, a sidecar and Envoy.

use std::io;
use std::thread::available_parallelism;

use isthmus_proxy::net::accept::raise_file_limit;
use isthmus_tests::bench::{Quantity, Report};
use rustix::process::{Resource, getrlimit};

use crate::backends;
use crate::installed::Programs;
use crate::isthmus::{Cluster, Mode, OUTBOUND, Service, host};
use crate::load::crowd;
use crate::peer::Peer;
use crate::proxies::{self, ENVOY};
use crate::rounds::{Seen, take_turns};
use crate::stage::{HTTP, Stage, hosts, open_to_http};
use crate::table::Tables;

const THREADS: [u8; 3] = [1, 2, 4];
/// In rising order, because a process reports only its highest memory use.
const CONNECTIONS: [usize; 2] = [1_000, 10_000];
/// The most CPU per request with more threads than cores, as a multiple of that with as many.
const SURPLUS_MAX: f64 = 1.10;
const OURS: [&str; 2] = ["gateway", "sidecar"];
const SERVICE: &str = "plain";
/// Lifts the default of 4,096 requests under way to one service.
const LIMITS: &str = "
apiVersion: networking.istio.io/v1
kind: DestinationRule
metadata: {name: plain, namespace: shop}
spec: {host: plain, trafficPolicy: {connectionPool: {http: {http2MaxRequests: 16384}}}}
";

pub(crate) async fn measure(programs: &Programs, tables: &mut Tables, report: &mut Report) -> io::Result<()> {
    // For the clients, and for Envoy, which inherits it.
    raise_file_limit();
    let stage = Stage::new()?;
    let _backend = backends::nginx(&stage, programs).await?;
    let mut peers = Vec::new();
    for threads in THREADS {
        peers.extend(start(&stage, programs, threads).await?);
    }
    open_to_http(&peers, SERVICE).await?;
    let request = crowd::request(&format!("{}:{HTTP}", host(SERVICE)));
    // A client takes two descriptors, and each of Envoy's threads keeps spare connections of its own.
    let files = getrlimit(Resource::Nofile).current.and_then(|files| usize::try_from(files).ok());
    for connections in CONNECTIONS.map(|wanted| files.map_or(wanted, |files| wanted.min(files / 5 * 2))) {
        let rows =
            take_turns(&peers, async |peer, duration| crowd::run(peer, &request, connections, duration).await).await?;
        let title = format!("threads: {connections} connections");
        judge(report, &title, &rows)?;
        for peer in &peers {
            report.figure(format!("{title}, most memory of {}", peer.name), Quantity::Bytes(peer.peak()?));
        }
        tables.add(title, "request", rows);
    }
    Ok(())
}

fn row(kind: &str, threads: u8) -> String {
    format!("{kind}, {threads}")
}

/// Starts each kind of proxy with so many threads.
async fn start(stage: &Stage, programs: &Programs, threads: u8) -> io::Result<Vec<Peer>> {
    let [gateway, sidecar, envoy] = hosts::THREADED.map(|first| first + threads);
    let mode = Mode::Threads(threads);
    let service =
        Service { name: SERVICE, ports: &[("http", HTTP)], address: stage.ip(hosts::PLAIN), sidecar_port: None };
    let manifests = [service.file(), ("limits.yaml".to_owned(), LIMITS.to_owned())];
    let cluster = Cluster::start_with(stage, gateway, &manifests, "", mode).await?;
    let client = cluster.sidecar_with(stage, "client", sidecar, mode).await?;
    let ours = OURS.into_iter().zip([(gateway, cluster.gateway), (sidecar, client)]);
    let ours =
        ours.map(|(kind, (host, process))| Peer::new(row(kind, threads), stage.at(host, OUTBOUND), vec![process]));
    let envoy = proxies::envoy_hop_with(stage, programs, &row(ENVOY, threads), envoy, threads, "").await?;
    Ok(ours.chain(envoy).collect())
}

/// Compares the most threads with the most that have a core each, if the machine has too few.
fn judge(report: &mut Report, title: &str, rows: &[Seen]) -> io::Result<()> {
    let cores = available_parallelism()?.get();
    let [.., most] = THREADS;
    let fitting = THREADS.into_iter().rfind(|threads| usize::from(*threads) <= cores);
    let Some(fitting) = fitting.filter(|fitting| *fitting < most) else { return Ok(()) };
    for kind in OURS {
        let each = |threads| rows.iter().find(|seen| seen.name == row(kind, threads)).map(|seen| seen.each);
        if let Some((surplus, enough)) = each(most).zip(each(fitting)) {
            let what = format!("{title}, CPU a request of a {kind} with {most} threads for that with {fitting}");
            report.at_most(what, Quantity::Times(surplus.div_duration_f64(enough)), Quantity::Times(SURPLUS_MAX));
        }
    }
    Ok(())
}
