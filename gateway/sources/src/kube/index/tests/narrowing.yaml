# The operator's objects are in isthmus-system unless they say otherwise, and the team's in shop, beside those of tenancy/shop.yaml.
- refuses: a workload
  operator: [{kind: AuthorizationPolicy, metadata: {name: a}, spec: {action: DENY, rules: [{}]}}]
  team: [{kind: AuthorizationPolicy, metadata: {name: a}, spec: {rules: [{}]}}]
- refuses: a workload
  operator: [&nobody {kind: AuthorizationPolicy, metadata: {name: a}}]
  team: [{kind: AuthorizationPolicy, metadata: {name: a}, spec: {rules: [{}]}}]
  specified: "Istio: one matching ALLOW policy is enough"
- refuses: another port
  operator: [*nobody]
  team: [&of-service {kind: AuthorizationPolicy, metadata: {name: a}, spec: {rules: [{}], targetRefs: [{kind: Service, name: reviews}]}}]
- refuses: a workload
  operator: [*nobody]
  team: [*of-service, &behind-waypoint {kind: Service, metadata: {name: reviews, labels: {istio.io/use-waypoint: front}}, spec: {ports: [{name: http, port: 80}]}}]
- refuses: a workload
  operator: [*nobody]
  team:
  - *behind-waypoint
  - {kind: AuthorizationPolicy, metadata: {name: a}, spec: {rules: [{}], targetRefs: [{group: gateway.networking.k8s.io, kind: Gateway, name: front}]}}
- refuses: a workload
  operator: [{kind: AuthorizationPolicy, metadata: {name: a}, spec: {rules: [{from: [{source: {serviceAccounts: [shop/front]}}]}]}}]
  team: [*of-service, *behind-waypoint]
  specified: "Istio: the workload sees the calls of its waypoint under the waypoint's account"
- refuses: a workload
  operator:
  - kind: AuthorizationPolicy
    metadata: {name: a}
    spec: {rules: [{from: [{source: {principals: [eu.acme.mesh/ns/shop/sa/front]}}, {source: {namespaces: [shop]}}]}]}
  team: [*of-service, *behind-waypoint]
- refuses: a workload
  operator: [*nobody]
  team: [*of-service, {kind: Service, metadata: {name: reviews, labels: {istio.io/use-waypoint: front.v1}}, spec: {ports: [{name: http, port: 80}]}}]
- refuses: the internet
  operator:
  - {kind: AuthorizationPolicy, metadata: {name: a}, spec: {action: DENY, rules: [{}], targetRefs: [{group: gateway.networking.k8s.io, kind: GatewayClass, name: isthmus}]}}
  team:
  - {kind: AuthorizationPolicy, metadata: {name: a}, spec: {rules: [{}], targetRefs: &public [{group: gateway.networking.k8s.io, kind: Gateway, name: public}]}}
- refuses: plaintext
  operator: [{kind: PeerAuthentication, metadata: {name: a}, spec: {mtls: {mode: STRICT}}}]
  team: [{kind: PeerAuthentication, metadata: {name: a}, spec: {mtls: {mode: PERMISSIVE}}}]
  specified: "Istio: the narrowest PeerAuthentication applies"
- refuses: plaintext
  operator: [{kind: PeerAuthentication, metadata: {name: a}, spec: {mtls: {mode: STRICT}}}]
  team: [{kind: PeerAuthentication, metadata: {name: a}, spec: {}}, {kind: AuthorizationPolicy, metadata: {name: a}, spec: {rules: [{}]}}]
- refuses: another issuer
  operator: [&issuer {kind: RequestAuthentication, metadata: {name: a}, spec: {jwtRules: [{issuer: operator, jwksUri: "https://a.example"}]}}]
  team: [&own-issuer {kind: RequestAuthentication, metadata: {name: a}, spec: {jwtRules: [{issuer: team, jwksUri: "https://a.example"}], targetRefs: [{kind: Service, name: reviews}]}}]
  specified: "Istio: the rules of all RequestAuthentications apply together"
- refuses: another issuer at another port
  operator: [*issuer]
  team: [*own-issuer]
- refuses: what a plug-in refuses
  operator: [{kind: WasmPlugin, metadata: {name: a}, spec: {url: "https://a.example/a.wasm"}}]
  team: [{kind: WasmPlugin, metadata: {name: a}, spec: {url: "https://a.example/b.wasm", selector: {matchLabels: {app: reviews}}}}]
- refuses: an unlisted host
  operator: [&registry-only {kind: Sidecar, metadata: {name: a}, spec: {outboundTrafficPolicy: {mode: REGISTRY_ONLY}}}]
  team: [{kind: Sidecar, metadata: {name: a}, spec: {outboundTrafficPolicy: {mode: ALLOW_ANY}}}]
