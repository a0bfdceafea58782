//! Configuration files of sidecars.

use isthmus_identity::BearerToken;
use isthmus_model::value::digest::Digest;

use super::*;
use crate::agent::BootstrapAuth;
use crate::net::unix::AllowedUsers;

fn token() -> BearerToken {
    let valid = "valid";
    let contact = "10.0.0.5:15012".parse().expect("valid");
    BearerToken::mint(
        "acme.mesh".parse().expect(valid),
        Some("us-east".parse().expect(valid)),
        vec![contact],
        Digest([7; 32]),
    )
}

fn parse(text: &str) -> Result<SidecarConfig, ConfigError> {
    SidecarConfig::parse(Path::new("sidecar.yaml"), text)
}

fn parse_error(text: &str) -> String {
    parse(text).map(|config| config.to_string()).expect_err("must be refused").to_string()
}

#[test]
fn minimal_config_uses_default_ports() {
    let token = token();
    let config = parse(&format!("token: {token}\nworkload_address: 10.0.7.21\n")).expect("valid");
    let workload = Workload { own_ports: [15001, 15006, 15022, 0], ..Workload::at_address([10, 0, 7, 21].into()) };
    assert_eq!(config.workload(), workload);
    let BootstrapAuth::Token { gateways, .. } = config.agent.introduction else { panic!("by token") };
    assert_eq!(gateways, Vec::from_iter(token.addresses()));
    assert_eq!(config.listen.outbound, ([10, 0, 7, 21], 15001).into());
    assert_eq!(config.listen.inbound, ([10, 0, 7, 21], 15006).into());
    assert_eq!((config.listen.metrics, config.drain), (([10, 0, 7, 21], 15022).into(), DRAIN_TIMEOUT_DEFAULT));
    assert_eq!(config.agent.identity_file.as_deref(), Some(Path::new("sidecar.state/10.0.7.21_15006.pem")));
}

#[test]
fn printed_config_round_trips_and_redacts_the_token() {
    let token = token();
    let text = format!(
        "token: {token}\ngateways: [\"[::1]:15012\"]\nworkload_address: ::1\nmetrics: 127.0.0.1:15020\n\
         state_dir: /var/lib/sidecar\noutbound_sources: [172.17.0.0/16, \"fd00::7\"]\ninbound_mode: permissive\napplication_address: 127.0.0.1\n\
         workload_api:\n  socket: /run/isthmus/workload.sock\n  uids: [1001, 1000]\nistio: {{address: \"istiod:15012\", cluster_id: a}}\n\
         drain_seconds: 3\nlog: warn,isthmus_proxy=debug\n"
    );
    let config = parse(&text).expect("valid");
    let printed = config.to_string();
    assert!(!printed.contains(&token.to_string()) && printed.contains(&token.id.to_string()), "{printed}");
    assert!(!format!("{config:?}").contains(&token.to_string()));
    let again = parse(&printed.replace("(not shown)", &token.to_string())).expect("valid");
    assert_eq!(again.to_string(), printed);
    assert_eq!(again.workload(), config.workload());
    assert_eq!(
        again.listen.outbound_sources.iter().map(ToString::to_string).collect::<Vec<_>>(),
        ["172.17.0.0/16", "fd00::7/128"]
    );
    assert_eq!(
        (again.listen.metrics, again.agent.identity_file, again.log),
        (config.listen.metrics, config.agent.identity_file, config.log)
    );
    assert!(again.istio.is_some() && again.istio == config.istio);
    assert_eq!(again.workload_api, config.workload_api);
    let callers = again.workload_api.expect("served").callers;
    assert_eq!(callers, AllowedUsers::Uids([1000, 1001].into()));
    assert!(callers.admit(1000) && !callers.admit(0), "nobody is let in for being root");
}

#[test]
fn pod_config_is_parsed_from_json() {
    let text = format!(
        r#"{{"service_account": {{"token_file": "/t", "root": "{}", "gateway": "gw:15012"}}, "federation": "acme.mesh",
        "cluster": "us-east", "workload_address": "10.0.7.21", "zone": "", "node": "n1", "workload_api": null,
        "probes": {{"web/readiness": {{"port": 80, "path": "/x", "headers": [["Host", "a"], ["x-b", ""]]}}}}}}"#,
        Digest([7; 32])
    );
    let config = parse(&text).expect("valid");
    assert_eq!(config.place, Topology { zone: None, node: Some("n1".into()) });
    let health_check = &config.health_checks["web/readiness"];
    assert_eq!((health_check.port, health_check.path.as_deref(), health_check.grpc.as_deref()), (80, Some("/x"), None));
    assert_eq!(
        health_check.headers,
        [("Host", "a"), ("x-b", "")].map(|(name, value)| (name.to_owned(), value.to_owned()))
    );
    assert_eq!(config.agent.trust_domain.to_string(), "us-east.acme.mesh");
    let several = parse_error("token_file: /none\nworkload_address: here\nsurprise: 1\n");
    assert_eq!(several.lines().count(), 3, "{several}");
}

