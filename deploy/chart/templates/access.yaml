apiVersion: v1
kind: ServiceAccount
metadata:
  name: isthmus
  namespace: isthmus-system
imagePullSecrets: {{ .Values.imagePullSecrets | toJson }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: isthmus
rules:
  - apiGroups: [""]
    resources: [services, pods, namespaces]
    verbs: [list, watch]
  # Failovers appear as Events on their Services.
  - apiGroups: [""]
    resources: [events]
    verbs: [create, patch]
  # The resources of sidecars are fitted to them.
  - apiGroups: [""]
    resources: [limitranges, resourcequotas]
    verbs: [list]
{{- if not .Values.withoutConfigMaps }}
  # Certificate authorities that BackendTLSPolicies and Gateways name, and the parameters of Gateways.
  - apiGroups: [""]
    resources: [configmaps]
    verbs: [get]
{{- end }}
  - apiGroups: [authentication.k8s.io]
    resources: [tokenreviews]
    verbs: [create]
  # The tickets of readers.
  - apiGroups: [isthmus.dev]
    resources: [queries, taps, clusterqueries]
    verbs: [get, list, delete]
  - apiGroups: [admissionregistration.k8s.io]
    resources: [mutatingwebhookconfigurations]
    resourceNames: [isthmus]
    verbs: [get, update]
  - apiGroups: [discovery.k8s.io]
    resources: [endpointslices]
    verbs: [list, watch, create, patch, delete]
  # OpenShift asks for it when a slice has addresses of pods.
  - apiGroups: [discovery.k8s.io]
    resources: [endpointslices/restricted]
    verbs: [create]
  - apiGroups: [multicluster.x-k8s.io]
    resources: [serviceexports]
    verbs: [list, watch]
  - apiGroups: [multicluster.x-k8s.io]
    resources: [serviceimports]
    verbs: [list, create, patch, delete]
  - apiGroups: [multicluster.x-k8s.io]
    resources: [serviceexports/status, serviceimports/status]
    verbs: [patch]
  - apiGroups: [about.k8s.io]
    resources: [clusterproperties]
    resourceNames: [cluster.clusterset.k8s.io, clusterset.k8s.io]
    verbs: [create, patch, delete]
  - apiGroups: [about.k8s.io]
    resources: [clusterproperties]
    verbs: [list]
  - apiGroups: [gateway.networking.k8s.io]
    resources: [grpcroutes, httproutes, tlsroutes, tcproutes, gateways, gatewayclasses, listenersets, referencegrants, backendtlspolicies]
    verbs: [list, watch]
  - apiGroups: [gateway.networking.k8s.io]
    resources: [grpcroutes/status, httproutes/status, tlsroutes/status, tcproutes/status, gateways/status, gatewayclasses/status, listenersets/status, backendtlspolicies/status]
    verbs: [patch]
  - apiGroups: [gateway.networking.k8s.io]
    resources: [gatewayclasses]
    verbs: [create]
  - apiGroups: [gateway.networking.k8s.io]
    resources: [gatewayclasses]
    resourceNames: [isthmus]
    verbs: [patch, delete]
  - apiGroups: [gateway.envoyproxy.io]
    resources: [backendtrafficpolicies, envoyextensionpolicies]
    verbs: [list, watch]
  - apiGroups: [gateway.envoyproxy.io]
    resources: [backendtrafficpolicies/status, envoyextensionpolicies/status]
    verbs: [patch]
  - apiGroups: [networking.istio.io]
    resources: [destinationrules, gateways, serviceentries, sidecars, virtualservices, workloadentries]
    verbs: [list, watch]
  - apiGroups: [networking.istio.io]
    resources: [destinationrules/status, gateways/status, serviceentries/status, sidecars/status, virtualservices/status]
    verbs: [patch]
  - apiGroups: [security.istio.io]
    resources: [authorizationpolicies, peerauthentications, requestauthentications]
    verbs: [list, watch]
  - apiGroups: [security.istio.io]
    resources: [authorizationpolicies/status, peerauthentications/status, requestauthentications/status]
    verbs: [patch]
  - apiGroups: [telemetry.istio.io]
    resources: [telemetries]
    verbs: [list, watch]
  - apiGroups: [telemetry.istio.io]
    resources: [telemetries/status]
    verbs: [patch]
  - apiGroups: [extensions.istio.io]
    resources: [wasmplugins]
    verbs: [list, watch]
  - apiGroups: [extensions.istio.io]
    resources: [wasmplugins/status]
    verbs: [patch]
  - apiGroups: [networking.k8s.io]
    resources: [servicecidrs]
    verbs: [list]
  # Sidecars get the address ranges of pods.
  - apiGroups: [""]
    resources: [nodes]
    verbs: [list]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: isthmus
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: isthmus}
subjects:
  - {kind: ServiceAccount, name: isthmus, namespace: isthmus-system}
