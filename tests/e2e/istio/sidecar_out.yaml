# The outbound side of a sidecar of Istio 1.30, with the certificate $CALLER, for calls of `reviews`.
static_resources:
  listeners:
  - address: {socket_address: {address: $SIDECAR, port_value: 9080}}
    filter_chains:
    - filters:
      - name: http
        typed_config:
          "@type": type.googleapis.com/envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager
          stat_prefix: http
          route_config:
            request_headers_to_add: [{header: {key: x-envoy-peer-metadata-id, value: sidecar}}]
            virtual_hosts:
            - {name: all, domains: ["*"], routes: [{match: {prefix: /h2}, route: {cluster: h2}}, {match: {prefix: /}, route: {cluster: http}}]}
          http_filters:
          - {name: router, typed_config: {"@type": type.googleapis.com/envoy.extensions.filters.http.router.v3.Router}}
  - address: {socket_address: {address: $SIDECAR, port_value: 7000}}
    filter_chains:
    - filters:
      - name: tcp
        typed_config: {"@type": type.googleapis.com/envoy.extensions.filters.network.tcp_proxy.v3.TcpProxy, stat_prefix: tcp, cluster: tcp}
  clusters:
  - name: http
    upstream_bind_config: &source {source_address: {address: $SIDECAR, port_value: 0}}
    load_assignment: &http {cluster_name: a, endpoints: [{lb_endpoints: [{endpoint: {address: {socket_address: {address: $APP, port_value: 9080}}}}]}]}
    transport_socket:
      name: tls
      typed_config:
        "@type": &tls type.googleapis.com/envoy.extensions.transport_sockets.tls.v3.UpstreamTlsContext
        sni: outbound_.9080_._.reviews.shop.svc.cluster.local
        common_tls_context:
          alpn_protocols: [istio-http/1.1, istio, http/1.1]
          tls_params: &versions {tls_minimum_protocol_version: TLSv1_2, tls_maximum_protocol_version: TLSv1_3}
          tls_certificates: &own [{certificate_chain: {filename: $CALLER.crt}, private_key: {filename: $CALLER.key}}]
          validation_context: &called
            trusted_ca: {filename: root-cert.pem}
            match_typed_subject_alt_names: [{san_type: URI, matcher: {exact: "spiffe://cluster.local/ns/shop/sa/reviews"}}]
  - name: h2
    upstream_bind_config: *source
    load_assignment: *http
    typed_extension_protocol_options:
      envoy.extensions.upstreams.http.v3.HttpProtocolOptions:
        "@type": type.googleapis.com/envoy.extensions.upstreams.http.v3.HttpProtocolOptions
        explicit_http_config: {http2_protocol_options: {}}
    transport_socket:
      name: tls
      typed_config:
        "@type": *tls
        sni: outbound_.9080_._.reviews.shop.svc.cluster.local
        common_tls_context: {alpn_protocols: [istio-h2, istio, h2], tls_params: *versions, tls_certificates: *own, validation_context: *called}
  - name: tcp
    upstream_bind_config: *source
    load_assignment: {cluster_name: a, endpoints: [{lb_endpoints: [{endpoint: {address: {socket_address: {address: $APP, port_value: 7000}}}}]}]}
    transport_socket:
      name: tls
      typed_config:
        "@type": *tls
        sni: outbound_.7000_._.reviews.shop.svc.cluster.local
        common_tls_context: {alpn_protocols: [istio-peer-exchange, istio], tls_params: *versions, tls_certificates: *own, validation_context: *called}
