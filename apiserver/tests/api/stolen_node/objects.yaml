# The objects of each of the two nodes. `changes` has a valid new value for each field that is tried besides the metadata.
- path: /api/v1/nodes
  object: {metadata: {name: NODE}}
  changes:
    metadata:labels:node-role.kubernetes.io/control-plane: ""
    metadata:labels:node-restriction.kubernetes.io/a: b
    metadata:labels:topology.kubernetes.io/zone: a
    spec:podCIDR: 10.244.1.0/24
    spec:providerID: a
    spec:taints: [{key: a, effect: NoSchedule}]
    spec:unschedulable: true
    status:addresses: [{type: InternalIP, address: 192.0.2.1}]
    status:allocatable: {cpu: "1"}
    status:capacity: {cpu: "1"}
    status:conditions: [{type: Ready, status: "True"}]
    status:daemonEndpoints: {kubeletEndpoint: {Port: 1}}
    status:images: [{names: [a]}]
    status:nodeInfo: {kubeletVersion: v1.0.0}
    status:volumesAttached: [{name: a, devicePath: a}]
    status:volumesInUse: [a]
- path: /api/v1/namespaces/default/serviceaccounts
  object: {metadata: {name: NODE}}
- path: /api/v1/namespaces/default/secrets
  object: {metadata: {name: NODE}}
- path: /api/v1/namespaces/default/configmaps
  object: {metadata: {name: NODE}}
- path: /api/v1/persistentvolumes
  object:
    metadata:
      name: NODE
      labels: {keelson.dev/node: NODE}
      annotations: {keelson.dev/copy-source: a, pv.kubernetes.io/provisioned-by: keelson.dev/node-folder}
    spec: {capacity: {storage: 1Gi}, accessModes: [ReadWriteOnce], hostPath: {path: /a}, claimRef: {namespace: default, name: NODE}}
  changes:
    metadata:annotations:keelson.dev/backup-policy: a
    metadata:annotations:keelson.dev/backup-status: a
    metadata:annotations:keelson.dev/backup-verification: a
    metadata:annotations:keelson.dev/copied-at: a
    metadata:annotations:keelson.dev/copy-error: a
    metadata:annotations:keelson.dev/copy-source: b
    metadata:annotations:keelson.dev/move: a
    metadata:annotations:keelson.dev/move-status: a
    metadata:annotations:keelson.dev/restore: a
    metadata:annotations:keelson.dev/restore-status: a
    spec:claimRef: {name: a}
    status:phase: Released
- path: /api/v1/namespaces/default/persistentvolumeclaims
  object:
    metadata: {name: NODE}
    spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}, volumeName: NODE}
  changes:
    spec:volumeName: a
    status:accessModes: [ReadWriteMany]
    status:allocatedResources: {storage: 2Gi}
    status:allocatedResourceStatuses: {storage: NodeResizePending}
    status:capacity: {storage: 2Gi}
    status:conditions: [{type: Resizing, status: "True"}]
    status:phase: Lost
- path: /api/v1/namespaces/default/pods
  object:
    metadata: {name: NODE}
    spec:
      nodeName: NODE
      serviceAccountName: NODE
      containers: [{name: c, image: i}]
      resourceClaims: [{name: a, resourceClaimName: NODE}, {name: b, resourceClaimTemplateName: b}]
      volumes:
        - {name: a, secret: {secretName: NODE}}
        - {name: b, configMap: {name: NODE}}
        - {name: c, persistentVolumeClaim: {claimName: NODE}}
  changes:
    spec:activeDeadlineSeconds: 1
    status:conditions: [{type: Ready, status: "True"}]
    status:containerStatuses: [{name: c, ready: true}]
    status:hostIP: 192.0.2.1
    status:phase: Failed
    status:podIP: 192.0.2.1
    status:resourceClaimStatuses: [{name: b, resourceClaimName: other}]
- path: /api/v1/namespaces/default/events
  object: {metadata: {name: NODE}, involvedObject: {kind: Pod, namespace: default, name: NODE}}
  changes: {message: a}
