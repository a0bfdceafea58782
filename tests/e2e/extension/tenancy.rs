//! Neither a plug-in nor a client that meets one can harm others.

use std::fs;
use std::net::SocketAddr;

use isthmus_tests::harness::http::connect_via_proxy;
use isthmus_tests::harness::{HANG_GUARD, wait_until};
use isthmus_tests::plugins::compiled;
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

use super::plugins::open;
use crate::edge::certify_in;
use crate::extension::{ECHO, get, serve};
use crate::federation::{Cluster, federate, host, port};
use crate::workload::{HTTP, Mesh, Offer, TCP, manifests};

/// Sends pieces to the mirror, and returns all that comes back. Each piece waits for the echo of the one before, which
/// shows that protocol detection has timed out.
async fn exchange(mut stream: TcpStream, pieces: &[&str]) -> String {
    let mut back = Vec::new();
    let mut unechoed = 0;
    for piece in pieces {
        // The connection may be closed already.
        let _ = timeout(HANG_GUARD, (&mut stream).take(unechoed).read_to_end(&mut back)).await.expect("an echo");
        let _ = stream.write_all(piece.as_bytes()).await;
        unechoed = piece.len() as u64;
    }
    let _ = stream.shutdown().await;
    let _ = timeout(HANG_GUARD, stream.read_to_end(&mut back)).await.expect("an end");
    String::from_utf8_lossy(&back).into_owned()
}

/// The answer to a request that asks to close the connection.
async fn whole_answer(to: SocketAddr, request: &str) -> String {
    let mut client = TcpStream::connect(to).await.expect("it listens");
    client.write_all(request.as_bytes()).await.expect("written");
    let mut answer = String::new();
    timeout(HANG_GUARD, client.read_to_string(&mut answer)).await.expect("in time").expect("an answer");
    answer
}

/// An application that sends back what it gets, whatever that is.
async fn mirror(address: SocketAddr) {
    let listener = TcpListener::bind(address).await.expect("a free address");
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let (mut read, mut write) = stream.into_split();
            tokio::spawn(async move { copy(&mut read, &mut write).await });
        }
    });
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Rust for WebAssembly"]
async fn request_disguised_as_opaque_tcp_cannot_bypass_a_plugin() {
    let plugins = compiled();
    let shop = open(plugins).await;
    mirror((shop.east.host(ECHO), TCP).into()).await;
    let declared = manifests("echo", &[shop.east.host(ECHO)], Mesh::Sidecar, Offer::Exported);
    shop.east.write("echo.yaml", &declared.replace("name: tcp", "name: other"));
    let target = format!("{}:{TCP}", host("echo"));
    let send = async |pieces: &[&str]| match connect_via_proxy(shop.client.outbound(), &target).await {
        Ok(tunnel) => exchange(tunnel, pieces).await,
        Err(error) => error.to_string(),
    };
    // The mirror is not an HTTP server.
    let is_undeclared =
        async || send(&["GET / HTTP/1.1\r\nHost: a\r\n\r\n"]).await != "GET / HTTP/1.1\r\nHost: a\r\n\r\n";
    wait_until("the port to declare no protocol", is_undeclared).await;
    let disguised: [&[&str]; 4] = [
        &["GET\t/admin HTTP/1.1\r\n\r\n"],
        &["GET", " /admin HTTP/1.1\r\n\r\n"],
        &[" GET /admin HTTP/1.1\r\n\r\n"],
        &["GET /admin\r\n\r\n"],
    ];
    for pieces in disguised {
        assert_eq!(send(pieces).await, pieces.concat(), "nothing judges requests yet");
    }
    shop.plug("tested", "headers", "").await;
    for pieces in disguised {
        let back = send(pieces).await;
        assert!(!back.contains("admin"), "{pieces:?}: {back}");
    }
    for others in [&["*1\r\n$4\r\nPING\r\n"][..], &["\0\0\0\x08\x04abc"], &["get /key\r\n"], &["JDWP-", "Handshake"]] {
        assert_eq!(send(others).await, others.concat());
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Rust for WebAssembly"]
async fn plugin_cannot_forge_content_length_or_log_lines() {
    let plugins = compiled();
    let shop = open(plugins).await;
    shop.plug("tested", "hostile", "").await;
    let authority = format!("{}:{HTTP}", host("echo"));
    let body = "x".repeat(500_000);
    let request = format!(
        "POST http://{authority}/a HTTP/1.1\r\nHost: {authority}\r\nx-harm: shorten\r\nConnection: close\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    );
    let answer = whole_answer(shop.client.outbound(), &request).await;
    assert!(answer.starts_with("HTTP/1.1 200") && answer.contains("POST /a {} short"), "{answer}");

    assert_eq!(get(shop.client.outbound(), ("x-harm", "forge")).await.status, 200);
    wait_until("the plug-in's line", async || shop.sidecar.stderr().contains("ERROR forged")).await;
    assert!(shop.sidecar.stderr().contains("first\\n2026"), "{}", shop.sidecar.stderr());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Rust for WebAssembly, openssl"]
async fn a_plugin_of_a_gateway_sees_no_call_from_another_cluster() {
    let plugins = compiled();
    let mut clusters = [Cluster::new("us-east", "found: true"), Cluster::new("us-west", "")];
    let east = &clusters[0];
    let ingress = clusters[0].at(8080);
    let config = fs::read_to_string(east.path("gateway.yaml")).expect("written");
    let https = east.at(8443);
    let plugins = plugins.display();
    let config = format!(
        "{config}ingress: {{gateway: public, http: '{ingress}', https: '{https}', certificates: tls}}\nplugins: {plugins}\n"
    );
    fs::create_dir(east.path("tls")).expect("a directory");
    certify_in(east, "a", "DNS:shop.example.com").await;
    fs::write(east.path("gateway.yaml"), config).expect("written");
    federate(&mut clusters).await;
    let [east, west] = &clusters;
    serve((east.host(ECHO), HTTP).into()).await;
    east.write("echo.yaml", &manifests("echo", &[east.host(ECHO)], Mesh::None, Offer::Exported));
    east.write(
        "outside.yaml",
        "apiVersion: gateway.networking.k8s.io/v1\nkind: HTTPRoute\nmetadata: {name: echo, namespace: shop}\n\
         spec: {parentRefs: [{name: public}], rules: [{backendRefs: [{name: echo, port: 9080}]}]}\n---\n\
         apiVersion: extensions.istio.io/v1alpha1\nkind: WasmPlugin\nmetadata: {name: headers, namespace: shop}\n\
         spec: {targetRefs: [{group: gateway.networking.k8s.io, kind: Gateway, name: public}], url: 'file://headers.wasm'}\n",
    );
    wait_until("the plug-in to see requests from outside", async || {
        let request = "GET / HTTP/1.1\r\nHost: shop.example.com\r\nConnection: close\r\n\r\n";
        whole_answer(ingress, request).await.contains("x-plugin")
    })
    .await;
    west.sees("echo", east.name, 1).await;
    let answer = get(west.at(port::EGRESS), ("x-a", "b")).await;
    assert_eq!((answer.status, answer.headers.len()), (200, 0), "{answer:?}");
}
