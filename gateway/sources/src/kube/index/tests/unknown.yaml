# An object of each kind, with every mapping that its reader knows. See unknown.rs.
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: allow, namespace: shop}
spec:
  selector: {matchLabels: {app: reviews}}
  rules:
  - from: [{source: {namespaces: [shop]}}]
    to: [{operation: {paths: [/a]}}]
    when: [{key: 'request.headers[a]', values: [a]}]
---
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: deny, namespace: shop}
spec:
  targetRefs: [{group: gateway.networking.k8s.io, kind: Gateway, name: public}]
  action: DENY
  provider: {name: login}
  rules:
  - from: [{source: {namespaces: [shop]}}]
    to: [{operation: {paths: [/a]}}]
    when: [{key: 'request.headers[a]', values: [a]}]
---
apiVersion: security.istio.io/v1
kind: PeerAuthentication
metadata: {name: a, namespace: shop}
spec: {selector: {matchLabels: {app: reviews}}, mtls: {mode: STRICT}, portLevelMtls: {'80': {mode: PERMISSIVE}}}
---
apiVersion: security.istio.io/v1
kind: RequestAuthentication
metadata: {name: a, namespace: shop}
spec:
  targetRef: {kind: Service, name: reviews}
  jwtRules:
  - {issuer: a, jwksUri: 'https://a.example', fromHeaders: [{name: a}], outputClaimToHeaders: [{claim: a, header: a}]}
---
apiVersion: extensions.istio.io/v1alpha1
kind: WasmPlugin
metadata: {name: a, namespace: shop}
spec:
  selector: {matchLabels: {app: reviews}}
  url: oci://a.example/a
  pluginConfig: {a: b}
  vmConfig: {env: [{name: A, value: b}]}
  match: [{mode: SERVER, ports: [{number: 80}]}]