#[test]
fn token_file_path_is_relative_to_the_config_file() {
    let token = token();
    let dir = std::env::temp_dir().join(format!("isthmus-sidecar-config-{}", token.id));
    std::fs::create_dir_all(&dir).expect("a directory");
    std::fs::write(dir.join("token"), format!("{token}\n")).expect("a file");
    let path = dir.join("sidecar.yaml");
    std::fs::write(&path, "token_file: token\nworkload_address: 10.0.7.21\n").expect("a file");
    let config = SidecarConfig::load(&path);
    std::fs::write(dir.join("token"), "isthmus1.AAAA").expect("a file");
    let damaged = SidecarConfig::load(&path);
    std::fs::remove_dir_all(&dir).expect("removable");
    let introduction = config.expect("valid").agent.introduction;
    assert!(matches!(introduction, BootstrapAuth::Token { token: read, .. } if read == token));
    let error = damaged.expect_err("damaged").to_string();
    assert!(error.contains("sidecar.yaml:1: `token_file`: "), "{error}");
}

#[test]
fn config_with_gateway_socket_needs_no_token() {
    let text = "gateway_socket: /run/isthmus/control.sock\nfederation: acme.mesh\ncluster: us-east\n\
                workload_address: 10.0.7.21\n";
    let config = parse(text).expect("valid");
    assert_eq!(config.agent.trust_domain.to_string(), "us-east.acme.mesh");
    assert_eq!(parse(&config.to_string()).expect("valid").to_string(), config.to_string());
    let socket = Path::new("/run/isthmus/control.sock");
    assert!(matches!(config.agent.introduction, BootstrapAuth::User { socket: read } if read == socket));
    for (replace, with, expected) in [
        ("cluster: us-east\n", "", "sidecar.yaml:1: `cluster` is missing"),
        ("us-east", "us_east", "sidecar.yaml:3: `cluster`: "),
        ("/run", "run", "sidecar.yaml:1: `gateway_socket`: set an absolute path"),
        ("workload", "gateways: [10.0.0.5:15012]\nworkload", "sidecar.yaml:4: `gateways`: not with gateway_socket"),
        ("workload", "token_file: token\nworkload", "more than one of"),
    ] {
        let error = parse_error(&text.replacen(replace, with, 1));
        assert!(error.contains(expected), "{expected}: {error}");
    }
    let named = parse_error(&format!("token: {}\ncluster: us-east\nworkload_address: ::1\n", token()));
    assert!(named.contains("sidecar.yaml:2: `cluster`: the token says it already"), "{named}");
}

#[test]
fn config_errors_name_file_line_and_field() {
    let token = token();
    let with = |lines: &str| format!("token: {token}\nworkload_address: 10.0.7.21\n{lines}\n");
    for (text, expected) in [
        (with("metric: 1"), "sidecar.yaml:3: `metric` is not a field; did you mean `metrics`?"),
        (with("metric:"), "sidecar.yaml:3: `metric` is not a field"),
        ("isthmus1.AAAA".to_owned(), "sidecar.yaml:1: expected fields in here"),
        (with("inbound: 10.0.7.21"), "sidecar.yaml:3: `inbound`: invalid socket address"),
        (
            with("outbound_sources: [10.0.0.0/8, localhost]"),
            "sidecar.yaml:3: `outbound_sources`: expected an IP address",
        ),
        (with("drain_seconds: 601"), "sidecar.yaml:3: `drain_seconds`: write a number of seconds, at most 600"),
        (with("log: loud,=x"), "sidecar.yaml:3: `log`: use error"),
        (with("inbound_mode: open"), "sidecar.yaml:3: `inbound_mode`: write strict or permissive"),
        (with("application_address: 10.0.7.22"), "sidecar.yaml:3: `application_address`: write a loopback address"),
        (with("workload_api:\n  socket: run/workload.sock"), "sidecar.yaml:4: `workload_api.socket`: set an absolute"),
        (with(&format!("workload_api:\n  socket: /{}", "a".repeat(100))), "sidecar.yaml:4: `workload_api.socket`: a"),
        (with("workload_api:\n  socket: /run/s\n  uids: []"), "sidecar.yaml:5: `workload_api.uids` is empty"),
        (with("workload_api:\n  socket: /run/s\n  mode: 0666"), "sidecar.yaml:5: `workload_api.mode` is not a field"),
        (with("workload_api:\n  uids: [1000]"), "sidecar.yaml:3: `workload_api.socket` is missing"),
        (with("workload_api:\n  socket: /run/s\n  uids: [65534]"), "sidecar.yaml:5: `workload_api.uids`: it stands"),
        (with("workload_api:\n  socket: /run/s\n  uids: [-1]"), "sidecar.yaml:5: `workload_api.uids`: write a"),
        (with("istio: {address: istiod}"), "sidecar.yaml:3: `istio.address`: write istiod's host and port"),
        (with("gateways: []"), "sidecar.yaml:3: `gateways` is empty"),
        (with("probes: {web/ready: {port: 80, headers: [a]}}"), "`probes.web/ready.headers` takes a list of pairs"),
        (with("gateway_socket: /x"), "more than one of token, token_file"),
        (with("inbound: 10.0.7.21:1\ninbound: 10.0.7.21:2"), "sidecar.yaml:4: `inbound` is there twice"),
        ("workload_address: 10.0.7.21\n".to_owned(), "sidecar.yaml:1: no token"),
        ("token: isthmus1.AAAA\nworkload_address: 10.0.7.21\n".to_owned(), "sidecar.yaml:1: `token`: "),
        (
            "token_file: /nonexistent/token\nworkload_address: 10.0.7.21\n".to_owned(),
            "sidecar.yaml:1: `token_file`: /nonexistent/token: cannot read",
        ),
    ] {
        let error = parse_error(&text);
        assert_eq!(error.lines().count(), 1, "{error}");
        assert!(error.contains(expected), "{expected}: {error}");
        assert!(!error.contains(&token.to_string()), "{error}");
    }
}
