# `spared` goes, or its `field` changes, unless `meanwhile` happens; where the controller `asks`, also not without an answer.
# An object with a uid of its own keeps that, and its time of creation. It is November 2023.

an owner that the cache has not seen:
  controller: garbagecollector
  asks: true
  given:
  - create: Secret owned
    with: &owned {metadata: {ownerReferences: [{apiVersion: v1, kind: ConfigMap, name: owner, uid: fixed-owner}]}}
  meanwhile: [{create: ConfigMap owner, with: {metadata: {uid: fixed-owner}}}]
  spared: Secret owned

an object that has just been freed of its owner:
  controller: garbagecollector
  given: [{create: Secret owned, with: *owned}]
  meanwhile: [{patch: Secret owned, with: {metadata: {ownerReferences: null}}}]
  spared: Secret owned

another namespace of the same name:
  controller: namespace
  asks: true
  given: [{create: ConfigMap data}, {delete: Namespace default}]
  meanwhile: [{patch: Namespace default, part: finalize, with: {spec: {finalizers: []}}}, {create: Namespace default}]
  spared: ConfigMap data

a node that has registered again:
  controller: podgc
  asks: true
  given: [{create: Pod web, with: &bound {spec: {nodeName: a}}}]
  meanwhile: [{create: Node a}]
  spared: Pod web

a node that is in service again:
  controller: podgc
  asks: true
  given:
  - {create: Node a, with: {spec: {taints: [{key: node.kubernetes.io/out-of-service, effect: NoExecute}]}}}
  - {create: Pod web, with: *bound}
  - {delete: Pod web}
  meanwhile: [&untaint {patch: Node a, with: {spec: {taints: null}}}]
  spared: Pod web

a node that is reached again:
  controller: taint-eviction
  asks: true
  given:
  - {create: Node a, with: {spec: {taints: [{key: node.kubernetes.io/unreachable, effect: NoExecute}]}}}
  - create: Pod web
    with: {spec: {nodeName: a, tolerations: [{operator: Exists, effect: NoExecute, tolerationSeconds: 300}]}}
  meanwhile: [*untaint]
  spared: Pod web

a volume that its node has taken into use:
  controller: attachdetach
  asks: true
  given:
  - {create: Node a, with: {status: {conditions: [{type: Ready, status: "True"}]}}}
  - create: VolumeAttachment csi-de4336a630fa3ae99b897e1ce768ffba1c971b4f970368ce4ca909104c65bca7
    with: {spec: {attacher: disks.test, nodeName: a, source: {persistentVolumeName: disk}}}
  meanwhile: [{patch: Node a, part: status, with: {status: {volumesInUse: [kubernetes.io/csi/disks.test^handle]}}}]
  spared: VolumeAttachment csi-de4336a630fa3ae99b897e1ce768ffba1c971b4f970368ce4ca909104c65bca7

a claim that a pod has just come to:
  controller: pvc-protection
  asks: true
  given:
  - {create: PersistentVolumeClaim data, with: {metadata: {finalizers: [kubernetes.io/pvc-protection]}}}
  - {delete: PersistentVolumeClaim data}
  meanwhile: [{create: Pod web, with: {spec: {nodeName: a, volumes: [{name: v, persistentVolumeClaim: {claimName: data}}]}}}]
  spared: PersistentVolumeClaim data

a volume whose claim the cache has not seen:
  controller: persistentvolume-binder
  asks: true
  given:
  - create: PersistentVolume disk
    with: {spec: {claimRef: {namespace: default, name: data, uid: fixed-claim}}, status: {phase: Bound}}
  meanwhile: [{create: PersistentVolumeClaim data, with: {metadata: {uid: fixed-claim}, spec: {volumeName: disk}}}]
  spared: PersistentVolume disk
  field: /status/phase

a device of a pod whose predecessor the cache still shows:
  controller: resource-claim-controller
  asks: true
  given:
  - {create: Pod web-0}
  - {create: ResourceClaim gpu, with: {status: {reservedFor: [{resource: pods, name: web-0, uid: fixed-pod}]}}}
  meanwhile: [{delete: Pod web-0}, {create: Pod web-0, with: {metadata: {uid: fixed-pod}}}]
  spared: ResourceClaim gpu
  field: /status/reservedFor