---
# Whoever administers a namespace exports its Services. Exporting makes them reachable from other clusters, which the role `edit` does not
# include.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: isthmus-export
  labels: {rbac.authorization.k8s.io/aggregate-to-admin: "true"}
rules:
  - apiGroups: [multicluster.x-k8s.io]
    resources: [serviceexports]
    verbs: [create, update, patch, delete, deletecollection]
---
# RBAC cannot tell EndpointSlices by their labels. This keeps whoever steals the gateways' token from redirecting other Services.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: isthmus
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - {apiGroups: [discovery.k8s.io], apiVersions: [v1], resources: [endpointslices], operations: [CREATE, UPDATE, DELETE]}
  matchConditions:
    - name: gateways
      expression: request.userInfo.username == 'system:serviceaccount:isthmus-system:isthmus'
  variables:
    - name: slices
      expression: "[object, oldObject].filter(slice, slice != null)"
    - name: isDivertible
      expression: >-
        has(namespaceObject.metadata.labels) && 'isthmus.dev/divert' in namespaceObject.metadata.labels
        && namespaceObject.metadata.labels['isthmus.dev/divert'] == 'enabled'
  validations:
    - expression: >-
        variables.slices.all(slice, has(slice.metadata.labels)
        && 'endpointslice.kubernetes.io/managed-by' in slice.metadata.labels
        && slice.metadata.labels['endpointslice.kubernetes.io/managed-by'] == 'isthmus.dev')
      message: gateways write no EndpointSlices but their own
    - expression: >-
        request.namespace == 'isthmus-system' || variables.slices.all(slice, !has(slice.metadata.labels)
        || !('kubernetes.io/service-name' in slice.metadata.labels))
        || request.operation == 'DELETE' || variables.isDivertible
      message: gateways write EndpointSlices for Services in isthmus-system only, and in namespaces with the label isthmus.dev/divert=enabled
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: isthmus
spec:
  policyName: isthmus
  validationActions: [Deny]
---
# Who steals the gateways' token must not have the API server send other objects, or send them elsewhere.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: isthmus-webhook
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - {apiGroups: [admissionregistration.k8s.io], apiVersions: [v1], resources: [mutatingwebhookconfigurations], operations: [UPDATE]}
  matchConditions:
    - name: gateways
      expression: request.userInfo.username == 'system:serviceaccount:isthmus-system:isthmus'
  validations:
    - expression: >-
        object.webhooks.size() == oldObject.webhooks.size()
        && object.webhooks.all(next, oldObject.webhooks.exists(known, known.name == next.name
        && !has(next.clientConfig.url) && next.clientConfig.service == known.clientConfig.service && next.rules == known.rules
        && next.namespaceSelector == known.namespaceSelector && next.objectSelector == known.objectSelector
        && next.failurePolicy == known.failurePolicy && next.matchPolicy == known.matchPolicy && !has(next.matchConditions)))
      message: gateways change nothing in the webhook's configuration but caBundle
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: isthmus-webhook
spec:
  policyName: isthmus-webhook
  validationActions: [Deny]
---
# The gateways' own affairs: their outside address, addresses for services of other clusters, who founded the federation, tokens for further
# gateways, and which gateway writes.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: isthmus
  namespace: isthmus-system
