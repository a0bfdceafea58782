# EKS Auto Mode has no default StorageClass: create one with the provisioner ebs.csi.eks.amazonaws.com, and name it here.
storage:
  className: auto-ebs-sc
# Its own DNS server cannot be configured. Global names resolve only if the VPC's resolver forwards clusterset.local to the gateways:
# give their port 15053 an internal load balancer, and create a Route 53 Resolver rule for it.
config:
  dns: {configure: false}
eastWest:
  annotations:
    # Leave this out if all clusters share a private network.
    service.beta.kubernetes.io/aws-load-balancer-scheme: internet-facing
    service.beta.kubernetes.io/aws-load-balancer-nlb-target-type: ip
    # With IPv6: service.beta.kubernetes.io/aws-load-balancer-ip-address-type: dualstack
    service.beta.kubernetes.io/aws-load-balancer-attributes: load_balancing.cross_zone.enabled=true
    # The gateways limit connections by their source.
    service.beta.kubernetes.io/aws-load-balancer-target-group-attributes: preserve_client_ip.enabled=true
    # A gateway accepts connections for 28 s after its pod is deleted. These drop it after 10 s.
    service.beta.kubernetes.io/aws-load-balancer-healthcheck-interval: "5"
    service.beta.kubernetes.io/aws-load-balancer-healthcheck-timeout: "4"
    service.beta.kubernetes.io/aws-load-balancer-healthcheck-unhealthy-threshold: "2"
    service.beta.kubernetes.io/aws-load-balancer-healthcheck-healthy-threshold: "2"
