//! Commands that ask a gateway, against the admin API of a federation in memory.

use std::os::unix::fs::PermissionsExt;
use std::sync::Arc;

use isthmus_cli::client::{AdminAddress, AdminClient};
use isthmus_config::GatewayConfig;
use isthmus_gateway::admin::{AdminBindError, AdminServer};
use isthmus_gateway::observe::state::fixture::World;
use isthmus_gateway::observe::telemetry::Exposition;
use isthmus_identity::BearerToken;
use serde_json::json;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::{isthmus, stderr, stdout};

/// A gateway's admin API on its real listeners.
struct TestServer {
    config: GatewayConfig,
    port: AdminAddress,
    stop: CancellationToken,
    task: JoinHandle<()>,
    _directory: tempfile::TempDir,
}

impl TestServer {
    async fn start() -> Self {
        let directory = tempfile::tempdir().expect("a directory");
        let world = World::sample();
        let mut config = GatewayConfig::clone(&world.state.config);
        config.listen.admin.set_port(0);
        config.data_dir = directory.path().to_owned();
        // Simulate the stale socket of a killed gateway. Do not listen on it: a child process that another test is
        // starting could inherit the listener.
        tokio::net::UnixSocket::new_stream().and_then(|socket| socket.bind(config.admin_socket())).expect("bound");
        let server = AdminServer::bind(&config).await.expect("bound");
        let port = AdminAddress::Port(server.local_addr().to_string());
        let stop = CancellationToken::new();
        let mut state = world.state.clone();
        state.config = Arc::new(config.clone());
        let mut registry = prometheus_client::registry::Registry::default();
        let calls = Arc::new(isthmus_proxy::metrics::Metrics::register_at_gateway(&mut registry));
        let metrics = Exposition::new(state.clone(), registry, calls);
        let task = tokio::spawn(server.serve(state, metrics, stop.clone()));
        Self { config, port, stop, task, _directory: directory }
    }

    fn socket(&self) -> AdminClient {
        AdminClient::new(AdminAddress::Socket(self.config.admin_socket()))
    }

    async fn try_run(&self, arguments: &str) -> std::process::Output {
        let arguments = format!("--admin unix:{} {arguments}", self.config.admin_socket().display());
        tokio::task::spawn_blocking(move || isthmus(&arguments)).await.expect("no panic")
    }

    /// The output of a command that succeeds.
    async fn run(&self, arguments: &str) -> String {
        let output = self.try_run(arguments).await;
        assert!(output.status.success(), "{}", stderr(&output));
        stdout(&output)
    }

    async fn stop(self) {
        self.stop.cancel();
        self.task.await.expect("it stops by itself");
        assert!(!self.config.admin_socket().exists(), "it takes its socket away");
    }
}

#[tokio::test]
async fn admin_socket_has_mode_0600_and_cannot_be_bound_twice() {
    let served = TestServer::start().await;
    let mode = std::fs::metadata(served.config.admin_socket()).expect("there").permissions().mode();
    assert_eq!(mode & 0o777, 0o600);
    let left: Vec<_> = std::fs::read_dir(&served.config.data_dir).expect("there").collect();
    assert_eq!(left.len(), 1, "{left:?}");
    let second = AdminServer::bind(&served.config).await.expect_err("it is taken");
    assert!(matches!(second, AdminBindError::SocketTaken(_)), "{second}");
    served.stop().await;
}

