//! The table's federation. `hub` administers it, `west` has the instances, and `west` and `east` call them.

use std::net::{Ipv4Addr, SocketAddr};
use std::{fs, io};

use isthmus_tests::harness::dns::RecordType;
use isthmus_tests::harness::{Process, http};
use serde_json::{Value, json};
use tokio::net::TcpStream;

use super::calls::{Applications, OpenCall, get};
use super::{Cell, Instance, Origin, Protocol, Rule, Way};
use crate::edge::certify_in;
use crate::federation::{Cluster, host, port, text};
use crate::workload::{Client, HTTP, INBOUND, TCP, sidecar};

/// The port of the ingress's plaintext listener.
const INGRESS: u16 = 8080;
/// The name of the instances that are host names, and the command that starts a gateway whose `/etc/hosts` has it.
const HOST_NAME: &str = "db.example.com";
const WITH_HOSTS: [&str; 6] = ["unshare", "--mount", "sh", "-c", "mount --bind hosts /etc/hosts && exec \"$@\"", "sh"];
/// A public key that has signed no token (RFC 8037 §A.2).
const JWKS: &str =
    r#"{"keys": [{"kty": "OKP", "crv": "Ed25519", "x": "11qYAYKxCrfVS_7TyWQHOg7hcvPapiMlrwIaaPcHURo"}]}"#;

pub(super) struct Stage {
    rules: Vec<Rule>,
    hub: Cluster,
    west: Cluster,
    east: Cluster,
    /// The callers' sidecars in `west` and `east`.
    clients: [Client; 2],
    applications: Applications,
    /// The ports of each service's instance, which calls by its name use.
    ports: Vec<(String, [u16; 2])>,
    _sidecar: Process,
}

fn service_name(rule: Rule, instance: Instance) -> String {
    format!("{rule:?}-{instance:?}").to_lowercase()
}

fn services(rules: &[Rule]) -> impl Iterator<Item = (Rule, Instance, String)> {
    rules.iter().flat_map(|rule| Instance::ALL.map(|instance| (*rule, instance, service_name(*rule, instance))))
}

fn object(api: &str, kind: &str, name: &str, annotations: &Value, spec: &Value) -> String {
    let metadata = json!({ "name": name, "namespace": "shop", "annotations": annotations });
    format!("{}\n---\n", json!({ "apiVersion": api, "kind": kind, "metadata": metadata, "spec": spec }))
}

fn service(name: &str, annotations: &Value, [http, tcp]: [u16; 2]) -> String {
    let ports = json!([
        { "name": "http", "port": HTTP, "targetPort": http },
        { "name": "tcp", "port": TCP, "targetPort": tcp },
    ]);
    let mut spec = json!({ "ports": ports });
    if name.ends_with("-pods") {
        spec["clusterIP"] = "None".into();
    }
    object("v1", "Service", name, annotations, &spec)
}

fn slice(name: &str, ip: Ipv4Addr, [http, tcp]: [u16; 2], has_sidecar: bool) -> String {
    let mut annotations = json!({ "isthmus.dev/service-account": "app" });
    if has_sidecar {
        annotations["isthmus.dev/sidecar-port"] = INBOUND.to_string().into();
    }
    let labels = json!({ "kubernetes.io/service-name": name });
    let slice = json!({
        "apiVersion": "discovery.k8s.io/v1",
        "kind": "EndpointSlice",
        "metadata": { "name": name, "namespace": "shop", "labels": labels, "annotations": annotations },
        "addressType": "IPv4",
        "endpoints": [{ "addresses": [ip], "hostname": "pod-0" }],
        "ports": [{ "name": "http", "port": http }, { "name": "tcp", "port": tcp }],
    });
    format!("{slice}\n---\n")
}

/// Returns the exports of all services. `is_restricted` applies [`Rule::ExportTo`].
fn exports(rules: &[Rule], is_restricted: bool) -> String {
    let mut text = String::new();
    for (rule, instance, name) in services(rules) {
        let is_listed = is_restricted && rule == Rule::ExportTo;
        let annotations = if is_listed { json!({ "isthmus.dev/export-to": "hub" }) } else { json!({}) };
        let pods = (instance != Instance::Host).then(|| format!("{name}-pods"));
        for name in pods.iter().chain([&name]) {
            text += &object("multicluster.x-k8s.io/v1beta1", "ServiceExport", name, &annotations, &json!({}));
        }
    }
    text
}

