//! A request through one proxy, HTTP/1.1 in and out, in the clear: the price of a proxy without TLS.

use std::io;

use isthmus_tests::bench::Report;

use crate::backends;
use crate::installed::Programs;
use crate::isthmus::{Cluster, OURS, OUTBOUND, Service, host};
use crate::load::wrk;
use crate::peer::Peer;
use crate::proxies::{self, HAPROXY};
use crate::rounds::take_turns;
use crate::stage::{HTTP, Stage, hosts, open_to_http};
use crate::table::{Tables, judge_processor};

const PROCESSOR_MAX: f64 = 1.0;
const SERVICE: &str = "plain";
/// The headers that a browser sends besides `Host`.
const FIELDS: [&str; 10] = [
    "User-Agent: Mozilla/5.0 (X11; Linux x86_64; rv:140.0) Gecko/20100101 Firefox/140.0",
    "Accept: text/html,application/xhtml+xml,application/xml;q=0.9,*/*;q=0.8",
    "Accept-Language: en-US,en;q=0.5",
    "Accept-Encoding: gzip, deflate, br, zstd",
    "Referer: http://shop.example/products",
    "Cookie: session=0123456789abcdef0123456789abcdef; theme=dark",
    "Upgrade-Insecure-Requests: 1",
    "Sec-Fetch-Dest: document",
    "Sec-Fetch-Mode: navigate",
    "Priority: u=0, i",
];

pub(crate) async fn measure(programs: &Programs, tables: &mut Tables, report: &mut Report) -> io::Result<()> {
    let wrk = programs.wrk.needed()?;
    let stage = Stage::new()?;
    let _backend = backends::nginx(&stage, programs).await?;
    let service =
        Service { name: SERVICE, ports: &[("http", HTTP)], address: stage.ip(hosts::PLAIN), sidecar_port: None };
    let cluster = Cluster::start(&stage, hosts::GATEWAY, &[service.file()]).await?;
    let client = cluster.sidecar(&stage, "client", hosts::CLIENT).await?;
    let mut peers = vec![Peer::new(OURS, stage.at(hosts::CLIENT, OUTBOUND), vec![client])];
    peers.extend(proxies::haproxy_hop(&stage, programs).await?);
    peers.extend(proxies::nginx_hop(&stage, programs).await?);
    peers.extend(proxies::envoy_hop(&stage, programs).await?);
    open_to_http(&peers, SERVICE).await?;
    let host = format!("{}:{HTTP}", host(SERVICE));
    for (fields, title, what) in [
        (&[][..], "hop: HTTP/1.1 through one proxy", "hop: CPU a request for HAProxy's (aim 0.85)"),
        (&FIELDS, "hop: the same with ten header fields", "hop: the same with ten header fields (aim 0.85)"),
    ] {
        let ask = async |peer: &Peer, duration| wrk::run(wrk, peer, (&host, fields), duration).await;
        let rows = take_turns(&peers, ask).await?;
        judge_processor(report, what, &rows, &[HAPROXY], PROCESSOR_MAX);
        tables.add(title, "request", rows);
    }
    Ok(())
}
