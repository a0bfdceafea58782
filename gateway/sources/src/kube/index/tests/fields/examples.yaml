# See `Examples` in ../fields.rs.
cluster:
  - {apiVersion: v1, kind: Service, metadata: {name: a}, spec: {selector: {version: a}, ports: &ports [{name: a, port: 80}, {name: b, port: 81}]}}
  - {apiVersion: v1, kind: Service, metadata: {name: b}, spec: {selector: {version: b}, ports: *ports}}
  - {apiVersion: v1, kind: Service, metadata: {name: a, namespace: books}, spec: {selector: {version: a}, ports: *ports}}
  - {apiVersion: v1, kind: Service, metadata: {name: machines}, spec: {selector: {app: machine}, ports: *ports}}
  - {apiVersion: networking.istio.io/v1, kind: WorkloadEntry, metadata: {name: a}, spec: {address: 10.0.0.1, labels: {version: a}}}
  - {apiVersion: networking.istio.io/v1, kind: WorkloadEntry, metadata: {name: b}, spec: {address: 10.0.0.2, labels: {version: b}}}
  - {apiVersion: v1, kind: ConfigMap, metadata: {name: a}, data: {ca.crt: BEGIN CERTIFICATE a}}
  - {apiVersion: v1, kind: ConfigMap, metadata: {name: b}, data: {ca.crt: BEGIN CERTIFICATE b}}
  - apiVersion: networking.istio.io/v1
    kind: DestinationRule
    metadata: {name: b}
    spec: {host: b, subsets: &subsets [{name: a, labels: {version: a}}, {name: b, labels: {version: b}}]}
  - apiVersion: networking.istio.io/v1
    kind: DestinationRule
    metadata: {name: external}
    spec: {host: a.example.com, subsets: *subsets, trafficPolicy: {tls: {mode: SIMPLE}}}
  - {apiVersion: networking.istio.io/v1, kind: VirtualService, metadata: {name: a}, spec: {http: [{directResponse: {status: 200}}]}}
  - {apiVersion: networking.istio.io/v1, kind: VirtualService, metadata: {name: b}, spec: {http: [{directResponse: {status: 201}}]}}
  - {apiVersion: networking.istio.io/v1, kind: VirtualService, metadata: {name: a, namespace: books}, spec: {http: [{directResponse: {status: 202}}]}}
  - apiVersion: gateway.networking.k8s.io/v1
    kind: Gateway
    metadata: {name: a}
    spec: {gatewayClassName: isthmus, listeners: [{name: a, port: 80, protocol: HTTP}, {name: b, port: 443, protocol: TLS, tls: {mode: Passthrough}}]}
  - apiVersion: gateway.networking.k8s.io/v1
    kind: ListenerSet
    metadata: {name: a}
    spec: {parentRef: {name: tried}, listeners: [{name: a, port: 90, protocol: HTTP}]}
  - apiVersion: gateway.networking.k8s.io/v1
    kind: ReferenceGrant
    metadata: {name: all, namespace: books}
    spec:
      from: [{group: gateway.networking.k8s.io, kind: HTTPRoute, namespace: shop}, {group: gateway.networking.k8s.io, kind: GRPCRoute, namespace: shop},
        {group: gateway.networking.k8s.io, kind: TCPRoute, namespace: shop}, {group: gateway.networking.k8s.io, kind: TLSRoute, namespace: shop},
        {group: gateway.networking.k8s.io, kind: Gateway, namespace: shop}]
      to: [{group: '', kind: Service}, {group: '', kind: Secret}]
  - apiVersion: gateway.networking.k8s.io/v1
    kind: HTTPRoute
    metadata: {name: granted, namespace: books}
    spec: {parentRefs: [{group: '', kind: Service, name: a}], rules: [{backendRefs: [{name: a, namespace: shop, port: 80}]}]}

