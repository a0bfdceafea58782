# A gateway's configuration, with every key.
# `isthmus config check FILE` finds mistakes, and `isthmus config show FILE` prints the file with all defaults.
# Durations need a unit: ms, s, m, h or d. Relative paths start at the file's directory.

# A key in a comment is not set in this example.

# --- Identity ---

# Required. The federation's domain. A cluster's trust domain is CLUSTER.FEDERATION.
federation: acme.mesh
# Required. The cluster's name, which cannot change while the cluster is a member.
cluster: us-east
# Required. The cluster's region or region/zone. Calls fail over to the nearest cluster first.
locality: us-east-1/a
# Required. The directory for keys, certificates, the registry and admin.sock. Each gateway needs its own.
data_dir: /var/lib/isthmus
# The gateway's name within its cluster. Default: gw-1, or the pod's name.
gateway: gw-1
# Found the federation if `data_dir` is empty and there is no join token. Set it on one gateway of a federation. Default: false.
found: true

# --- Services ---

# The directory with the cluster's manifests (docs/reference/manifests.md). Either this or `source` is required.
manifests: /etc/isthmus/manifests
# Read the manifests from the Kubernetes API. Remove `manifests` and `vip_range` then.
# source: kubernetes
# The range from which services get their virtual addresses on machines. A /16 has room for all. Without it, clients need a proxy.
vip_range: 10.11.0.0/16
# The port to which nftables redirects `vip_range` (docs/how-to/gateways-on-machines.md). Without it, services take their ports from the machine.
# vip_port: 15003
# Ports whose bytes pass unread unless the Service declares a protocol (docs/reference/protocols.md). The example is the default.
opaque_ports: [21, 22, 25, 110, 143, 587, 3128, 3306, 4222, 4444, 5432, 6379, 9300, 11211]
# This cluster's calls leave a cluster that is slow or fails some calls (docs/explanation/brownouts.md). Default: true.
brownout_failover: true
# An overloaded instance of this cluster gets fewer requests at once (docs/explanation/overload.md). Default: true.
overload_protection: true
# Rules that keep this cluster's calls in itself, and in some regions and clusters (docs/how-to/data-residency.md).
# data_residency:
#   # Required. The name that errors quote.
#   - name: eu-only
#     # The rule covers calls to all services of these namespaces.
#     namespaces: [payments]
#     # The rule covers calls to these services.
#     services: [shop/checkout]
#     # The allowed regions, by name or prefix. A cluster must be bound to its region.
#     regions: [eu-*]
#     # The allowed clusters, by name or prefix. A prefix matches only names that an administrator gave.
#     clusters: [zurich]
# On Kubernetes: a diverted Service lists the gateways before it needs them. Cilium up to 1.17 needs false (docs/how-to/platforms.md).
standby_endpoints: true
# Pods of other clusters keep their real addresses (docs/how-to/databases.md#real-addresses). Default: false.
# flat_network: true
# Only the pods in these networks keep their real addresses. Each network names its cluster.
# pod_networks: {10.65.0.0/17: us-west}

# --- Listeners ---

# The address of all listeners that `listen` does not name. Default: 127.0.0.1, or the pod's address.
address: 10.0.0.5
# Each listener as IP or IP:PORT (docs/reference/ports.md). Default: `address`, with the port of the example.
listen:
  # For other clusters.
  east_west: 0.0.0.0:15443
  # DNS over UDP and TCP.
  dns: 10.0.0.5:15053
  # For the cluster's sidecars.
  control: 10.0.0.5:15012
  # The forward proxy for clients without a sidecar.
  egress: 10.0.0.5:15001
  # The dashboard and the read-only admin API. It must be a loopback address: by default `address` if that is one, or else 127.0.0.1.
  admin: 127.0.0.1:15000
  # For /metrics.
  metrics: 10.0.0.5:15020
  # For /readyz and /livez.
  readiness: 10.0.0.5:15021
