#!/bin/bash
# Installs kubeadm on a test host as its Debian packages do, with the images of its role.
# usage: host.sh VERSION ADDRESS control-plane|worker
set -euo pipefail
version=$1 address=$2 role=$3

ln -sf /kubernetes/{kubeadm,kubectl,kubelet} /usr/bin
echo "10.0.0.1 api.example.com" >>/etc/hosts
echo "nameserver 10.0.0.99" >/etc/resolv.conf

# What a container lacks of a machine. The kubelet refuses to start unless it finds these values.
cat >/usr/local/sbin/prepare-kubelet <<'END'
#!/bin/sh -e
mkdir /run/sysctls 2>/dev/null || exit 0
ln -sf /dev/null /dev/kmsg
for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1; do
    file=/run/sysctls/$(basename "${setting%=*}")
    echo "${setting#*=}" >"$file"
    mount --bind "$file" "/proc/sys/${setting%=*}"
done
echo 1 >/proc/sys/net/ipv4/ip_forward
END
chmod +x /usr/local/sbin/prepare-kubelet
mkdir -p /usr/lib/systemd/system/kubelet.service.d /etc/systemd/system/kubelet.service.d
printf '[Service]\nExecStartPre=+/usr/local/sbin/prepare-kubelet\n' >/etc/systemd/system/kubelet.service.d/container.conf

cat >/usr/lib/systemd/system/kubelet.service <<'END'
[Service]
ExecStart=/usr/bin/kubelet
Restart=always
StartLimitInterval=0
RestartSec=2

[Install]
WantedBy=multi-user.target
END
cat >/usr/lib/systemd/system/kubelet.service.d/10-kubeadm.conf <<'END'
[Service]
EnvironmentFile=-/var/lib/kubelet/kubeadm-flags.env
ExecStart=
ExecStart=/usr/bin/kubelet --bootstrap-kubeconfig=/etc/kubernetes/bootstrap-kubelet.conf \
    --kubeconfig=/etc/kubernetes/kubelet.conf --config=/var/lib/kubelet/config.yaml $KUBELET_KUBEADM_ARGS
END

cat >/etc/containerd/config.toml <<'END'
version = 2
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "registry.k8s.io/pause:test"
restrict_oom_score_adj = true
cni.bin_dir = "/usr/lib/cni"
containerd.snapshotter = "native"
[plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc]
runtime_type = "io.containerd.runc.v2"
options.SystemdCgroup = true
END
systemctl daemon-reload
systemctl restart containerd
systemctl enable --quiet kubelet

images=(/images/addons/*.tar "/images/v$version/kube-proxy.tar")
[ "$role" = worker ] || images+=(/images/etcd.tar "/images/v$version/"kube-{apiserver,controller-manager,scheduler}.tar)
[ "$role" != worker ] || images+=(/software/postgres.tar /operator/*.tar)
for image in "${images[@]}"; do
    ctr --namespace k8s.io images import --snapshotter native --no-unpack "$image" >/dev/null
done

registration="nodeRegistration:
  name: $(cat /etc/hostname)
  imagePullPolicy: Never
  ignorePreflightErrors: [all]
  kubeletExtraArgs: [{name: node-ip, value: $address}]
timeouts: {controlPlaneComponentHealthCheck: 10m, etcdAPICall: 10m}"
token=abcdef.0123456789abcdef
key=$(printf '%064d' 1)

mkdir -p /etc/kubernetes/encryption
install -m 600 /dev/stdin /etc/kubernetes/encryption/config.yaml <<END
apiVersion: apiserver.config.k8s.io/v1
kind: EncryptionConfiguration
resources:
- resources: [secrets]
  providers: [{aescbc: {keys: [{name: one, secret: $(printf '%032d' 1 | base64)}]}}]
- resources: [configmaps]
  providers: [{aesgcm: {keys: [{name: two, secret: $(printf '%032d' 2 | base64)}]}}]
- resources: ['*.stable.example.com']
  providers: [{secretbox: {keys: [{name: three, secret: $(printf '%032d' 3 | base64)}]}}]
END

cat >init.yaml <<END
apiVersion: kubeadm.k8s.io/v1beta4
kind: InitConfiguration
localAPIEndpoint: {advertiseAddress: $address}
bootstrapTokens: [{token: $token}]
certificateKey: "$key"
$registration
---
apiVersion: kubeadm.k8s.io/v1beta4
kind: ClusterConfiguration
kubernetesVersion: $(kubeadm version --output short)
controlPlaneEndpoint: api.example.com:6443
networking: {podSubnet: 10.32.0.0/16}
etcd: {local: {imageTag: 3.7.2}}
dns: {imageTag: v1.15.0}
apiServer:
  extraArgs: [{name: encryption-provider-config, value: /encryption/config.yaml}]
  extraVolumes: [{name: encryption, hostPath: /etc/kubernetes/encryption, mountPath: /encryption}]
---
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
cgroupDriver: systemd
failCgroupV1: false
failSwapOn: false
maxPods: 77
imageGCHighThresholdPercent: 100
evictionHard: {nodefs.available: 1%, imagefs.available: 1%}
---
apiVersion: kubeproxy.config.k8s.io/v1alpha1
kind: KubeProxyConfiguration
conntrack: {maxPerCore: 0, tcpEstablishedTimeout: 0s, tcpCloseWaitTimeout: 0s}
END

cat >join.yaml <<END
apiVersion: kubeadm.k8s.io/v1beta4
kind: JoinConfiguration
discovery:
  bootstrapToken: {apiServerEndpoint: api.example.com:6443, token: $token, unsafeSkipCAVerification: true}
$registration
END
[ "$role" = worker ] || echo "controlPlane: {localAPIEndpoint: {advertiseAddress: $address}, certificateKey: \"$key\"}" >>join.yaml