/// Returns the callers' routes to `name`, and the services that they belong to. `front` is an application at `ip`.
fn routes(name: &str, ip: Ipv4Addr, front: [u16; 2]) -> String {
    let route = |kind, name: &str, spec| object("gateway.networking.k8s.io/v1", kind, name, &json!({}), &spec);
    let parent = |name: &str, port| json!([{ "group": "", "kind": "Service", "name": name, "port": port }]);
    let to = |name: &str, port| json!([{ "name": name, "port": port }]);
    let via = format!("via-{name}");
    let copy = format!("copy-{name}");
    let mirror = json!([{ "type": "RequestMirror", "requestMirror": { "backendRef": to(name, HTTP)[0] } }]);
    let hostnames = [format!("{name}.example.com")];
    let to_http = json!([{ "backendRefs": to(name, HTTP) }]);
    let to_tcp = json!([{ "backendRefs": to(name, TCP) }]);
    let with_mirror = json!([{ "backendRefs": to(&copy, HTTP), "filters": mirror }]);
    [
        service(&via, &json!({}), front),
        service(&copy, &json!({}), front),
        slice(&copy, ip, front, false),
        route(
            "HTTPRoute",
            name,
            json!({ "parentRefs": [{ "name": "public" }], "hostnames": hostnames, "rules": to_http }),
        ),
        route("HTTPRoute", &via, json!({ "parentRefs": parent(&via, HTTP), "rules": to_http })),
        route("TCPRoute", &via, json!({ "parentRefs": parent(&via, TCP), "rules": to_tcp })),
        route("HTTPRoute", &copy, json!({ "parentRefs": parent(&copy, HTTP), "rules": with_mirror })),
    ]
    .concat()
}

fn policy(rule: Rule, name: &str) -> Option<String> {
    let target = json!([{ "group": "", "kind": "Service", "name": name }]);
    let (kind, spec) = match rule {
        Rule::Deny => ("AuthorizationPolicy", json!({ "targetRefs": target, "action": "DENY", "rules": [{}] })),
        Rule::Allow => ("AuthorizationPolicy", json!({ "targetRefs": target })),
        Rule::Strict => ("PeerAuthentication", json!({ "mtls": { "mode": "STRICT" } })),
        Rule::Jwt => {
            let rules = json!([{ "issuer": "https://idp.example", "jwks": JWKS }]);
            ("RequestAuthentication", json!({ "targetRefs": target, "jwtRules": rules }))
        }
        _ => return None,
    };
    Some(object("security.istio.io/v1", kind, name, &json!({}), &spec))
}

/// Returns a cluster with an ingress. A relayed one cannot be dialed.
async fn calling_cluster(name: &'static str, is_relayed: bool, extra: &str) -> Cluster {
    let cluster = Cluster::new(name, &format!("{}{extra}", if is_relayed { "advertise: []\n" } else { "" }));
    fs::create_dir(cluster.path("tls")).expect("a directory");
    certify_in(&cluster, "public", "DNS:example.com").await;
    fs::write(cluster.path("hosts"), format!("{} {HOST_NAME}\n", cluster.host(23))).expect("written");
    let config = fs::read_to_string(cluster.path("gateway.yaml")).expect("readable");
    let [http, https] = [INGRESS, INGRESS + 1].map(|port| cluster.at(port));
    let ingress = format!("ingress: {{gateway: public, https: \"{https}\", http: \"{http}\", certificates: tls}}\n");
    fs::write(cluster.path("gateway.yaml"), config + &ingress).expect("written");
    cluster
}

fn residency() -> String {
    let direct =
        services(&[Rule::Residency]).flat_map(|(.., name)| [format!("shop/{name}"), format!("shop/{name}-pods")]);
    let routed = services(&[Rule::ResidencyOfRoute]);
    let routed = routed.flat_map(|(.., name)| [format!("shop/via-{name}"), format!("shop/copy-{name}")]);
    let covered: Vec<_> = direct.chain(routed).collect();
    format!("data_residency: {}", json!([{ "name": "near", "services": covered, "regions": ["west-1"] }]))
}

impl Stage {
    pub(super) async fn start(rules: &[Rule], is_relayed: bool) -> Self {
        let mut hub = Cluster::new("hub", "found: true");
        let mut west = calling_cluster("west", is_relayed, "").await;
        let mut east = calling_cluster("east", is_relayed, &residency()).await;
        let applications = Applications::default();

        let mut ports = Vec::new();
        let mut instances = String::new();
        for (_, instance, name) in services(rules) {
            let ip = match instance {
                Instance::Sidecar => west.host(20),
                Instance::Bare => west.host(21),
                Instance::Host => west.host(23),
            };
            let own = applications.start(ip).await;
            if instance == Instance::Host {
                instances += &service(&name, &json!({ "isthmus.dev/instance-hosts": HOST_NAME }), own);
            } else {
                for name in [&name, &format!("{name}-pods")] {
                    instances +=
                        &(service(name, &json!({}), own) + &slice(name, ip, own, instance == Instance::Sidecar));
                }
            }
            ports.push((name, own));
        }
        west.write("instances.yaml", &instances);
        west.write("exports.yaml", &exports(rules, false));
        for cluster in [&west, &east] {
            // Its requests must not count as copies.
            let front = Applications::default().start(cluster.host(22)).await;
            let routes: String = services(rules).map(|(.., name)| routes(&name, cluster.host(22), front)).collect();
            cluster.write("routes.yaml", &routes);
        }

        hub.start(None);
        hub.ready().await;
        for cluster in [&mut west, &mut east] {
            let token = hub.ask(["token", "create", "--cluster", cluster.name, "--role", "guest"]).await;
            cluster.start_by(&WITH_HOSTS, Some(&text(&token["token"])));
            cluster.ready().await;
        }
        hub.ask(["cluster", "set-region", "west", "west-1"]).await;
        let (_sidecar, near, far) = tokio::join!(
            sidecar(&west, "app", west.host(20), ""),
            Client::run(&west, "client", 30),
            Client::run(&east, "client", 30)
        );
        Self { rules: rules.to_vec(), hub, west, east, clients: [near, far], applications, ports, _sidecar }
    }

