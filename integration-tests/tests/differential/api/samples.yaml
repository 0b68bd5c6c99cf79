# One valid object of each kind, from which the cases are generated. None names a host that a server could call, and no webhook matches a request.
- {apiVersion: v1, kind: ConfigMap, data: {k.txt: v}}
- {apiVersion: v1, kind: Secret, stringData: {k: v}}
- {apiVersion: v1, kind: Endpoints, subsets: [{addresses: [{ip: 10.0.0.1}], ports: [{name: http, port: 80}]}]}
- {apiVersion: v1, kind: Event, involvedObject: {kind: Pod, name: a, namespace: diff}, reason: Made, message: m, type: Normal}
- {apiVersion: v1, kind: LimitRange, spec: {limits: [{type: PersistentVolumeClaim, max: {storage: 1Ti}}]}}
- {apiVersion: v1, kind: Namespace}
- {apiVersion: v1, kind: Node, spec: {podCIDR: 10.1.0.0/24, taints: [{key: a, effect: NoSchedule}]}}
- {apiVersion: v1, kind: PersistentVolume, spec: {capacity: {storage: 1Gi}, accessModes: [ReadWriteOnce], hostPath: {path: /data}, storageClassName: a}}
- {apiVersion: v1, kind: PersistentVolumeClaim, spec: {accessModes: [ReadWriteOnce], storageClassName: a, resources: {requests: {storage: 1Gi}}}}
- apiVersion: v1
  kind: Pod
  spec:
    containers:
    - {name: c, image: "app:1", ports: [{name: http, containerPort: 80}], env: [{name: A, value: b}], resources: {requests: {cpu: 100m}, limits: {memory: 1Gi}},
       readinessProbe: {httpGet: {port: http}}, volumeMounts: [{name: v, mountPath: /v}]}
    volumes: [{name: v, emptyDir: {}}]
- {apiVersion: v1, kind: PodTemplate, template: {metadata: {labels: {a: b}}, spec: {containers: [{name: c, image: i}]}}}
- {apiVersion: v1, kind: ReplicationController, spec: {selector: {a: b}, template: {metadata: {labels: {a: b}}, spec: {containers: [{name: c, image: i}]}}}}
- {apiVersion: v1, kind: ResourceQuota, spec: {hard: {count/leases.coordination.k8s.io: "1000000"}}}
- {apiVersion: v1, kind: ServiceAccount}
- {apiVersion: v1, kind: Service, spec: {selector: {a: b}, ports: [{name: http, port: 80, targetPort: http}]}}
- apiVersion: admissionregistration.k8s.io/v1
  kind: MutatingWebhookConfiguration
  webhooks:
  - {name: a.example.com, clientConfig: {service: {name: none, namespace: none}}, sideEffects: None, admissionReviewVersions: [v1],
     rules: [{apiGroups: [none.example.com], apiVersions: [v1], resources: [none], operations: [CREATE]}]}
- apiVersion: admissionregistration.k8s.io/v1
  kind: ValidatingWebhookConfiguration
  webhooks:
  - {name: a.example.com, clientConfig: {service: {name: none, namespace: none}}, sideEffects: None, admissionReviewVersions: [v1],
     rules: [{apiGroups: [none.example.com], apiVersions: [v1], resources: [none], operations: [CREATE]}]}
- apiVersion: admissionregistration.k8s.io/v1
  kind: ValidatingAdmissionPolicy
  spec:
    matchConstraints: {resourceRules: [{apiGroups: [none.example.com], apiVersions: [v1], resources: [none], operations: [CREATE]}]}
    variables: [{name: n, expression: object.metadata.name}]
    validations: [{expression: "variables.n != 'x'", message: m}]
- apiVersion: admissionregistration.k8s.io/v1
  kind: MutatingAdmissionPolicy
  spec:
    matchConstraints: {resourceRules: [{apiGroups: [none.example.com], apiVersions: [v1], operations: [CREATE], resources: [nones]}]}
    reinvocationPolicy: Never
    mutations: [{patchType: JSONPatch, jsonPatch: {expression: "[JSONPatch{op: 'remove', path: '/a'}]"}}]
- {apiVersion: admissionregistration.k8s.io/v1, kind: MutatingAdmissionPolicyBinding, spec: {policyName: none.example.com}}
- {apiVersion: admissionregistration.k8s.io/v1, kind: ValidatingAdmissionPolicyBinding, spec: {policyName: none.example.com, validationActions: [Deny]}}
- apiVersion: apiextensions.k8s.io/v1
  kind: CustomResourceDefinition
  metadata: {name: things.diff.example.com}
  spec:
    group: diff.example.com
    scope: Namespaced
    names: {plural: things, singular: thing, kind: Thing}
    versions:
    - name: v1
      served: true
      storage: true
      schema: {openAPIV3Schema: {type: object, properties: {spec: {type: object, properties: {size: {type: integer, minimum: 1, default: 2}}}}}}
      additionalPrinterColumns: [{name: Size, type: integer, jsonPath: .spec.size}]