kinds:
  extensions.istio.io/WasmPlugin: {url: 'oci://a.example/a'}
  networking.istio.io/DestinationRule: {host: a}
  networking.istio.io/Gateway: {selector: {istio: ingressgateway}, servers: [{hosts: [c.example.com], port: {number: 80, name: a, protocol: HTTP}}]}
  networking.istio.io/ServiceEntry: {hosts: [a.example.com], resolution: DNS, ports: [{number: 80, name: a, protocol: HTTP}]}
  networking.istio.io/Sidecar: {}
  networking.istio.io/VirtualService: {hosts: [a], http: [{route: &route [{destination: &to {host: b, port: {number: 80}}}]}]}
  networking.istio.io/WorkloadEntry: {address: 10.0.0.3, labels: {app: machine}}
  security.istio.io/AuthorizationPolicy: {}
  security.istio.io/PeerAuthentication: {mtls: {mode: STRICT}}
  security.istio.io/RequestAuthentication: {jwtRules: [{issuer: 'https://a.example'}]}
  telemetry.istio.io/Telemetry: {}
  gateway.networking.k8s.io/Gateway: {gatewayClassName: isthmus, listeners: [{name: a, port: 80, protocol: HTTP, hostname: d.example.com}]}
  gateway.networking.k8s.io/HTTPRoute: &routed {parentRefs: &parents [{group: '', kind: Service, name: a}], rules: &rules [{backendRefs: [&backend {name: a, port: 80}]}]}
  gateway.networking.k8s.io/GRPCRoute: *routed
  gateway.networking.k8s.io/TCPRoute: *routed
  gateway.networking.k8s.io/TLSRoute: {parentRefs: *parents, rules: *rules, hostnames: [a.example.com]}
  gateway.networking.k8s.io/ReferenceGrant: {from: [{group: gateway.networking.k8s.io, kind: HTTPRoute, namespace: books}], to: [{group: '', kind: Service}]}
  gateway.networking.k8s.io/BackendTLSPolicy:
    targetRefs: [{group: '', kind: Service, name: a}]
    validation: {hostname: a.example.com, wellKnownCACertificates: System}

