//! The cost of a plug-in that adds a header to a request and its response: HTTP/1.1 through one proxy, with and without
//! it.

use std::fs;
use std::io;
use std::path::Path;
use std::time::Duration;

use isthmus_tests::bench::{Quantity, Report};
use isthmus_tests::harness::http;
use isthmus_tests::plugins::compile;

use crate::backends;
use crate::installed::Programs;
use crate::isthmus::{Cluster, OURS, OUTBOUND, Service, host};
use crate::load::wrk;
use crate::peer::Peer;
use crate::proxies::{self, ENVOY, ENVOY_PLUGIN};
use crate::rounds::{Seen, take_turns};
use crate::stage::{HTTP, Stage, hosts, open, open_to_http};
use crate::table::Tables;

const SERVICE: &str = "plain";
/// The label of Isthmus's rows with a plug-in.
const OURS_PLUGIN: &str = "Isthmus, plug-in";
/// The plug-in's maximum processor time, as a multiple of that in Envoy.
const PROCESSOR_MAX: f64 = 1.0;
/// As users write it.
const OBJECT: &str = "apiVersion: extensions.istio.io/v1alpha1\nkind: WasmPlugin\nmetadata: {name: headers, namespace: shop}\n\
                      spec: {url: \"file://headers.wasm\"}\n";

pub(crate) async fn measure(programs: &Programs, tables: &mut Tables, report: &mut Report) -> io::Result<()> {
    let Ok(plugins) = compile().inspect_err(|error| println!("  left out: {error}")) else { return Ok(()) };
    let plugin = plugins.join("headers.wasm");
    let wrk = programs.wrk.needed()?;
    let stage = Stage::new()?;
    let _backend = backends::nginx(&stage, programs).await?;
    let (_gateway, plain) = sidecar(&stage, (OURS, hosts::GATEWAY, hosts::CLIENT), None).await?;
    let plugged = (OURS_PLUGIN, hosts::OTHER_GATEWAY, hosts::PLUGIN_CLIENT);
    let (_other_gateway, plugged) = sidecar(&stage, plugged, Some(&plugin)).await?;
    let mut peers = vec![plain, plugged];
    peers.extend(proxies::envoy_hop(&stage, programs).await?);
    peers.extend(proxies::envoy_hop_with_plugin(&stage, programs, &plugin).await?);
    open_to_http(&peers, SERVICE).await?;
    let host = format!("{}:{HTTP}", host(SERVICE));
    open(&peers, async |peer| {
        let is_plugged = http::get_as(peer.at, &host, "/").await?.field("x-plugin").is_some();
        let should_be = [OURS_PLUGIN, ENVOY_PLUGIN].contains(&peer.name.as_str());
        if is_plugged == should_be { Ok(()) } else { Err(io::Error::other("the plug-in does not run")) }
    })
    .await?;
    let rows = take_turns(&peers, async |peer, duration| wrk::run(wrk, peer, (&host, &[]), duration).await).await?;
    if let (Some(ours), Some(theirs)) = (cost(&rows, OURS, OURS_PLUGIN), cost(&rows, ENVOY, ENVOY_PLUGIN)) {
        let ratio = Quantity::Times(ours.as_secs_f64() / theirs.as_secs_f64());
        report.at_most("plugin: its CPU a request for that in Envoy", ratio, Quantity::Times(PROCESSOR_MAX));
    }
    tables.add("plugin: HTTP/1.1 through one proxy", "request", rows);
    Ok(())
}

/// A caller's sidecar, and its cluster.
async fn sidecar(
    stage: &Stage,
    (row, gateway, client): (&str, u8, u8),
    plugin: Option<&Path>,
) -> io::Result<(Cluster, Peer)> {
    let service =
        Service { name: SERVICE, ports: &[("http", HTTP)], address: stage.ip(hosts::PLAIN), sidecar_port: None };
    let cluster = Cluster::start(stage, gateway, &[service.file()]).await?;
    if let Some(plugin) = plugin {
        fs::create_dir_all(cluster.directory().join("plugins"))?;
        fs::copy(plugin, cluster.directory().join("plugins/headers.wasm"))?;
        fs::write(cluster.directory().join("manifests/headers.yaml"), OBJECT)?;
    }
    let sidecar = cluster.sidecar(stage, "client", client).await?;
    Ok((cluster, Peer::new(row, stage.at(client, OUTBOUND), vec![sidecar])))
}

/// Returns the processor time that the plug-in adds to a request.
fn cost(rows: &[Seen], without: &str, with: &str) -> Option<Duration> {
    let each = |name: &str| rows.iter().find(|row| row.name == name).map(|row| row.each);
    Some(each(with)?.saturating_sub(each(without)?).max(Duration::from_nanos(1)))
}