- {apiVersion: apiregistration.k8s.io/v1, kind: APIService, metadata: {name: v1.none.example.com}, spec: {group: none.example.com, version: v1, groupPriorityMinimum: 100,
   versionPriority: 10, insecureSkipTLSVerify: true, service: {name: none, namespace: none}}}
- {apiVersion: apps/v1, kind: ControllerRevision, revision: 1, data: {a: b}}
- {apiVersion: apps/v1, kind: DaemonSet, spec: {selector: {matchLabels: {a: b}}, template: {metadata: {labels: {a: b}}, spec: {containers: [{name: c, image: i}]}}}}
- {apiVersion: apps/v1, kind: Deployment, spec: {replicas: 2, selector: {matchLabels: {a: b}}, template: {metadata: {labels: {a: b}}, spec: {containers: [{name: c, image: i}]}}}}
- {apiVersion: apps/v1, kind: ReplicaSet, spec: {selector: {matchLabels: {a: b}}, template: {metadata: {labels: {a: b}}, spec: {containers: [{name: c, image: i}]}}}}
- apiVersion: apps/v1
  kind: StatefulSet
  spec:
    serviceName: s
    selector: {matchLabels: {a: b}}
    template: {metadata: {labels: {a: b}}, spec: {containers: [{name: c, image: i}]}}
    volumeClaimTemplates: [{metadata: {name: d}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}]
- {apiVersion: authentication.k8s.io/v1, kind: SelfSubjectReview}
- {apiVersion: authentication.k8s.io/v1, kind: TokenReview, spec: {token: none}}
- {apiVersion: authorization.k8s.io/v1, kind: LocalSubjectAccessReview, spec: {user: a, resourceAttributes: {namespace: diff, verb: get, resource: pods}}}
- {apiVersion: authorization.k8s.io/v1, kind: SelfSubjectAccessReview, spec: {resourceAttributes: {verb: get, resource: pods}}}
- {apiVersion: authorization.k8s.io/v1, kind: SelfSubjectRulesReview, spec: {namespace: diff}}
- {apiVersion: authorization.k8s.io/v1, kind: SubjectAccessReview, spec: {user: a, groups: [b], resourceAttributes: {verb: get, resource: pods}}}
- {apiVersion: autoscaling/v1, kind: HorizontalPodAutoscaler, spec: {maxReplicas: 3, targetCPUUtilizationPercentage: 50, scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: a}}}
- apiVersion: autoscaling/v2
  kind: HorizontalPodAutoscaler
  spec:
    maxReplicas: 3
    scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: a}
    metrics: [{type: Resource, resource: {name: cpu, target: {type: Utilization, averageUtilization: 50}}}]
