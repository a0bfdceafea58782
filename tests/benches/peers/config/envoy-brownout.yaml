# For the benchmark `brownout`. An instance that fails 15 % of ten calls is ejected within 2 s, and all may be.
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
                  - {name: router, typed_config: {"@type": type.googleapis.com/envoy.extensions.filters.http.router.v3.Router}}
  clusters:
    - name: app
      lb_policy: LEAST_REQUEST
      outlier_detection:
        interval: 2s
        max_ejection_percent: 100
        enforcing_failure_percentage: 100
        failure_percentage_threshold: 15
        failure_percentage_minimum_hosts: 1
        failure_percentage_request_volume: 10
      load_assignment:
        cluster_name: app
        endpoints: [{priority: 0, lb_endpoints: NEAR}, {priority: 1, lb_endpoints: FAR}]