a token whose account the cache has not seen:
  controller: serviceaccount-token
  asks: true
  given:
  - &token
    create: Secret token
    with: {type: kubernetes.io/service-account-token, metadata: {annotations: {kubernetes.io/service-account.name: robot}}}
  meanwhile: [{create: ServiceAccount robot}]
  spared: Secret token

a token that has just been given to another account:
  controller: serviceaccount-token
  given: [*token]
  meanwhile: [{patch: Secret token, with: {metadata: {annotations: {kubernetes.io/service-account.name: other}}}}]
  spared: Secret token

an old token that a pod mounts:
  controller: legacy-serviceaccount-token-cleaner-controller
  asks: true
  given: &old-token
  - {create: ConfigMap kube-system/kube-apiserver-legacy-service-account-token-tracking, with: {data: {since: "2020-01-01"}}}
  - {create: ServiceAccount robot, with: {secrets: [{name: token}]}}
  - create: Secret token
    with:
      type: kubernetes.io/service-account-token
      metadata:
        uid: fixed-token
        creationTimestamp: "2020-01-01T00:00:00Z"
        annotations: {kubernetes.io/service-account.name: robot}
        labels: {kubernetes.io/legacy-token-invalid-since: "2021-01-01"}
  meanwhile: [{create: Pod web, with: {spec: {volumes: [{name: v, secret: {secretName: token}}]}}}]
  spared: Secret token

an old token that has just been used:
  controller: legacy-serviceaccount-token-cleaner-controller
  given: *old-token
  meanwhile: [{patch: Secret token, with: {metadata: {labels: {kubernetes.io/legacy-token-last-used: "2023-11-14"}}}}]
  spared: Secret token

a bootstrap token that has just lost its end:
  controller: tokencleaner
  given:
  - create: Secret kube-system/bootstrap-token-abcdef
    with: {type: bootstrap.kubernetes.io/token, data: {expiration: MjAyMC0wMS0wMVQwMDowMDowMFo=}}
  meanwhile: [{patch: Secret kube-system/bootstrap-token-abcdef, with: {data: null}}]
  spared: Secret kube-system/bootstrap-token-abcdef

a request for a certificate that has just been answered:
  controller: csrcleaner
  given: [{create: CertificateSigningRequest late, with: {metadata: {uid: fixed-request, creationTimestamp: "2020-01-01T00:00:00Z"}}}]
  meanwhile:
  - patch: CertificateSigningRequest late
    part: status
    with: {status: {conditions: [{type: Denied, status: "True", lastUpdateTime: "2023-11-14T22:13:20Z"}]}}
  spared: CertificateSigningRequest late

a Job that has just been given a longer life:
  controller: ttl-after-finished
  given:
  - create: Job report
    with:
      spec: {ttlSecondsAfterFinished: 60}
      status: {conditions: [{type: Complete, status: "True", lastTransitionTime: "2020-01-01T00:00:00Z"}]}
  meanwhile: [{patch: Job report, with: {spec: {ttlSecondsAfterFinished: null}}}]
  spared: Job report

Endpoints that somebody has taken over:
  controller: endpoint
  given: [{create: Endpoints web, with: {metadata: {labels: {endpoints.kubernetes.io/managed-by: endpoint-controller}}}}]
  meanwhile: [{create: Service web}, {patch: Endpoints web, with: {metadata: {labels: null}}}]
  spared: Endpoints web

an old ReplicaSet that has pods again:
  controller: deployment
  given:
  - create: Deployment web
    with:
      metadata: {uid: fixed-web}
      spec: {replicas: 0, paused: true, revisionHistoryLimit: 0, selector: &selector {matchLabels: {app: web}}, template: &new {metadata: {labels: {app: web, new: "yes"}}}}
  - create: ReplicaSet web-old
    with:
      metadata: &of-web {labels: {app: web}, ownerReferences: [{apiVersion: apps/v1, kind: Deployment, name: web, uid: fixed-web, controller: true}]}
      spec: {replicas: 0, selector: *selector, template: {metadata: {labels: {app: web}}}}
      status: {replicas: 0, observedGeneration: 1}
  - {create: ReplicaSet web-new, with: {metadata: *of-web, spec: {replicas: 0, selector: *selector, template: *new}}}
  meanwhile: [{patch: ReplicaSet web-old, with: {spec: {replicas: 3}}}]
  spared: ReplicaSet web-old