---
apiVersion: networking.istio.io/v1
kind: Sidecar
metadata: {name: a, namespace: shop}
spec:
  workloadSelector: {labels: {app: reviews}}
  egress: [{hosts: [./*], port: {number: 80}}]
  outboundTrafficPolicy: {mode: REGISTRY_ONLY}
---
apiVersion: networking.istio.io/v1
kind: Sidecar
metadata: {name: inheriting, namespace: shop}
spec: {egress: [{hosts: [./*]}]}
---
apiVersion: gateway.envoyproxy.io/v1alpha1
kind: BackendTrafficPolicy
metadata: {name: a, namespace: shop}
spec:
  targetRefs: [{group: gateway.networking.k8s.io, kind: HTTPRoute, name: reviews}]
  rateLimit:
    local:
      rules:
      - limit: {requests: 1, unit: Second}
        clientSelectors:
        - headers: [{name: a, value: a}]
          methods: [{value: GET, invert: false}]
          sourceCIDR: {value: 10.0.0.0/8, invert: false}
    global: {rules: [{limit: {requests: 1, unit: Second}}]}
---
apiVersion: gateway.envoyproxy.io/v1alpha1
kind: EnvoyExtensionPolicy
metadata: {name: a, namespace: shop}
spec:
  targetRef: {group: gateway.networking.k8s.io, kind: Gateway, name: public}
  extProc: [{backendRefs: [{name: reviews, port: 80}], processingMode: {request: {body: Buffered}, response: {}}}]
---
apiVersion: gateway.networking.k8s.io/v1
kind: BackendTLSPolicy
metadata: {name: a, namespace: shop}
spec:
  targetRefs: [{group: '', kind: Service, name: reviews}]
  validation:
    hostname: a.example.com
    caCertificateRefs: [{group: '', kind: ConfigMap, name: a}]
    subjectAltNames: [{type: Hostname, hostname: a.example.com}]
---
apiVersion: gateway.networking.k8s.io/v1
kind: ReferenceGrant
metadata: {name: a, namespace: shop}
spec: {from: [{group: gateway.networking.k8s.io, kind: HTTPRoute, namespace: books}], to: [{group: '', kind: Service}]}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: a, namespace: shop}
spec:
  parentRefs: [{group: '', kind: Service, name: reviews}]
  rules:
  - matches: [{path: {value: /a}, headers: [{name: a, value: a}], queryParams: [{name: a, value: a}]}]
    filters:
    - {type: RequestHeaderModifier, requestHeaderModifier: {set: [{name: a, value: a}], add: [{name: b, value: a}]}}
    - {type: ResponseHeaderModifier, responseHeaderModifier: {remove: [a]}}
    - {type: URLRewrite, urlRewrite: {path: {type: ReplaceFullPath, replaceFullPath: /b}}}
    - {type: RequestMirror, requestMirror: {backendRef: {name: a, port: 80}, fraction: {numerator: 1}}}
    - {type: CORS, cors: {allowOrigins: ['https://a.example']}}
    - type: ExternalAuth
      externalAuth:
        protocol: HTTP
        backendRef: {name: a, port: 80}
        http: {allowedResponseHeaders: [x-user]}
        forwardBody: {maxSize: 1}
    backendRefs:
    - {name: reviews, port: 80, filters: [{type: RequestHeaderModifier, requestHeaderModifier: {remove: [a]}}]}
    timeouts: {request: 1s}
    retry: {attempts: 1}
  - filters:
    - {type: RequestRedirect, requestRedirect: {path: {type: ReplaceFullPath, replaceFullPath: /b}}}
    - {type: ExternalAuth, externalAuth: {protocol: GRPC, backendRef: {name: a, port: 80}, grpc: {}}}
---
apiVersion: gateway.networking.k8s.io/v1
kind: GRPCRoute
metadata: {name: a, namespace: shop}
spec:
  parentRefs: [{group: '', kind: Service, name: reviews}]
  rules:
  - matches: [{method: {service: a}, headers: [{name: a, value: a}]}]
    filters: [{type: RequestHeaderModifier, requestHeaderModifier: {set: [{name: a, value: a}]}}]
    backendRefs:
    - {name: reviews, port: 80, filters: [{type: ResponseHeaderModifier, responseHeaderModifier: {remove: [a]}}]}
---
apiVersion: gateway.networking.k8s.io/v1
kind: TCPRoute
metadata: {name: a, namespace: shop}
spec: {parentRefs: [{group: '', kind: Service, name: db}], rules: [{backendRefs: [{name: db, port: 80}]}]}
---
apiVersion: gateway.networking.k8s.io/v1
kind: TLSRoute
metadata: {name: a, namespace: shop}
spec:
  parentRefs: [{group: '', kind: Service, name: db}]
  hostnames: [a.example.com]
  rules: [{backendRefs: [{name: db, port: 80}]}]
---
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata: {name: a, namespace: shop}
spec:
  hosts: [reviews]
  http:
  - match:
    - {uri: {prefix: /a}, method: {exact: GET}, authority: {exact: a}, scheme: {exact: http}}
    - {headers: {a: {exact: a}}, withoutHeaders: {b: {exact: a}}, queryParams: {a: {exact: a}}}
    route: [{destination: {host: a, port: {number: 80}}, headers: {request: {set: {a: a}}}}]
    rewrite: {uriRegexRewrite: {match: /a, rewrite: /b}}
    retries: {attempts: 1}
    fault: {delay: {fixedDelay: 1s, percentage: {value: 1}}, abort: {httpStatus: 500, percentage: {value: 1}}}
    mirrors: [{destination: {host: b}, percentage: {value: 1}}]
    corsPolicy: {allowOrigins: [{exact: 'https://a.example'}]}
    headers: {request: {add: {a: a}}, response: {remove: [a]}}
  - {match: [{uri: {exact: /b}}], redirect: {uri: /a}}
  - {match: [{uri: {exact: /c}}], directResponse: {status: 200, body: {string: a}}}
  tcp: [{match: [{port: 81}], route: [{destination: {host: a}}]}]
  tls: [{match: [{port: 82, sniHosts: [a.example.com]}], route: [{destination: {host: a}}]}]
---
apiVersion: networking.istio.io/v1
kind: DestinationRule
metadata: {name: a, namespace: shop}
spec:
  host: reviews
  trafficPolicy:
    tls: {mode: SIMPLE}
    connectionPool: {tcp: {tcpKeepalive: {probes: 3}}, http: {maxRetries: 1}}
    outlierDetection: {consecutive5xxErrors: 3}
    retryBudget: {percent: 10}
    loadBalancer:
      warmup: {duration: 5s}
      consistentHash: {httpCookie: {name: a}, ringHash: {minimumRingSize: 1}, maglev: {tableSize: 3}}
    portLevelSettings: [{port: {number: 80}, tls: {mode: ISTIO_MUTUAL}}]
  subsets: [{name: a, labels: {version: a}, trafficPolicy: {tls: {}}}]
---
apiVersion: networking.istio.io/v1
kind: Gateway
metadata: {name: a, namespace: shop}
spec:
  selector: {istio: ingressgateway}
  servers:
  - {hosts: [a.example.com], port: {number: 443, protocol: HTTPS}, tls: {mode: MUTUAL, credentialName: a}}
  - {hosts: [a.example.com], port: {number: 80, protocol: HTTP}, tls: {httpsRedirect: true}}
---
apiVersion: networking.istio.io/v1
kind: ServiceEntry
metadata: {name: a, namespace: shop}
spec:
  hosts: [a.example.com]
  resolution: STATIC
  ports: [{number: 80, name: a, protocol: HTTP}]
  endpoints: [{address: 192.0.2.1, ports: {a: 81}, labels: {a: a}}]
---
apiVersion: networking.istio.io/v1
kind: WorkloadEntry
metadata: {name: a, namespace: shop}
spec: {address: 10.0.0.3, labels: {app: machine}}
---
apiVersion: telemetry.istio.io/v1
kind: Telemetry
metadata: {name: a, namespace: shop}
spec:
  selector: {matchLabels: {app: reviews}}
  accessLogging: [{match: {mode: SERVER}, providers: [{name: envoy}], filter: {expression: response.code >= 400}}]
  tracing: [{randomSamplingPercentage: 1, customTags: {a: {literal: {value: a}}, b: {header: {name: a}}}}]
  metrics:
  - providers: [{name: prometheus}]
    overrides: [{match: {metric: ALL_METRICS}, tagOverrides: {source_version: {operation: REMOVE}}}]
---
apiVersion: multicluster.x-k8s.io/v1beta1
kind: ServiceExport
metadata: {name: reviews, namespace: shop}
spec: {exportedLabels: {a: a}}
---
apiVersion: gateway.networking.k8s.io/v1
kind: GatewayClass
metadata: {name: other}
spec: {controllerName: isthmus.dev/gateway, parametersRef: {group: '', kind: ConfigMap, name: a, namespace: shop}}
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: public, namespace: shop}
spec:
  gatewayClassName: isthmus
  addresses: [{type: IPAddress, value: 192.0.2.1, routability: ''}]
  infrastructure: {labels: {a: a}, parametersRef: {group: '', kind: ConfigMap, name: a}}
  allowedListeners:
    namespaces: {from: Selector, selector: {matchLabels: {a: a}, matchExpressions: [{key: a, operator: Exists}]}}
  tls:
    frontend:
      default: {validation: {caCertificateRefs: [{group: '', kind: ConfigMap, name: a}]}}
      perPort: [{port: 443, tls: {validation: {caCertificateRefs: [{group: '', kind: ConfigMap, name: a}]}}}]
  listeners:
  - name: a
    port: 443
    protocol: HTTPS
    filters: {requests: []}
    allowedRoutes:
      kinds: [{kind: HTTPRoute}]
      namespaces: {from: Selector, selector: {matchExpressions: [{key: a, operator: Exists}]}}
    tls:
      certificateRefs: [{name: a}]
      options: {isthmus.dev/min-version: '1.3'}
      frontendValidation: {caCertificateRefs: [{group: '', kind: ConfigMap, name: a}]}
---
apiVersion: gateway.networking.k8s.io/v1
kind: ListenerSet
metadata: {name: a, namespace: shop}
spec:
  parentRef: {name: public}
  listeners:
  - {name: a, port: 444, protocol: HTTPS, tls: {certificateRefs: [{name: a}]}, allowedRoutes: {namespaces: {from: All}}}
