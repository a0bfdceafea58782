//! Hosts of ServiceEntries are upstreams like others, also while their DNS answers change, rotate or fail.
//!
//! The cluster is site 0, and the hosts are at site 1. The test's only thread runs in the router's namespace.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};

use isthmus_tests::harness::{NameServer, Process, http, wait_until};
use isthmus_tests::wan::RoutedWan;
use tokio::task::spawn_blocking;

use crate::federation::{Cluster, port};
use crate::istio::object;
use crate::paths::FROM_ROUTER;
use crate::redirect::redirect;
use crate::workload::{Client, HTTP, INBOUND, OUTBOUND, TCP, application, converse, sidecar};

const HOST: &str = "api.example.com";
const SERVERS: [&str; 3] = ["first", "second", "third"];
const PORTS: &str = "ports: [{number: 9080, name: http, protocol: HTTP}, {number: 7000, name: tcp, protocol: TCP}]";

/// A cluster, its DNS server, and three servers outside it.
struct Internet {
    east: Cluster,
    dns: NameServer,
    addresses: [Ipv4Addr; 3],
    _servers: Vec<Process>,
    outside: Cluster,
    wan: RoutedWan,
}

impl Internet {
    async fn start() -> Self {
        let wan = RoutedWan::enter(2).expect("network namespaces");
        let dns = wan.start_name_server(0).await;
        let mut east = Cluster::at_site("us-east", &wan, 0, "found: true");
        east.start(None);
        let outside = Cluster::at_site("outside", &wan, 1, "");
        let addresses = [11, 12, 13].map(|host| outside.host(host));
        let mut servers = Vec::new();
        for (name, address) in SERVERS.into_iter().zip(addresses) {
            servers.push(application(&outside, name, address).await);
        }
        east.ready().await;
        Self { east, dns, addresses, _servers: servers, outside, wan }
    }

    /// Lists [`HOST`], with a DestinationRule if there is a `traffic_policy`.
    fn list(&self, spec: &str, traffic_policy: Option<&str>) {
        let entry = object("ServiceEntry", "shop/api", &format!("hosts: [{HOST}], {PORTS}, {spec}"));
        let rule = traffic_policy
            .map(|policy| object("DestinationRule", "shop/api", &format!("host: {HOST}, trafficPolicy: {policy}")));
        self.east.write("api.yaml", &(entry + &rule.unwrap_or_default()));
    }

    fn endpoints(&self) -> String {
        let endpoints = self.addresses.map(|address| format!("{{address: {address}}}"));
        format!("resolution: STATIC, endpoints: [{}]", endpoints.join(", "))
    }

    /// Starts a sidecar that gets all connections to site 1 from [`Self::as_application`].
    async fn redirected_sidecar(&self, extra: &str) -> Process {
        let own = self.east.host(30);
        let listeners = format!("outbound: \"127.0.0.1:{OUTBOUND}\"\ninbound: \"{own}:{INBOUND}\"\n{extra}");
        let process = sidecar(&self.east, "client", own, &listeners).await;
        redirect(self.wan.site(0), &format!("{}/24", self.wan.network(1)), "0");
        process
    }

    /// Runs a script as the application, and returns its output. The DNS server keeps answering meanwhile.
    async fn as_application(&self, script: String) -> String {
        let mut command = std::process::Command::new("ip");
        command.args([
            "netns",
            "exec",
            self.wan.namespace(0),
            "setpriv",
            "--reuid",
            "65534",
            "env",
            "-i",
            "bash",
            "-c",
        ]);
        let output = spawn_blocking(move || command.arg(script).output()).await.expect("it ends").expect("ip runs");
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    /// Returns the greeting that the application reads from `host`.
    async fn greeting_from(&self, host: &str) -> String {
        self.as_application(format!("head -1 </dev/tcp/{host}/{TCP}")).await
    }
}

#[derive(Clone, Copy, Debug)]
enum Protocol {
    Http,
    Tcp,
}

/// Calls [`HOST`] through a forward proxy, and returns the server that answers.
async fn call(proxy: SocketAddr, protocol: Protocol) -> Result<&'static str, String> {
    let answer = match protocol {
        Protocol::Http => http::get_via_proxy(proxy, &format!("http://{HOST}:{HTTP}/")).await.map(|answer| answer.body),
        Protocol::Tcp => {
            async { converse(http::connect_via_proxy(proxy, &format!("{HOST}:{TCP}")).await?).await }.await
        }
    };
    let answer = answer.map_err(|error| error.to_string())?;
    SERVERS.into_iter().find(|server| answer.contains(server)).ok_or(answer)
}

/// Makes calls that must succeed, and counts them by server.
async fn distribution(proxy: SocketAddr, protocol: Protocol, calls: usize) -> BTreeMap<&'static str, usize> {
    let mut counts = BTreeMap::new();
    for _ in 0..calls {
        *counts.entry(call(proxy, protocol).await.expect("an answer")).or_default() += 1;
    }
    counts
}