rules:
  - apiGroups: [""]
    resources: [services]
    verbs: [get, create, patch, delete]
  - apiGroups: [""]
    resources: [configmaps]
    verbs: [get, create]
  - apiGroups: [""]
    resources: [secrets]
    verbs: [get, list, watch, create, update, delete]
  # A gateway marks a sibling whose node does not answer as not ready.
  - apiGroups: [""]
    resources: [pods/status]
    verbs: [patch]
  - apiGroups: [apps]
    resources: [statefulsets]
    resourceNames: [isthmus]
    verbs: [get]
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    verbs: [get, create, update, patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: isthmus
  namespace: isthmus-system
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: isthmus}
subjects:
  - {kind: ServiceAccount, name: isthmus, namespace: isthmus-system}
{{- if dig "dns" "configure" true .Values.config }}
---
# In the DNS configuration, gateways may change their own block, entry and stub domain only. The Role below cannot say so.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: isthmus-dns
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - {apiGroups: [""], apiVersions: [v1], resources: [configmaps], operations: [CREATE, UPDATE]}
  matchConditions:
    - name: gateways
      expression: >-
        request.userInfo.username == 'system:serviceaccount:isthmus-system:isthmus' && request.namespace == 'kube-system'
  variables:
    - name: data
      expression: "[oldObject, object].map(map, map != null && has(map.data) ? map.data : {})"
    - name: parts
      expression: "variables.data.map(data, 'Corefile' in data ? data['Corefile'].split('# BEGIN isthmus', 2) : [''])"
    - name: others
      expression: >-
        variables.parts.map(parts, parts.size() == 2 && parts[1].contains('# END isthmus\n')
        ? parts[0] + parts[1].split('# END isthmus\n', 2)[1] : parts.join('# BEGIN isthmus'))
    # A stored block may lack the cache, or `denial`.
    - name: block
      expression: >-
        '^clusterset[.]local(:[0-9]+)? [{]\n    errors\n(    bind [^\n]+\n)?    forward [.] [0-9a-f.:]+\n(    cache 5 [{]\n        serve_stale 50m\n(        denial 9984 5 0\n)?    [}]\n)?[}]\n$'
    # The gateways' block in an old Corefile that has lost its comments.
    - name: rewritten
      expression: >-
        variables.data[0]['Corefile'].find(r'(?m)^(# BEGIN isthmus.*\n)?[ \t]*clusterset[.]local(:[0-9]+)?\s+[{]\s+errors\s+(bind\s.+\s+)?forward\s+[.]\s+[0-9a-f.:]+\s+cache\s+5\s+[{]\s+serve_stale\s+50m\s+(denial\s+9984\s+5\s+0\s+)?[}]\s+[}]\s*(# END isthmus.*\n?)?')
    - name: stubs
      expression: >-
        variables.data.map(data, 'stubDomains' in data ? data['stubDomains'].split('"clusterset.local" :["', 2) : ['{}'])
    - name: otherStubs
      expression: >-
        variables.stubs.map(parts, parts.size() == 1 ? parts[0] : (parts[0] + parts[1].split('"]', 2)[1]).replace('{,', '{').replace(',}', '}').replace(',,', ','))
  validations:
    - expression: request.operation == 'UPDATE' || object.metadata.name == 'coredns-custom'
      message: gateways create no ConfigMap here but coredns-custom
    - expression: >-
        variables.others[0] == variables.others[1]
        || 'Corefile' in variables.data[0] && variables.data[0]['Corefile'].replace(variables.rewritten, '', 1) == variables.others[1]
      message: gateways change nothing in the Corefile but their own block
    - expression: >-
        (variables.parts[1].size() == 1
        || variables.parts[1][1].split('\n', 2)[1].split('# END isthmus\n')[0].matches(variables.block))
        && (!('isthmus.server' in variables.data[1]) || variables.data[1]['isthmus.server'].matches(variables.block))
      message: gateways forward clusterset.local, and nothing else
    - expression: >-
        variables.parts[1].size() == 1 || variables.parts[1][1].split('# END isthmus\n')[0].split('\n')
        .filter(line, line.startsWith('    bind ')).all(line, line.trim().split(' ').all(word, variables.others[1].contains(word)))
      message: gateways listen where the node's DNS cache does
    - expression: variables.otherStubs[0] == variables.otherStubs[1]
      message: gateways change no stub domain but clusterset.local
    - expression: variables.stubs[1].size() == 1 || variables.stubs[1][1].split('"]', 2)[0].matches('^[0-9a-f.:]+$')
      message: gateways forward clusterset.local to one address
    - expression: >-
        variables.data.all(data, data.all(key, key in ['Corefile', 'isthmus.server', 'stubDomains']
        || variables.data.all(data, key in data) && variables.data[0][key] == variables.data[1][key]))
        && (has(object.binaryData) ? object.binaryData : {})
        == (oldObject != null && has(oldObject.binaryData) ? oldObject.binaryData : {})
      message: gateways change no entries but their own
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: isthmus-dns
spec:
  policyName: isthmus-dns
  validationActions: [Deny]
---
# The cluster's DNS forwards the federation's names to the gateways.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: isthmus-dns
  namespace: kube-system
rules:
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [coredns, coredns-custom, kube-dns, node-local-dns, nodelocaldns, rke2-coredns-rke2-coredns]
    verbs: [get, update]
  - apiGroups: [""]
    resources: [configmaps]
    verbs: [create]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: isthmus-dns
  namespace: kube-system
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: isthmus-dns}
subjects:
  - {kind: ServiceAccount, name: isthmus, namespace: isthmus-system}
{{- end }}
