# Puts a sidecar into new pods of namespaces, and into pods, with the label isthmus.dev/inject: enabled. The gateways add `caBundle`.
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingWebhookConfiguration
metadata:
  name: isthmus
  annotations:
    # AKS would add its own selectors, and the next upgrade would conflict with them. The webhooks leave kube-system out.
    admissions.enforcer/disabled: "true"
webhooks:
  - name: namespace.inject.isthmus.dev
    clientConfig: &client
      service: {name: isthmus-webhook, namespace: isthmus-system, path: /inject, port: 443}
    rules: &rules
      - {apiGroups: [""], apiVersions: [v1], resources: [pods], operations: [CREATE], scope: Namespaced}
    # A pod that silently lacks mutual TLS is worse than one that waits.
    failurePolicy: Fail
    timeoutSeconds: 5
    reinvocationPolicy: IfNeeded
    sideEffects: None
    admissionReviewVersions: [v1]
    namespaceSelector:
      matchExpressions:
        - {key: isthmus.dev/inject, operator: In, values: [enabled]}
        - {key: kubernetes.io/metadata.name, operator: NotIn, values: [kube-system, isthmus-system]}
    objectSelector:
      matchExpressions:
        - {key: isthmus.dev/inject, operator: NotIn, values: [disabled]}
  - name: pod.inject.isthmus.dev
    clientConfig: *client
    rules: *rules
    failurePolicy: Fail
    timeoutSeconds: 5
    reinvocationPolicy: IfNeeded
    sideEffects: None
    admissionReviewVersions: [v1]
    namespaceSelector:
      matchExpressions:
        - {key: isthmus.dev/inject, operator: NotIn, values: [enabled]}
        - {key: kubernetes.io/metadata.name, operator: NotIn, values: [kube-system, isthmus-system]}
    objectSelector:
      matchExpressions:
        - {key: isthmus.dev/inject, operator: In, values: [enabled]}
{{- if .Values.inject.istioLabel }}
  - name: istio.inject.isthmus.dev
    clientConfig: *client
    rules: *rules
    failurePolicy: Fail
    timeoutSeconds: 5
    reinvocationPolicy: IfNeeded
    sideEffects: None
    admissionReviewVersions: [v1]
    namespaceSelector:
      matchExpressions:
        - {key: istio-injection, operator: In, values: [enabled]}
        - {key: isthmus.dev/inject, operator: DoesNotExist}
        - {key: kubernetes.io/metadata.name, operator: NotIn, values: [kube-system, isthmus-system]}
    objectSelector:
      matchExpressions:
        - {key: isthmus.dev/inject, operator: DoesNotExist}
        - {key: sidecar.istio.io/inject, operator: NotIn, values: ["false"]}
{{- end }}
  # Answers readers. It sees only their own kinds, so nothing else fails while the gateways are down.
  - name: query.isthmus.dev
    clientConfig:
      service: {name: isthmus-webhook, namespace: isthmus-system, path: /query, port: 443}
    rules:
      - {apiGroups: [isthmus.dev], apiVersions: [v1alpha1], resources: [queries, taps, clusterqueries], operations: [CREATE], scope: "*"}
    failurePolicy: Fail
    timeoutSeconds: 15
    reinvocationPolicy: Never
    # A dry run changes no object but the ticket that was made for it.
    sideEffects: None
    admissionReviewVersions: [v1]
---
apiVersion: v1
kind: Service
metadata:
  name: isthmus-webhook
  namespace: isthmus-system
spec:
  selector: {app.kubernetes.io/name: isthmus}
  ports:
    - {name: webhook, port: 443, targetPort: webhook}
---
# For sidecars.
apiVersion: v1
kind: Service
metadata:
  name: isthmus-control
  namespace: isthmus-system
spec:
  selector: {app.kubernetes.io/name: isthmus}
  ports:
    - {name: control, port: 15012, targetPort: control}