# The networks whose clients may use the forward proxy. Default: all private networks, as for `dns.forward_for`.
egress_sources: [10.0.0.0/8]
# A Unix socket for sidecars on this machine, which then need no token (docs/how-to/sidecars-on-machines.md#without-a-token).
control_socket:
  # Required. Only the gateway's user may have write access to its directory. At most 100 bytes.
  path: /run/isthmus/control.sock
  # Required. The workload of each numeric user id, as NAMESPACE/SERVICE-ACCOUNT.
  workloads: {1001: shop/reviews}

# --- Other clusters ---

# Where other clusters reach the east-west port: a name or address, or up to eight in order of preference; [] for none.
# Default: `listen.east_west`. Required if that is 0.0.0.0.
advertise: 203.0.113.7:15443
# Paths that are not direct (docs/how-to/nat.md).
east_west:
  # An HTTP proxy for connections to other clusters. Default: HTTPS_PROXY, after a direct connection has failed.
  proxy: http://proxy.example.com:3128
  # A file with USER:PASSWORD for that proxy. It is read for each connection.
  proxy_credentials: /etc/isthmus/proxy-login
  # Pass connections of other clusters on to members that they cannot dial. Default: true.
  relay: true
  # Attach to relays if a member cannot dial this gateway. Default: true.
  relayed: true
  # How sidecars reach other clusters: auto, direct or gateway. Default: auto.
  sidecars: auto
# The addresses or networks of load balancers that must send the PROXY protocol (docs/how-to/load-balancers.md). Default: none.
proxy_protocol:
  # In front of the east-west port.
  east_west: [10.0.0.7]
  # In front of the ingress.
  ingress: [10.0.0.8]
# How a gateway joins.
join:
  # The timeout of one attempt at one contact. Default: 5s.
  attempt: 5s
  # The timeout of all attempts. Default: 60s.
  deadline: 60s
  # How long after the expiry of its certificate a gateway returns without a token. Set it on all voters. Default: 90d.
  return_within: 90d
  # Gateways of other clusters. A credential joins through them, and a founder asks them first (docs/how-to/gitops.md).
  # peers: [mesh.us-west.example.com]

# --- DNS ---

# The gateway's DNS server (docs/how-to/dns.md).
dns:
  # Up to eight resolvers for names outside the federation, as IP or IP:PORT. Without any, such queries are refused.
  upstreams: [10.0.0.2, "10.0.0.3:53"]
  # The networks whose clients may resolve those names. Default: RFC 1918, RFC 4193, 100.64.0.0/10, loopback and link-local.
  forward_for: [10.0.0.0/8, "fd00::/8"]
  # On Kubernetes: add clusterset.local to the cluster's DNS. Default: true.
  configure: true

# --- External clients ---

# The listeners for external clients on machines (docs/how-to/ingress.md#on-machines). Default: none.
ingress:
  # Required. The name that routes have in `parentRefs`.
  gateway: public
  # Required. The listener with the name https.
  https: 0.0.0.0:443
  # The listener with the name http. Default: none.
  http: 0.0.0.0:80
  # Required. A directory with NAME.crt and NAME.key in PEM. Changes apply within ten seconds.
  certificates: /etc/isthmus/tls
  # A request ends when no data moves for this long: 1s to 24h. Default: 5m.
  stream_idle_timeout: 5m
  # Refuse clients that have only TLS 1.2. Default: false.
  tls13_only: false
  # A path that answers 200 while this cluster should get a host's clients (docs/how-to/external-failover.md). Default: none.
  health_path: /region-health
# On Kubernetes: whether Gateways have separate addresses, a shared one, or both (docs/reference/gateway-api.md#addresses).
# Default: separate, unless they share one already.
# ingress_services: separate
# On Kubernetes: the fields of its Service that a Gateway of an untrusted namespace may set; "*" for all. Default: none.
# ingress_team_fields: [labels/team, spec/loadBalancerIP]
# The limits of one client without a sidecar, from 1 to 16384 (docs/reference/limits.md#connections).
client_limits:
  # Its connections to the ingress, and its TCP connections to each service. Default: 4096.
  connections: 4096
  # Its requests in progress at the ingress. Default: 4096.
  requests: 4096
