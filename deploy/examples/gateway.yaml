# An east-west gateway. `isthmus config check FILE` says what is wrong with a file, and
# `isthmus config show FILE` prints what it means, with every default filled in.
# Durations need a unit: ms, s, m, h or d. Paths are relative to this file.

# --- Who it is (required) ------------------------------------------------------------------

# The federation's domain. A cluster's trust domain is <cluster>.<federation>.
federation: acme.mesh

# The cluster's name: immutable while the cluster is a member.
cluster: us-east

# Where the cluster stands: region or region/zone. Failover goes to the nearest first.
locality: us-east-1/a

# Keys, certificates, the registry's log, and admin.sock, the socket that takes changes.
data_dir: /var/lib/isthmus

# A directory of Kubernetes manifests: Service, EndpointSlice, ServiceExport. To read them from a Kubernetes
# cluster, write `source: kubernetes` in place of this line (docs/kubernetes.md).
manifests: /etc/isthmus/manifests

# Programs of plug-ins that WasmPlugins name by `file://`.
plugins: /etc/isthmus/plugins

# Memory of each process that runs a plug-in for this gateway, also while it compiles. With `source: kubernetes`, the default is 256MiB.
plugin_memory: 2GiB

# Servers from which keys of token issuers and plug-ins are fetched: names, `*.` before them, or networks. Default: all.
# fetch_hosts: [idp.example.com, 10.8.0.0/16]

# Namespaces whose objects can apply to clients of all namespaces (docs/access.md#namespaces): "*" for all, which is the default with
# `manifests`. With `source: kubernetes`, only isthmus-system and istio-system can, unless you list others.
trusted_namespaces: ["*"]

# The other clusters whose gateways are believed when they name their clients' addresses and certificates; "*" for all.
trusted_clusters: []

# For policies that were written for Istio (docs/access.md): its trust domain, unless that is cluster.local; further labels of its
# ingress; and the namespaces whose policies select the ingress, beside isthmus-system and istio-system.
# trustDomainAliases: [corp.example.com]
# ingress_labels: [role=edge]
# ingress_namespaces: [istio-ingress]

# --- How it starts -------------------------------------------------------------------------

# The gateway's name within the cluster.
gateway: gw-1

# Founds the federation when the data directory is empty and there is no --join token.
# True on exactly one gateway of a federation. The root is a new one, whose key is sealed to the
# gateways that vote; `isthmus init` has the other ways, and needs nothing here.
found: true

# --- Where it listens ----------------------------------------------------------------------

# The address of every listener that `listen` does not place otherwise. Left out, it is
# 127.0.0.1: nothing is reachable from outside before you say from where.
address: 10.0.0.5

# Each listener as IP or IP:port. Left out: `address` and the port shown here.
listen:
  east_west: 0.0.0.0:15443  # between clusters
  dns: 10.0.0.5:15053       # UDP and TCP
  control: 10.0.0.5:15012   # sidecars get their identity and their view here
  egress: 10.0.0.5:15001    # forward proxy for clients without a sidecar
  admin: 127.0.0.1:15000    # read-only; has to be a loopback address
  metrics: 10.0.0.5:15020
  readiness: 10.0.0.5:15021

# Sidecars of this machine, without a token: by the user that they run as. Left out, there is no
# such socket. Only the gateway's user may be able to write to its directory.
control_socket:
  path: /run/isthmus/control.sock
  workloads:
    1001: shop/reviews      # numeric user id: namespace/service-account

# Where other clusters reach the east-west port: a name or address, or up to eight in order of preference; [] if they cannot.
# Needed when it listens on every address.
advertise: 203.0.113.7:15443

# Paths that are not direct (docs/paths.md). The last three are the default, except in clusters that joined before version 0.3.0.
east_west:
  proxy: http://proxy.example.com:3128         # for connections to other clusters
  proxy_credentials: /etc/isthmus/proxy-login  # USER:PASSWORD
  relay: true        # pass connections on to members that cannot be dialed
  relayed: true      # attach to other gateways when a member cannot dial this one
  sidecars: auto     # auto, direct or gateway: how sidecars reach other clusters

# Load balancers before a listener, by address or network. They have to send the PROXY protocol
# (version 1 or 2) on every connection, and are believed; from everyone else it is not taken.
# Nobody else may connect from these addresses. Left out: none.
proxy_protocol:
  east_west: [10.0.0.7]
  ingress: [10.0.0.8]      # before both `ingress.https` and `ingress.http`

# --- Names ---------------------------------------------------------------------------------

