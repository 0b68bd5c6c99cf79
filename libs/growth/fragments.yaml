# Valid values for fields that a seed lacks. A fragment is tried on every object whose schema has all its keys.
# Maps are merged, lists are appended to, and null removes a field.
fragments:
# Metadata and selectors
- metadata: {labels: {k: v}}
- finalizers: [example.com/f]
- matchExpressions: [{key: k, operator: NotIn, values: [v]}]
- matchFields: [{key: metadata.name, operator: NotIn, values: [v]}]
- {labelSelector: {}, matchLabelKeys: [k]}
- {labelSelector: {}, mismatchLabelKeys: [k]}
# Pods
- tolerations: [{key: k, operator: Equal, effect: NoExecute}]
- hostAliases: [{ip: 10.0.0.1}]
- nameservers: [10.0.0.1]
- os: {name: linux}
- resourceClaims: [{name: a1, resourceClaimName: c}, {name: a2, resourceClaimTemplateName: t}]
- volumes: [{name: files, emptyDir: {}}, {name: block, persistentVolumeClaim: {claimName: c}}]
  resourceClaims: [{name: device, resourceClaimName: c}]
  containers:
  - name: user
    image: i
    volumeMounts: &mounts [{name: files, mountPath: /files}]
    volumeDevices: &devices [{name: block, devicePath: /block}]
    resources: &claims {claims: [{name: device, request: r}]}
    env: &env [{name: F, valueFrom: {fileKeyRef: {volumeName: files, path: p, key: k}}}]
  initContainers:
  - {name: sidecar, image: i, restartPolicy: Always, volumeMounts: *mounts, volumeDevices: *devices, resources: *claims, env: *env}
- {serviceAccountName: a, volumes: [{name: token, projected: {sources: [{serviceAccountToken: {path: t, expirationSeconds: 600}}]}}]}
- seLinuxChangePolicy: Recursive
# Containers
- requests: {kubernetes.io/r: "1"}
- {limits: &pages {memory: "1", hugepages-1: "0"}, requests: *pages}
- recursiveReadOnly: Disabled
- envFrom: [{configMapRef: {name: map}}]
- {livenessProbe: &exec {exec: {command: [a]}}, readinessProbe: *exec, startupProbe: *exec}
- {restartPolicy: Never, restartPolicyRules: [{action: Restart, exitCodes: {operator: In, values: [1]}}]}
- resizePolicy: [{resourceName: cpu, restartPolicy: NotRequired}]
- {type: Localhost, localhostProfile: p}
- fieldRef: {apiVersion: v1, fieldPath: metadata.name}
- resourceFieldRef: {containerName: c, resource: limits.cpu}
# Volumes
- downwardAPI: {items: [{path: p, fieldRef: {fieldPath: metadata.name}}]}
- secret: {secretName: s}
- nfs: {server: s, path: /p}
- {image: {reference: r}, emptyDir: null}
- iscsi: {targetPortal: p, iqn: "iqn.2001-04.com.example:a", initiatorName: "iqn.2001-04.com.example:b", lun: 1}
- fc: {targetWWNs: [a], lun: 1}
- azureDisk: {diskName: d, diskURI: "https://a.test/d"}
- quobyte: {registry: "a.test:1", volume: v}
- scaleIO: {gateway: g, system: s, volumeName: v, secretRef: {name: s}}
- storageos: {volumeName: v}
- clusterTrustBundle: {path: b, signerName: example.com/s}
- podCertificate: {signerName: example.com/s, keyType: ED25519, credentialBundlePath: c, maxExpirationSeconds: 3600}
- volumeClaimTemplate: {spec: &claim {accessModes: [ReadWriteOnce], resources: {requests: {storage: "1"}}}}
- volumeClaimTemplates: [{metadata: {name: extra}, spec: *claim}]
- dataSource: &source {apiGroup: example.com, kind: K, name: s}
- dataSourceRef: *source
# Workloads
- podFailurePolicy:
    rules:
    - {action: Ignore, onExitCodes: {containerName: c, operator: In, values: [1]}}
    - {action: Ignore, onPodConditions: [{type: T, status: "True"}]}
- successPolicy: {rules: [{succeededIndexes: "0"}]}
- {backoffLimitPerIndex: 1, maxFailedIndexes: 1}
- managedBy: example.com/m
- timeZone: UTC
- {maxSurge: 1, maxUnavailable: 0}
- metrics:
  - {type: Resource, resource: {name: cpu, target: &utilization {type: Utilization, averageUtilization: 1}}}
  - {type: ContainerResource, containerResource: {name: cpu, container: c, target: *utilization}}
  - {type: Pods, pods: {metric: {name: m}, target: &average {type: AverageValue, averageValue: "1"}}}
  - {type: External, external: {metric: {name: m}, target: *average}}
  - {type: Object, object: {metric: {name: m}, target: *average, describedObject: {apiVersion: v1, kind: K, name: o}}}
- {selectPolicy: Max, policies: [{type: Pods, value: 1, periodSeconds: 1}]}
# Devices
- selectors: [{cel: {expression: "true // a"}}]
- {exactly: null, firstAvailable: [{name: s, deviceClassName: gpu}]}
- constraints: [{requests: [r], matchAttribute: example.com/a}, {distinctAttribute: example.com/b}]
- config: [{requests: [r], opaque: {driver: example.com, parameters: {a: b}}}]
# Data and RBAC
- data: {k: text}
- binaryData: {b: text}
- stringData: {s: text}
- rules: [{verbs: [get], apiGroups: [g], resources: [r]}]
- subjects: [{kind: User, name: u, apiGroup: rbac.authorization.k8s.io}]
- roleRef: {apiGroup: rbac.authorization.k8s.io}
- {strategy: OldestEmulationVersion, preferredHolder: h}
# Networking
- externalIPs: [192.0.2.1]
- loadBalancerSourceRanges: [192.0.2.1/32]
- trafficDistribution: PreferClose
- {externalTrafficPolicy: Local, healthCheckNodePort: 30000}
- {sessionAffinity: ClientIP, sessionAffinityConfig: {clientIP: {timeoutSeconds: 1}}}
- from: &peers [{podSelector: {}}, {ipBlock: {cidr: 10.0.0.0/8, except: [10.0.0.1/32]}}]
- to: *peers
- {port: 1, endPort: 1}
- {number: null, name: web}
- {service: null, resource: {kind: K, name: r}}
# Gateway API
- filters:
  - {type: ResponseHeaderModifier, responseHeaderModifier: {}}
  - {type: RequestMirror, requestMirror: {backendRef: {name: web, port: 80}}}
- filters: [{type: RequestHeaderModifier, requestHeaderModifier: {}}]
- filters: [{type: ExtensionRef, extensionRef: {group: g, kind: K, name: e}}]
- filters: [{type: CORS, cors: {allowOrigins: ["https://a.test"], allowMethods: [GET]}}]
- filters: [{type: URLRewrite, urlRewrite: {}}]
- filters: &redirect [{type: RequestRedirect, requestRedirect: {}}]
- {backendRefs: null, filters: *redirect}
- {type: ReplacePrefixMatch, replacePrefixMatch: /p}
- {path: {value: /p}, queryParams: null}
- timeouts: {request: 1s, backendRequest: 1s}
- subjectAltNames: [{type: Hostname, hostname: a.test}, {type: URI, uri: "spiffe://a.test/a"}]
- {caCertificateRefs: null, wellKnownCACertificates: System}