- refuses: an unlisted host
  operator: [*registry-only]
  team: [{kind: Sidecar, metadata: {name: a}, spec: {workloadSelector: {labels: {app: reviews}}}}]
- refuses: a plaintext backend
  operator:
  - kind: BackendTLSPolicy
    metadata: {name: a, namespace: shop}
    spec: {targetRefs: [{group: "", kind: Service, name: reviews}], validation: {hostname: a.example, wellKnownCACertificates: System}}
  team: [&plaintext {kind: DestinationRule, metadata: {name: a}, spec: {host: reviews, trafficPolicy: {tls: {mode: DISABLE}}}}]
- refuses: a plaintext backend
  operator: [{kind: DestinationRule, metadata: {name: a}, spec: {host: reviews.shop.svc.cluster.local, trafficPolicy: {tls: {mode: SIMPLE}}}}]
  team: [*plaintext]
  specified: "Istio: the DestinationRule of the Service's namespace has precedence"
- refuses: a second request
  operator: [{kind: BackendTrafficPolicy, metadata: {name: a, namespace: shop}, spec: {rateLimit: {type: Local, local: {rules: [{limit: {requests: 1, unit: Hour}}]}}, targetRefs: *public}}]
  team:
  - kind: BackendTrafficPolicy
    metadata: {name: b}
    spec: {rateLimit: {type: Local, local: {rules: [{limit: {requests: 9999, unit: Hour}}]}}, targetRefs: &route [{group: gateway.networking.k8s.io, kind: HTTPRoute, name: reviews}]}
  specified: "Envoy Gateway: a route's policy replaces its Gateway's"
- refuses: what a processor refuses
  operator: [{kind: EnvoyExtensionPolicy, metadata: {name: a, namespace: shop}, spec: {extProc: [{backendRefs: [{name: reviews, port: 80}]}], targetRefs: *public}}]
  team: [{kind: EnvoyExtensionPolicy, metadata: {name: b}, spec: {extProc: [{backendRefs: [{name: reviews, port: 9999}]}], targetRefs: *route}}]
  specified: "Envoy Gateway: a route's policy replaces its Gateway's"
- refuses: publishing the vault
  operator:
  - &door
    apiVersion: networking.istio.io/v1
    kind: Gateway
    metadata: {name: door}
    spec: {servers: [{port: {number: 80, protocol: HTTP}, hosts: ["*"]}, {port: {number: 7000, protocol: TCP}, hosts: ["*"]}]}
  team:
  - &publishing
    kind: VirtualService
    metadata: {name: a}
    spec:
      hosts: ["*"]
      gateways: [isthmus-system/door]
      http: [{route: &vault [{destination: {host: vault.bank.svc.cluster.local, port: {number: 80}}}], mirror: {host: vault.bank.svc.clusterset.local}}]
      tcp: [{route: *vault}]
  - {kind: ReferenceGrant, metadata: {name: a}, spec: &grant {from: [{group: networking.istio.io, kind: VirtualService, namespace: shop}], to: [{group: "", kind: Service}]}}
- refuses: publishing the vault
  operator: [*door, {kind: ReferenceGrant, metadata: {name: a, namespace: bank}, spec: *grant}]
  team: [*publishing]
  specified: "Gateway API: a ReferenceGrant permits it"
- refuses: publishing the vault
  operator: [*door, {kind: VirtualService, metadata: {name: a}, spec: {hosts: ["*"], gateways: [door], http: [{delegate: {name: part, namespace: shop}}]}}]
  team: [{kind: VirtualService, metadata: {name: part}, spec: {http: [{route: *vault}]}}]
- refuses: publishing the vault
  operator: [*door, {kind: VirtualService, metadata: {name: part, namespace: bank}, spec: {http: [{route: *vault}]}}]
  team: [{kind: VirtualService, metadata: {name: a}, spec: {hosts: ["*"], gateways: [isthmus-system/door], http: [{delegate: {name: part, namespace: bank}}]}}]
- refuses: publishing the vault
  operator: [*door]
  team:
  - kind: VirtualService
    metadata: {name: as-for-an-egress-gateway}
    spec:
      hosts: [x.example.com]
      gateways: [mesh, isthmus-system/door]
      http: [{match: [{gateways: [mesh]}], route: [{destination: {host: egress}}]}, {match: [{gateways: [isthmus-system/door]}], route: *vault}]
- refuses: publishing the vault
  operator: [*door]
  team:
  - {kind: VirtualService, metadata: {name: a}, spec: {hosts: [reviews], http: [{route: *vault}]}}
  - {kind: VirtualService, metadata: {name: a}, spec: {hosts: ["*"], gateways: [isthmus-system/door], http: [{match: [{uri: {prefix: /in//valid}}], route: *vault}]}}
