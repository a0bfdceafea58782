//! Health checks against servers on loopback.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::SystemTime;

use hyper::server::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::service::TowerToHyperService;
use isthmus_identity::tls::SelfSigned;
use isthmus_model::service::Endpoint;
use isthmus_model::value::map::OrdMap;
use isthmus_tests::harness::pace_clock;
use isthmus_wire::grpc_health::health_check_response::ServingStatus;
use isthmus_wire::grpc_health::health_server::{self, HealthServer};
use isthmus_wire::grpc_health::{HealthCheckRequest, HealthCheckResponse};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio_rustls::TlsAcceptor;
use tonic::{Request, Response, Status};

use super::*;

const CONNECT: HealthProtocol = HealthProtocol { path: None, grpc: None, has_tls: false, host: None };
const CHECK: HealthCheck =
    HealthCheck { protocol: CONNECT, port: Some(80), every: Duration::from_secs(1), healthy: 2, unhealthy: 3 };

#[test]
fn health_changes_only_after_threshold_of_consecutive_results() {
    let now = Instant::now();
    let after = |answers: &[bool]| {
        let hear = |known, is_good: &bool| Some(Health::record_result(known, &CHECK, *is_good, now));
        answers.iter().fold(None, hear).is_some_and(|health| !health.is_healthy)
    };
    assert!(after(&[false]) && !after(&[true]), "the first answer decides");
    assert!(!after(&[true, false, false]) && after(&[true, false, false, false]));
    assert!(!after(&[true, false, false, true, false, false]), "in a row");
    assert!(after(&[false, true]) && !after(&[false, true, true]));
}

#[test]
fn first_result_after_long_process_pause_bypasses_threshold() {
    let before = Health::record_result(None, &CHECK, true, Instant::now());
    assert!(!Health::record_result(Some(before), &CHECK, false, before.at + 60 * CHECK.every).is_healthy);
}

#[tokio::test(start_paused = true)]
async fn catalog_is_published_only_after_its_new_checks_have_results() {
    pace_clock();
    let listeners = [(); 2].map(|()| std::net::TcpListener::bind("127.0.0.1:0").expect("bound"));
    let [first, second] = listeners.each_ref().map(|listener| {
        let port = listener.local_addr().expect("bound").port();
        let endpoint =
            serde_json::json!({"address": "127.0.0.1", "ports": {"80": port}, "workload": "shop/db", "ready": true});
        let endpoints = Arc::from([serde_json::from_value(endpoint).expect("an endpoint")]);
        let service = LocalService { endpoints, health: Some(Arc::new(CHECK)), ..LocalService::default() };
        Arc::new(LocalCatalog {
            services: OrdMap::unit("shop/db".parse().expect("valid"), service),
            ..LocalCatalog::default()
        })
    });
    assert_eq!(new_checks_timeout(&first, &second), REPLACED_CHECKS_TIMEOUT);
    assert_eq!(new_checks_timeout(&first, &first), NEW_CHECKS_TIMEOUT);
    assert_eq!(new_checks_timeout(&LocalCatalog::default(), &first), NEW_CHECKS_TIMEOUT);
    let (source, catalog) = watch::channel(first.clone());
    let (mut checked, mut health) =
        crate::discovery::probe::start(catalog, Default::default(), Default::default()).await;
    let has_passed = |health: &LocalHealth, catalog| {
        wanted_checks(catalog).keys().all(|key| health.passed.as_ref().is_some_and(|passed| passed.contains_key(key)))
    };
    assert!(has_passed(health.borrow().as_ref(), &first), "at the start");
    source.send_replace(second.clone());
    checked.changed().await.expect("running");
    assert!(has_passed(health.borrow().as_ref(), &second), "after an edit");
    health.wait_for(|health| !has_passed(health, &first)).await.expect("the old result goes");
}