# Up to 64 addresses or networks of HTTP proxies whose X-Forwarded headers are kept. Default: none.
trusted_proxies: [10.0.0.8]

# --- Policies ---

# The lifetime of workload certificates: 1m to 7d. Default: 24h.
workload_certificate_ttl: 24h
# The namespaces whose objects may apply to other namespaces, beside isthmus-system and istio-system (docs/how-to/multi-tenancy.md).
# Default: none on Kubernetes, and all ("*") with `manifests`.
trusted_namespaces: ["*"]
# The clusters whose gateways may state their clients' addresses and certificates; "*" for all. Default: none.
trusted_clusters: []
# The servers from which token keys and plug-ins may be fetched: names, wildcards or networks. Default: all.
# fetch_hosts: [idp.example.com, "*.example.org", 10.8.0.0/16]
# The host names that the Services of untrusted namespaces may have as instances, as NAMESPACE/HOST or HOST. Default: none.
# instance_hosts: [shop/orders.db.example.com, "books/*.books.example.com"]
# Trust domains that policies use in place of cluster.local.
# trustDomainAliases: [corp.example.com]
# Further labels by which a policy's `selector` means the ingress.
# ingress_labels: [role=edge]
# Further namespaces whose policies may select the ingress by labels.
# ingress_namespaces: [istio-ingress]
# Services that decide about requests, as in Istio's MeshConfig (docs/how-to/external-authorization.md).
extensionProviders:
  # Required. The name that policies have in `provider`.
  - name: login
    # A service that speaks ext_authz over HTTP. Either this or `envoyExtAuthzGrpc` is required.
    envoyExtAuthzHttp:
      # Required. A Service of any cluster.
      service: login.auth.svc.cluster.local
      # Required. Its port.
      port: 8000
      # How long an answer may take: at most 60s. Default: 1s.
      # timeout: 1s
      # Let requests pass while the service does not answer. Default: false.
      # failOpen: false
      # The status of such requests otherwise: 400 to 599. Default: 403.
      # statusOnError: 403
      # Send the request's body too. The request waits for it. Default: no body.
      # includeRequestBodyInCheck:
      #   # Required. At most 65536. A longer body gets 413.
      #   maxRequestBytes: 8192
      #   # Send the beginning of a longer body instead. Default: false.
      #   allowPartialMessage: true
      #   # Over gRPC, send the body in raw_body and not in body. Default: false.
      #   packAsBytes: false
      # A prefix for the path that the service gets.
      # pathPrefix: /check
      # The request's headers that the service gets.
      includeRequestHeadersInCheck: [cookie]
      # Further headers for the service.
      # includeAdditionalHeadersInCheck: {x-mesh: isthmus}
      # The service's headers that the application gets.
      headersToUpstreamOnAllow: [x-user]
      # The service's headers that a refused client gets.
      # headersToDownstreamOnDeny: [set-cookie]
      # The service's headers that an admitted client gets.
      # headersToDownstreamOnAllow: [set-cookie]
    # A service that speaks ext_authz over gRPC. It gets all headers.
    # envoyExtAuthzGrpc:
    #   # As for HTTP.
    #   service: opa.auth.svc.cluster.local
    #   # As for HTTP.
    #   port: 9191
    #   # As for HTTP.
    #   timeout: 1s
    #   # As for HTTP.
    #   failOpen: false
    #   # As for HTTP.
    #   statusOnError: 403
    #   # As for HTTP.
    #   includeRequestBodyInCheck:
    #     # As for HTTP.
    #     maxRequestBytes: 8192
    #     # As for HTTP.
    #     allowPartialMessage: true
    #     # As for HTTP.
    #     packAsBytes: false
# Mutual TLS with Istio's sidecars (docs/how-to/move-from-istio.md#mutual-tls-with-istio). Default: none.
# istio:
#   # Required. The host and port of istiod.
#   address: istiod.istio-system.svc:15012
#   # Istio's name for this cluster, if istiod runs in another one.
#   cluster_id: east
#   # Istio's trust domain, which cert-manager's istio-csr needs. Default: cluster.local.
#   trust_domain: cluster.local
#   # On machines: a directory with the files token and root-cert.pem. Default: the volume that pods get.
#   directory: /etc/isthmus/istio

