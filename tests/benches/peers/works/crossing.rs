//! A request to another cluster, with the processor time of all proxies on its way.
//!
//! With sidecars, it passes the caller's sidecar, the other cluster's gateway, which passes TLS on, and the
//! application's sidecar. Three HAProxys and three Envoys stand in the same places. Without sidecars, it passes both
//! gateways.
//!
//! A proxy keeps examples of all calls, but compares clusters only if several have the service. For that cost, two
//! further services also have an instance in the caller's cluster. It is not ready, so that their calls cross too.
//! Shares or priorities would make them cross as well, but would turn the comparison off.

use std::io;
use std::slice;
use std::sync::Arc;
use std::time::Duration;

use isthmus_tests::bench::{Quantity, Report};

use crate::backends;
use crate::installed::Programs;
use crate::isthmus::{Cluster, INBOUND, Mode, OUTBOUND, Service, host};
use crate::load::CLIENTS;
use crate::load::h2load::Gets;
use crate::peer::Peer;
use crate::proxies::{self, ENVOY, HAPROXY};
use crate::rounds::{Seen, take_turns_of};
use crate::stage::{HTTP, Stage, hosts, open_to_http};
use crate::table::{Tables, judge_processor};

/// The most CPU with sidecars, as a multiple of HAProxy's: at a fixed rate, and saturated.
const PACED_MAX: f64 = 1.15;
const SATURATED_MAX: f64 = 1.2;
/// The most CPU with sidecars for large answers, as a multiple of Envoy's.
const LARGE_MAX: f64 = 0.7;
/// The most CPU without sidecars, as a multiple of that with them.
const GATEWAYS_MAX: f64 = 1.0;

/// The length of a turn. It is shorter than elsewhere, so that the 21 rows take less than five minutes.
const ROUND: Duration = Duration::from_secs(3);
/// The length of the bearer token in each request, in bytes: that of a usual JWT.
const TOKEN_LEN: usize = 800;

/// The loads, with their titles.
const SLOW: (&str, Gets) = ("100 a second", Gets { connections: 4, rate: Some(25), answer_len: 1_000 });
const BRISK: (&str, Gets) = ("1,000 a second", Gets { connections: 10, rate: Some(100), answer_len: 1_000 });
const SATURATED: (&str, Gets) = ("saturated", Gets { connections: CLIENTS, rate: None, answer_len: 1_000 });
const LARGE: (&str, Gets) = ("answers of 1 MB", Gets { connections: 4, rate: None, answer_len: 1_000_000 });

/// The labels of the rows.
const SIDECARS: &str = "Isthmus, sidecars";
const GATEWAYS: &str = "Isthmus, gateways";
const SIDECARS_COMPARED: &str = "Isthmus, sidecars, service in both clusters";
const GATEWAYS_COMPARED: &str = "Isthmus, gateways, service in both clusters";
const DIRECT: &str = "no proxy";

/// The services with and without a sidecar: in the other cluster only, and in both.
const MESHED: &str = "meshed";
const PLAIN: &str = "plain";
const MESHED_IN_BOTH: &str = "meshed-in-both";
const PLAIN_IN_BOTH: &str = "plain-in-both";

pub(crate) async fn measure(programs: &Programs, tables: &mut Tables, report: &mut Report) -> io::Result<()> {
    let stage = Stage::new()?;
    let _backend = backends::nginx(&stage, programs).await?;
    let [sidecars, gateways] = start_isthmus(&stage).await?;
    let compared = [renamed(&sidecars, SIDECARS_COMPARED), renamed(&gateways, GATEWAYS_COMPARED)];
    let direct = [Peer::new(DIRECT, stage.at(hosts::PLAIN, HTTP), Vec::new())];
    let mut ways = vec![sidecars, gateways];
    ways.extend(proxies::haproxy_crossing(&stage, programs).await?);
    ways.extend(proxies::envoy_crossing(&stage, programs).await?);
    for peer in ways.iter().chain(&compared) {
        open_to_http(slice::from_ref(peer), service_of(peer)).await?;
    }

    let rows = run(&stage, programs, SLOW, &ways, tables).await?;
    judge_small_answers(report, SLOW.0, &rows, PACED_MAX);

    let rows = run(&stage, programs, BRISK, &[&ways[..], &compared, &direct].concat(), tables).await?;
    judge_small_answers(report, BRISK.0, &rows, PACED_MAX);
    report_comparison(report, BRISK.0, &rows);
    report_added_latency(report, BRISK.0, &rows);

    let rows = run(&stage, programs, SATURATED, &[&ways[..], &compared].concat(), tables).await?;
    judge_small_answers(report, SATURATED.0, &rows, SATURATED_MAX);
    report_comparison(report, SATURATED.0, &rows);

    let rows = run(&stage, programs, LARGE, &ways, tables).await?;
    let what = format!("crossing, {}: CPU with sidecars for Envoy's (aim 0.55)", LARGE.0);
    judge_processor(report, &what, &rows, &[ENVOY], LARGE_MAX);
    Ok(())
}

