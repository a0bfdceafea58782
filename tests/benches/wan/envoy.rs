//! Pairs of Envoys with default settings at both ends of the emulated link: one pair for HTTP, and one for TCP.

use std::io;
use std::path::Path;

use isthmus_tests::harness::{Process, Spawn, wait_until};
use isthmus_tests::wan::{Pair, Route};
use tempfile::TempDir;
use tokio::net::TcpStream;

use super::config::write;
use super::trust::{Trust, envoy_client, envoy_server};

/// Each Envoy pair's host number, which is the same at both sites, and its client and server config templates.
const PAIRS: [(u8, [&str; 2]); 2] = [
    (30, [include_str!("../peers/config/envoy-client.yaml"), include_str!("../peers/config/envoy-server.yaml")]),
    (
        31,
        [include_str!("../peers/config/envoy-tcp-client.yaml"), include_str!("../peers/config/envoy-tcp-server.yaml")],
    ),
];

/// The running Envoys.
pub(crate) struct Envoys {
    _processes: Vec<Process>,
    _directory: TempDir,
}

impl Envoys {
    pub(crate) async fn start(program: &Path, pair: &Pair) -> io::Result<Self> {
        let directory = tempfile::tempdir()?;
        let mut processes = Vec::new();
        Trust::new(directory.path(), "server")?;
        for ((host, templates), port) in PAIRS.into_iter().zip([Pair::HTTP, Pair::TCP]) {
            for (site, template) in (0..).zip(templates) {
                let values = [
                    ("IP", pair.ip(site, host).to_string()),
                    ("PORT", port.to_string()),
                    ("CLIENT_TLS", envoy_client()),
                    ("SERVER_TLS", envoy_server()),
                    ("SERVER_IP", pair.ip(1, host).to_string()),
                    ("SERVER_PORT", port.to_string()),
                    ("BACKEND_PROTOCOL", "{http_protocol_options: {}}".to_owned()),
                    ("BACKEND_IP", pair.plain_application().to_string()),
                    ("BACKEND_PORT", Pair::HTTP.to_string()),
                    ("ECHO_PORT", Pair::HTTP.to_string()),
                    ("FLOOD_PORT", Pair::TCP.to_string()),
                ];
                let name = format!("envoy-{host}-{site}");
                let file = format!("envoy-{host}-{site}.yaml");
                write(directory.path(), &file, template, &values)?;
                let spawn = Spawn::new(&name, Path::new("ip")).args(["netns", "exec", pair.wan.namespace(site)]);
                let args = ["-c", &file, "--concurrency", "1", "--disable-hot-restart", "--log-level", "warning"];
                processes.push(spawn.args([program]).args(args).start(directory.path())?);
                wait_until(&name, async || TcpStream::connect((pair.ip(site, host), port)).await.is_ok()).await;
            }
        }
        Ok(Self { _processes: processes, _directory: directory })
    }

    /// The route to a port of the application.
    pub(crate) fn route(pair: &Pair, port: u16) -> Route {
        let host = PAIRS[usize::from(port == Pair::TCP)].0;
        Route { address: (pair.ip(0, host), port).into(), host: "envoy".to_owned(), uses_connect: false }
    }
}
