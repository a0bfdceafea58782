//! A cluster of machines in a federation of clusters on Kubernetes.

use std::net::{IpAddr, Ipv4Addr, UdpSocket};

use isthmus_tests::harness::{http, wait_for, wait_until};
use serde_json::Value;

use super::{Clusters, Scope};
use crate::federation::{Cluster, host, port};
use crate::workload::{HTTP, Mesh, Offer, manifests};

/// It joins by a token from Kubernetes, calls what is there, is called from there, and leaves.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kubernetes"]
async fn machines_join_clusters_on_kubernetes() {
    let clusters = Clusters::joined(Scope::Exclusive).await;
    clusters.with_reviews().await;
    let east = clusters.east;
    // Pods reach this machine at the address from which it reaches them.
    let pod: IpAddr = east.get("books", "pod/client", ".status.podIP").await.parse().expect("an address");
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).expect("bound");
    socket.connect((pod, 9)).expect("there is a route");
    let IpAddr::V4(address) = socket.local_addr().expect("connected").ip() else {
        unreachable!("it was bound to IPv4")
    };
    let mut machines = Cluster::new("machines", &format!("listen: {{east_west: \"{address}:{}\"}}", port::EAST_WEST));
    let token = east.isthmus(["token", "create", "--cluster", "machines", "--ttl", "10m"]).await;
    machines.start(Some(token.trim()));
    machines.ready().await;

    let in_books = |service: &str| host(service).replace("shop", "books");
    let url = format!("http://{}:{HTTP}/", in_books("reviews"));
    let answers =
        async || http::get_via_proxy(machines.at(port::EGRESS), &url).await.is_ok_and(|answer| answer.status == 200);
    wait_until("a service on Kubernetes to answer a machine", answers).await;

    let name = in_books("details");
    // A gateway that other machines can reach refuses instances with loopback addresses.
    let listen = format!("{address}:{HTTP}");
    let app = ["sample-app", "--service", "details", "--cluster", "machines", "--listen", &listen];
    let _details = machines.spawn("details.app", app);
    machines
        .write("details.yaml", &manifests("details", &[address], Mesh::None, Offer::Exported).replace("shop", "books"));
    let import = wait_for("the import on Kubernetes", async || {
        let imports = east.kubectl(["-n", "books", "get", "serviceimports", "-o", "name"], "").await;
        if !imports.contains("details") {
            return None;
        }
        let address = east.get("books", "serviceimport/details", ".spec.ips[0]").await;
        Some(address).filter(|address| !address.is_empty())
    })
    .await;
    let answer = east.call("books", &format!("--resolve {name}:{HTTP}:{import} http://{name}:{HTTP}/")).await;
    assert!(answer.contains("machines"), "{answer}");

    let left = machines.cli(["cluster", "leave", "machines"]).await;
    assert!(left.status.success(), "{}", String::from_utf8_lossy(&left.stderr));
    let is_gone = async || {
        let clusters: Value =
            serde_json::from_str(&east.isthmus(["cluster", "list", "-o", "json"]).await).expect("JSON");
        clusters["clusters"].as_array().expect("a list").iter().all(|cluster| cluster["name"] != "machines")
    };
    wait_until("the cluster to be gone", is_gone).await;
}
