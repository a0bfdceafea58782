use std::sync::Arc;
use std::time::Duration;

use isthmus_model::rules::telemetry::{MetricRule, TelemetrySettings};
use tokio::time::Instant;

use super::*;
use crate::observe::flow::NONE;
use crate::observe::pairs::{CallProtocol, CalledDestination, PairEnd, PairKey, PairOutcome, ReporterSide};

fn metrics() -> (Registry, Metrics) {
    let mut registry = Registry::default();
    let metrics = Metrics::register(&mut registry);
    (registry, metrics)
}

fn text(exposed: &(Registry, Metrics), accept: Option<&str>) -> String {
    let (registry, metrics) = exposed;
    let asked = accept.map(|accept| (header::ACCEPT, accept.parse().expect("valid")));
    let parts = expose(registry, metrics, &asked.into_iter().collect()).expect("valid");
    String::from_utf8(parts.flat_map(|part| part.expect("valid")).collect()).expect("text")
}

#[test]
fn series_have_all_istio_labels_with_non_empty_values() {
    let metrics = metrics();
    let pairs = &metrics.1.pairs;
    let id = "spiffe://us-east.acme.mesh/ns/shop/sa/reviews";
    let id: isthmus_model::name::spiffe::SpiffeId = id.parse().expect("valid");
    let source =
        PairEnd { cluster: Some(id.trust_domain.cluster.clone()), id: Some(id), names: "r-v1/r/v1".parse().ok() };
    let service = CalledDestination::Service("shop/ratings".parse().expect("valid"));
    let key = |protocol| PairKey {
        reporter: ReporterSide::Source,
        protocol,
        source: source.clone(),
        destination: PairEnd::default(),
        service: service.clone(),
    };
    let outcome = PairOutcome { code: 200, grpc_status: Some(0), flag: NONE };
    let took = Duration::from_millis(2);
    pairs.get(key(CallProtocol::Grpc)).count_request(Instant::now(), took, outcome, [5, 0]);
    pairs.get(key(CallProtocol::Grpc)).note_trace(0xabc, took);
    pairs.get(key(CallProtocol::Tcp)).count_opened();
    let open = text(&metrics, Some(OPENMETRICS));
    assert!(!text(&metrics, None).contains("trace_id"));
    let exemplar = format!(" 1 # {{trace_id=\"{:032x}\"}} 2 ", 0xabc);
    let traced: Vec<&str> = open.lines().filter(|line| line.contains(&exemplar)).collect();
    assert!(
        traced.len() == 1 && traced[0].contains("milliseconds_bucket{") && traced[0].contains("le=\"2.5\"}"),
        "{open}"
    );
    let text = text(&metrics, Some("*/*"));
    let expected = "istio_requests_total{reporter=\"source\",request_protocol=\"grpc\",connection_security_policy=\"none\",\
            destination_service=\"ratings.shop.svc.cluster.local\",destination_service_name=\"ratings\",\
            destination_service_namespace=\"shop\",source_workload=\"r-v1\",source_app=\"r\",source_version=\"v1\",\
            source_canonical_service=\"r\",source_canonical_revision=\"v1\",source_workload_namespace=\"shop\",\
            source_principal=\"spiffe://us-east.acme.mesh/ns/shop/sa/reviews\",source_cluster=\"us-east\",\
            destination_workload=\"unknown\",destination_app=\"unknown\",destination_version=\"unknown\",\
            destination_canonical_service=\"unknown\",destination_canonical_revision=\"unknown\",\
            destination_workload_namespace=\"unknown\",destination_principal=\"unknown\",destination_cluster=\"unknown\",\
            response_code=\"200\",response_flags=\"-\",grpc_response_status=\"0\"} 1\n";
    assert!(text.contains(expected), "{text}");
    assert!(text.contains("# TYPE istio_requests_total counter\n") && !text.contains("# EOF"), "{text}");
    assert!(text.lines().all(|line| !line.starts_with("istio_") || !line.contains("\"\"")), "{text}");
    assert!(text.contains("istio_tcp_connections_opened_total{") && !text.contains("trace_id"), "{text}");
}

#[test]
fn series_are_merged_when_a_distinguishing_label_is_removed() {
    let metrics = metrics();
    for version in ["v1", "v2"] {
        let names = format!("web-{version}/web/{version}").parse().ok();
        let source = PairEnd { names, ..PairEnd::default() };
        let key = PairKey {
            reporter: ReporterSide::Source,
            protocol: CallProtocol::Http,
            source,
            destination: PairEnd::default(),
            service: CalledDestination::Unknown,
        };
        let outcome = PairOutcome { code: 200, grpc_status: None, flag: NONE };
        metrics.1.pairs.get(key).count_request(Instant::now(), Duration::from_millis(2), outcome, [5, 0]);
    }
    let removed = ["source_workload", "source_version", "source_canonical_revision"].map(str::to_owned);
    let rule = |metric: &str, is_disabled| MetricRule {
        metric: metric.to_owned(),
        is_disabled: Some(is_disabled),
        removed: removed.clone().into(),
    };
    let mut settings = TelemetrySettings::default();
    settings.measured.client = vec![
        rule("istio_requests", false),
        rule("istio_request_bytes", true),
        rule("istio_request_duration_milliseconds", false),
    ];
    metrics.1.telemetry.set_settings(Arc::new(settings));
    let text = text(&metrics, None);
    let found = |name: &str| text.lines().filter(|line| line.starts_with(name)).collect::<Vec<_>>();
    let requests = found("istio_requests_total");
    assert!(requests.len() == 1 && requests[0].ends_with(" 2") && !requests[0].contains("source_version"), "{text}");
    let durations = found("istio_request_duration_milliseconds_count");
    assert!(durations.len() == 1 && durations[0].ends_with(" 2"), "{text}");
    assert_eq!((found("istio_request_bytes").len(), found("istio_response_bytes_count").len()), (0, 2));
}

#[test]
fn openmetrics_is_served_on_request_or_without_accept() {
    for accept in [Some("application/openmetrics-text;version=1.0.0,text/plain;q=0.5"), None] {
        let text = text(&metrics(), accept);
        assert!(text.contains("# TYPE isthmus_pairs_unlisted counter\n") && text.ends_with("# EOF\n"), "{text}");
    }
}