    pub(super) async fn begin_rules(&self) {
        let policies: String = services(&self.rules).filter_map(|(rule, _, name)| policy(rule, &name)).collect();
        self.west.write("policies.yaml", &policies);
        self.west.write("exports.yaml", &exports(&self.rules, true));
        for rule in &self.rules {
            let command: &[&str] = match rule {
                // A region that is not bound does not count. This begins the rule for routes too.
                Rule::Residency => &["cluster", "set-region", "west", "--undo"],
                Rule::UntrustedCaller => &["cluster", "set-role", "east", "untrusted"],
                Rule::UntrustedServer => &["cluster", "set-role", "west", "untrusted"],
                Rule::Fence => &["cluster", "fence", "east", "--reason", "stolen"],
                _ => continue,
            };
            self.hub.ask(command.iter().copied()).await;
        }
    }

    fn caller(&self, cell: &Cell) -> (&Cluster, SocketAddr) {
        match cell.origin {
            Origin::OwnCluster => (&self.west, self.clients[0].outbound()),
            Origin::OtherCluster => (&self.east, self.clients[1].outbound()),
        }
    }

    /// Makes the call of `cell`, and leaves it open.
    pub(super) async fn open(&self, cell: &Cell) -> io::Result<OpenCall> {
        let (cluster, sidecar) = self.caller(cell);
        let name = service_name(cell.rule, cell.instance);
        let is_http = cell.protocol == Protocol::Http;
        let port = if is_http { HTTP } else { TCP };
        let global = format!("{}:{port}", host(&name));
        let (address, authority, is_proxy) = match cell.way {
            Way::Sidecar => (sidecar, global, true),
            Way::ForwardProxy => (cluster.at(port::EGRESS), global, true),
            Way::Ingress => (cluster.at(INGRESS), format!("{name}.example.com"), false),
            Way::Route | Way::Mirror => (sidecar, format!("via-{name}.shop.svc.cluster.local:{port}"), true),
            Way::VirtualAddress => {
                let answer = cluster.dig(&host(&name), RecordType::A).await;
                let vip = *answer.addresses().first().ok_or_else(|| io::Error::other("the name has no address"))?;
                (SocketAddr::new(vip, port), global, false)
            }
            Way::PodName => {
                let (_, [http, tcp]) = self.ports.iter().find(|(of, _)| *of == name).expect("a service");
                let port = if is_http { http } else { tcp };
                (sidecar, format!("pod-0.west.{}:{port}", host(&format!("{name}-pods"))), true)
            }
        };

        if is_http {
            let path = self.applications.next_stream();
            let target = if is_proxy { format!("http://{authority}{path}") } else { path.clone() };
            return Ok(OpenCall::of_stream(get(address, &target, &authority).await?, &self.applications, &path));
        }
        let stream = if is_proxy {
            http::connect_via_proxy(address, &authority).await
        } else {
            TcpStream::connect(address).await
        };
        OpenCall::of_connection(stream?).await
    }

    /// Sends a request that is mirrored. Returns whether a copy with this `mark` has arrived so far.
    pub(super) async fn mirror(&self, cell: &Cell, mark: &str) -> bool {
        let authority = format!("copy-{}.shop.svc.cluster.local:{HTTP}", service_name(cell.rule, cell.instance));
        let answered =
            get(self.caller(cell).1, &format!("http://{authority}{}", copy_path(cell, mark)), &authority).await;
        answered.is_ok() && self.has_copy(cell, mark)
    }

    pub(super) fn has_copy(&self, cell: &Cell, mark: &str) -> bool {
        self.applications.has_got(&copy_path(cell, mark))
    }
}

fn copy_path(Cell { rule, instance, origin, .. }: &Cell, mark: &str) -> String {
    format!("/{mark}/{rule:?}/{instance:?}/{origin:?}")
}
