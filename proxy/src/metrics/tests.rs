use super::*;
use crate::observe::pairs::SERIES_TTL;

#[test]
fn ejections_are_counted_with_their_lengths() {
    let mut registry = Registry::default();
    let metrics = Metrics::register(&mut registry);
    for millis in [500, 2_000] {
        metrics.begin_service("shop/reviews".to_owned()).count_ejection(Duration::from_millis(millis));
    }
    let mut text = String::new();
    prometheus_client::encoding::text::encode(&mut text, &registry).expect("text");
    assert!(text.contains("isthmus_ejections_total{service=\"shop/reviews\"} 2\n"), "{text}");
    assert!(text.contains("isthmus_ejection_seconds_total{service=\"shop/reviews\"} 2.5\n"), "{text}");
}

#[test]
fn alerting_series_exist_from_the_start_in_lower_snake_case() {
    let mut registry = Registry::default();
    let metrics = Metrics::register(&mut registry);
    metrics.begin_service("shop/reviews".to_owned());
    drop(metrics.connections.get_or_create(&DirectionLabels { direction: Direction::EastWest }));
    let mut text = String::new();
    prometheus_client::encoding::text::encode(&mut text, &registry).expect("text");
    for line in [
        "isthmus_ejections_total{service=\"\"} 0",
        "isthmus_retries_total{service=\"\"} 0",
        "isthmus_ejections_total{service=\"shop/reviews\"} 0",
        "isthmus_ejection_seconds_total{service=\"shop/reviews\"} 0.0",
        "isthmus_handshakes_failed_total{reason=\"tls\"} 0",
        "isthmus_handshakes_failed_total{reason=\"identity\"} 0",
        "isthmus_connections_refused_total{reason=\"source\"} 0",
        "isthmus_connections{direction=\"east_west\"} 0",
    ] {
        assert!(text.lines().any(|found| found == line), "{line} is not in\n{text}");
    }
}

#[test]
fn series_expire_unless_they_are_used_or_held() {
    let mut registry = Registry::default();
    let metrics = Metrics::register(&mut registry);
    let labels = |name: &str| RequestLabels {
        direction: Direction::Outbound,
        service: CalledService::Service(name.parse().expect("valid")),
        cluster: KnownCluster(None),
        code: "2xx",
    };
    let open_connection = LastCount::default();
    open_connection.count(&metrics, labels("shop/held"));
    LastCount::default().count(&metrics, labels("shop/deleted"));
    metrics.begin_service("shop/deleted".to_owned());
    metrics.dry_run_denials.get_or_create(&PolicyLabels { policy: "shop/deleted".to_owned() }).inc();

    let start = Instant::now();
    let text_after = |time| {
        LastCount::default().count(&metrics, labels("shop/called"));
        metrics.remove_expired(start + time);
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &registry).expect("text");
        text
    };
    text_after(Duration::ZERO);
    assert_eq!(text_after(SERIES_TTL / 2).matches("shop/deleted").count(), 5);

    let text = text_after(SERIES_TTL);
    assert!(!text.contains("shop/deleted"), "{text}");
    assert!(text.contains("service=\"shop/called\",cluster=\"\",code=\"2xx\"} 3\n"), "{text}");
    assert!(text.contains("shop/held") && text.contains("isthmus_retries_total{service=\"\"} 0\n"), "{text}");
}
