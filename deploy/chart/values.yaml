# The configuration of the gateways: the fields of `gateway.yaml` (docs/running.md). Set `federation`, `cluster` and `locality`, and
# `found: true` in the first cluster of a federation. Gateways get their name and address from their pod.
config:
  source: kubernetes
  data_dir: /data/gateway

image: isthmus:0.2.0
imagePullPolicy: IfNotPresent
# Secrets for the image's registry, as [{name: NAME}]: in the namespaces isthmus-system and isthmus-node, and in those of pods with a sidecar.
imagePullSecrets: []

replicas: 2

# How other clusters reach the gateways. They advertise the Service's addresses, or the names and addresses in `config.advertise`.
eastWest:
  # Create no Service: the gateways are reached through relays (docs/paths.md).
  withoutService: false
  # LoadBalancer, or NodePort for clusters without load balancers.
  type: LoadBalancer
  # The load balancer's port. Many HTTP proxies allow only 443.
  port: 15443
  # 0: Kubernetes chooses.
  nodePort: 0
  loadBalancerClass: ""
  loadBalancerSourceRanges: []
  annotations: {}
  # A Secret in isthmus-system whose key `credentials` has USER:PASSWORD for `config.east_west.proxy`. Set
  # `config.east_west.proxy_credentials` to /etc/isthmus-proxy/credentials.
  proxySecret: ""

# The volume of each gateway.
storage:
  size: 2Gi
  # Empty: the cluster's default StorageClass.
  className: ""
  # An existing PersistentVolumeClaim for backups, mounted at /backups: set `config.backup.directory` to it. All gateways use it, so that it
  # needs the access mode ReadWriteMany.
  backupClaim: ""

# There is no CPU limit: other gateways take one that is throttled for dead.
resources:
  requests: {cpu: 100m, memory: 128Mi}
  limits: {memory: 1Gi}

inject:
  # The installer of the rules that redirect a pod to its sidecar: initContainer, which needs NET_ADMIN in the pod, or node, a DaemonSet.
  # With node, pods fit the pod security levels baseline and restricted.
  redirectBy: initContainer
  # Do not serve an application's metrics with its sidecar's. Merged metrics pass STRICT and policies by.
  withoutMergedMetrics: false
  # Add sidecars also in namespaces with the label istio-injection=enabled. Not beside Istio.
  istioLabel: false
  # Which external hosts pods with a sidecar can call: allowAny, or registryOnly for those that a ServiceEntry of their namespace or of isthmus-system lists.
  outboundPolicy: allowAny
  # Mark pods with a sidecar as Istio does, so that Kiali recognizes them. Not beside Istio.
  kialiMark: false

# The pods' port for the API server. Private clusters of GKE let it reach only 443 and 10250; pods on AWS Fargate need another one.
webhook:
  port: 10250

nodeSelector: {}
tolerations: []

# Take away the gateways' right to get ConfigMaps of all namespaces. Only caCertificateRefs and parametersRef need it.
withoutConfigMaps: false

# Admit connections to the gateways' own ports only.
networkPolicy: true

# For the Prometheus Operator, whose kinds have to be there, and for Grafana.
monitoring:
  # Have gateways and sidecars scraped.
  podMonitor: false
  # Alerts, and sums by service and cluster.
  rules: false
  # Labels of these objects: the Prometheus Operator may take only some, such as {release: kube-prometheus-stack}.
  labels: {}
  # Dashboards, as a ConfigMap with the label grafana_dashboard.
  grafana: false
