use serde_json::json;

use super::*;

fn read(spec: Value) -> Result<(DestinationRecord, usize), String> {
    let manifest = json!({"apiVersion": "", "kind": "", "metadata": {}, "spec": spec});
    let mut warnings = Vec::new();
    let options = ReadOptions { locality: Some("r1/a".parse().expect("valid")), ..ReadOptions::default() };
    let manifest = super::super::typed(&manifest, &mut warnings).map_err(|error| error.reason)?;
    let record =
        convert(manifest, &"shop".parse().expect("valid"), &options, &mut warnings).map_err(|error| error.reason)?;
    Ok((record, warnings.len()))
}

#[test]
fn connection_pool_and_outlier_detection_are_converted() {
    let policy = json!({
        "connectionPool": {"tcp": {"maxConnections": 1}, "http": {"http1MaxPendingRequests": 1, "maxRequestsPerConnection": 1}},
        "outlierDetection": {"consecutive5xxErrors": 1, "interval": "1s", "baseEjectionTime": "3m", "maxEjectionPercent": 100},
    });
    let (record, warnings) = read(json!({"host": "httpbin", "trafficPolicy": policy})).expect("valid");
    let TrafficPolicy { limits, outliers, .. } = &record.traffic;
    assert_eq!((limits.connections, limits.pending, limits.requests, warnings), (1, 1, 2, 2));
    assert_eq!((outliers.server_errors, outliers.share_max_permille), (1, 1_000));
    assert_eq!((outliers.first, outliers.longest), (Duration::from_secs(180), Duration::from_secs(180)));
}

#[test]
fn streams_count_as_requests_only_under_a_stated_limit() {
    for (pool, is_stated) in [
        (json!({"http": {"http2MaxRequests": CircuitBreaker::default().requests}}), true),
        (json!({"tcp": {"maxConnections": 10}}), true),
        (json!({"http": {"http2MaxRequests": 0, "maxRetries": 3}}), false),
    ] {
        let (record, _) = read(json!({"host": "a", "trafficPolicy": {"connectionPool": pool}})).expect("valid");
        assert_eq!(record.traffic.limits.counts_streams_as_requests(), is_stated, "{pool}");
    }
}

#[test]
fn subset_inherits_the_service_policy_unless_it_overrides_it() {
    let limit =
        |requests: u32| json!({"connectionPool": {"http": {"http2MaxRequests": requests, "maxRetries": requests}}});
    let subsets = json!([{"name": "v1", "labels": {"version": "v1"}}, {"name": "v2", "trafficPolicy": limit(5)}]);
    let (record, _) = read(json!({"host": "reviews", "trafficPolicy": limit(7), "subsets": subsets})).expect("valid");
    let retries: Vec<usize> = record.subsets.iter().map(|subset| subset.traffic.limits.retries).collect();
    assert_eq!(retries, [7, 5]);
}

#[test]
fn consistent_hash_settings_are_converted_to_affinity() {
    let affinity = |hash: Value| {
        let policy = json!({"loadBalancer": {"consistentHash": hash}});
        read(json!({"host": "a", "trafficPolicy": policy})).expect("valid").0.traffic.affinity
    };
    let cookie = |given| Some(Affinity::Cookie { name: "user".to_owned(), given });
    assert_eq!(affinity(json!({"httpHeaderName": "X-User"})), Some(Affinity::Header("x-user".to_owned())));
    assert_eq!(affinity(json!({"httpCookie": {"name": "user"}})), cookie(None));
    let session = ("/".to_owned(), Duration::ZERO);
    assert_eq!(affinity(json!({"httpCookie": {"name": "user", "path": "/", "ttl": "0s"}})), cookie(Some(session)));
    assert_eq!(affinity(json!({"useSourceIp": true, "minimumRingSize": 1024})), Some(Affinity::Address));
}

#[test]
fn locality_failover_uses_the_entry_for_the_local_region() {
    let failover = json!([{"from": "r0", "to": "r3"}, {"from": "r1", "to": "r2"}]);
    let policy = json!({"loadBalancer": {"localityLbSetting": {"enabled": true, "failover": failover}}});
    let (record, warnings) = read(json!({"host": "a", "trafficPolicy": policy})).expect("valid");
    assert_eq!((record.traffic.next_region.as_ref().map(Label::as_str), warnings), (Some("r2"), 0));
}