/// Starts two clusters, and returns the ways with and without sidecars.
async fn start_isthmus(stage: &Stage) -> io::Result<[Peer; 2]> {
    let service =
        |name, host, sidecar_port| Service { name, ports: &[("http", HTTP)], address: stage.ip(host), sidecar_port };
    let near = [
        service(MESHED_IN_BOTH, hosts::UNREADY, Some(INBOUND)).unready_file(),
        service(PLAIN_IN_BOTH, hosts::UNREADY, None).unready_file(),
    ];
    let far = [
        service(MESHED, hosts::SERVER, Some(INBOUND)).file(),
        service(MESHED_IN_BOTH, hosts::SERVER, Some(INBOUND)).file_as(MESHED),
        service(PLAIN, hosts::PLAIN, None).file(),
        service(PLAIN_IN_BOTH, hosts::PLAIN, None).file_as(PLAIN),
    ];

    let near = Cluster::start_with(stage, hosts::GATEWAY, &near, "", Mode::DefaultThreads).await?;
    let far = near.invite(stage, hosts::OTHER_GATEWAY, &far, Mode::DefaultThreads).await?;
    let server = far.sidecar(stage, MESHED, hosts::SERVER).await?;
    let client = near.sidecar(stage, "client", hosts::CLIENT).await?;

    let mut sidecars = Peer::new(SIDECARS, stage.at(hosts::CLIENT, OUTBOUND), vec![client, server]);
    let mut gateways = Peer::new(GATEWAYS, stage.at(hosts::GATEWAY, OUTBOUND), vec![near.gateway]);
    let far_gateway = Arc::new(far.gateway);
    sidecars.processes.push(Arc::clone(&far_gateway));
    gateways.processes.push(far_gateway);
    Ok([sidecars, gateways])
}

/// Returns the same proxies under another label.
fn renamed(peer: &Peer, label: &str) -> Peer {
    Peer { name: label.to_owned(), ..peer.clone() }
}

/// Returns the service that is called through `peer`. The other proxies take any name.
fn service_of(peer: &Peer) -> &'static str {
    match peer.name.as_str() {
        GATEWAYS => PLAIN,
        SIDECARS_COMPARED => MESHED_IN_BOTH,
        GATEWAYS_COMPARED => PLAIN_IN_BOTH,
        _ => MESHED,
    }
}

/// Sends one load through each of `peers` in turn, and adds its table.
async fn run(
    stage: &Stage,
    programs: &Programs,
    (title, gets): (&str, Gets),
    peers: &[Peer],
    tables: &mut Tables,
) -> io::Result<Vec<Seen>> {
    let h2load = programs.h2load.needed()?;
    let path = backends::answer_of(stage, gets.answer_len)?;
    let fields = [
        "accept: application/json".to_owned(),
        format!("authorization: Bearer {}", "a1B2".repeat(TOKEN_LEN / 4)),
        "x-tenant: acme".to_owned(),
        "accept-language: en-US,en;q=0.9".to_owned(),
    ];

    let load = async |peer: &Peer, duration| {
        let host = format!("{}:{HTTP}", host(service_of(peer)));
        gets.run(h2load, stage.directory(), peer, (&host, &path, &fields), duration).await
    };
    let rows = take_turns_of(ROUND, peers, load).await?;
    tables.add(format!("crossing: HTTP/1.1 to another cluster, {title}"), "request", rows.clone());
    Ok(rows)
}

fn row<'a>(rows: &'a [Seen], label: &str) -> Option<&'a Seen> {
    rows.iter().find(|row| row.name == label)
}

/// Returns the processor time of one row as a multiple of another's.
fn ratio(rows: &[Seen], label: &str, base: &str) -> Option<Quantity> {
    Some(Quantity::Times(row(rows, label)?.each.div_duration_f64(row(rows, base)?.each)))
}

/// Compares the way with sidecars with HAProxy, and the way without with that with sidecars.
fn judge_small_answers(report: &mut Report, title: &str, rows: &[Seen], limit: f64) {
    let what = format!("crossing, {title}: CPU with sidecars for HAProxy's (aim 0.90)");
    judge_processor(report, &what, rows, &[HAPROXY], limit);

    if let Some(ratio) = ratio(rows, GATEWAYS, SIDECARS) {
        let what = format!("crossing, {title}: CPU without sidecars for that with them (aim 0.80)");
        report.at_most(what, ratio, Quantity::Times(GATEWAYS_MAX));
    }
}

/// Reports the cost of comparing clusters.
fn report_comparison(report: &mut Report, title: &str, rows: &[Seen]) {
    for (compared, base) in [(SIDECARS_COMPARED, SIDECARS), (GATEWAYS_COMPARED, GATEWAYS)] {
        if let Some(ratio) = ratio(rows, compared, base) {
            let what = format!("crossing, {title}: CPU with a comparison of clusters for that without ({base})");
            report.figure(what, ratio);
        }
    }
}

/// Reports by how much each way's percentiles exceed those of a direct call.
fn report_added_latency(report: &mut Report, title: &str, rows: &[Seen]) {
    let Some(direct) = row(rows, DIRECT) else { return };
    for way in [SIDECARS, GATEWAYS, HAPROXY, ENVOY].into_iter().filter_map(|label| row(rows, label)) {
        for (percentile, through, base) in [("p50", way.p50, direct.p50), ("p99", way.p99, direct.p99)] {
            let Some((through, base)) = through.zip(base) else { continue };
            let what = format!("crossing, {title}: added {percentile} ({})", way.name);
            report.figure(what, Quantity::Time(through.saturating_sub(base)));
        }
    }
}
