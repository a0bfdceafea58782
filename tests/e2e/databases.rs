//! Tests for multi-cluster databases: each instance is reachable by name, and connections survive a gateway restart but
//! close with their instance.

use std::fs;
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;

use isthmus_tests::harness::dns::{Data, RecordType};
use isthmus_tests::harness::{HANG_GUARD, Process, Spawn, http, wait_for, wait_until};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

use crate::federation::{Cluster, host, metric, port, start};
use crate::interop::FROM_PYPI;
use crate::workload::{Client, HTTP, Mesh, Offer, TCP, Workload, manifests, sidecar};

/// One long connection to the port of a workload that echoes lines.
pub(crate) struct EchoConnection(Lines<BufReader<TcpStream>>);

impl EchoConnection {
    pub(crate) async fn begin(proxy: SocketAddr, service: &str) -> Self {
        let authority = format!("{}:{TCP}", host(service));
        let stream = wait_for(&authority, async || http::connect_via_proxy(proxy, &authority).await.ok()).await;
        let mut lines = BufReader::new(stream).lines();
        lines.next_line().await.expect("a greeting");
        Self(lines)
    }

    /// Sends a line, and returns whether it is echoed.
    pub(crate) async fn is_alive(&mut self) -> bool {
        let sent = self.0.get_mut().write_all(b"again\n").await;
        sent.is_ok() && matches!(timeout(HANG_GUARD, self.0.next_line()).await, Ok(Ok(Some(line))) if line == "again")
    }
}

/// The manifests of the headless service `db`, whose instances are `db-0` and so on.
fn headless(addresses: &[Ipv4Addr]) -> String {
    let mut text = manifests("db", addresses, Mesh::None, Offer::Exported).replace("spec:", "spec:\n  clusterIP: None");
    for (number, address) in addresses.iter().enumerate() {
        let endpoint = format!("[\"{address}\"]\n");
        text = text.replace(&endpoint, &format!("{endpoint}    hostname: db-{number}\n"));
    }
    text
}

fn instance(number: usize) -> String {
    format!("db-{number}.us-west.{}", host("db"))
}

