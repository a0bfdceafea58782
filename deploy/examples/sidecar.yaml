# A sidecar's configuration, with every key.
# `isthmus-proxy --config FILE --check` finds mistakes, and `--print-config` prints the file with all defaults.
# Relative paths start at the file's directory.

# A key in a comment is not set in this example.

# --- Identity ---

# Required. The workload's address, as in its service's manifest.
workload_address: 10.0.7.21
# A file with the output of `isthmus token create --workload NAMESPACE/NAME`. One of `token_file`, `token`, `gateway_socket` and
# `service_account` is required.
token_file: /etc/isthmus/reviews.token
# The token itself.
# token: isthmus1.…
# The absolute path of a gateway's control socket, in place of a token and `gateways` (docs/how-to/sidecars-on-machines.md#without-a-token).
# gateway_socket: /run/isthmus/control.sock
# The federation's domain. Required without a token, and refused with one.
# federation: acme.mesh
# The cluster's name. Required without a token, and refused with one.
# cluster: us-east
# The control ports of the cluster's gateways, as IP:PORT: at most 16. Default: the addresses in the token.
gateways: [10.0.0.5:15012, 10.0.0.6:15012]
# The directory for the sidecar's key and certificate, which get the mode 0600. Default: sidecar.state, beside sidecar.yaml.
state_dir: /var/lib/isthmus-sidecar/reviews
# Give the certificate to the application (docs/how-to/spiffe.md). Default: no.
workload_api:
  # Required. An absolute path of at most 100 bytes. Only the sidecar's user may have write access to its directory.
  socket: /run/isthmus-sidecar/reviews/workload.sock
  # The users that get the certificate and its key. Default: the sidecar's own.
  uids: [1000]
# Mutual TLS with Istio's sidecars (docs/how-to/move-from-istio.md#mutual-tls-with-istio). Default: none.
# istio:
#   # Required. The host and port of istiod.
#   address: istiod.istio-system.svc:15012
#   # Istio's name for this cluster, if istiod runs in another one.
#   cluster_id: east
#   # Istio's trust domain. Default: cluster.local.
#   trust_domain: cluster.local
#   # A directory with the files token and root-cert.pem. Default: the volume that pods get.
#   directory: /etc/isthmus/istio

# --- Calls of the application ---

# The listener for the application: an HTTP proxy, and the target of redirected connections. Default: port 15001 of `workload_address`.
outbound: 127.0.0.1:15001
# Up to 64 networks whose clients may call as this workload, beside its own machine or pod. Default: none.
outbound_sources: [172.17.0.0/16]
# The external hosts that redirected connections may reach: allow_any, or registry_only for the hosts of ServiceEntries. Requests to the
# HTTP proxy always need a ServiceEntry. Default: allow_any.
outbound_policy: allow_any
# The addresses of services. Redirected connections to them are refused, and not sent in plaintext, while no gateway answers. Default: none.
service_cidrs: [10.11.0.0/16]
# The addresses of workloads that may have a sidecar. While no gateway answers, they get plaintext only if they refuse port 15006. Default: none.
pod_cidrs: [10.0.7.0/24]
# The workload's zone, for Services that prefer near instances.
zone: us-east-1a
# The workload's node, for the same.
node: host-7

# --- Calls to the application ---

# The listener for other sidecars and gateways. Default: port 15006 of `workload_address`.
inbound: 10.0.7.21:15006
# Whether plaintext clients are refused (strict) or accepted (permissive). Default: strict.
inbound_mode: strict
# Where the sidecar connects to the application: `workload_address`, which is the default, or a loopback address.
application_address: 127.0.0.1

# --- Operation ---

# The listener for /metrics and /readyz. Default: port 15022 of `workload_address`, or none if that is taken.
metrics: 10.0.7.21:15022
# The workload, app and version in metrics. Default: the service account twice, and latest.
about: reviews-v1/reviews/v1
# A level, or TARGET=LEVEL pairs joined by commas. Default: info.
log: info
# How long open requests may take after SIGTERM: at most 600. Default: 20.
drain_seconds: 20

# --- Keys that the gateway writes for a pod ---

# The pod's service account, in place of a token.
# service_account:
#   # The account's projected token.
#   token_file: /var/run/secrets/isthmus/token
#   # The SHA-256 of the root that the gateways must show.
#   root: "…"
#   # The host and control port of the gateways.
#   gateway: isthmus.isthmus-system.svc:15012
# The pod's addresses of both families, joined by a comma.
# workload_addresses: "10.0.7.21,fd00::21"
# The kubelet's probes that the sidecar makes, by name. Each has a port, and may have path, headers and grpc.
# probes: {reviews/readiness: {port: 9080, path: /healthz}}
# The application's metrics, which the sidecar serves with its own.
# application_metrics:
#   # Their port.
#   port: 9090
#   # Their path.
#   path: /metrics
# A test connection that shows whether the pod is redirected.
# redirect_test:
#   # Its destination.
#   to: isthmus-dns.isthmus-system.svc:53
#   # Start only after it has come back to the sidecar.
#   required: true