#[tokio::test]
async fn status_and_list_commands_print_the_expected_tables() {
    let started = Instant::now();
    let served = TestServer::start().await;
    let status = served.run("status").await;
    let expected = format!(
        "federation  acme.mesh\n\
         cluster     us-east in us-east-1/a\n\
         gateway     gw-1, node 1, isthmus {}\n\
         registry    leader; led by us-east/gw-1, term 3; voters 1, learners 1; applied 9 of 9 entries\n\
         agreement   agreed state is ",
        env!("CARGO_PKG_VERSION")
    );
    // The sample's state is 12 s old at its start, and ages with the test.
    let mut ages = 12..=13 + started.elapsed().as_secs();
    let shows = |age| status.starts_with(&format!("{expected}{age} s old: no leader with a quorum since "));
    assert!(ages.any(shows), "{status}");
    let ends = "clusters    2 up, 0 down\n\
                exports     1 of this cluster, 1 in the federation\n\
                addresses   0 virtual, 1 more cannot be listened on: 10.11.0.1:80: not available\n\
                problems    3: see `isthmus --admin unix:";
    assert!(status.contains(ends) && status.ends_with("/admin.sock problem list`\n"), "{status}");

    let services = served.run("service list").await;
    assert_eq!(
        services,
        "SERVICE       SCOPE       VIP        PORTS    CLUSTERS (READY/ALL)\n\
         shop/reviews  federation  10.11.0.1  80/http  us-east 1/2, us-west 3/4\n"
    );
    let endpoints = served.run("service show shop/reviews").await;
    let expected = "\
shop/reviews (reviews.shop.svc.clusterset.local), port 80, at 10.11.0.1
shares: the nearest healthy instances first

LEVEL         SHARE  CLUSTER       ADDRESS            READY  STATE      IDENTITY
same-cluster  70.0%  us-east       127.0.11.21:15006  1/1    up         spiffe://us-east.acme.mesh/ns/shop/sa/reviews
same-cluster  0.0%   us-east       127.0.11.22:15006  0/1    not ready  spiffe://us-east.acme.mesh/ns/shop/sa/reviews
other-region  30.0%  us-west/gw-1  127.0.0.1:25443    3/4    up         spiffe://us-west.acme.mesh/ns/shop/sa/reviews
";
    assert_eq!(endpoints, expected);
    let clusters = served.run("cluster list").await;
    assert!(
        clusters.contains("us-east (administrator)  us-east-1  gw-1     1     127.0.0.1:15443  up     leader"),
        "{clusters}"
    );
    assert!(clusters.contains("us-west-1  gw-1     2     127.0.0.1:25443  up     learner"), "{clusters}");
    let problems = served.run("problem list").await;
    let lines = [
        "registry: error: there is no quorum",
        "shop.yaml:3: error: broken",
        "federation: warning: only us-east is a keeper",
        "exports: notice: ",
    ];
    assert_eq!(problems.lines().count(), lines.len(), "{problems}");
    assert!(problems.lines().zip(lines).all(|(line, start)| line.starts_with(start)), "{problems}");
    served.stop().await;
}

#[tokio::test]
async fn writes_are_accepted_on_the_socket_and_refused_on_the_port() {
    let served = TestServer::start().await;
    let request = json!({ "grant": { "join": { "cluster": "eu-central" } }, "ttl_seconds": 600 });
    let created = served.socket().post("/v1/tokens", &request).await.expect("created");
    let token: BearerToken = created["token"].as_str().expect("text").parse().expect("a token");
    served.socket().delete(&format!("/v1/tokens/{}", token.id)).await.expect("revoked");

    let port = AdminClient::new(served.port.clone());
    assert_eq!(port.get("/v1/tokens").await.expect("listed")["tokens"].as_array().map(Vec::len), Some(2));
    let refused = port.post("/v1/tokens", &request).await.expect_err("read-only");
    assert!(refused.to_string().contains("admin.sock"), "{refused}");
    served.stop().await;
}

#[tokio::test]
async fn export_rules_are_created_listed_and_deleted() {
    let served = TestServer::start().await;
    assert_eq!(served.run("export-rule create shop/reviews us-east").await, "changed\n");
    assert_eq!(served.run("export-rule list").await, "SCOPE         MAY BE EXPORTED BY\nshop/reviews  us-east\n");
    assert_eq!(served.run("export-rule delete shop/reviews").await, "changed\n");
    assert!(!served.run("export-rule list").await.contains("shop"));
    served.stop().await;
}

#[tokio::test]
async fn a_namespace_completes_names_and_filters_lists() {
    let served = TestServer::start().await;
    assert_eq!(served.run("service show reviews -n shop").await, served.run("service show shop/reviews").await);
    assert_eq!(served.run("-n shop service list").await, served.run("service list").await);
    assert!(!served.run("service list -n other -o json").await.contains("reviews"));
    served.stop().await;
}

#[tokio::test]
async fn service_wait_ends_for_a_ready_service_and_names_a_missing_one() {
    let served = TestServer::start().await;
    let ready = served.run("-n shop service wait reviews").await;
    assert_eq!(ready, "shop/reviews is ready at reviews.shop.svc.clusterset.local\n");

    let missing = served.try_run("service wait shop/reviews shop/ratings --timeout 1s").await;
    let message = stderr(&missing);
    assert_eq!((missing.status.code(), stdout(&missing).as_str()), (Some(1), ""), "{message}");
    assert!(message.contains("not ready after 1s") && message.contains("shop/ratings"), "{message}");
    served.stop().await;
}
