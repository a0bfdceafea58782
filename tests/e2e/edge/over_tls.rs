//! Applications that speak TLS themselves: an instance without a sidecar, and a host outside.

use std::fs;
use std::path::Path;

use data_encoding::BASE64_MIME;
use isthmus_tests::harness::http::get_via_proxy;
use isthmus_tests::harness::{Process, Spawn, wait_and_confirm, wait_until};

use crate::federation::{Cluster, host, port, settled};
use crate::workload::{Client, HTTP, Mesh, Offer, manifests};

/// Answers with the host that was called, and the version of TLS.
const SERVER: &str = r#"
import http.server, ssl, sys
class Hello(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        body = f"{self.headers['Host']} over {self.connection.version()}".encode()
        self.send_response(200)
        self.send_header("Content-Length", len(body))
        self.end_headers()
        self.wfile.write(body)
server = http.server.ThreadingHTTPServer((sys.argv[1], int(sys.argv[2])), Hello)
context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
context.load_cert_chain("app.crt", "app.key")
server.socket = context.wrap_socket(server.socket, server_side=True, do_handshake_on_connect=False)
server.serve_forever()
"#;

fn pem(label: &str, der: &[u8]) -> String {
    let text = BASE64_MIME.encode(der).replace('\r', "");
    format!("-----BEGIN {label}-----\n{text}-----END {label}-----\n")
}

/// Starts the application, whose certificate is in the cluster's `app.crt`.
fn application(cluster: &Cluster, number: u8) -> Process {
    let address = cluster.host(number).to_string();
    let args = ["-c", SERVER, &address, &HTTP.to_string()].map(str::to_owned);
    Spawn::new("tls-app", Path::new("/usr/bin/python3")).args(args).start(cluster.directory()).expect("python runs")
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs openssl, python3"]
async fn tls_is_originated_to_applications_and_external_hosts() {
    let certified = rcgen::generate_simple_self_signed(["app.shop.localhost".to_owned()]).expect("a certificate");
    let authority = pem("CERTIFICATE", certified.cert.der());
    let mut east = Cluster::new("us-east", "found: true");
    let mut west = Cluster::new("us-west", "");
    for cluster in [&east, &west] {
        fs::write(cluster.path("app.crt"), &authority).expect("written");
        fs::write(cluster.path("app.key"), pem("PRIVATE KEY", &certified.signing_key.serialize_der()))
            .expect("written");
    }
    // The machine of us-east trusts that authority.
    east.start_by(&["env", &format!("SSL_CERT_FILE={}", east.path("app.crt").display())], None);
    east.ready().await;
    west.start(Some(&east.join_token("us-west").await));
    settled(&west, 2).await;

    let _apps = [application(&west, 20), application(&east, 20)];
    // The port is declared as HTTPS too, so that its traffic is treated as opaque also where no policy applies.
    let app = manifests("app", &[west.host(20)], Mesh::None, Offer::Exported);
    west.write("app.yaml", &app.replace("{name: http,", "{name: https,"));
    west.write(
        "policy.yaml",
        "apiVersion: gateway.networking.k8s.io/v1\nkind: BackendTLSPolicy\nmetadata: {name: app, namespace: shop}\nspec:\n  \
         targetRefs: [{group: '', kind: Service, name: app, sectionName: https}]\n  \
         validation: {hostname: app.shop.localhost, caCertificateRefs: [{group: '', kind: ConfigMap, name: ca}]}\n",
    );
    let indented = authority.replace('\n', "\n    ");
    let map = format!(
        "apiVersion: v1\nkind: ConfigMap\nmetadata: {{name: ca, namespace: shop}}\ndata:\n  ca.crt: |\n    {indented}\n"
    );
    west.write("ca.yaml", &map);
    let client = Client::run(&west, "client", 30).await;
    let url = format!("http://{}:{HTTP}/", host("app"));
    for proxy in [client.outbound(), east.at(port::EGRESS)] {
        wait_until("an answer over TLS", async || {
            get_via_proxy(proxy, &url)
                .await
                .is_ok_and(|answer| answer.status == 200 && answer.body.contains("over TLSv1.3"))
        })
        .await;
    }
    west.remove("ca.yaml");
    let status = async || get_via_proxy(client.outbound(), &url).await.expect("an answer").status;
    wait_and_confirm("nobody to be trusted", status, |status| *status == 502).await;

    let entry = format!(
        "apiVersion: networking.istio.io/v1\nkind: ServiceEntry\nmetadata: {{name: app, namespace: shop}}\nspec:\n  \
         hosts: [app.shop.localhost]\n  resolution: STATIC\n  endpoints: [{{address: {}}}]\n  \
         ports: [{{number: 80, protocol: HTTP, targetPort: {HTTP}}}]\n---\n\
         apiVersion: networking.istio.io/v1\nkind: DestinationRule\nmetadata: {{name: app, namespace: shop}}\nspec:\n  \
         host: app.shop.localhost\n  trafficPolicy: {{tls: {{mode: SIMPLE}}}}\n",
        east.host(20)
    );
    east.write("outside.yaml", &entry);
    wait_until("the host outside", async || {
        let answer = get_via_proxy(east.at(port::EGRESS), "http://app.shop.localhost/").await;
        answer.is_ok_and(|answer| answer.body == "app.shop.localhost over TLSv1.3")
    })
    .await;
}