- {apiVersion: batch/v1, kind: CronJob, spec: {schedule: "* * * * *", jobTemplate: {spec: {template: {spec: {restartPolicy: Never, containers: [{name: c, image: i}]}}}}}}
- {apiVersion: batch/v1, kind: Job, spec: {template: {spec: {restartPolicy: Never, containers: [{name: c, image: i}]}}}}
- {apiVersion: certificates.k8s.io/v1, kind: ClusterTrustBundle, spec: {trustBundle: "-----BEGIN CERTIFICATE-----\nMIIBLjCB4aADAgECAhR/imKWdGI8GRa8ccKlQ8EK/3cTMzAFBgMrZXAwDDEKMAgG\nA1UEAwwBYTAgFw0yNjEyMjcwMDM4MDNaGA8yMTI2MTIwMzAwMzgwM1owDDEKMAgG\nA1UEAwwBYTAqMAUGAytlcAMhAK29Pj2CBtSIiRE1ODcaUnEtGk/LXF4YIq3awenA\n6horo1MwUTAdBgNVHQ4EFgQUKcNK2QJ6iGmc9iePi8Pw25/KtCQwHwYDVR0jBBgw\nFoAUKcNK2QJ6iGmc9iePi8Pw25/KtCQwDwYDVR0TAQH/BAUwAwEB/zAFBgMrZXAD\nQQBdhoa/LaYzMTcJVZ0vIOGd6BYKto2NrwshLqJVPhR4ubNrFq1H3u4t2uw/ru9p\nxW6nzTpeZN2167DEY5poWV0O\n-----END CERTIFICATE-----\n"}}
- {apiVersion: certificates.k8s.io/v1, kind: PodCertificateRequest, spec: {signerName: example.com/s, podName: p, podUID: p, serviceAccountName: a, serviceAccountUID: a, nodeName: node, nodeUID: node,
   stubPKCS10Request: MH8wMwIBADAAMCowBQYDK2VwAyEAaZUiuFRbJb4TrNakKmk2LMld/otliV2Pb+khmATkegCgADAFBgMrZXADQQDiAVHSIwoUH464V39mrjg1jmrYjSI77OjxZGmfWRs6QZd2iOD3Az34tGYeRpnzlCyf//f/fPTFtVtVb+BzIHcJ}}
- {apiVersion: coordination.k8s.io/v1, kind: Lease, spec: {holderIdentity: a, leaseDurationSeconds: 10}}
- {apiVersion: discovery.k8s.io/v1, kind: EndpointSlice, addressType: IPv4, endpoints: [{addresses: [10.0.0.1]}], ports: [{name: http, port: 80}]}
- {apiVersion: events.k8s.io/v1, kind: Event, eventTime: "2131-01-01T00:00:00.000000Z", reportingController: example.com/c, reportingInstance: i, action: Made, reason: Made,
   regarding: {kind: Pod, name: a, namespace: diff}, type: Normal, note: n}
- {apiVersion: flowcontrol.apiserver.k8s.io/v1, kind: FlowSchema, spec: {matchingPrecedence: 9000, priorityLevelConfiguration: {name: global-default},
   rules: [{subjects: [{kind: User, user: {name: nobody}}], nonResourceRules: [{verbs: ["*"], nonResourceURLs: [/none]}]}]}}
- {apiVersion: flowcontrol.apiserver.k8s.io/v1, kind: PriorityLevelConfiguration, spec: {type: Limited, limited: {nominalConcurrencyShares: 1, limitResponse: {type: Reject}}}}
- {apiVersion: networking.k8s.io/v1, kind: Ingress, spec: {rules: [{host: a.example.com, http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: a, port: {number: 80}}}}]}}]}}
- {apiVersion: networking.k8s.io/v1, kind: IngressClass, spec: {controller: example.com/c}}
- {apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, spec: {podSelector: {matchLabels: {a: b}}, ingress: [{from: [{ipBlock: {cidr: 10.0.0.0/8}}], ports: [{port: 80}]}]}}
- {apiVersion: node.k8s.io/v1, kind: RuntimeClass, handler: runc}
- {apiVersion: policy/v1, kind: PodDisruptionBudget, spec: {minAvailable: 1, selector: {matchLabels: {a: b}}}}
- {apiVersion: rbac.authorization.k8s.io/v1, kind: ClusterRole, rules: [{apiGroups: [""], resources: [pods], verbs: [get]}]}
- {apiVersion: rbac.authorization.k8s.io/v1, kind: ClusterRoleBinding, roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: none}, subjects: [{kind: User, name: a,
   apiGroup: rbac.authorization.k8s.io}]}
- {apiVersion: rbac.authorization.k8s.io/v1, kind: Role, rules: [{apiGroups: [""], resources: [pods], verbs: [get]}]}
- {apiVersion: rbac.authorization.k8s.io/v1, kind: RoleBinding, roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: none}, subjects: [{kind: ServiceAccount, name: a, namespace: diff}]}
- {apiVersion: resource.k8s.io/v1, kind: DeviceClass, spec: {selectors: [{cel: {expression: "device.driver == 'example.com'"}}]}}
- {apiVersion: resource.k8s.io/v1, kind: DeviceTaintRule, spec: {deviceSelector: {driver: example.com}, taint: {key: example.com/k, effect: NoSchedule, timeAdded: "2131-01-01T00:00:00Z"}}}
- {apiVersion: resource.k8s.io/v1, kind: ResourceClaim, spec: {devices: {requests: [{name: r, exactly: {deviceClassName: c}}]}}}
- {apiVersion: resource.k8s.io/v1, kind: ResourceClaimTemplate, spec: {spec: {devices: {requests: [{name: r, exactly: {deviceClassName: c}}]}}}}
- {apiVersion: resource.k8s.io/v1, kind: ResourceSlice, spec: {driver: example.com, nodeName: n, pool: {name: n, generation: 1, resourceSliceCount: 1}, devices: [{name: d, attributes: {a: {int: 1}}}]}}
- {apiVersion: scheduling.k8s.io/v1, kind: PriorityClass, value: 10}
- {apiVersion: storage.k8s.io/v1, kind: CSIDriver, spec: {attachRequired: false}}
- {apiVersion: storage.k8s.io/v1, kind: CSINode, spec: {drivers: [{name: example.com, nodeID: n, topologyKeys: [zone]}]}}
- {apiVersion: storage.k8s.io/v1, kind: CSIStorageCapacity, storageClassName: a, capacity: 1Gi, nodeTopology: {matchLabels: {zone: a}}}
- {apiVersion: storage.k8s.io/v1, kind: StorageClass, provisioner: example.com/p}
- {apiVersion: storage.k8s.io/v1, kind: VolumeAttachment, spec: {attacher: example.com, nodeName: n, source: {persistentVolumeName: v}}}
- {apiVersion: storage.k8s.io/v1, kind: VolumeAttributesClass, driverName: example.com, parameters: {iops: "100"}}
- {apiVersion: storagemigration.k8s.io/v1, kind: StorageVersionMigration, spec: {resource: {group: apps, resource: deployments}}}
