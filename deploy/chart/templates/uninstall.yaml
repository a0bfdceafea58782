{{- if lookup "v1" "Namespace" "" "kube-system" }}
# `helm uninstall` knows nothing of what the gateways wrote: the zone in the cluster's DNS, and the addresses of imported services.
# `lookup` finds nothing in `helm template`, whose output kubectl would apply, and so uninstall.
apiVersion: batch/v1
kind: Job
metadata:
  name: isthmus-uninstall
  namespace: isthmus-system
  annotations:
    helm.sh/hook: pre-delete
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 2
  template:
    spec:
      restartPolicy: Never
      serviceAccountName: isthmus
      securityContext: {runAsNonRoot: true, runAsUser: 1337, seccompProfile: {type: RuntimeDefault}}
      nodeSelector: {{ .Values.nodeSelector | toJson }}
      tolerations: {{ .Values.tolerations | toJson }}
      containers:
        - name: uninstall
          image: {{ .Values.image | toJson }}
          imagePullPolicy: {{ .Values.imagePullPolicy | toJson }}
          command: [/usr/local/bin/isthmus, uninstall, --written]
{{- if not (dig "dns" "configure" true .Values.config) }}
          args: [--keep-dns]
{{- end }}
          securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
{{- end }}
