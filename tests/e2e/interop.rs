//! The data plane between unmodified third-party clients and servers in different clusters.
//!
//! A server is behind a sidecar of `us-west`; clients in `us-east` reach it through every entry point.

mod grpc;
mod http;
mod http2;
mod nginx;
mod port_names;
mod websocket;

use std::env;
use std::ffi::{OsStr, OsString};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::LazyLock;

use isthmus_tests::harness::{HANG_GUARD, Process, direct_command, wait_until};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::federation::{Cluster, host, port, start};
use crate::workload::{Client, INBOUND, service_export, sidecar};

/// The host numbers of the server and the client in their clusters' blocks.
const SERVER: u8 = 20;
const CLIENT: u8 = 30;

/// The directory in which `.ci/run` installs programs from PyPI.
pub(crate) static FROM_PYPI: LazyLock<PathBuf> = LazyLock::new(|| {
    let target = Path::new(env!("CARGO_TARGET_TMPDIR")).parent().expect("it is within the target directory");
    target.join("interop/bin")
});

/// Returns the programs' paths.
pub(crate) fn installed<const N: usize>(names: [&str; N]) -> [PathBuf; N] {
    names.map(|name| on_path(name).ok_or(name).expect("`just verify` has installed the program"))
}

/// Finds a program on `PATH`, in an administrator's directories, or among those from PyPI.
fn on_path(name: &str) -> Option<PathBuf> {
    let path = env::var_os("PATH").unwrap_or_default();
    let directories = env::split_paths(&path).chain([PathBuf::from("/usr/sbin"), FROM_PYPI.clone()]);
    directories.map(|directory| directory.join(name)).find(|path| path.is_file())
}

/// A file beside these tests.
fn beside(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/e2e/interop").join(name)
}

/// A port of the service.
struct Port {
    /// The name in the manifest, which declares the port's protocol.
    name: &'static str,
    /// The port that clients call.
    number: u16,
    /// The port that the server listens on.
    at: u16,
}

impl Port {
    /// A port whose number is the same for clients and the server.
    const fn new(name: &'static str, number: u16) -> Self {
        Self { name, number, at: number }
    }
}

/// A server in one cluster and clients in another.
struct Pair {
    east: Cluster,
    west: Cluster,
    client: Client,
    vip: IpAddr,
    server: Process,
    _sidecar: Process,
}

impl Pair {
    /// Starts two clusters, and calls `serve` to start the server at an address in one of them. Waits until the other
    /// cluster knows the service.
    async fn run(service: &'static str, ports: &[Port], serve: impl FnOnce(&Path, Ipv4Addr) -> Process) -> Self {
        let [east, west] = start(["us-east", "us-west"]).await;
        let address = west.host(SERVER);
        let server = serve(west.directory(), address);
        for port in ports {
            let what = format!("{service} to listen on {}", port.at);
            wait_until(&what, async || TcpStream::connect((address, port.at)).await.is_ok()).await;
        }
        west.write("service.yaml", &manifest(service, ports, address));
        let sidecar = sidecar(&west, service, address, "").await;
        let client = Client::run(&east, "productpage", CLIENT).await;
        east.sees(service, west.name, 1).await;
        let vip = east.vip(service).await;
        for port in ports {
            let what = format!("port {} of the virtual address", port.number);
            wait_until(&what, async || TcpStream::connect((vip, port.number)).await.is_ok()).await;
        }
        Self { east, west, client, vip, server, _sidecar: sidecar }
    }

    /// The client's sidecar, as a forward proxy.
    fn sidecar(&self) -> SocketAddr {
        self.client.outbound()
    }

    /// The gateway of the client's cluster, as a forward proxy.
    fn egress(&self) -> SocketAddr {
        self.east.at(port::EGRESS)
    }
}

fn manifest(service: &str, ports: &[Port], address: Ipv4Addr) -> String {
    let list = |number: fn(&Port) -> u16| -> String {
        ports.iter().map(|port| format!("  - {{name: {}, port: {}}}\n", port.name, number(port))).collect()
    };
    format!(
        "apiVersion: v1\nkind: Service\nmetadata: {{name: {service}, namespace: shop}}\nspec:\n  ports:\n{}\
         ---\napiVersion: discovery.k8s.io/v1\nkind: EndpointSlice\nmetadata:\n  name: {service}-1\n  namespace: shop\n  \
         labels: {{kubernetes.io/service-name: {service}}}\n  annotations:\n    isthmus.dev/sidecar-port: \"{INBOUND}\"\n    \
         isthmus.dev/service-account: {service}\naddressType: IPv4\nendpoints:\n  - addresses: [\"{address}\"]\n\
         ports:\n{}---\n{}",
        list(|port| port.number),
        list(|port| port.at),
        service_export(service),
    )
}

/// The result of a client process.
struct Ended {
    success: bool,
    stdout: Vec<u8>,
    stderr: String,
}

impl Ended {
    /// Returns its stdout and stderr, for failure messages.
    fn output(&self) -> String {
        format!("{}\n{}", String::from_utf8_lossy(&self.stdout), self.stderr)
    }
}

/// Runs a client to its end, in an environment that names no proxy but those in `env`.
async fn run<T: AsRef<OsStr>>(program: &Path, args: impl IntoIterator<Item = T>, env: &[(&str, OsString)]) -> Ended {
    let mut command = direct_command(program);
    command.args(args).stdin(Stdio::null()).kill_on_drop(true);
    for name in ["http_proxy", "https_proxy", "grpc_proxy", "all_proxy", "no_proxy"] {
        command.env_remove(name).env_remove(name.to_uppercase());
    }
    let output = timeout(HANG_GUARD, command.envs(env.iter().cloned()).output()).await;
    let output = output.expect("a client ends soon").expect("an installed program runs");
    Ended {
        success: output.status.success(),
        stdout: output.stdout,
        stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
    }
}

/// A body that spans many HTTP/2 windows. Its bytes do not repeat, so a lost, duplicated or reordered one is detected.
static LARGE: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let mut state = 0x2545_F491_4F6C_DD1D_u64;
    let words = std::iter::repeat_with(|| {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        state.to_le_bytes()
    });
    words.flatten().take(12 << 20).collect()
});

/// Returns the `http://` URL of a path at a service of the shop.
fn url(service: &str, port: u16, path: &str) -> String {
    format!("http://{}:{port}{path}", host(service))
}