/// Waits until the name of instance `number` reaches `application`, by DNS and through the forward proxy. Returns the
/// address from DNS.
async fn wait_for_instance(cluster: &Cluster, number: usize, application: &str) -> IpAddr {
    let name = instance(number);
    wait_for(&format!("{name} to be {application}"), async || {
        let address = *cluster.dig(&name, RecordType::A).await.addresses().first()?;
        let proxied = http::get_via_proxy(cluster.at(port::EGRESS), &format!("http://{name}:{HTTP}/")).await.ok()?;
        let direct = http::get_as((address, HTTP).into(), &name, "/").await.ok()?;
        [proxied, direct].iter().all(|answer| answer.body.contains(application)).then_some(address)
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn each_headless_instance_has_a_dns_name_and_a_stable_address() {
    let [mut east, west] = start(["us-east", "us-west"]).await;
    let plain = |name, number| Workload::run(&west, name, number, Mesh::None, Offer::Private);
    let _running =
        tokio::join!(plain("first", 20), plain("second", 21), plain("third", 22), Client::run(&east, "api", 30));
    west.write("db.yaml", &headless(&[west.host(20), west.host(21)]));
    // An unrelated service of the calling cluster has the same addresses.
    east.write("other.yaml", &manifests("other", &[west.host(20)], Mesh::None, Offer::Private));
    let addresses = [wait_for_instance(&east, 0, "first").await, wait_for_instance(&east, 1, "second").await];
    let range: ipnet::IpNet = east.vip_range().parse().expect("a network");
    assert!(addresses.iter().all(|address| range.contains(address)), "{addresses:?}");
    assert!(!addresses.contains(&east.vip("db").await), "the service has an address besides");
    let records = east.dig(&format!("_tcp._tcp.{}", host("db")), RecordType::Srv).await.records;
    let targets = records.iter().filter_map(|record| match &record.data {
        Data::Service { target, .. } => Some(target.trim_end_matches('.')),
        _ => None,
    });
    let mut targets: Vec<&str> = targets.collect();
    targets.sort_unstable();
    assert_eq!(targets, [instance(0), instance(1)]);

    west.write("db.yaml", &headless(&[west.host(20), west.host(22)]));
    assert_eq!(wait_for_instance(&east, 1, "third").await, addresses[1]);
    let explain = async |east: &Cluster, number| {
        let output = east.cli(["explain", "shop/api", &format!("{}:{TCP}", instance(number))]).await;
        (output.status.success(), String::from_utf8_lossy(&output.stdout).into_owned())
    };
    let (works, text) = explain(&east, 1).await;
    assert!(works && text.contains(&format!("db-1 of us-west; DNS answers {}", addresses[1])), "{text}");
    let (works, text) = explain(&east, 7).await;
    assert!(!works && text.contains("us-west has no ready instance db-7"), "{text}");

    // A cluster that is direct only keeps using the real IPs of remote instances, and reports that as a
    // problem.
    east.crash().await;
    let file = fs::read_to_string(east.path("data/node.json")).expect("readable");
    fs::write(east.path("data/node.json"), file.replace("\"indirect_paths\"", "\"unknown\"")).expect("written");
    east.start(None);
    let is_told =
        async || east.admin("/v1/problems").await.is_some_and(|all| all.to_string().contains("flat_network: false"));
    wait_until("a problem that names the setting", is_told).await;
    assert_eq!(wait_for_instance(&east, 1, "third").await, west.host(22));
    let (works, text) = explain(&east, 1).await;
    assert!(!works && text.contains("resolves to its real address"), "{text}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs more time"]
async fn pooled_connections_close_when_the_primary_fails_its_health_check() {
    let [east, west] = start(["us-east", "us-west"]).await;
    let (db, near, far) = tokio::join!(
        Workload::run(&west, "app", 20, Mesh::None, Offer::Private),
        Client::run(&west, "near", 30),
        Client::run(&east, "far", 30)
    );
    // As with Patroni, the check asks another port whether the instance is the primary.
    let patroni = west.spawn(
        "patroni",
        ["sample-app", "--service", "db", "--cluster", "us-west", "--listen", &db.at(8008).to_string()],
    );
    let address = west.host(20);
    let service = format!(
        "service: shop/db\nports: {{tcp: {TCP}, http: 8008}}\ninstances: [{address}]\nsidecar: true\n\
         health: {{path: /, every: 1s}}\nclose_connections: true\n"
    );
    west.write("db.yaml", &service);
    let _sidecar = sidecar(&west, "db", address, "").await;
    west.sees("db", "us-west", 1).await;
    let mut pooled = Vec::new();
    for proxy in [near.outbound(), far.outbound(), west.at(port::EGRESS), east.at(port::EGRESS)] {
        let mut conversation = EchoConnection::begin(proxy, "db").await;
        assert!(conversation.is_alive().await);
        pooled.push((proxy, conversation));
    }
    drop(patroni);
    for (proxy, conversation) in &mut pooled {
        wait_until(&format!("the connection through {proxy} to end"), async || !conversation.is_alive().await).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn database_stays_reachable_while_its_metrics_port_is_down() {
    let [east, west] = start(["us-east", "us-west"]).await;
    let _db = Workload::run(&west, "app", 20, Mesh::None, Offer::Private).await;
    let service = |name, ports| format!("service: shop/{name}\nports: {{{ports}}}\ninstances: [{}]\n", west.host(20));
    let db = service("db", format!("postgresql: {TCP}, http-metrics: 9187"));
    // The `exporter` service has only the metrics port, so its instance count shows when that port's probe has failed.
    west.write("db.yaml", &format!("{db}---\n{}", service("exporter", "http: 9187".to_owned())));
    west.sees("exporter", "us-west", 0).await;
    east.sees("exporter", "us-west", 0).await;
    assert!(EchoConnection::begin(east.at(port::EGRESS), "db").await.is_alive().await);
}

#[tokio::test(flavor = "multi_thread")]
async fn both_applications_get_a_reset_when_their_proxy_is_killed() {
    let [mut east] = start(["us-east"]).await;
    let listener = TcpListener::bind((east.host(20), TCP)).await.expect("bound");
    east.write("db.yaml", &format!("service: shop/db\nports: {{tcp: {TCP}}}\ninstances: [{}]\n", east.host(20)));
    let accepting = async {
        let (mut server, _) = listener.accept().await.expect("accepted");
        server.write_all(b"the first half\n").await.expect("written");
        server
    };
    let (EchoConnection(mut client), mut server) =
        tokio::join!(EchoConnection::begin(east.at(port::EGRESS), "db"), accepting);
    east.crash().await;
    let ends = [client.next_line().await.map(drop), server.read_u8().await.map(drop)];
    assert_eq!(ends.map(|end| end.map_err(|error| error.kind())), [Err(ErrorKind::ConnectionReset); 2]);
}

/// Runs `streams.py`, with these arguments.
fn streams(directory: &Path, args: &[&str]) -> Process {
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/e2e/databases/streams.py");
    Spawn::new(args[0], &FROM_PYPI.join("python")).args([script]).args(args).start(directory).expect("Python runs")
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Python packages"]
async fn long_streams_survive_a_rolling_restart_of_all_gateways() {
    let [east, west] = start(["us-east", "us-west"]).await;
    let (east_2, west_2) = tokio::join!(east.add_gateway("gw-2"), west.add_gateway("gw-2"));
    let ports = [("tcp", 7000), ("http-ws", 7001), ("grpc", 7002), ("http", 7003)]
        .map(|(name, port)| format!("{name}: {port}"));
    let address = west.host(20);
    west.write(
        "db.yaml",
        &format!("service: shop/db\nports: {{{}}}\ninstances: [{address}]\nsidecar: true\n", ports.join(", ")),
    );
    let _server = streams(west.directory(), &["serve", &address.to_string()]);
    let (_sidecar, client) = tokio::join!(sidecar(&west, "db", address, ""), Client::run(&east, "api", 30));
    for gateway in [&east, &west, &west_2] {
        gateway.sees("db", "us-west", 1).await;
    }
    wait_until("the last server", async || TcpStream::connect((address, 7001)).await.is_ok()).await;
    let mut caller = streams(east.directory(), &["call", &host("db"), &client.outbound().to_string()]);
    caller.wait_for_output("all are open").await;
    let mut gateways = [west, west_2, east, east_2];
    for turn in [0, 1, 0, 2, 3] {
        gateways[turn].restart().await;
    }
    caller.terminate().expect("it ran");
    assert!(caller.wait().await.success(), "{}{}", caller.stdout(), caller.stderr());
    println!("{}", caller.stdout());
    assert!(metric(client.status(), "isthmus_sessions_moved_total", "").await >= Some(2.0));
}
