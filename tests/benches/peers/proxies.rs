//! The other proxies, each configured as its manual recommends, with one worker and no access log.

use std::fs;
use std::io;
use std::net::SocketAddr;
use std::path::Path;

use isthmus_tests::harness::{Process, Spawn};

use super::backends::start_nginx;
use super::config::{fill, write};
use super::installed::Programs;
use super::isthmus::tls_sni;
use super::peer::{Peer, listening};
use super::stage::{ECHO, FLOOD, GRPC, HTTP, PEER, Stage, TLS, hosts};
use super::trust::{ENVOY_SNI, envoy_client, envoy_server};

/// The label of Envoy's rows.
pub(crate) const ENVOY: &str = "Envoy";
/// One that runs a plug-in.
pub(crate) const ENVOY_PLUGIN: &str = "Envoy, plug-in";
/// HAProxy's.
pub(crate) const HAPROXY: &str = "HAProxy";
/// The same where it moves bytes by `splice`, which it does not by default.
pub(crate) const HAPROXY_SPLICE: &str = "HAProxy, option splice-response";
/// nginx's.
pub(crate) const NGINX: &str = "nginx";
/// Knot DNS's.
pub(crate) const KNOT: &str = "Knot DNS";
/// The path of nginx's TCP module on Debian; elsewhere it is built in.
const STREAM_MODULE: &str = "/usr/lib/nginx/modules/ngx_stream_module.so";

/// Starts Envoy with so many workers.
async fn envoy(
    stage: &Stage,
    envoy: &Path,
    host: u8,
    threads: u8,
    template: &str,
    values: &[(&str, String)],
) -> io::Result<Process> {
    let name = format!("envoy-{host}");
    let file = format!("{name}.yaml");
    let own = [("IP", stage.ip(host).to_string()), ("PORT", PEER.to_string())];
    write(stage.directory(), &file, template, &[&own, values].concat())?;
    let args = ["-c", &file, "--concurrency", &threads.to_string(), "--disable-hot-restart", "--log-level", "warning"];
    Spawn::new(&name, envoy).args(args).start(stage.directory())
}

/// One Envoy, HTTP in and out.
pub(crate) async fn envoy_hop(stage: &Stage, programs: &Programs) -> io::Result<Option<Peer>> {
    envoy_hop_with(stage, programs, ENVOY, hosts::ENVOY, 1, "").await
}

/// The same with a plug-in.
pub(crate) async fn envoy_hop_with_plugin(
    stage: &Stage,
    programs: &Programs,
    plugin: &Path,
) -> io::Result<Option<Peer>> {
    let filter = fill(include_str!("config/envoy-plugin.yaml"), &[("PLUGIN", plugin.display().to_string())])?;
    envoy_hop_with(stage, programs, ENVOY_PLUGIN, hosts::PLUGIN_ENVOY, 1, &filter).await
}

/// One Envoy at `host`, with a further HTTP filter unless `filter` is empty.
pub(crate) async fn envoy_hop_with(
    stage: &Stage,
    programs: &Programs,
    row: &str,
    host: u8,
    threads: u8,
    filter: &str,
) -> io::Result<Option<Peer>> {
    let Some(program) = programs.envoy.found() else { return Ok(None) };
    let values = [
        ("BACKEND_IP", stage.ip(hosts::PLAIN).to_string()),
        ("BACKEND_PORT", HTTP.to_string()),
        ("FILTER", filter.to_owned()),
    ];
    let process = envoy(stage, program, host, threads, include_str!("config/envoy-hop.yaml"), &values).await?;
    let at = stage.at(host, PEER);
    listening(&process, at).await?;
    Ok(Some(Peer::new(row, at, vec![process])))
}

/// The protocol of the application behind a pair.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Speaks {
    Http1,
    Http2,
}

/// Two Envoys with HTTP/2 over mutual TLS between them.
pub(crate) async fn envoy_pair(stage: &Stage, programs: &Programs, speaks: Speaks) -> io::Result<Option<Peer>> {
    let Some(program) = programs.envoy.found() else { return Ok(None) };
    let server = envoy_second_half(stage, program, speaks).await?;
    let client = envoy_first_half(stage, program, hosts::ENVOY_SERVER).await?;
    Ok(Some(Peer::new(ENVOY, stage.at(hosts::ENVOY, PEER), vec![client, server])))
}

/// A pair of Envoys, and a third between them that passes TLS on by its server name.
pub(crate) async fn envoy_crossing(stage: &Stage, programs: &Programs) -> io::Result<Option<Peer>> {
    let Some(program) = programs.envoy.found() else { return Ok(None) };
    let server = envoy_second_half(stage, program, Speaks::Http1).await?;
    let backend = stage.at(hosts::ENVOY_SERVER, PEER);
    let gateway = envoy_sni(stage, program, hosts::ENVOY_GATEWAY, ENVOY_SNI, backend).await?;
    let client = envoy_first_half(stage, program, hosts::ENVOY_GATEWAY).await?;
    Ok(Some(Peer::new(ENVOY, stage.at(hosts::ENVOY, PEER), vec![client, gateway, server])))
}

