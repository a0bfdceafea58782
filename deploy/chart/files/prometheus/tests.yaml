# `promtool test rules` runs one case for each alert.
rule_files: [rules.yaml]
evaluation_interval: 1m
tests:
  - interval: 1m
    input_series:
      - {series: 'isthmus_outages{instance="a"}', values: '1x90'}
    alert_rule_test:
      - eval_time: 25m
        alertname: IsthmusOutage
        exp_alerts:
          - exp_labels: {instance: a, severity: critical}
            exp_annotations: {summary: "The registry or a cluster does not work: `isthmus problem list` has the remedy", runbook: docs/how-to/monitoring.md#alerts}
  - interval: 1m
    input_series:
      - {series: 'isthmus_registry_stale_seconds{instance="a"}', values: '60x90'}
    alert_rule_test:
      - eval_time: 25m
        alertname: IsthmusNoQuorum
        exp_alerts:
          - exp_labels: {instance: a, severity: critical}
            exp_annotations: {summary: "No quorum stands behind the registry: traffic continues, changes wait", runbook: docs/how-to/monitoring.md#alerts}
  - interval: 1m
    input_series:
      - {series: 'isthmus_services_stale_seconds{instance="a"}', values: '90x90'}
    alert_rule_test:
      - eval_time: 25m
        alertname: IsthmusServicesStale
        exp_alerts:
          - exp_labels: {instance: a, severity: warning}
            exp_annotations: {summary: "The Kubernetes API does not answer; the last known services stay in use", runbook: docs/how-to/monitoring.md#alerts}
  - interval: 1m
    input_series:
      - {series: 'isthmus_registry_quorum_margin{instance="a"}', values: '0x30'}
      - {series: 'isthmus_registry_replica_lag_entries{instance="a",cluster="a"}', values: '0x30'}
      - {series: 'isthmus_registry_replica_lag_entries{instance="a",cluster="b"}', values: '0x30'}
      - {series: 'isthmus_registry_replica_lag_entries{instance="a",cluster="c"}', values: '0x30'}
    alert_rule_test:
      - eval_time: 25m
        alertname: IsthmusQuorumAtRisk
        exp_alerts:
          - exp_labels: {instance: a, severity: warning}
            exp_annotations: {summary: "If one more voter fails, nothing can be changed in the registry", runbook: docs/how-to/monitoring.md#alerts}
  - interval: 1m
    input_series:
      - {series: 'isthmus_registry_replica_lag_seconds{instance="a"}', values: '90x90'}
    alert_rule_test:
      - eval_time: 25m
        alertname: IsthmusReplicaLags
        exp_alerts:
          - exp_labels: {instance: a, severity: warning}
            exp_annotations: {summary: "A replica of the registry does not keep up", runbook: docs/how-to/monitoring.md#alerts}
  - interval: 1m
    input_series:
      - {series: 'isthmus_registry_disk_free_bytes{instance="a"}', values: '1000x90'}
    alert_rule_test:
      - eval_time: 25m
        alertname: IsthmusDiskFull
        exp_alerts:
          - exp_labels: {instance: a, severity: critical}
            exp_annotations: {summary: "Less than 1 GB is free beside the registry", runbook: docs/how-to/monitoring.md#alerts}
  - interval: 1m
    input_series:
      - {series: 'isthmus_registry_problems{instance="a"}', values: '1x90'}
    alert_rule_test:
      - eval_time: 25m
        alertname: IsthmusReplicationStopped
        exp_alerts:
          - exp_labels: {instance: a, severity: critical}
            exp_annotations: {summary: "Replication with another gateway has stopped: `isthmus problem list` shows why", runbook: docs/how-to/monitoring.md#alerts}
  - interval: 1m
    input_series:
      - {series: 'isthmus_peers_down{instance="a"}', values: '1x90'}
    alert_rule_test:
      - eval_time: 25m
        alertname: IsthmusGatewayDown
        exp_alerts:
          - exp_labels: {instance: a, severity: critical}
            exp_annotations: {summary: "A gateway does not answer: `isthmus cluster list` shows which", runbook: docs/how-to/monitoring.md#alerts}
  - interval: 1m
    input_series:
      - {series: 'isthmus_manifest_problems{instance="a"}', values: '2x90'}
    alert_rule_test:
      - eval_time: 25m
        alertname: IsthmusManifestProblems
        exp_alerts:
          - exp_labels: {instance: a, severity: warning}
            exp_annotations: {summary: "Manifests have problems: `isthmus problem list` lists them", runbook: docs/how-to/monitoring.md#alerts}
  - interval: 1m
    input_series:
      - {series: 'isthmus_issuance_longest_wait_seconds{instance="a"}', values: '90000x90'}
    alert_rule_test:
      - eval_time: 25m
        alertname: IsthmusIssuanceWaits
        exp_alerts:
          - exp_labels: {instance: a, severity: warning}
            exp_annotations: {summary: "A gateway has waited for a certificate for a day: `isthmus csr list`", runbook: docs/how-to/monitoring.md#alerts}
  - interval: 1m
    input_series:
      - {series: 'isthmus_certificates_end_timestamp_seconds{instance="a"}', values: '86400x90'}
    alert_rule_test:
      - eval_time: 80m
        alertname: IsthmusCertificateEnds
        exp_alerts:
          - exp_labels: {instance: a, severity: critical}
            exp_annotations: {summary: "A gateway's certificates end in less than 14 days", runbook: docs/how-to/monitoring.md#alerts}
  - interval: 1m
    input_series:
      - {series: 'isthmus_certificates_expiring{instance="a",kind="root"}', values: '1x90'}
      # A root that is new, and one whose rotation began in time.
      - {series: 'isthmus_certificates_expiring{instance="b",kind="root"}', values: '0x90'}
      - {series: 'isthmus_certificates_expiring{instance="c",kind="root"}', values: '1x70 0x20'}
      - {series: 'isthmus_certificates_expiring{instance="b",kind="ingress"}', values: '2x90'}
      - {series: 'isthmus_certificates_expiring{instance="b",kind="backend_ca"}', values: '0x90'}
      # IsthmusCertificateEnds covers this one.
      - {series: 'isthmus_certificates_expiring{instance="b",kind="gateway"}', values: '1x90'}
    alert_rule_test:
      - eval_time: 80m
        alertname: IsthmusRootEnds
        exp_alerts:
          - exp_labels: {instance: a, kind: root, severity: warning}
            exp_annotations: {summary: "The root certificate ends within 120 days, and all calls with it: run `isthmus ca rotate`", runbook: docs/how-to/monitoring.md#alerts}
      - eval_time: 25m
        alertname: IsthmusHeldCertificateEnds
        exp_alerts:
          - exp_labels: {instance: b, kind: ingress, severity: warning}
            exp_annotations: {summary: "A certificate ends soon, and was not renewed: `isthmus problem list` names it", runbook: docs/how-to/monitoring.md#alerts}
  - interval: 1m
    input_series:
      - {series: 'isthmus_vips_unbound{instance="a"}', values: '3x90'}
    alert_rule_test:
      - eval_time: 25m
        alertname: IsthmusVipsUnbound
        exp_alerts:
          - exp_labels: {instance: a, severity: warning}
            exp_annotations: {summary: "A gateway cannot listen on virtual addresses: check that `vip_range` leads to its machine", runbook: docs/how-to/monitoring.md#alerts}
  - interval: 1m
    input_series:
      - {series: 'isthmus_sidecars_silent{instance="a"}', values: '1x90'}
    alert_rule_test:
      - eval_time: 25m
        alertname: IsthmusSidecarsSilent
        exp_alerts:
          - exp_labels: {instance: a, severity: warning}
            exp_annotations: {summary: "Sidecars do not answer: `isthmus sidecar list` shows which", runbook: docs/how-to/monitoring.md#alerts}
  - interval: 1m
    input_series:
      - {series: 'isthmus_handshakes_failed_total{instance="a",reason="tls"}', values: '0+60x30'}
    alert_rule_test:
      - eval_time: 25m
        alertname: IsthmusHandshakesFail
        exp_alerts:
          - exp_labels: {instance: a, reason: tls, severity: warning}
            exp_annotations: {summary: "TLS handshakes fail: check certificates and clocks", runbook: docs/how-to/monitoring.md#alerts}
  - interval: 1m
    input_series:
      # The rolling restart of two gateways, with a `baseEjectionTime` of a minute.
      - {series: 'isthmus_ejections_total{instance="b",service="shop/reviews"}', values: '0x18 1x3 2x20'}
      - {series: 'isthmus_ejection_seconds_total{instance="b",service="shop/reviews"}', values: '0x18 60x3 120x20'}
      # A short loss of packets every minute.
      - {series: 'isthmus_ejections_total{instance="c",service="shop/reviews"}', values: '0+1x40'}
      - {series: 'isthmus_ejection_seconds_total{instance="c",service="shop/reviews"}', values: '0+1x40'}
      # An instance that stays broken, and gets one call a minute.
      - {series: 'isthmus_ejections_total{instance="d",service="shop/reviews"}', values: '0+1x40'}
      - {series: 'isthmus_ejection_seconds_total{instance="d",service="shop/reviews"}', values: '0+30x40'}
    alert_rule_test:
      - eval_time: 35m
        alertname: IsthmusTrafficRoutedAround
        exp_alerts:
          - exp_labels: {instance: d, service: shop/reviews, severity: warning}
            exp_annotations: {summary: "Something fails, and requests go elsewhere: `isthmus service show` shows what was left out", runbook: docs/how-to/monitoring.md#alerts}
  - interval: 1m
    input_series:
      - {series: 'istio_requests_total{reporter="source",source_cluster="us-east",destination_cluster="us-west",destination_service_namespace="shop",destination_service_name="reviews",response_code="200"}', values: '0+900x30'}
      - {series: 'istio_requests_total{reporter="source",source_cluster="us-east",destination_cluster="us-west",destination_service_namespace="shop",destination_service_name="reviews",response_code="503"}', values: '0+100x30'}
    alert_rule_test:
      - eval_time: 25m
        alertname: IsthmusRequestsFail
        exp_alerts:
          - exp_labels: {source_cluster: us-east, destination_cluster: us-west, destination_service_namespace: shop, destination_service_name: reviews, severity: critical}
            exp_annotations: {summary: "More than 1 % of the requests to a service fail: `isthmus top` shows whose", runbook: docs/how-to/monitoring.md#alerts}
  - interval: 1m
    input_series:
      - {series: 'isthmus_failover_seconds{instance="a",service="shop/reviews",failed_cluster="us-east"}', values: '0+60x12'}
      - {series: 'isthmus_failover_seconds{instance="b",service="shop/reviews",failed_cluster="us-east"}', values: '0+60x12'}
    alert_rule_test:
      - {eval_time: 9m, alertname: IsthmusServedFromElsewhere, exp_alerts: []}
      - eval_time: 10m
        alertname: IsthmusServedFromElsewhere
        exp_alerts:
          - exp_labels: {service: shop/reviews, failed_cluster: us-east, severity: warning}
            exp_annotations: {summary: "Another cluster has served a service for ten minutes: `isthmus event list` shows why", runbook: docs/how-to/monitoring.md#alerts}
  - interval: 1m
    input_series:
      - {series: 'isthmus_memory_refusals_total{instance="a"}', values: '0x7 30+0x3'}
      - {series: 'isthmus_memory_refusals_total{instance="b"}', values: '0 30+0x10'}
    alert_rule_test:
      - eval_time: 10m
        alertname: IsthmusMemoryShort
        exp_alerts:
          - exp_labels: {instance: a, severity: warning}
            exp_annotations: {summary: "A proxy refuses calls, because its memory is nearly used up", runbook: docs/how-to/sizing.md}
  - interval: 1m
    input_series:
      - {series: 'isthmus_overload_shed_total{instance="a",service="shop/reviews",criticality="failover"}', values: '0+600x12'}
      - {series: 'isthmus_overload_shed_total{instance="b",service="shop/ratings",criticality="regular"}', values: '0 0 0 0 0 600+0x7'}
      - {series: 'isthmus_overload_shed_total{instance="c",service="shop/shadow",criticality="mirror"}', values: '0+600x12'}
    alert_rule_test:
      - eval_time: 10m
        alertname: IsthmusServiceOverloaded
        exp_alerts:
          - exp_labels: {service: shop/reviews, severity: warning}
            exp_annotations: {summary: "Instances are overloaded, and calls are shed: `isthmus service show` shows where", runbook: docs/how-to/monitoring.md#alerts}