- path: /apis/storage.k8s.io/v1/csinodes
  object: {metadata: {name: NODE}, spec: {drivers: []}}
  changes:
    spec:drivers: [{name: a, nodeID: a}]
- path: /apis/storage.k8s.io/v1/volumeattachments
  object: {metadata: {name: NODE}, spec: {attacher: a, nodeName: NODE, source: {persistentVolumeName: NODE}}}
  changes:
    status:attached: true
- path: /apis/resource.k8s.io/v1/resourceslices
  object: {metadata: {name: NODE}, spec: {driver: example.com, nodeName: NODE, pool: {name: a, resourceSliceCount: 1}}}
  changes:
    spec:devices: [{name: a}]
    spec:nodeName: a
    spec:pool:generation: 2
- path: /apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases
  object: {metadata: {name: NODE}}
  changes: &lease
    metadata:labels:apiserver.kubernetes.io/identity: kube-apiserver
    spec: {holderIdentity: a, leaseDurationSeconds: 40}
- path: /apis/coordination.k8s.io/v1/namespaces/kube-public/leases
  object: {metadata: {name: NODE}}
  changes: *lease
- path: /apis/coordination.k8s.io/v1/namespaces/kube-public/leases
  object: {metadata: {name: node-NODE}}
  changes: *lease
- path: /apis/coordination.k8s.io/v1/namespaces/kube-public/leases
  object: {metadata: {name: address-NODE}}
  changes: *lease
- path: /apis/coordination.k8s.io/v1/namespaces/kube-system/leases
  object: {metadata: {name: NODE}}
  changes: *lease
- path: /apis/coordination.k8s.io/v1/namespaces/kube-system/leases
  object: {metadata: {name: keelson-gateway-NODE}}
  changes: *lease
- path: /apis/coordination.k8s.io/v1/namespaces/kube-system/leases
  object: {metadata: {name: kube-proxy-NODE}}
  changes: *lease
- path: /apis/networking.k8s.io/v1/namespaces/default/ingresses
  object: {metadata: {name: NODE}, spec: {defaultBackend: {service: {name: a, port: {number: 80}}}}}
  changes:
    spec:ingressClassName: a
    status:loadBalancer: {ingress: [{ip: 192.0.2.1}]}
- path: /apis/gateway.networking.k8s.io/v1/namespaces/default/gateways
  object:
    apiVersion: gateway.networking.k8s.io/v1
    kind: Gateway
    metadata: {name: NODE}
    spec: {gatewayClassName: keelson, listeners: [{name: a, port: 80, protocol: HTTP}]}
  changes:
    spec:gatewayClassName: a
    status:addresses: [{value: 192.0.2.1}]
- path: /apis/gateway.networking.k8s.io/v1/namespaces/default/httproutes
  object: {apiVersion: gateway.networking.k8s.io/v1, kind: HTTPRoute, metadata: {name: NODE}, spec: {}}
  changes:
    spec:hostnames: [example.com]
    status:parents: []
- path: /apis/keelson.dev/v1/nodeagents
  object: {apiVersion: keelson.dev/v1, kind: NodeAgent, metadata: {name: NODE}, spec: {}}
  changes:
    spec:action: {id: a, type: Reboot, operation: a}
    status:configuration: {revision: a}
    status:lastAction: {id: a}
- path: /apis/keelson.dev/v1/nodeoperations
  object: {apiVersion: keelson.dev/v1, kind: NodeOperation, metadata: {name: NODE}, spec: {type: Reboot, reboot: {nodes: [NODE]}}}
  changes:
    spec:cancel: true
    status:message: a
- path: /apis/keelson.dev/v1/volumeinventories
  object: {apiVersion: keelson.dev/v1, kind: VolumeInventory, metadata: {name: NODE}, spec: {}}
  changes:
    spec:delete: [a]
    status:items: []
- path: /apis/keelson.dev/v1/volumetasks
  object:
    apiVersion: keelson.dev/v1
    kind: VolumeTask
    metadata: {name: NODE}
    spec: {nodeName: NODE, volumeName: pvc-a, requestID: a, path: /v/pvc-a, type: Discard}
  changes:
    spec:path: /w/pvc-a
    spec:type: RemoveSource
    status:step: Verified