#[test]
fn instances_beyond_the_limit_or_without_the_port_are_reported() {
    let mut catalog = LocalCatalog::default();
    for (name, count, port) in [("shop/a", 4_090, 80), ("shop/b", 10, 80), ("shop/c", 1, 81)] {
        let endpoint = |number: u32| -> Endpoint {
            let address = Ipv4Addr::from(0x0A00_0000 + number);
            let ports = BTreeMap::from([(port, port)]);
            let fields = serde_json::json!({"address": address, "ports": ports, "workload": name, "ready": true});
            serde_json::from_value(fields).expect("an endpoint")
        };
        let endpoints = (0..count).map(endpoint).collect();
        let health = Some(Arc::new(CHECK));
        catalog
            .services
            .insert(name.parse().expect("valid"), LocalService { endpoints, health, ..LocalService::default() });
    }
    let found: Vec<String> = unchecked_instances(&catalog).map(|(name, why)| format!("{name}: {why}")).collect();
    let [beyond, lacking] = &found[..] else { panic!("{found:?}") };
    assert!(beyond.starts_with("shop/b: 4 of") && beyond.contains("10.0.0.6: a gateway runs 4096"), "{beyond}");
    assert!(lacking.starts_with("shop/c: 1 of") && lacking.contains("lacks the port"), "{lacking}");
}

#[tokio::test(start_paused = true)]
async fn a_starting_gateway_tolerates_as_many_failed_checks_as_a_running_one() {
    pace_clock();
    for (failures, is_healthy) in [(CHECK.unhealthy - 1, true), (CHECK.unhealthy, false)] {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("bound");
        let port = listener.local_addr().expect("bound").port();
        tokio::spawn(async move {
            for number in 0..=failures {
                let (mut stream, _) = listener.accept().await.expect("a check");
                let _ = stream.read(&mut [0; 1024]).await;
                let status = if number < failures { 503 } else { 200 };
                let _ = stream.write_all(format!("HTTP/1.1 {status} X\r\ncontent-length: 0\r\n\r\n").as_bytes()).await;
            }
        });
        let endpoint =
            serde_json::json!({"address": "127.0.0.1", "ports": {"80": port}, "workload": "shop/db", "ready": true});
        let service = LocalService {
            endpoints: Arc::from([serde_json::from_value(endpoint).expect("an endpoint")]),
            health: Some(Arc::new(HealthCheck {
                protocol: HealthProtocol { path: Some("/".into()), ..CONNECT },
                ..CHECK
            })),
            ..LocalService::default()
        };
        let services = OrdMap::unit("shop/db".parse().expect("valid"), service);
        let (_source, catalog) = watch::channel(Arc::new(LocalCatalog { services, ..LocalCatalog::default() }));

        let (_, health) = crate::discovery::probe::start(catalog, Default::default(), Default::default()).await;
        assert_eq!(health.borrow().passed.as_ref().map(OrdMap::len), Some(usize::from(is_healthy)));
    }
}

/// Starts a server with a certificate for `db.example`, and returns its address and that certificate. It answers HTTP/1.1
/// with 200 if the server name and `Host` are right, and gRPC's health protocol with SERVING for the service `shop`.
async fn tls_server() -> (SocketAddr, String) {
    let certified =
        SelfSigned::create("db.example", Duration::from_secs(3_600), SystemTime::now()).expect("a certificate");
    let mut config = Arc::unwrap_or_clone(certified.server_config().expect("usable"));
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    let acceptor = TlsAcceptor::from(Arc::new(config));
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("bound");
    let address = listener.local_addr().expect("bound");
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let Ok(mut stream) = acceptor.accept(stream).await else { continue };
            if stream.get_ref().1.alpn_protocol() == Some(b"h2") {
                let service = TowerToHyperService::new(HealthServer::new(OnlyShop));
                tokio::spawn(http2::Builder::new(TokioExecutor::new()).serve_connection(TokioIo::new(stream), service));
                continue;
            }
            let mut head = [0; 1024];
            let len = stream.read(&mut head).await.unwrap_or_default();
            let has_host = String::from_utf8_lossy(&head[..len]).contains(&format!("db.example:{}", address.port()));
            let status = if has_host && stream.get_ref().1.server_name() == Some("db.example") { 200 } else { 421 };
            let _ = stream.write_all(format!("HTTP/1.1 {status} X\r\ncontent-length: 0\r\n\r\n").as_bytes()).await;
            let _ = stream.shutdown().await;
        }
    });
    let encoded = data_encoding::BASE64.encode(&certified.certificate);
    (address, format!("-----BEGIN CERTIFICATE-----\n{encoded}\n-----END CERTIFICATE-----\n"))
}