# Virtual addresses of the federation's services in this cluster, which the gateway listens
# on. A /16 has room for all. Left out, names have no address for clients without a sidecar.
vip_range: 10.11.0.0/16

# How the bytes on a port of the cluster's own services are read when the Service does not say it, neither by `appProtocol`
# nor by the port's name: each connection's first bytes tell, but for these ports. These are the default.
opaque_ports: [21, 22, 25, 110, 143, 587, 3128, 3306, 4222, 4444, 5432, 6379, 9300, 11211]

# Requests from outside, over HTTPS and HTTP, for services of the federation: as HTTPRoutes among the manifests say, whose
# `parentRefs` have this name. Left out, there is no such listener.
ingress:
  gateway: public
  https: 0.0.0.0:443
  http: 0.0.0.0:80                     # may be left out
  certificates: /etc/isthmus/tls       # NAME.crt and NAME.key, PEM; read again when they change
  stream_idle_timeout: 5m              # a request on which nothing moves for so long is given up; longer for streams that rest
  tls13_only: false                    # true refuses clients that have only TLS 1.2

# What one client address without a sidecar may have at once; an IPv6 network of 64 bits counts as one. These are the default.
client_limits:
  connections: 4096                    # at the ingress, and TCP connections to each service
  requests: 4096                       # at the ingress

# Proxies whose X-Forwarded-* headers are kept, by address or network. From others, such headers are replaced.
trusted_proxies: [10.0.0.8]

# Clients of the forward proxy (port 15001). Default: all private networks, as for dns.forward_for.
egress_sources: [10.0.0.0/8]

# Instances of other clusters' headless services that keep their real addresses: all of them, or those in some networks.
# Default: none, unless the cluster joined before version 0.3.0.
# flat_network: true
# pod_networks: {10.65.0.0/17: us-west}

# Services that decide about requests, for access policies with the action CUSTOM. Written as in Istio's MeshConfig.
extensionProviders:
- name: login
  envoyExtAuthzHttp:
    service: login.auth.svc.cluster.local
    port: 8000
    includeRequestHeadersInCheck: [cookie]
    headersToUpstreamOnAllow: [x-user]

# --- What is seen of its traffic (docs/observability.md) ------------------------------------

# Whether the admin port shows the dashboard. This is the default.
dashboard: true

# Which requests the gateway and its cluster's sidecars log. These are the default, but for tap_headers.
access_log:
  requests: errors     # errors, all, off, or an expression
  format: json         # json or text
  query: false         # whether lines have the query of a path
  tap_headers: [x-request-id]  # request headers that `isthmus tap` can show

# Where spans go. Left out, requests are not traced.
tracing:
  endpoint: otel-collector.observability.svc.cluster.local:4317
  protocol: grpc       # or http
  sample: 1%

# For the dashboard's charts of up to seven days. Left out, they show 15 minutes.
prometheus:
  url: http://prometheus.monitoring.svc.cluster.local:9090

dns:
  # Resolvers for names that are not the federation's: IP or IP:port. None: refused.
  upstreams: [10.0.0.2, "10.0.0.3:53"]
  # Clients for whom they are asked. Default: all private networks, 127.0.0.0/8, 100.64.0.0/10 and link-local ones.
  forward_for: [10.0.0.0/8, "fd00::/8"]
  # In a Kubernetes pod: have the cluster's CoreDNS forward clusterset.local to the gateways. This is the default.
  configure: true

# --- Timing (these are the defaults) -------------------------------------------------------

workload_certificate_ttl: 24h

raft:
  heartbeat: 500ms     # how often the leader is heard, and how long it waits: longer than the longest round trip
  election_min: 1500ms # a follower stands for election after a silence
  election_max: 3s     # between these two
  voters: 5            # at most: 1, 3, 5 or 7, of different clusters; that of whoever leads counts
  voter_replace_after: 10m  # a voter that is silent for so long is replaced by another gateway
  snapshot_rate: 8MiB  # a second, for all who get the whole registry from this gateway: newcomers, and who was away for long

join:
  attempt: 5s         # for one attempt at one contact
  deadline: 60s       # for all of them
  # peers: [mesh.us-west.example.com]  # other clusters' gateways: contacts for a credential, and asked before a founding

# Lists that this cluster keeps in force, while it is an administrator (docs/gitops.md).
# declare:
#   credentials: []     # the entries that `isthmus credential create` prints
#   administrators: [us-east]
#   keepers: [us-east]
#   export_rules: [{scope: shop/reviews, clusters: [us-east]}]

drain: 20s            # for what is open after a signal to stop, at most 10m; it stops earlier when nothing is
