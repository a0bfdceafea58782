# OpenShift. Before the installation, grant the security context constraints:
#   oc adm policy add-scc-to-user nonroot-v2 system:serviceaccount:isthmus-system:isthmus
#   oc adm policy add-scc-to-user privileged system:serviceaccount:isthmus-node:isthmus-node
# Afterwards, add the address of the Service isthmus-dns to spec.servers of dns.operator/default:
#   {name: isthmus, zones: [clusterset.local], forwardPlugin: {upstreams: [ADDRESS]}}
config:
  dns: {configure: false}
inject:
  redirectBy: node