#[tokio::test]
#[ignore = "needs root, ip, iptables"]
async fn endpoints_of_an_entry_are_balanced_and_a_lost_one_is_ejected() {
    let internet = Internet::start().await;
    let gateway = internet.east.at(port::EGRESS);
    internet.list(&internet.endpoints(), None);
    for protocol in [Protocol::Http, Protocol::Tcp] {
        for server in SERVERS {
            let what = format!("{server} to get {protocol:?}");
            wait_until(&what, async || distribution_includes(gateway, protocol, server).await).await;
        }
    }

    let policy = "{loadBalancer: {simple: ROUND_ROBIN}, outlierDetection: {baseEjectionTime: 5m}}";
    internet.list(&internet.endpoints(), Some(policy));
    let client = Client::run_with(&internet.east, "client", 30, FROM_ROUTER).await;
    let lost = internet.addresses[0];
    internet.wan.firewall(&format!("-A FORWARD -d {lost} -j DROP"));
    for (ejections, protocol) in (1..).zip([Protocol::Tcp, Protocol::Http]) {
        let is_ejected = async || {
            call(client.outbound(), protocol).await.is_ok() && client.log().matches("ejected_for").count() == ejections
        };
        wait_until(&format!("an ejection for {protocol:?}"), is_ejected).await;
    }
    internet.wan.heal();
    for protocol in [Protocol::Tcp, Protocol::Http] {
        let counts = distribution(client.outbound(), protocol, 30).await;
        assert!(!counts.contains_key("first"), "the ejected endpoint is not dialed: {counts:?}");
    }
}

/// Whether one of some concurrent calls reaches `server`. Calls in a row may all go to the one that answered fastest.
async fn distribution_includes(proxy: SocketAddr, protocol: Protocol, server: &str) -> bool {
    futures_util::future::join_all((0..6).map(|_| call(proxy, protocol))).await.contains(&Ok(server))
}

#[tokio::test]
#[ignore = "needs root, ip, iptables"]
async fn last_addresses_stay_while_dns_is_silent() {
    let internet = Internet::start().await;
    let [first, second, _] = internet.addresses;
    internet.dns.set_addresses(HOST, &[first]);
    internet.list("resolution: DNS", Some("{connectionPool: {tcp: {maxConnections: 100}}}"));
    let client = Client::run_with(&internet.east, "client", 30, FROM_ROUTER).await;
    let proxy = client.outbound();
    wait_until("an answer", async || call(proxy, Protocol::Http).await.is_ok()).await;

    internet.dns.set_silent(true);
    drop(internet.dns.take_queries());
    wait_until("the answer to expire", async || {
        assert_eq!(call(proxy, Protocol::Http).await, Ok("first"));
        !internet.dns.take_queries().is_empty()
    })
    .await;
    for protocol in [Protocol::Http, Protocol::Tcp] {
        assert_eq!(distribution(proxy, protocol, 100).await, [("first", 100)].into());
    }
    let queries = internet.dns.take_queries();
    assert!(queries.len() < 50 && queries.iter().all(|name| name == HOST), "{queries:?}");

    internet.dns.set_addresses(HOST, &[second]);
    internet.dns.set_silent(false);
    wait_until("the new address", async || call(proxy, Protocol::Tcp).await.expect("an answer") == "second").await;
}

#[tokio::test]
#[ignore = "needs root, ip, iptables, nft"]
async fn restricted_application_reaches_the_address_of_its_own_dns_answer() {
    let internet = Internet::start().await;
    let [first, second, third] = internet.addresses;
    internet.dns.set_addresses(HOST, &[first]);
    internet.list("resolution: DNS", None);
    let _sidecar = internet.redirected_sidecar("outbound_policy: registry_only\n").await;
    let name = format!("{HOST}.");
    wait_until("a greeting", async || internet.greeting_from(&name).await.contains("first")).await;
    assert_eq!(internet.greeting_from(&third.to_string()).await, "", "DNS has never given this address");

    internet.dns.set_addresses(HOST, &[second]);
    assert!(internet.greeting_from(&name).await.contains("second"), "the application has the later answer");
    assert!(internet.greeting_from(&first.to_string()).await.contains("first"), "it has the earlier answer");

    let rotation: Vec<Ipv4Addr> = (21..=24).map(|host| internet.outside.host(host)).collect();
    let mut servers = Vec::new();
    for address in &rotation {
        servers.push(application(&internet.outside, "rotating", *address).await);
    }
    internet.dns.set_addresses(HOST, &rotation);
    for turn in 0..8 {
        assert!(internet.greeting_from(&name).await.contains("rotating"), "turn {turn} of a rotation");
    }
}

#[tokio::test]
#[ignore = "needs root, ip, iptables, nft, curl"]
async fn call_for_the_address_of_one_endpoint_is_not_balanced() {
    let internet = Internet::start().await;
    internet.list(&format!("addresses: [{}], {}", internet.outside.host(99), internet.endpoints()), None);
    let _sidecar = internet.redirected_sidecar("").await;
    let virtual_address = internet.outside.host(99).to_string();
    for server in SERVERS {
        wait_until(server, async || internet.greeting_from(&virtual_address).await.contains(server)).await;
    }

    let third = internet.addresses[2];
    let script =
        format!("for _ in $(seq 10); do curl -s http://{third}:{HTTP}/; head -1 </dev/tcp/{third}/{TCP}; done");
    let answers = internet.as_application(script).await;
    assert!(
        answers.matches("third").count() >= 20 && !answers.contains("first") && !answers.contains("second"),
        "{answers}"
    );
}
