//! Objects mean what they mean in Istio and the Gateway API, as curl sees it.

mod external;
mod guards;
mod policies;
mod routes;
mod side_by_side;

use std::ffi::OsString;
use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;

use isthmus_tests::harness::{Process, Spawn, http, wait_and_confirm};

use crate::edge::{certify, certify_in, run};
use crate::federation::{Cluster, federate, host};
use crate::workload::{Client, HTTP, Mesh, Offer, manifests, sidecar};

const INGRESS: u16 = 8080;

/// Returns the arguments of `python3` for the application in `istio/app.py`.
pub(crate) fn app_arguments(name: &str, address: SocketAddr, more: &[&str]) -> Vec<OsString> {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/e2e/istio/app.py");
    let own = [name.to_owned(), address.ip().to_string(), address.port().to_string()];
    [script.into()].into_iter().chain(own.map(OsString::from)).chain(more.iter().map(OsString::from)).collect()
}

pub(crate) fn app(directory: &Path, name: &str, address: SocketAddr, more: &[&str]) -> Process {
    let spawn = Spawn::new(name, Path::new("/usr/bin/python3")).args(app_arguments(name, address, more));
    spawn.start(directory).expect("python runs")
}

/// Writes `app.key` and `app.crt`, which is its own authority and may serve.
pub(crate) async fn certify_app(directory: &Path, hosts: &str) {
    let [key, certificate] = ["app.key", "app.crt"].map(|name| directory.join(name).display().to_string());
    certify(&key, &certificate, hosts).await;
    let extensions = directory.join("app.ext");
    fs::write(&extensions, format!("subjectAltName={hosts}")).expect("written");
    let args = ["x509", "-clrext", "-in", &certificate, "-key", &key, "-out", &certificate, "-extfile"];
    let signed = run("openssl", &[&args[..], &[&extensions.display().to_string()]].concat()).await;
    assert!(signed.is_some_and(|output| output.status.success()));
}

/// Returns an object. `name` is `namespace/name`, and `spec` is in flow YAML without its braces.
pub(crate) fn object(kind: &str, name: &str, spec: &str) -> String {
    let version = match kind {
        "HTTPRoute" | "ReferenceGrant" => "gateway.networking.k8s.io/v1",
        "WasmPlugin" => "extensions.istio.io/v1alpha1",
        "AuthorizationPolicy" | "PeerAuthentication" | "RequestAuthentication" => "security.istio.io/v1",
        _ => "networking.istio.io/v1",
    };
    let (namespace, name) = name.split_once('/').expect("namespace/name");
    format!(
        "---\napiVersion: {version}\nkind: {kind}\nmetadata: {{name: {name}, namespace: {namespace}}}\nspec: {{{spec}}}\n"
    )
}