beside:
  targetRef: {targetRef: &target {group: '', kind: Service, name: a}}
  targetRefs[]: {targetRefs: [*target]}
  env[]: {env: [{name: a}]}
  WasmPlugin.match[].ports[]: {ports: [{number: 80}]}
  DestinationRule.host: &balanced {trafficPolicy: {loadBalancer: {consistentHash: {useSourceIp: true}}}}
  DestinationRule.exportTo[]: *balanced
  ignoreUriCase: {uri: {exact: /a}}
  Gateway.tls: {listeners: [{name: a, port: 443, protocol: HTTPS, tls: {certificateRefs: [{name: a}]}}]}
  requestRedirect: {type: RequestRedirect, requestRedirect: {}}
  subjectAltNames[].uri: {type: URI, hostname: null}
  subsets[]: {subsets: [{name: a}]}
  portLevelSettings[]: {portLevelSettings: [{port: {number: 80}, loadBalancer: {simple: ROUND_ROBIN}}]}
  portLevelSettings[].loadBalancer: {loadBalancer: null}
  consistentHash: {consistentHash: {useSourceIp: true}}
  httpCookie: {useSourceIp: null, httpCookie: {name: a, ttl: 1s}}
  httpHeaderName: {useSourceIp: null}
  httpQueryParameterName: {useSourceIp: null}
  attributes[]: {attributes: [{name: SameSite, value: Lax}]}
  distribute[]: {distribute: [{from: us/*, to: {us/*: 100}}]}
  failover[]: {failover: [{from: us, to: eu}]}
  warmup: {warmup: {duration: 5s}}
  trafficPolicy.tls: {tls: {mode: SIMPLE}}
  portLevelSettings[].tls: {tls: {mode: SIMPLE}}
  servers[].tls: {port: {number: 443, name: a, protocol: HTTPS}, tls: {mode: SIMPLE, credentialName: a}}
  ServiceEntry.endpoints[]: {endpoints: [{address: 192.0.2.1}]}
  egress[]: {egress: [{hosts: [./*]}]}
  egress[].port: {port: {number: 80}}
  outboundTrafficPolicy: {outboundTrafficPolicy: {mode: REGISTRY_ONLY}}
  corsPolicy: {corsPolicy: {allowOrigins: [{exact: 'https://a.example'}]}}
  corsPolicy.allowOrigins[]: {allowOrigins: null}
  delegate: {route: null, delegate: {name: a}}
  directResponse: {route: null, directResponse: {status: 200}}
  http[].redirect: {route: null, redirect: {authority: c.example.com}}
  abort: {abort: {httpStatus: 500, percentage: {value: 50}}}
  grpcStatus: {httpStatus: null}
  delay: {delay: {fixedDelay: 1s, percentage: {value: 50}}}
  delay.percent: {percentage: null}
  mirror: {mirror: *to}
  mirror_percent: {mirror: *to}
  mirrorPercent: {mirror: *to}
  mirrorPercentage: {mirror: *to}
  mirrors[]: {mirrors: [{destination: *to}]}
  retries: {retries: {attempts: 2}}
  uriRegexRewrite: {uriRegexRewrite: {match: /a, rewrite: /b}}
  route[]: {route: [{destination: *to, weight: 50}, {destination: *to, weight: 50}]}
  VirtualService.tcp[]: {tcp: [{route: *route}]}
  VirtualService.tls[]: {tls: [{match: [{sniHosts: [a.example.com]}], route: *route}]}
  AuthorizationPolicy.action: {rules: [{}]}
  provider: {action: CUSTOM, rules: [{}]}
  when[]: {when: [{key: 'request.headers[a]', values: [a]}]}
  portLevelMtls{}: {selector: {matchLabels: {version: a}}}
  fromHeaders[]: {fromHeaders: [{name: a}]}
  outputClaimToHeaders[]: {outputClaimToHeaders: [{claim: a, header: a}]}
  accessLogging[]: {accessLogging: [{providers: [{name: envoy}]}]}
  metrics[]: {metrics: [{providers: [{name: prometheus}]}]}
  overrides[]: {overrides: [{disabled: true}]}
  tagOverrides{}: {disabled: null, tagOverrides: {version: {value: request.method}}}
  tracing[]: {tracing: [{randomSamplingPercentage: 50}]}
  environment: {environment: {name: A}}
  customTags{}.header: {header: {name: a}}
  default.validation: &clients {validation: {caCertificateRefs: [{group: '', kind: ConfigMap, name: a}]}}
  perPort[]: {perPort: [{port: 443, tls: *clients}]}
  caCertCredentialName: {mode: MUTUAL}
  Gateway.addresses[]: {addresses: [{value: 192.0.2.1}]}
  kinds[]: {kinds: [{kind: HTTPRoute}]}
  namespaces.selector: {from: Selector}
  matchExpressions[]: {matchExpressions: [{key: a, operator: In, values: [a]}]}
  listeners[].tls: {port: 443, protocol: HTTPS, tls: {certificateRefs: [{name: a}]}}
  HTTPRoute.hostnames[]: {parentRefs: [{name: a}]}
  GRPCRoute.hostnames[]: {parentRefs: [{name: a}]}
  backendRefs[]: {backendRefs: [*backend, *backend]}
  rules[].filters[]: {backendRefs: null}
  cors: {type: CORS, cors: {allowOrigins: ['https://a.example']}}
  extensionRef: {type: ExtensionRef, extensionRef: {group: a, kind: a, name: a}}
  externalAuth: {type: ExternalAuth, externalAuth: {protocol: HTTP, backendRef: *backend, http: {allowedResponseHeaders: [c]}}}
  externalAuth.grpc: {protocol: GRPC, http: null}
  requestHeaderModifier: {type: RequestHeaderModifier, requestHeaderModifier: {}}
  responseHeaderModifier: {type: ResponseHeaderModifier, responseHeaderModifier: {}}
  add[]: {add: [{name: a, value: a}]}
  set[]: {set: [{name: a, value: a}]}
  requestMirror: {type: RequestMirror, requestMirror: {backendRef: *backend}}
  fraction: {fraction: {numerator: 1}}
  urlRewrite: {type: URLRewrite, urlRewrite: {}}
  replaceFullPath: {type: ReplaceFullPath}
  replacePrefixMatch: {type: ReplacePrefixMatch}
  matches[].headers[]: {headers: [{name: a, value: a}]}
  queryParams[]: {queryParams: [{name: a, value: a}]}
  matches[].path: {path: {value: /a}}
  GRPCRoute.rules[].matches[].method: {method: {service: a, method: a}}
  retry: {retry: {attempts: 2}}
  BackendTLSPolicy.validation.caCertificateRefs[]: {wellKnownCACertificates: null, caCertificateRefs: [{group: '', kind: ConfigMap, name: a}]}
  validation.subjectAltNames[]: {subjectAltNames: [{type: Hostname, hostname: a.example.com}]}

keys: {'portLevelMtls{}': '80', 'ports{}': a, 'to{}': eu/*, 'Gateway.selector{}': istio}

values:
  string: [a, b]
  integer: [1, 2]
  boolean: [true, false]
  object: [{a: 1}, {a: 2}]
  sha256: [aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa]
  namespace: &namespaces [shop, books]
  sourceNamespace: *namespaces
  exportTo[]: [., books]
  port.number: &numbers [80, 81]
  ports[].number: *numbers
  number: [1, 2]
  port: *numbers
  ports[]: ['80', '81']
  notPorts[]: ['80', '81']
  interval: &times [2s, 3s]
  timeout: *times
  idleTimeout: *times
  connectTimeout: *times
  maxConnectionDuration: *times
  time: *times
  ttl: *times
  duration: *times
  warmupDurationSecs: *times
  baseEjectionTime: *times
  budgetInterval: *times
  corsPolicy.maxAge: *times
  fixedDelay: *times
  backoff: *times
  perTryTimeout: *times
  backendRequest: *times
  timeouts.request: *times
  reportingInterval: *times
  absoluteTimeout: *times
  path: &paths [/a, /b]
  paths[]: *paths
  notPaths[]: *paths
  path.value: *paths
  replaceFullPath: *paths
  replacePrefixMatch: *paths
  uri: *paths
  uri.exact: *paths
  uri.prefix: *paths
  prefixRewrite: *paths
  uriRegexRewrite.rewrite: *paths
  method.exact: &methods [GET, POST]
  corsPolicy.allowMethods[]: *methods
  scheme.exact: &schemes [http, https]
  redirect.scheme: *schemes
  allowOrigin[]: &origins ['https://a.example', 'https://b.example']
  allowOrigins[]: *origins
  allowOrigins[].exact: *origins
  jwksUri: *origins
  jwks_uri: *origins
  issuer: *origins
  jwks: ['{"keys": [{"kty": "EC", "crv": "P-256", "x": "AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA", "y": "AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA"}]}']
  hostname: &hosts [a.example.com, b.example.com]
  hostnames[]: *hosts
  sniHosts[]: *hosts
  servers[].hosts[]: *hosts
  ServiceEntry.hosts[]: *hosts
  egress[].hosts[]: [./*, books/*]
  address: &addresses [192.0.2.1, 192.0.2.2]
  addresses[]: *addresses
  addresses[].value: *addresses
  ipBlocks[]: *addresses
  notIpBlocks[]: *addresses
  remoteIpBlocks[]: *addresses
  notRemoteIpBlocks[]: *addresses
  destinationSubnets[]: *addresses
  principals[]: &principals [cluster.local/ns/shop/sa/a, cluster.local/ns/shop/sa/b]
  notPrincipals[]: *principals
  when[].key: ['request.headers[a]', 'request.headers[b]']
  status: &statuses [500, 503]
  httpStatus: *statuses
  codes[]: *statuses
  outlierDetectionHttpErrorCodes[]: *statuses
  redirectCode: &redirects [301, 308]
  statusCode: *redirects
  grpcStatus: [UNAVAILABLE, INTERNAL]
  bytes: [YQ==, Yg==]
  retryOn: [5xx, unavailable]
  failoverPriority[]: [topology.kubernetes.io/region, version]
  from: [us, eu]
  namespaces.from: [All, Same]
  perPort[].port: [443, 80]
  default.validation.caCertificateRefs[].kind: &authorities [ConfigMap, Secret]
  tls.validation.caCertificateRefs[].kind: *authorities
  to{}: [0]
  Gateway.selector{}: [ingressgateway, other]
  methods[]: *methods
  notMethods[]: *methods
  trustDomains[]: &domains [cluster.local, us.acme.mesh, eu.acme.mesh]
  notTrustDomains[]: *domains
  protocol: [HTTP, TCP, GRPC]
  gateways[]: [mesh, a]
  expression: [response.code >= 400, response.code >= 500]
  tagOverrides{}.value: [request.method, request.host]
  operator: [In, NotIn]
  kind: [Service, Gateway, HTTPRoute, GRPCRoute]
  group: ['', gateway.networking.k8s.io]
  gatewayClassName: [isthmus, other]

inert:
  pluginName: It chooses among several plug-ins of one module, and Istio does not use it.
  tableSize: &size It tunes Envoy's tables; the hashing here has none.
  minimumRingSize: *size
  servers[].name: &label It is a label for people and for Envoy's statistics.
  match[].name: *label
  statPrefix: *label
  ports[].name: *label
  egress[].port.name: *label
  servers[].defaultEndpoint: &unused Istio does not use it in this kind.
  servers[].port.targetPort: *unused
  egress[].port.targetPort: *unused
  egress[].port.protocol: The service's own port has the protocol.
  ServiceEntry.location: &entry An endpoint with a sidecar joins as a machine; those of a ServiceEntry have none.
  endpoints[].serviceAccount: *entry
  jwtRules[].timeout: It limits a fetch by Envoy; here the gateway fetches keys, with its own limit.
  tracing[].providers[].name: A cluster has one collector, in gateway.yaml.