/// Starts the client's Envoy, which calls the host `next`.
async fn envoy_first_half(stage: &Stage, program: &Path, next: u8) -> io::Result<Process> {
    let values = between(stage, next);
    let client = envoy(stage, program, hosts::ENVOY, 1, include_str!("config/envoy-client.yaml"), &values).await?;
    listening(&client, stage.at(hosts::ENVOY, PEER)).await?;
    Ok(client)
}

/// Starts the application's Envoy.
async fn envoy_second_half(stage: &Stage, program: &Path, speaks: Speaks) -> io::Result<Process> {
    let (protocol, port) = match speaks {
        Speaks::Http1 => ("{http_protocol_options: {}}", HTTP),
        Speaks::Http2 => ("{http2_protocol_options: {}}", GRPC),
    };
    let values = [
        ("SERVER_TLS", envoy_server()),
        ("BACKEND_PROTOCOL", protocol.to_owned()),
        ("BACKEND_IP", stage.ip(hosts::SERVER).to_string()),
        ("BACKEND_PORT", port.to_string()),
    ];
    let server =
        envoy(stage, program, hosts::ENVOY_SERVER, 1, include_str!("config/envoy-server.yaml"), &values).await?;
    listening(&server, stage.at(hosts::ENVOY_SERVER, PEER)).await?;
    Ok(server)
}

/// Starts an Envoy that passes TLS with the server name `sni` on to `backend`.
async fn envoy_sni(stage: &Stage, program: &Path, host: u8, sni: &str, backend: SocketAddr) -> io::Result<Process> {
    let values = [
        ("SNI", sni.to_owned()),
        ("BACKEND_IP", backend.ip().to_string()),
        ("BACKEND_PORT", backend.port().to_string()),
    ];
    let process = envoy(stage, program, host, 1, include_str!("config/envoy-sni.yaml"), &values).await?;
    listening(&process, stage.at(host, PEER)).await?;
    Ok(process)
}

/// Two Envoys that carry TCP as CONNECT over HTTP/2 and mutual TLS.
pub(crate) async fn envoy_tunnel(stage: &Stage, programs: &Programs) -> io::Result<Option<Peer>> {
    let Some(program) = programs.envoy.found() else { return Ok(None) };
    let ports = [("ECHO_PORT", ECHO.to_string()), ("FLOOD_PORT", FLOOD.to_string())];
    let values = [("SERVER_TLS", envoy_server()), ("BACKEND_IP", stage.ip(hosts::SERVER).to_string())];
    let template = include_str!("config/envoy-tcp-server.yaml");
    let values = [&values[..], &ports].concat();
    let server = envoy(stage, program, hosts::ENVOY_SERVER, 1, template, &values).await?;
    listening(&server, stage.at(hosts::ENVOY_SERVER, PEER)).await?;
    let template = include_str!("config/envoy-tcp-client.yaml");
    let values = [&between(stage, hosts::ENVOY_SERVER)[..], &ports].concat();
    let client = envoy(stage, program, hosts::ENVOY, 1, template, &values).await?;
    let at = stage.at(hosts::ENVOY, ECHO);
    listening(&client, at).await?;
    Ok(Some(Peer::new(ENVOY, at, vec![client, server])))
}