/// Returns what curl prints: the response's head and body, and then `exit` and its exit code.
pub(crate) async fn curl(args: &[&str]) -> String {
    let usual = ["-si", "-m", "10", "--noproxy", "", "-w", "\nexit %{exitcode}"];
    let output = run("curl", &[&usual[..], args].concat()).await.expect("curl is installed");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// Waits until the output of `ask` contains all of `expected`, and asserts that its following outputs do too.
pub(crate) async fn until(what: &str, expected: &[&str], ask: impl AsyncFn() -> String) {
    let has_all = |answer: &String| expected.iter().all(|part| answer.contains(part));
    wait_and_confirm(&format!("{expected:?} of {what}"), ask, has_all).await;
}

/// The origin of a call.
#[derive(Clone, Copy, Debug)]
enum From {
    /// The workload `shop/productpage` of the services' cluster.
    Near,
    /// The same account in the other cluster.
    Far,
    /// A client without a sidecar, through the gateway.
    Bare,
    /// A client from outside, which calls `www.example.com`.
    Outside,
}

/// Two clusters. The first has an ingress, and the services `echo`, with a sidecar, and `other`, without one.
struct Shop {
    east: Cluster,
    west: Cluster,
    near: Client,
    far: Client,
    echo: Ipv4Addr,
    _processes: [Process; 3],
}

impl Shop {
    /// `settings` go into the configuration of the first gateway.
    async fn open(settings: &str) -> Self {
        let mut clusters = [Cluster::new("us-east", &format!("found: true\n{settings}")), Cluster::new("us-west", "")];
        add_ingress(&clusters[0]).await;
        federate(&mut clusters).await;
        let [east, west] = clusters;
        let echo = east.host(20);
        let other = east.host(21);
        east.write("echo.yaml", &manifests("echo", &[echo], Mesh::Sidecar, Offer::Exported));
        east.write("other.yaml", &manifests("other", &[other], Mesh::None, Offer::Private));
        let [first, second] =
            [("echo", echo), ("other", other)].map(|(name, ip)| app(east.directory(), name, (ip, HTTP).into(), &[]));
        let processes = [first, second, sidecar(&east, "echo", echo, "").await];
        let near = Client::run(&east, "productpage", 30).await;
        let far = Client::run(&west, "productpage", 30).await;
        Self { east, west, near, far, echo, _processes: processes }
    }

    async fn call(&self, from: From, path: &str, options: &[&str]) -> String {
        let Some(proxy) = self.proxy(from) else {
            let url = format!("http://{}{path}", self.east.at(INGRESS));
            return curl(&[options, &["-x", "", "-H", "Host: www.example.com", &url]].concat()).await;
        };
        let url = format!("http://{}:{HTTP}{path}", host("echo"));
        curl(&[options, &["-x", &proxy.to_string(), &url]].concat()).await
    }

    /// Returns the status of a plain GET, if it is answered. It starts no program, so it suits tables of many calls.
    async fn status(&self, from: From) -> Option<u16> {
        let response = match self.proxy(from) {
            Some(proxy) => http::get_via_proxy(proxy, &format!("http://{}:{HTTP}/", host("echo"))).await,
            None => http::request(self.east.at(INGRESS), "GET", "/", "www.example.com", "").await,
        };
        Some(response.ok()?.status)
    }

    /// Returns the forward proxy of a caller. A client from outside has none.
    fn proxy(&self, from: From) -> Option<SocketAddr> {
        match from {
            From::Near => Some(self.near.outbound()),
            From::Far => Some(self.far.outbound()),
            From::Bare => Some(self.east.at(crate::federation::port::EGRESS)),
            From::Outside => None,
        }
    }

    /// Replaces the objects of the test. The first call that is checked next must show that they apply.
    fn apply(&self, objects: &str) {
        self.east.write("objects.yaml", objects);
    }

    async fn expect(&self, from: From, path: &str, options: &[&str], expected: &[&str]) {
        let objects = fs::read_to_string(self.east.path("manifests/objects.yaml")).unwrap_or_default();
        until(&format!("{path} from {from:?} with {objects}"), expected, async || self.call(from, path, options).await)
            .await;
    }
}

/// Adds `settings` to the configuration of a gateway that has not started.
fn configure(cluster: &Cluster, settings: &str) {
    let config = cluster.path("gateway.yaml");
    fs::write(&config, fs::read_to_string(&config).expect("written") + settings).expect("written");
}

/// Gives such a gateway the ingress `public`.
async fn add_ingress(cluster: &Cluster) {
    let [http, https] = [INGRESS, 8443].map(|port| cluster.at(port));
    fs::create_dir(cluster.path("tls")).expect("a directory");
    certify_in(cluster, "a", "DNS:www.example.com").await;
    let ingress = format!("ingress: {{gateway: public, http: \"{http}\", https: \"{https}\", certificates: tls}}\n");
    configure(cluster, &ingress);
}

/// Leads all requests from outside to `echo`.
fn front_door() -> String {
    object(
        "HTTPRoute",
        "shop/front",
        "parentRefs: [{name: public}], rules: [{backendRefs: [{name: echo, port: 9080}]}]",
    )
}