#[test]
fn locality_distribution_uses_the_entry_for_the_local_zone() {
    let shares = |distribute: Value| {
        let policy = json!({"loadBalancer": {"localityLbSetting": {"distribute": distribute}}});
        read(json!({"host": "a", "trafficPolicy": policy})).map(|(record, _)| record.traffic.shares)
    };
    let to = json!({"r1/a/*": 70, "r1/b/*": 20, "r2/*": 10});
    let distribute = json!([{"from": "r1/*", "to": {"*": 100}}, {"from": "r1/a/*", "to": to}]);
    let read: Vec<_> = shares(distribute).expect("valid").iter().map(|one| (one.own, one.permille)).collect();
    assert_eq!(read, [(true, 700), (false, 200), (false, 100)]);
    assert_eq!(shares(json!([{"from": "r2/*", "to": {"*": 100}}])), Ok(vec![]), "another locality's");
    for (from, to) in [("r1/*", json!({"r1/*": 90})), ("r1/*", json!({"r1/a/b": 100})), ("*/a", json!({"*": 100}))] {
        let refused = shares(json!([{"from": from, "to": to}]));
        assert!(refused.is_err_and(|error| error.contains("distribute")), "{from} {to}");
    }
}

#[test]
fn port_level_settings_do_not_inherit_the_service_policy() {
    let limit = |requests: u32| json!({"http": {"http2MaxRequests": requests}});
    let ports = json!([{"port": {"number": 443}, "outlierDetection": {"consecutive5xxErrors": 1}}]);
    let policy = json!({"connectionPool": limit(7), "portLevelSettings": ports});
    let (record, warnings) = read(json!({"host": "a", "trafficPolicy": policy.clone()})).expect("valid");
    let port = &record.traffic.ports[&443];
    let defaults = TrafficPolicy::default().limits.requests;
    assert_eq!((record.traffic.limits.requests, port.limits.requests, port.outliers.server_errors), (7, defaults, 1));
    assert_eq!(warnings, 0);

    // A subset has settings for all ports, and port-level settings for another port.
    let more = json!([{"port": {"number": 80}, "connectionPool": limit(2)}]);
    let subset = json!({"name": "v1", "trafficPolicy": {"connectionPool": limit(5), "portLevelSettings": more}});
    let (record, _) = read(json!({"host": "a", "trafficPolicy": policy, "subsets": [subset]})).expect("valid");
    let ports = &record.subsets[0].traffic.ports;
    let read: Vec<_> = ports.iter().map(|(port, of)| (*port, of.limits.requests, of.outliers.server_errors)).collect();
    assert_eq!(read, [(80, 2, TrafficPolicy::default().outliers.server_errors), (443, 5, 1)]);
}

#[test]
fn unsupported_settings_are_rejected_with_a_reason() {
    for (spec, reason) in [
        (json!({"host": "a", "trafficPolicy": {"loadBalancer": {"simple": "PASSTHROUGH"}}}), "PASSTHROUGH"),
        (json!({"host": "a", "trafficPolicy": {"tunnel": {}}}), "tunnel"),
        (json!({"host": "a", "subsets": [{"name": "V_1"}]}), "subsets.name"),
        (json!({"host": "a", "subsets": [{"name": "data-residency-eu"}]}), "reserved"),
        (json!({"host": "a", "traficPolicy": {}}), "unknown field"),
    ] {
        let refused = read(spec.clone());
        assert!(refused.as_ref().is_err_and(|error| error.contains(reason)), "{spec}: {refused:?}");
    }
}

#[test]
fn tcp_durations_of_days_are_accepted_and_invalid_duration_only_warns() {
    let settings = |tcp: Value| {
        let (record, warnings) =
            read(json!({"host": "db", "trafficPolicy": {"connectionPool": {"tcp": tcp}}})).expect("valid");
        (record.traffic.tcp, warnings)
    };
    let keepalive = Keepalive { time_secs: 32_767, interval_secs: 1, probes: 12 };
    assert_eq!(
        settings(json!({"idleTimeout": "168h", "tcpKeepalive": {"time": "48h", "interval": "0.5s"}})),
        (TcpSettings { keepalive, idle_timeout: Some(Duration::from_hours(168)) }, 0)
    );
    assert_eq!(settings(json!({"idleTimeout": "0s", "tcpKeepalive": {}})), (TcpSettings::default(), 0));
    assert_eq!(settings(json!({"idleTimeout": "a week"})), (TcpSettings::default(), 1));
}
