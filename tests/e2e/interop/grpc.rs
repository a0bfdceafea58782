//! gRPC's own interoperability tests (`doc/interop-test-descriptions.md` of the grpc repository), with the client and
//! the server that come with its Ruby library, which is that of C++ underneath.

use std::ffi::OsString;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;

use isthmus_tests::harness::{Process, Spawn, wait_until};

use super::{Pair, Port, beside, installed, run};
use crate::federation::host;

pub(super) const PORT: u16 = 10_000;

/// The cases that need neither TLS nor an account, and that the server implements.
const CASES: [&str; 14] = [
    "empty_unary",
    "large_unary",
    "client_streaming",
    "server_streaming",
    "ping_pong",
    "empty_stream",
    "timeout_on_sleeping_server",
    "cancel_after_begin",
    "cancel_after_first_response",
    "status_code_and_message",
    "special_status_message",
    "unimplemented_method",
    "unimplemented_service",
    "custom_metadata",
];

/// Lets clients of `us-east` call one method.
const ROUTE: &str = "
apiVersion: gateway.networking.k8s.io/v1
kind: GRPCRoute
metadata: {name: interop, namespace: shop}
spec:
  parentRefs: [{group: '', kind: Service, name: interop}]
  rules:
  - matches: [{method: {service: grpc.testing.TestService, method: EmptyCall}}]
    backendRefs: [{name: interop, port: 10000}]
";

/// Runs cases against `server`. Returns the failed cases and the client's output.
pub(super) async fn failing(
    ruby: &Path,
    server: &str,
    proxy: Option<SocketAddr>,
    cases: &[&'static str],
) -> (Vec<&'static str>, String) {
    let env: Vec<(&str, OsString)> =
        proxy.into_iter().map(|proxy| ("http_proxy", format!("http://{proxy}").into())).collect();
    let args = [beside("grpc_client.rb").into_os_string(), server.into(), PORT.to_string().into()];
    let ended = run(ruby, args.into_iter().chain(cases.iter().map(OsString::from)), &env).await;
    let printed = ended.output();
    let failing: Vec<&str> = cases.iter().copied().filter(|case| !printed.contains(&format!("OK: {case}\""))).collect();
    assert_eq!(ended.success, failing.is_empty(), "{server} by {proxy:?}: {failing:?}:\n{printed}");
    (failing, printed)
}

pub(super) fn start_server(ruby: &Path, directory: &Path, address: Ipv4Addr) -> Process {
    let server = [beside("grpc_server.rb").into_os_string(), "--port".into(), PORT.to_string().into()];
    let server = Spawn::new("grpc-server", ruby).args(server).env("ADDRESS", address.to_string());
    server.start(directory).expect("ruby runs")
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs gRPC for Ruby"]
async fn grpc_passes_its_own_interoperability_tests() {
    let [ruby] = installed(["ruby"]);
    let pair =
        Pair::run("interop", &[Port::new("grpc", PORT)], |directory, address| start_server(&ruby, directory, address))
            .await;
    let name = host("interop");
    let vip = pair.vip.to_string();
    for (server, proxy) in [(&name, Some(pair.sidecar())), (&name, Some(pair.egress())), (&vip, None)] {
        let (failing, printed) = failing(&ruby, server, proxy, &CASES).await;
        assert!(failing.is_empty(), "{server} by {proxy:?}: {failing:?}:\n{printed}");
    }
    pair.east.write("route.yaml", ROUTE);
    let routed = async || failing(&ruby, &name, Some(pair.sidecar()), &["empty_unary", "large_unary"]).await;
    wait_until("the GRPCRoute", async || routed().await.0 == ["large_unary"]).await;
    let (_, printed) = routed().await;
    assert!(printed.contains("GRPC::Unimplemented"), "{printed}");
}