# --- Plug-ins ---

# The directory with the programs that WasmPlugins name by file://. Default: plugins, beside this file.
plugins: /etc/isthmus/plugins
# The memory of each process that runs a plug-in for this gateway: 64MiB to 2GiB. Default: 2GiB, or 256MiB on Kubernetes.
plugin_memory: 2GiB

# --- Observability ---

# Show the dashboard on the admin port. Default: true.
dashboard: true
# A Prometheus server for the dashboard's charts of up to seven days. Without it, they show 15 minutes.
prometheus:
  # Required. Its address.
  url: http://prometheus.monitoring.svc.cluster.local:9090
# The access log of the gateway and of its cluster's sidecars (docs/how-to/logs-and-traces.md).
access_log:
  # The requests to log: errors, all, off, or an expression. Default: errors.
  requests: errors
  # The format: json, or text for Istio's default line. Default: json.
  format: json
  # Log the query of a path, which can contain tokens. Default: false.
  query: false
  # The request headers that `isthmus tap` may show; never authorization, cookie or proxy-authorization. Default: none.
  tap_headers: [x-request-id]
# Send spans to an OpenTelemetry collector. Default: no tracing.
tracing:
  # Required. The collector's host and port.
  endpoint: otel-collector.observability.svc.cluster.local:4317
  # The protocol: grpc, or http, whose usual port is 4318. Default: grpc.
  protocol: grpc
  # The share of new traces that is recorded. Default: 1%.
  sample: 1%

# --- Registry ---

# The timing and the voters of Raft (docs/explanation/registry.md#voters). The examples are the defaults.
raft:
  # The time within which a voter should answer. The leader sends voters a heartbeat every 1.5 times this.
  heartbeat: 500ms
  # The shortest silence of the leader after which a voter starts an election: at least three heartbeats.
  election_min: 1500ms
  # The longest such silence: more than `election_min`, and at most 60s.
  election_max: 3s
  # The most voters: 1, 3, 5 or 7. The leader's setting applies.
  voters: 5
  # Another gateway replaces a voter that is silent for this long: 5s to 7d.
  voter_replace_after: 10m
  # The bytes per second for all gateways that get a copy of the registry from this one: 64KiB to 10GiB.
  snapshot_rate: 8MiB
# Scheduled backups (docs/how-to/backup.md). Default: none.
# backup:
#   # Required. The output of `isthmus backup create-key`.
#   recipient: isthmus-recipient1.…
#   # The interval: 1m to 31d. Default: 1d.
#   every: 1d
#   # The number of files that are kept: at most 1000. Default: 7.
#   keep: 7
#   # The directory for the files. Default: backups, in `data_dir`.
#   directory: /var/backups/isthmus
# Lists that this cluster keeps in force while it is an administrator (docs/how-to/gitops.md#declared-lists). At most 60 KiB.
# declare:
#   # The entries that `isthmus credential create` prints.
#   credentials:
#     # Required. The cluster that the credential admits.
#     - cluster: us-west
#       # Required. The credential's fingerprint.
#       fingerprint: "…"
#       # The cluster's role: keeper, voter, witness, guest or untrusted. Default: guest.
#       role: keeper
#       # Make the cluster an administrator. Default: false.
#       administrator: true
#       # The credential admits a member again after this silence: 5s to 30d. Default: 5m.
#       silence: 5m
#   # The clusters that administer the federation.
#   administrators: [us-east]
#   # The clusters that keep the root's key.
#   keepers: [us-east]
#   # The rules about who may export a service.
#   export_rules:
#     # Required. A namespace, or NAMESPACE/SERVICE.
#     - scope: shop/reviews
#       # Required. The clusters that may export it.
#       clusters: [us-east]

# --- Shutdown ---

# How long open requests and connections may take after SIGTERM: at most 10m. A cluster's only gateway may take 10 s
# more. Default: 20s.
drain: 20s
