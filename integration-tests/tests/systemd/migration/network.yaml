# kube-router as the pod network, beside kubeadm's kube-proxy.
apiVersion: v1
kind: ServiceAccount
metadata: {name: kube-router, namespace: kube-system}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: kube-router}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: cluster-admin}
subjects: [{kind: ServiceAccount, name: kube-router, namespace: kube-system}]
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: kube-router, namespace: kube-system}
spec:
  selector: {matchLabels: {app: kube-router}}
  template:
    metadata: {labels: {app: kube-router}}
    spec:
      serviceAccountName: kube-router
      hostNetwork: true
      tolerations: [{operator: Exists}]
      initContainers:
      - name: configure
        image: busybox:test
        command: [sh, -c, 'test -e $KUBE_ROUTER_CNI_CONF_FILE || echo "$CONFIG" >$KUBE_ROUTER_CNI_CONF_FILE']
        env:
        - {name: KUBE_ROUTER_CNI_CONF_FILE, value: /etc/cni/net.d/10-kuberouter.conflist}
        - name: CONFIG
          value: >-
            {"cniVersion": "0.3.0", "name": "mynet", "plugins": [{"name": "kubernetes", "type": "bridge",
            "bridge": "kube-bridge", "isDefaultGateway": true, "ipam": {"type": "host-local"}}]}
        volumeMounts: [{name: cni, mountPath: /etc/cni/net.d}]
      containers:
      - name: kube-router
        image: cloudnativelabs/kube-router:test
        # By default it may look for the EC2 metadata service.
        command: [kube-router, --run-firewall=false, --run-service-proxy=false, --disable-source-dest-check=false,
                  --enable-overlay=false]
        env:
        - {name: KUBE_ROUTER_CNI_CONF_FILE, value: /etc/cni/net.d/10-kuberouter.conflist}
        - {name: NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
        securityContext: {privileged: true}
        volumeMounts: [{name: cni, mountPath: /etc/cni/net.d}]
      volumes: [{name: cni, hostPath: {path: /etc/cni/net.d, type: DirectoryOrCreate}}]
