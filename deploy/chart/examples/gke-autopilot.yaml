# GKE Autopilot refuses Roles in kube-system, and uses Cloud DNS. Give the gateways' port 15053 an internal passthrough load
# balancer, and create a forwarding zone for clusterset.local with its address.
#
# It also refuses the node agent. For sidecars, allow their init container:
#   gcloud container clusters update NAME --workload-policies=allow-net-admin
config:
  dns: {configure: false}