struct OnlyShop;

#[tonic::async_trait]
impl health_server::Health for OnlyShop {
    async fn check(&self, request: Request<HealthCheckRequest>) -> Result<Response<HealthCheckResponse>, Status> {
        let status =
            if request.get_ref().service == "shop" { ServingStatus::Serving } else { ServingStatus::NotServing };
        Ok(Response::new(HealthCheckResponse { status: status.into() }))
    }
}

#[tokio::test]
async fn checks_over_tls_verify_the_certificate_only_by_the_ports_policy() {
    let (address, own_root) = tls_server().await;
    let (_, other_root) = tls_server().await;
    let handshake = HealthProtocol { has_tls: true, host: "db.example".parse().ok(), ..CONNECT };
    let get = HealthProtocol { path: Some("/".to_owned()), ..handshake.clone() };
    let grpc = |service: &str| HealthProtocol { grpc: Some(service.to_owned()), ..handshake.clone() };
    for (protocol, roots, passes) in [
        (handshake.clone(), None, true),
        (handshake.clone(), Some(&own_root), true),
        (handshake.clone(), Some(&other_root), false),
        (get.clone(), None, true),
        (HealthProtocol { host: None, ..get.clone() }, None, false),
        (HealthProtocol { has_tls: false, ..get }, None, false),
        (grpc("shop"), Some(&own_root), true),
        (grpc("books"), None, false),
    ] {
        let case = format!("{protocol:?}, verified: {}", roots.is_some());
        let tls_policy = roots.map(|roots| Arc::new(ServerTls { roots: Some(roots.clone()), ..ServerTls::default() }));
        let checker = HealthChecker {
            key: CheckKey { service: "shop/db".parse().expect("valid"), address, protocol },
            settings: watch::Sender::new(CheckSettings { check: Arc::new(CHECK), tls_policy }).subscribe(),
            permits: Arc::new(Semaphore::new(1)),
            is_starting: false,
            publish: watch::Sender::default(),
        };
        assert_eq!(checker.run_check().await, Some(passes), "{case}");
    }
}

#[tokio::test(start_paused = true)]
async fn on_kubernetes_only_hosts_are_checked_and_a_slow_one_delays_no_other_service() {
    pace_clock();
    // It accepts connections, and never answers.
    let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("bound");
    let port = listener.local_addr().expect("bound").port();
    let endpoint =
        serde_json::json!({"address": "127.0.0.1", "ports": {"80": port}, "workload": "shop/db", "ready": true});
    let pods = LocalService {
        endpoints: Arc::from([serde_json::from_value(endpoint).expect("an endpoint")]),
        health: Some(Arc::new(HealthCheck { protocol: HealthProtocol { path: Some("/".into()), ..CONNECT }, ..CHECK })),
        ..LocalService::default()
    };
    let hosts = serde_json::json!({"names": ["db.example"], "ports": {}, "service_account": "db", "labels": {}});
    let database = LocalService { hosts: serde_json::from_value(hosts).expect("host names"), ..pods.clone() };
    let catalog = |services: &[(&str, &LocalService)]| {
        let services =
            services.iter().map(|(name, service)| (name.parse::<ServiceName>().expect("valid"), (*service).clone()));
        Arc::new(LocalCatalog {
            services: services.collect(),
            imports: Some(Default::default()),
            ..LocalCatalog::default()
        })
    };
    let (source, first) = watch::channel(catalog(&[]));
    let (mut checked, _health) = crate::discovery::probe::start(first, Default::default(), Default::default()).await;
    let mut next_names = async || {
        checked.changed().await.expect("running");
        checked.borrow_and_update().services.keys().map(ToString::to_string).collect::<Vec<_>>()
    };

    let both = catalog(&[("books/web", &pods), ("shop/db", &database)]);
    assert_eq!(wanted_checks(&both).len(), 1);
    source.send_replace(both);
    assert_eq!(next_names().await, ["books/web"]);
    source.send_replace(catalog(&[("books/api", &pods), ("shop/db", &database)]));
    assert_eq!(next_names().await, ["books/api"]);
    assert_eq!(next_names().await, ["books/api", "shop/db"]);
}
