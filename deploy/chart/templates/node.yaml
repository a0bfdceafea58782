{{- if eq .Values.inject.redirectBy "node" }}
# The agents that redirect pods to their sidecars. They are the only privileged pods, so they have a namespace of their own.
apiVersion: v1
kind: Namespace
metadata:
  name: isthmus-node
  labels: {pod-security.kubernetes.io/enforce: privileged}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: isthmus-node
  namespace: isthmus-node
imagePullSecrets: {{ .Values.imagePullSecrets | toJson }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: isthmus-node
rules:
  - apiGroups: [""]
    resources: [pods]
    verbs: [list, watch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: isthmus-node
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: isthmus-node}
subjects:
  - {kind: ServiceAccount, name: isthmus-node, namespace: isthmus-node}
---
# GKE admits critical pods only in namespaces with a quota for them.
apiVersion: v1
kind: ResourceQuota
metadata:
  name: isthmus-node
  namespace: isthmus-node
spec:
  hard: {pods: 100k}
  scopeSelector:
    matchExpressions:
      - {scopeName: PriorityClass, operator: In, values: [system-node-critical]}
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: isthmus-node
  namespace: isthmus-node
spec:
  selector:
    matchLabels: {app.kubernetes.io/name: isthmus-node}
  # Only new pods need an agent, and they wait for it.
  updateStrategy:
    rollingUpdate: {maxUnavailable: 25%}
  minReadySeconds: 5
  template:
    metadata:
      labels: {app.kubernetes.io/name: isthmus-node}
    spec:
      serviceAccountName: isthmus-node
      priorityClassName: system-node-critical
      hostPID: true
      nodeSelector: {kubernetes.io/os: linux}
{{- if .Values.inject.agentTolerations }}
      tolerations: {{ .Values.inject.agentTolerations | toJson }}
{{- end }}
{{- if not .Values.inject.agentTolerations }}
      tolerations: [{operator: Exists}]
{{- end }}
      containers:
        - name: agent
          image: {{ .Values.image | toJson }}
          imagePullPolicy: {{ .Values.imagePullPolicy | toJson }}
          args: [node-agent, "--node=$(NODE)"]
          env:
            - name: NODE
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
          resources:
            requests: {cpu: 10m, memory: 32Mi}
            limits: {memory: 256Mi}
          securityContext:
            runAsUser: 0
            runAsGroup: 0
            readOnlyRootFilesystem: true
            # To open the network namespace of another user's process, to enter it, and to install rules there.
            capabilities: {drop: [ALL], add: [SYS_PTRACE, SYS_ADMIN, NET_ADMIN]}
            # The usual profiles hide the node's own processes.
            appArmorProfile: {type: Unconfined}
            seLinuxOptions: {type: spc_t}
{{- end }}
