# Prints facts about a kubeadm host, each after its name between two NUL bytes. The host has no keelson yet.
# shellcheck shell=sh
set +e
exec 2>/dev/null
fact() { printf '\0%s\0' "$1"; }

fact architecture; uname -m
fact state; cat /var/lib/keelson/migration/state.json
fact staged; sha256sum </var/lib/keelson/apply/release/keelson | cut -d' ' -f1
fact systemd; systemctl --version | awk 'NR == 1 { print $2 }'
fact ca; cat /etc/kubernetes/pki/ca.crt
fact certificate; cat /etc/kubernetes/pki/apiserver.crt
fact kubelet-arguments; tr '\0' '\n' <"/proc/$(systemctl show --value --property MainPID kubelet)/cmdline"
fact kubelet-config; cat /var/lib/kubelet/config.yaml
for name in etcd kube-apiserver kube-controller-manager kube-scheduler; do
    fact "$name"; cat "/etc/kubernetes/manifests/$name.yaml" || cat "/etc/kubernetes/kubeadm-manifests/$name.yaml"
done

fact missing-programs
for name in nft ip ctr tar; do command -v "$name" >/dev/null || echo "$name"; done
fact missing-keys
for name in ca.key front-proxy-ca.key sa.key sa.pub; do test -e "/etc/kubernetes/pki/$name" || echo "$name"; done
fact other-manifests
grep -l -E '^  name: *(etcd|kube-apiserver|kube-controller-manager|kube-scheduler)\s*$' /etc/kubernetes/manifests/* |
    grep -v -E '/(etcd|kube-apiserver|kube-controller-manager|kube-scheduler)\.yaml$'
fact keelson-files
# Standard input lists the paths. Keelson would also apply the manifests in this folder.
xargs ls -d /etc/kubernetes/addons/*
fact packaged; ls /usr/bin/keelson
fact keelson-node; ls /etc/kubernetes/applied/revision.json
true
