# Sums by service and cluster, and alerts. docs/how-to/monitoring.md#alerts says what each of them means.
groups:
  - name: isthmus-sums
    rules:
      - record: isthmus:requests:rate5m
        expr: sum by (source_cluster, destination_cluster, destination_service_namespace, destination_service_name) (rate(istio_requests_total{reporter="source"}[5m]))
      # Without a failure it is 0, and not missing.
      - record: isthmus:failed_requests:ratio_rate5m
        expr: >-
          (sum by (source_cluster, destination_cluster, destination_service_namespace, destination_service_name) (rate(istio_requests_total{reporter="source",response_code=~"0|5.."}[5m]))
          or isthmus:requests:rate5m * 0) / isthmus:requests:rate5m
  - name: isthmus-alerts
    rules:
      - alert: IsthmusOutage
        expr: isthmus_outages > 0
        for: 2m
        labels: {severity: critical}
        annotations: {summary: "The registry or a cluster does not work: `isthmus problem list` has the remedy", runbook: docs/how-to/monitoring.md#alerts}
      - alert: IsthmusNoQuorum
        expr: isthmus_registry_stale_seconds > 10
        for: 1m
        labels: {severity: critical}
        annotations: {summary: "No quorum stands behind the registry: traffic continues, changes wait", runbook: docs/how-to/monitoring.md#alerts}
      - alert: IsthmusServicesStale
        expr: isthmus_services_stale_seconds > 60
        for: 1m
        labels: {severity: warning}
        annotations: {summary: "The Kubernetes API does not answer; the last known services stay in use", runbook: docs/how-to/monitoring.md#alerts}
      - alert: IsthmusQuorumAtRisk
        expr: isthmus_registry_quorum_margin < 1 and on (instance) count by (instance) (count by (instance, cluster) (isthmus_registry_replica_lag_entries)) > 2
        for: 15m
        labels: {severity: warning}
        annotations: {summary: "If one more voter fails, nothing can be changed in the registry", runbook: docs/how-to/monitoring.md#alerts}
      - alert: IsthmusReplicaLags
        expr: isthmus_registry_replica_lag_seconds > 60
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "A replica of the registry does not keep up", runbook: docs/how-to/monitoring.md#alerts}
      - alert: IsthmusDiskFull
        expr: isthmus_registry_disk_free_bytes < 1e9
        for: 5m
        labels: {severity: critical}
        annotations: {summary: "Less than 1 GB is free beside the registry", runbook: docs/how-to/monitoring.md#alerts}
      - alert: IsthmusReplicationStopped
        expr: isthmus_registry_problems > 0
        for: 5m
        labels: {severity: critical}
        annotations: {summary: "Replication with another gateway has stopped: `isthmus problem list` shows why", runbook: docs/how-to/monitoring.md#alerts}
      - alert: IsthmusGatewayDown
        expr: isthmus_peers_down > 0
        for: 1m
        labels: {severity: critical}
        annotations: {summary: "A gateway does not answer: `isthmus cluster list` shows which", runbook: docs/how-to/monitoring.md#alerts}
      - alert: IsthmusManifestProblems
        expr: isthmus_manifest_problems > 0
        for: 15m
        labels: {severity: warning}
        annotations: {summary: "Manifests have problems: `isthmus problem list` lists them", runbook: docs/how-to/monitoring.md#alerts}
      - alert: IsthmusIssuanceWaits
        expr: isthmus_issuance_longest_wait_seconds > 86400
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "A gateway has waited for a certificate for a day: `isthmus csr list`", runbook: docs/how-to/monitoring.md#alerts}
      - alert: IsthmusCertificateEnds
        expr: isthmus_certificates_end_timestamp_seconds > 0 and isthmus_certificates_end_timestamp_seconds - time() < 14 * 86400
        for: 1h
        labels: {severity: critical}
        annotations: {summary: "A gateway's certificates end in less than 14 days", runbook: docs/how-to/monitoring.md#alerts}
      - alert: IsthmusRootEnds
        expr: isthmus_certificates_expiring{kind="root"} > 0
        for: 1h
        labels: {severity: warning}
        annotations: {summary: "The root certificate ends within 120 days, and all calls with it: run `isthmus ca rotate`", runbook: docs/how-to/monitoring.md#alerts}
      - alert: IsthmusHeldCertificateEnds
        expr: isthmus_certificates_expiring{kind!~"root|gateway"} > 0
        for: 15m
        labels: {severity: warning}
        annotations: {summary: "A certificate ends soon, and was not renewed: `isthmus problem list` names it", runbook: docs/how-to/monitoring.md#alerts}
      - alert: IsthmusVipsUnbound
        expr: isthmus_vips_unbound > 0
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "A gateway cannot listen on virtual addresses: check that `vip_range` leads to its machine", runbook: docs/how-to/monitoring.md#alerts}
      - alert: IsthmusSidecarsSilent
        expr: isthmus_sidecars_silent > 0
        for: 2m
        labels: {severity: warning}
        annotations: {summary: "Sidecars do not answer: `isthmus sidecar list` shows which", runbook: docs/how-to/monitoring.md#alerts}
      - alert: IsthmusHandshakesFail
        expr: sum by (instance, reason) (rate(isthmus_handshakes_failed_total[5m])) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations: {summary: "TLS handshakes fail: check certificates and clocks", runbook: docs/how-to/monitoring.md#alerts}
      - alert: IsthmusServedFromElsewhere
        expr: max by (service, failed_cluster) (isthmus_failover_seconds) >= 600
        labels: {severity: warning}
        annotations: {summary: "Another cluster has served a service for ten minutes: `isthmus event list` shows why", runbook: docs/how-to/monitoring.md#alerts}
      # Restarts and short losses eject a path for a second, so the alert needs ejections for 5 % of the time. Their window
      # is shorter than `for`, and longer than the longest ejection by Istio's defaults.
      - alert: IsthmusTrafficRoutedAround
        expr: >-
          sum by (instance, service) (rate(isthmus_ejection_seconds_total[7m])) > 0.05
          or sum by (instance, service) (rate(isthmus_retries_total[15m])) > 1
        for: 15m
        labels: {severity: warning}
        annotations: {summary: "Something fails, and requests go elsewhere: `isthmus service show` shows what was left out", runbook: docs/how-to/monitoring.md#alerts}
      - alert: IsthmusServiceOverloaded
        expr: sum by (service) (rate(isthmus_overload_shed_total{criticality!="mirror"}[2m])) > 0
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "Instances are overloaded, and calls are shed: `isthmus service show` shows where", runbook: docs/how-to/monitoring.md#alerts}
      - alert: IsthmusMemoryShort
        expr: increase(isthmus_memory_refusals_total[5m]) > 0
        labels: {severity: warning}
        annotations: {summary: "A proxy refuses calls, because its memory is nearly used up", runbook: docs/how-to/sizing.md}
      - alert: IsthmusRequestsFail
        expr: isthmus:failed_requests:ratio_rate5m > 0.01 and isthmus:requests:rate5m > 0.1
        for: 5m
        labels: {severity: critical}
        annotations: {summary: "More than 1 % of the requests to a service fail: `isthmus top` shows whose", runbook: docs/how-to/monitoring.md#alerts}
