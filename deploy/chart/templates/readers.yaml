# Read access, as docs/how-to/read-access.md describes it. To ask a question, a command creates an object of one of these kinds, which a
# gateway deletes as it answers.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: queries.isthmus.dev
spec:
  group: isthmus.dev
  names: {kind: Query, plural: queries}
  scope: Namespaced
  versions:
    - name: v1alpha1
      served: true
      storage: true
      schema:
        openAPIV3Schema:
          description: A question of the isthmus command about this namespace.
          type: object
          properties:
            spec: {type: object, properties: {digest: {type: string}, user: {type: string}, request: {type: string}}}
            status: {type: object, properties: {code: {type: integer}, body: {type: string}}}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: taps.isthmus.dev
spec:
  group: isthmus.dev
  names: {kind: Tap, plural: taps}
  scope: Namespaced
  versions:
    - name: v1alpha1
      served: true
      storage: true
      schema:
        openAPIV3Schema:
          description: A question of the isthmus command about the requests to a service of this namespace.
          type: object
          properties:
            spec: {type: object, properties: {digest: {type: string}, user: {type: string}, request: {type: string}}}
            status: {type: object, properties: {code: {type: integer}, body: {type: string}}}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: clusterqueries.isthmus.dev
spec:
  group: isthmus.dev
  names: {kind: ClusterQuery, plural: clusterqueries}
  scope: Cluster
  versions:
    - name: v1alpha1
      served: true
      storage: true
      schema:
        openAPIV3Schema:
          description: A question of the isthmus command about the cluster and its federation.
          type: object
          properties:
            spec: {type: object, properties: {digest: {type: string}, user: {type: string}, request: {type: string}}}
            status: {type: object, properties: {code: {type: integer}, body: {type: string}}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: isthmus-view
  labels: {rbac.authorization.k8s.io/aggregate-to-view: "true"}
rules:
  - apiGroups: [multicluster.x-k8s.io]
    resources: [serviceexports, serviceimports]
    verbs: [get, list, watch]
  - apiGroups: [isthmus.dev]
    resources: [queries]
    verbs: [create]
---
# Paths can hold personal data and secrets. The role `edit` reads Secrets and enters pods anyway.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: isthmus-tap
  labels: {rbac.authorization.k8s.io/aggregate-to-edit: "true"}
rules:
  - apiGroups: [isthmus.dev]
    resources: [taps]
    verbs: [create]
---
# Reads all namespaces, the status and the dashboard.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: isthmus-reader
rules:
  - apiGroups: [isthmus.dev]
    resources: [queries, clusterqueries]
    verbs: [create]
  # `isthmus problem list` adds their failing conditions.
  - apiGroups: [multicluster.x-k8s.io]
    resources: [serviceexports, serviceimports]
    verbs: [list]
  - apiGroups: [gateway.networking.k8s.io]
    resources: [grpcroutes, httproutes, tlsroutes, tcproutes, gateways, gatewayclasses, listenersets, backendtlspolicies]
    verbs: [list]
  - apiGroups: [gateway.envoyproxy.io]
    resources: [backendtrafficpolicies, envoyextensionpolicies]
    verbs: [list]
  - apiGroups: [networking.istio.io]
    resources: [destinationrules, gateways, serviceentries, sidecars, virtualservices]
    verbs: [list]
  - apiGroups: [security.istio.io]
    resources: [authorizationpolicies, peerauthentications, requestauthentications]
    verbs: [list]
  - apiGroups: [telemetry.istio.io]
    resources: [telemetries]
    verbs: [list]
  - apiGroups: [extensions.istio.io]
    resources: [wasmplugins]
    verbs: [list]
