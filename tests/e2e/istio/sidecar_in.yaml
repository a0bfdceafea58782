# The inbound side of a sidecar of Istio 1.30 in STRICT mode, for the account `details`. The matches and ALPN protocols are those of
# ports that declare no protocol, where the client's offer decides between requests and bytes.
static_resources:
  listeners:
  - address: {socket_address: {address: $SIDECAR, port_value: 9080}}
    listener_filters: &inspector
    - {name: tls, typed_config: {"@type": type.googleapis.com/envoy.extensions.filters.listener.tls_inspector.v3.TlsInspector}}
    filter_chains:
    - filter_chain_match: {transport_protocol: tls, application_protocols: [istio-http/1.0, istio-http/1.1, istio-h2]}
      transport_socket: &tls
        name: tls
        typed_config:
          "@type": type.googleapis.com/envoy.extensions.transport_sockets.tls.v3.DownstreamTlsContext
          require_client_certificate: true
          common_tls_context:
            tls_params: {tls_minimum_protocol_version: TLSv1_2, tls_maximum_protocol_version: TLSv1_3}
            alpn_protocols: [istio-peer-exchange, h2, http/1.1]
            tls_certificates: [{certificate_chain: {filename: details.crt}, private_key: {filename: details.key}}]
            validation_context:
              trusted_ca: {filename: root-cert.pem}
              match_typed_subject_alt_names: [{san_type: URI, matcher: {prefix: "spiffe://cluster.local/"}}]
      filters:
      - name: http
        typed_config:
          "@type": type.googleapis.com/envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager
          stat_prefix: http
          forward_client_cert_details: APPEND_FORWARD
          set_current_client_cert_details: {subject: true, dns: true, uri: true}
          route_config:
            # For the test to see.
            request_headers_to_add: [{header: {key: x-seen, value: "%PROTOCOL% %REQUESTED_SERVER_NAME%"}}]
            virtual_hosts: [{name: all, domains: ["*"], routes: [{match: {prefix: /}, route: {cluster: http}}]}]
          http_filters:
          - {name: router, typed_config: {"@type": type.googleapis.com/envoy.extensions.filters.http.router.v3.Router}}
  - address: {socket_address: {address: $SIDECAR, port_value: 7000}}
    listener_filters: *inspector
    filter_chains:
    # Istio would put its metadata before the data.
    - filter_chain_match: {transport_protocol: tls, application_protocols: [istio-peer-exchange]}
      filters: []
    - filter_chain_match: {transport_protocol: tls, application_protocols: [istio]}
      transport_socket: *tls
      filters:
      - name: tcp
        typed_config: {"@type": type.googleapis.com/envoy.extensions.filters.network.tcp_proxy.v3.TcpProxy, stat_prefix: tcp, cluster: tcp}
  clusters:
  - name: http
    load_assignment: {cluster_name: http, endpoints: [{lb_endpoints: [{endpoint: {address: {socket_address: {address: $APP, port_value: 9080}}}}]}]}
  - name: tcp
    load_assignment: {cluster_name: tcp, endpoints: [{lb_endpoints: [{endpoint: {address: {socket_address: {address: $APP, port_value: 7000}}}}]}]}
