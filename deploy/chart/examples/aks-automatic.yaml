# AKS Automatic. Its safeguards refuse Services with equal selectors, and the node agents. Before the installation, exempt both:
#   az aks safeguards update --resource-group GROUP --name CLUSTER --excluded-ns isthmus-system isthmus-node
inject:
  redirectBy: node
  # It refuses a toleration of every taint. Add the taints of your own node pools.
  agentTolerations:
    - {key: kubernetes.azure.com/scalesetpriority, operator: Exists}
