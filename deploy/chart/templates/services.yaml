{{- if not .Values.eastWest.withoutService }}
# For other clusters.
apiVersion: v1
kind: Service
metadata:
  name: isthmus-eastwest
  namespace: isthmus-system
  annotations: {{ .Values.eastWest.annotations | toJson }}
spec:
  type: {{ .Values.eastWest.type | toJson }}
  # The gateways limit connections by their source.
  externalTrafficPolicy: Local
{{- if .Values.eastWest.loadBalancerClass }}
  loadBalancerClass: {{ .Values.eastWest.loadBalancerClass | toJson }}
{{- end }}
{{- if .Values.eastWest.loadBalancerSourceRanges }}
  loadBalancerSourceRanges: {{ .Values.eastWest.loadBalancerSourceRanges | toJson }}
{{- end }}
  selector: {app.kubernetes.io/name: isthmus}
  ports:
    - name: tls
      targetPort: east-west
      port: {{ .Values.eastWest.port | toJson }}
{{- if .Values.eastWest.nodePort }}
      nodePort: {{ .Values.eastWest.nodePort | toJson }}
{{- end }}
---
{{- end }}
# For names of the federation. The cluster's DNS forwards them here.
apiVersion: v1
kind: Service
metadata:
  name: isthmus-dns
  namespace: isthmus-system
spec:
  selector: {app.kubernetes.io/name: isthmus}
  ports:
    - {name: dns, port: 53, targetPort: dns, protocol: UDP}
    - {name: dns-tcp, port: 53, targetPort: dns-tcp}
---
# The forward proxy, for pods without a sidecar.
apiVersion: v1
kind: Service
metadata:
  name: isthmus-egress
  namespace: isthmus-system
spec:
  selector: {app.kubernetes.io/name: isthmus}
  ports:
    - {name: http-proxy, port: 15001, targetPort: egress}
---
# The pods one by one, and their metrics.
apiVersion: v1
kind: Service
metadata:
  name: isthmus
  namespace: isthmus-system
spec:
  clusterIP: None
  selector: {app.kubernetes.io/name: isthmus}
  ports:
    - {name: metrics, port: 15020, targetPort: metrics}
{{- if .Values.networkPolicy }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: isthmus
  namespace: isthmus-system
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: isthmus}
  policyTypes: [Ingress]
  # From any source: load balancers, nodes and other clusters come with addresses that no selector matches.
  ingress:
    - ports:
        - {port: 15443}
        - {port: {{ .Values.webhook.port | toJson }}}
        - {port: 15012}
        - {port: 15001}
        - {port: 15020}
        - {port: 15021}
        - {port: 15053, protocol: UDP}
        - {port: 15053}
        # Requests from outside.
        - {port: 8080}
        - {port: 8443}
        - {port: 11000, endPort: 14999}
        # Services of other clusters.
        - {port: 16384, endPort: 32767}
{{- end }}