/// Returns the template values that point the first half of a pair at the host `next`.
fn between(stage: &Stage, next: u8) -> [(&'static str, String); 3] {
    [("CLIENT_TLS", envoy_client()), ("SERVER_IP", stage.ip(next).to_string()), ("SERVER_PORT", PEER.to_string())]
}

/// HAProxy, HTTP in and out.
pub(crate) async fn haproxy_hop(stage: &Stage, programs: &Programs) -> io::Result<Option<Peer>> {
    let Some(program) = programs.haproxy.found() else { return Ok(None) };
    let values = [("BACKEND", stage.at(hosts::PLAIN, HTTP).to_string())];
    let template = include_str!("config/haproxy-hop.cfg");
    haproxy(stage, program, HAPROXY, hosts::HAPROXY, template, &values).await.map(Some)
}

/// Two HAProxys with HTTP/2 over mutual TLS between them, and a third that passes it on by its server name.
pub(crate) async fn haproxy_crossing(stage: &Stage, programs: &Programs) -> io::Result<Option<Peer>> {
    let Some(program) = programs.haproxy.found() else { return Ok(None) };
    // HAProxy finds the key of a certificate by this name.
    for half in ["client", "server"] {
        fs::copy(stage.directory().join(format!("{half}.key")), stage.directory().join(format!("{half}.pem.key")))?;
    }

    let chain = [
        (hosts::HAPROXY_SERVER, include_str!("config/haproxy-server.cfg")),
        (hosts::HAPROXY_GATEWAY, include_str!("config/haproxy-sni.cfg")),
        (hosts::HAPROXY, include_str!("config/haproxy-client.cfg")),
    ];
    let mut next = stage.at(hosts::SERVER, HTTP);
    let mut processes = Vec::new();
    for (host, template) in chain {
        let values = [("BACKEND", next.to_string()), ("SNI", tls_sni()), ("SPLICE", "option splice-auto".to_owned())];
        let started = haproxy(stage, program, HAPROXY, host, template, &values).await?;
        next = started.at;
        processes.extend(started.processes);
    }
    Ok(Some(Peer { name: HAPROXY.to_owned(), at: next, processes }))
}

async fn haproxy(
    stage: &Stage,
    program: &Path,
    row: &str,
    host: u8,
    template: &str,
    values: &[(&str, String)],
) -> io::Result<Peer> {
    let name = format!("haproxy-{host}");
    let at = stage.at(host, PEER);
    let file = format!("{name}.cfg");
    write(stage.directory(), &file, template, &[&[("LISTEN", at.to_string())], values].concat())?;
    // Without -db it would go into the background.
    let process = Spawn::new(&name, program).args(["-db", "-f", &file]).start(stage.directory())?;
    listening(&process, at).await?;
    Ok(Peer::new(row, at, vec![process]))
}

/// nginx, HTTP in and out.
pub(crate) async fn nginx_hop(stage: &Stage, programs: &Programs) -> io::Result<Option<Peer>> {
    let Some(program) = programs.nginx.found() else { return Ok(None) };
    let at = stage.at(hosts::NGINX, PEER);
    let values = [("LISTEN", at.to_string()), ("BACKEND", stage.at(hosts::PLAIN, HTTP).to_string())];
    let template = include_str!("config/nginx-hop.conf");
    let process = start_nginx(stage, program, "nginx-hop", template, &values, &[at]).await?;
    Ok(Some(Peer::new(NGINX, at, vec![process])))
}

/// Knot DNS with a zone of these names.
pub(crate) async fn knot(stage: &Stage, programs: &Programs, names: &[String]) -> io::Result<Option<Peer>> {
    let Some(program) = programs.knot.found() else { return Ok(None) };
    let at = stage.at(hosts::KNOT, PEER);
    let directory = stage.directory().join("knot");
    fs::create_dir_all(&directory)?;
    let zone = directory.join("zone");
    let records: String = names.iter().map(|name| format!("{name}. 5 A {}\n", stage.ip(hosts::PLAIN))).collect();
    let head = "clusterset.local. 5 SOA ns hostmaster 1 5 5 5 5\nclusterset.local. 5 NS ns.clusterset.local.\n";
    fs::write(&zone, format!("{head}ns.clusterset.local. 5 A {}\n{records}", at.ip()))?;
    let values = [
        ("IP", at.ip().to_string()),
        ("PORT", at.port().to_string()),
        ("DIRECTORY", directory.display().to_string()),
        ("ZONE", zone.display().to_string()),
    ];
    write(stage.directory(), "knot.conf", include_str!("config/knot.conf"), &values)?;
    let process = Spawn::new("knot", program).args(["-c", "knot.conf"]).start(stage.directory())?;
    listening(&process, at).await?;
    Ok(Some(Peer::new(KNOT, at, vec![process])))
}

/// Starts all proxies that pass TLS through by server name.
pub(crate) async fn sni(stage: &Stage, programs: &Programs) -> io::Result<Vec<Peer>> {
    let backend = stage.at(hosts::PLAIN, TLS);
    let values = [("SNI", tls_sni()), ("BACKEND", backend.to_string())];
    let mut peers = Vec::new();
    if let Some(program) = programs.haproxy.found() {
        let template = include_str!("config/haproxy-sni.cfg");
        let kinds = [(HAPROXY, hosts::HAPROXY, ""), (HAPROXY_SPLICE, hosts::HAPROXY_SPLICE, "option splice-response")];
        for (row, host, splice) in kinds {
            let values = [&values[..], &[("SPLICE", splice.to_owned())]].concat();
            peers.push(haproxy(stage, program, row, host, template, &values).await?);
        }
    }
    if let Some(program) = programs.nginx.found() {
        let at = stage.at(hosts::NGINX, PEER);
        let module =
            if Path::new(STREAM_MODULE).is_file() { format!("load_module {STREAM_MODULE};") } else { String::new() };
        let values = [&values[..], &[("LISTEN", at.to_string()), ("MODULE", module)]].concat();
        let template = include_str!("config/nginx-sni.conf");
        let process = start_nginx(stage, program, "nginx-sni", template, &values, &[at]).await?;
        peers.push(Peer::new(NGINX, at, vec![process]));
    }
    if let Some(program) = programs.envoy.found() {
        let process = envoy_sni(stage, program, hosts::ENVOY, &tls_sni(), backend).await?;
        peers.push(Peer::new(ENVOY, stage.at(hosts::ENVOY, PEER), vec![process]));
    }
    Ok(peers)
}
