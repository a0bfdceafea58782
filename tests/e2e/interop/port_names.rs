//! The name of a port is a hint: the bytes of its clients and of its server say what they speak.

use std::fs;

use data_encoding::BASE64;
use isthmus_tests::harness::Spawn;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::grpc::{PORT, failing, start_server};
use super::{Pair, Port, installed, run, url};
use crate::federation::host;
use crate::istio::{app, certify_app, curl, until};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs gRPC for Ruby, curl"]
async fn a_grpc_server_may_be_behind_ports_named_http_and_grpc_web() {
    let [ruby, curl_program] = installed(["ruby", "curl"]);
    let ports = [Port::new("http", PORT), Port { name: "grpc-web", number: 8080, at: PORT }];
    let pair = Pair::run("interop", &ports, |directory, address| start_server(&ruby, directory, address)).await;
    let cases = ["empty_unary", "large_unary", "ping_pong", "status_code_and_message", "custom_metadata"];
    for (server, proxy) in [(host("interop"), Some(pair.sidecar())), (pair.vip.to_string(), None)] {
        let (failing, printed) = failing(&ruby, &server, proxy, &cases).await;
        assert!(failing.is_empty(), "{server}: {printed}");
    }

    // `SimpleRequest { response_size: 3 }`, and `SimpleResponse { payload: { body: [0; 3] } }`.
    let request = b"\0\0\0\0\x02\x10\x03";
    let response = b"\0\0\0\0\x07\x0a\x05\x12\x03\0\0\0";
    let file = pair.east.path("request");
    let proxy = pair.sidecar().to_string();
    for kind in ["application/grpc-web+proto", "application/grpc-web-text"] {
        let is_text = kind.ends_with("text");
        fs::write(&file, if is_text { BASE64.encode(request).into_bytes() } else { request.to_vec() })
            .expect("written");
        let kind = format!("Content-Type: {kind}");
        let data = format!("@{}", file.display());
        let url = url("interop", 8080, "/grpc.testing.TestService/UnaryCall");
        let ended = run(&curl_program, ["-sS", "-x", &proxy, "-H", &kind, "--data-binary", &data, &url], &[]).await;
        let body = if is_text { BASE64.decode(&ended.stdout).unwrap_or_default() } else { ended.stdout.clone() };
        let trailers = body.strip_prefix(response).unwrap_or_default();
        assert!(
            trailers.first() == Some(&0x80) && String::from_utf8_lossy(trailers).contains("grpc-status:0\r\n"),
            "{}",
            ended.output()
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs curl, python3"]
async fn header_case_is_preserved_and_http1_server_works_on_a_port_named_http2() {
    let ports = [Port::new("http", 9080), Port { name: "http2", number: 8080, at: 9080 }];
    let pair =
        Pair::run("soap", &ports, |directory, address| app(directory, "soap", (address, 9080).into(), &[])).await;
    let fields: Vec<String> = (0..80).map(|number| format!("-HX-Field-{number}: a")).collect();
    let fields: Vec<&str> = fields.iter().map(String::as_str).collect();
    for (proxy, port) in [(pair.sidecar(), 9080), (pair.egress(), 9080), (pair.sidecar(), 8080)] {
        let proxy = proxy.to_string();
        let url = url("soap", port, "/");
        let args =
            [&["-x", &proxy, "-H", "SOAPAction: add", "-H", "x-lower: a", "-d", "a", &url], &fields[..]].concat();
        let expected = ["\nSOAPAction: add", "\nx-lower: a", "\nX-Field-79: a", "\nSOAPFault-Code: none"];
        until(&url, &expected, async || curl(&args).await).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs curl, openssl, python3"]
async fn tls_passes_through_a_port_named_http_but_cannot_smuggle_a_request() {
    let keys = tempfile::tempdir().expect("a directory");
    certify_app(keys.path(), &format!("DNS:{}", host("secure"))).await;
    let mut plain = None;
    let pair = Pair::run("secure", &[Port::new("http", 8443), Port::new("http-plain", 9080)], |directory, address| {
        plain = Some(app(directory, "plain", (address, 9080).into(), &[]));
        app(keys.path(), "secure", (address, 8443).into(), &["tls"])
    })
    .await;
    let url = format!("https://{}:8443/", host("secure"));
    let authority = keys.path().join("app.crt").display().to_string();
    let proxy = pair.sidecar().to_string();
    let direct = format!("{}:8443:{}", host("secure"), pair.vip);
    for way in [&["-x", &proxy][..], &["-x", "", "--resolve", &direct]] {
        until("TLS", &["secure over TLS"], async || curl(&[way, &["--cacert", &authority, &url]].concat()).await).await;
    }

    let mut stream = TcpStream::connect((pair.vip, 9080)).await.expect("connected");
    stream
        .write_all(b"\x16\x03\x01\x02\0\x01 /admin HTTP/1.1\r\nX-Forwarded-Client-Cert: forged\r\n\r\n")
        .await
        .expect("written");
    let mut answer = Vec::new();
    let _ = stream.read_to_end(&mut answer).await;
    assert!(answer.is_empty() && !plain.expect("started").stderr().contains("/admin"), "{}", answer.escape_ascii());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs curl, openssl, python3, squid"]
async fn forward_proxy_service_receives_requests_for_other_hosts() {
    let [squid] = installed(["squid"]);
    let pair = Pair::run("squid", &[Port::new("http", 8080)], |directory, address| {
        let config = format!(
            "http_port {address}:8080\nacl login req_header Proxy-Authorization YW5uOnNlY3JldA\nacl near dst 127.0.0.0/8\n\
             http_access allow login near\nhttp_access deny all\npid_filename none\naccess_log none\ncache_log /dev/null\n\
             cache deny all\npinger_enable off\nnetdb_filename none\nvisible_hostname squid\ndns_nameservers 127.0.0.1\n\
             memory_cache_shared off\nmax_filedescriptors 1024\n"
        );
        fs::write(directory.join("squid.conf"), config).expect("written");
        Spawn::new("squid", &squid).args(["-N", "-n", &format!("test{}", address.to_bits()), "-f", "squid.conf"]).start(directory).expect("it runs")
    })
    .await;
    let origin = pair.west.host(40);
    certify_app(pair.west.directory(), &format!("IP:{origin}")).await;
    let _servers = [("plain", 9080, &[][..]), ("secure", 8443, &["tls"])]
        .map(|(name, port, more)| app(pair.west.directory(), name, (origin, port).into(), more));
    let proxy = format!("{}:8080", pair.vip);
    for (url, expected) in [
        (format!("http://{origin}:9080/a?b"), "plain\nGET /a?b "),
        (format!("https://{origin}:8443/"), "secure over TLS"),
    ] {
        until(&url, &[expected], async || curl(&["-k", "-x", &proxy, "-U", "ann:secret", &url]).await).await;
        until(&url, &[" 403 ", "X-Squid-Error"], async || curl(&["-k", "-x", &proxy, &url]).await).await;
    }
}
