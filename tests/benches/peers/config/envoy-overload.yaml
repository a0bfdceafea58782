# For the benchmark `overload`. Adaptive concurrency measures the unloaded latency once a minute.
static_resources:
  listeners:
    - address: LISTEN
      filter_chains:
        - filters:
            - name: http
              typed_config:
                "@type": type.googleapis.com/envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager
                stat_prefix: app
                route_config:
                  virtual_hosts: [{name: app, domains: ["*"], routes: [{match: {prefix: /}, route: {cluster: app}}]}]
                http_filters:
                  - name: adaptive
                    typed_config:
                      "@type": type.googleapis.com/envoy.extensions.filters.http.adaptive_concurrency.v3.AdaptiveConcurrency
                      enabled: {default_value: IS_ADAPTIVE, runtime_key: adaptive}
                      gradient_controller_config:
                        sample_aggregate_percentile: {value: 90}
                        concurrency_limit_params: {concurrency_update_interval: 0.1s}
                        min_rtt_calc_params: {interval: 60s, request_count: 50, jitter: {value: 10}}
                  - {name: router, typed_config: {"@type": type.googleapis.com/envoy.extensions.filters.http.router.v3.Router}}
  clusters:
    - name: app
      lb_policy: LEAST_REQUEST
      load_assignment:
        cluster_name: app
        endpoints: [{lb_endpoints: ENDPOINTS}]
