//! Tests long-lived connections across restarts of relays and of the caller's gateways, and the source address that the
//! server sees.

use std::net::Ipv4Addr;
use std::process::Command;

use isthmus_tests::harness::{Spawn, http, wait_for};
use tokio::io::AsyncReadExt;

use super::{FROM_ROUTER, found, join, network, wait_for_path};
use crate::databases::EchoConnection;
use crate::federation::{Cluster, binary, host};
use crate::workload::{Client, Mesh, Offer, TCP, Workload, manifests};

#[tokio::test]
#[ignore = "needs root, ip, iptables"]
async fn tcp_connection_survives_relay_restarts() {
    let wan = network(4);
    let east = found(&wan, "").await;
    let west = join(Cluster::at_site("us-west", &wan, 3, ""), &east).await;
    [1, 2].into_iter().for_each(|site| wan.put_behind_nat(site));
    let hidden = |name, site| join(Cluster::at_site(name, &wan, site, ""), &east);
    let (shop, plant) = tokio::join!(hidden("shop", 1), hidden("plant", 2));
    let (_press, client) =
        tokio::join!(Workload::exported(&plant, "press", 20), Client::run_with(&shop, "client", 30, FROM_ROUTER));
    let mut conversation = EchoConnection::begin(client.outbound(), "press").await;
    let mut relays = [east, west];
    for relay in &mut relays {
        relay.restart().await;
        assert!(conversation.is_alive().await, "after the restart of {}", relay.name);
    }
}

#[tokio::test]
#[ignore = "needs root, ip, iptables"]
async fn tcp_connection_survives_restarts_of_the_callers_gateways() {
    let wan = network(4);
    let settings = "east_west: {sidecars: gateway}";
    let first = found(&wan, settings).await;
    let second = Cluster::at_site("us-east", &wan, 3, &format!("gateway: gw-2\n{settings}"));
    let (second, plant) = tokio::join!(join(second, &first), join(Cluster::at_site("plant", &wan, 1, ""), &first));
    let pods = Cluster::at_site("us-east", &wan, 2, "");
    let gateways = [&first, &second];
    let (_press, client) = tokio::join!(
        Workload::exported(&plant, "press", 20),
        Client::run_at_site(&pods, &gateways, "client", FROM_ROUTER)
    );
    wait_for_path(&second, "plant", "direct").await;
    let mut conversation = EchoConnection::begin(client.outbound(), "press").await;
    let mut gateways = [first, second];
    for gateway in &mut gateways {
        gateway.restart().await;
        assert!(conversation.is_alive().await);
    }
}

/// A server that replies with each client's source address, and crashes if that is a loopback address.
const ADDRESS_ECHO_SCRIPT: &str = "
import socket, sys
server = socket.create_server((sys.argv[1], int(sys.argv[2])))
while True:
    client, (address, _) = server.accept()
    assert not address.startswith('127.'), address
    client.sendall(address.encode())
    client.close()";

/// For each private range, sends a datagram from a loopback address with the range's first octet as its TTL. Prints the
/// source address that the receiver sees.
const SOURCE_REWRITE_SCRIPT: &str = "
import socket, sys
for first in 10, 100, 172, 192:
    own, other = (socket.socket(type=socket.SOCK_DGRAM) for _ in 'ab')
    own.bind(('127.168.2.3', 0)), other.bind((sys.argv[1], 0))
    own.setsockopt(socket.IPPROTO_IP, socket.IP_TTL, first)
    own.sendto(b'', other.getsockname())
    print(other.recvfrom(1)[1][0])";

#[tokio::test]
#[ignore = "needs root, ip, iptables, python3"]
async fn server_sees_caller_or_gateway_as_source_address_and_never_loopback() {
    let wan = network(4);
    let east = found(&wan, "").await;
    let west = join(Cluster::at_site("us-west", &wan, 3, ""), &east).await;
    let [servers, clients] = [1, 2].map(|site| Cluster::at_site("us-east", &wan, site, ""));
    let address = servers.host(30);
    let gateways = [&east];
    let inside = ["netns", "exec", wan.namespace(1)];
    east.write("db.yaml", &manifests("db", &[address], Mesh::Sidecar, Offer::Exported));
    let server = ["python3", "-c", ADDRESS_ECHO_SCRIPT, &address.to_string(), &TCP.to_string()];
    let _server =
        Spawn::new("db", "ip".as_ref()).args(inside).args(server).start(servers.directory()).expect("it runs");
    let (_sidecar, near, far) = tokio::join!(
        Client::run_at_site(&servers, &gateways, "db", ""),
        Client::run_at_site(&clients, &gateways, "near", FROM_ROUTER),
        Client::run_with(&west, "far", 30, FROM_ROUTER),
    );
    let run = |command: &[&str]| {
        let output = Command::new("ip").args(inside).args(command).output().expect("it ran");
        assert!(output.status.success() && output.stderr.is_empty(), "{output:?}");
        String::from_utf8(output.stdout).expect("text")
    };
    let is_seen_at = async |client: &Client, site: u8| {
        wait_for(&format!("a caller from site {site}"), async || {
            let mut stream = http::connect_via_proxy(client.outbound(), &format!("{}:{TCP}", host("db"))).await.ok()?;
            let mut seen = String::new();
            stream.read_to_string(&mut seen).await.ok()?;
            let seen: Ipv4Addr = seen.parse().ok()?;
            assert!(!seen.is_loopback(), "{seen}");
            // A site dials from its address on the link to the router.
            (seen.octets()[2] == site).then_some(())
        })
        .await;
    };
    is_seen_at(&near, 1).await;
    run(&[binary(), "proxy", "redirect", "--to", &east.vip_range(), "--uid", "0"]);
    is_seen_at(&near, 2).await;
    is_seen_at(&far, 0).await;
    let sources = run(&["python3", "-c", SOURCE_REWRITE_SCRIPT, &address.to_string()]);
    assert_eq!(sources, "10.168.2.3\n100.168.2.3\n172.168.2.3\n192.168.2.3\n");
    is_seen_at(&near, 2).await;
    run(&[binary(), "proxy", "redirect", "--undo"]);
    is_seen_at(&near, 1).await;
}
