#!/bin/bash
# The steps of the WireGuard test in kernel.rs. Two nodes and their pods are network namespaces, with a bridge between
# the nodes. Each node runs kube-proxy's own unit.
# usage: wireguard.sh STEP
set -Eeuo pipefail
trap 'echo "failed: $BASH_COMMAND"; journalctl -o cat -n 40 -u "kube-*"' ERR
pki=/srv/pki
export KUBECONFIG=$pki/admin.kubeconfig

eventually() {
    local deadline=$((SECONDS + 240))
    until "$@"; do
        ((SECONDS < deadline))
        sleep 1
    done
}

reaches() {
    ip netns exec "$1" busybox ping -q -c 1 -W 5 -s 3000 "$2" >/dev/null 2>&1
}

fails() {
    ! "$@"
}

pods_connect() {
    for from in pod1 node1; do
        eventually reaches $from 10.244.2.2
        eventually reaches $from fd00:244:2::2
    done
}

published_key() {
    kubectl get --raw "/api/v1/nodes/node$1" | grep -o 'wireguard-public-key":"[^"]*'
}

has_other_key() {
    local key
    key=$(published_key "$1") && [ "$key" != "$2" ]
}

routes_through() {
    [[ $(ip -n "node$1" route show proto 75) == *"$2"* ]]
}

# configure NODE MODE [ROTATION PERIOD]
configure() {
    cat >"/srv/node$1.yaml" <<END
apiVersion: kubeproxy.config.k8s.io/v1alpha1
kind: KubeProxyConfiguration
hostnameOverride: node$1
clusterCIDR: 10.244.0.0/16,fd00:244::/32
nodeNetwork: {cniConfDir: "", mode: $2, wireguard: {keyRotationPeriod: ${3:-0s}}}
END
    systemctl restart "kube-proxy$1"
}

add_node() {
    local n=$1
    ip netns add "node$n"
    ip netns add "pod$n"
    ip link add "port$n" up master lan type veth peer name eth0 netns "node$n"
    # A host route, as from the ptp plugin. With the whole network on the link, the TTL probe would be a broadcast.
    ip -n "node$n" -batch - <<END
link set lo up
link set eth0 up
address add 198.51.100.$n/24 dev eth0
route add default via 198.51.100.9
link add pod up type veth peer name eth0 netns pod$n
address add 10.244.$n.1/32 dev pod
route add 10.244.$n.2 dev pod
address add fd00:244:$n::1/64 dev pod nodad
END
    ip -n "pod$n" -batch - <<END
link set eth0 up
address add 10.244.$n.2/24 dev eth0
address add fd00:244:$n::2/64 dev eth0 nodad
route add default via 10.244.$n.1
route add ::/0 via fd00:244:$n::1
END
    kubectl create --raw /api/v1/nodes -f - >/dev/null <<END
{"apiVersion": "v1", "kind": "Node", "metadata": {"name": "node$n"},
 "spec": {"podCIDR": "10.244.$n.0/24", "podCIDRs": ["10.244.$n.0/24", "fd00:244:$n::/64"]},
 "status": {"addresses": [{"type": "InternalIP", "address": "198.51.100.$n"}]}}
END
    sed -e "s|/usr/bin/|/usr/local/bin/|; s|/etc/kubernetes/pki|$pki/node$n|; s|/etc/kubernetes/kube-proxy|/srv/node$n|" \
        -e "s|^StateDirectory=.*|&$n|; s|^WatchdogSec=.*|NetworkNamespacePath=/run/netns/node$n|" \
        /usr/local/bin/kube-proxy.service >"/etc/systemd/system/kube-proxy$n.service"
}

start_cluster() {
    mkdir -p /etc/cni/net.d
    ip link add lan up address 02:00:00:00:00:09 type bridge
    ip address add 198.51.100.9/24 dev lan
    keelson pki init --dir $pki --control-plane api=198.51.100.9 --node node1=198.51.100.1 --node node2=198.51.100.2
    systemd-run --unit kube-apiserver --working-directory $pki/api kube-apiserver --data-dir=/srv/data \
        --advertise-address=198.51.100.9 --client-ca-file=ca.crt \
        --tls-cert-file=kube-apiserver.crt --tls-private-key-file=kube-apiserver.key \
        --service-account-key-file=sa.pub --service-account-signing-key-file=sa.key
    eventually kubectl get --raw /api/v1/nodes
    add_node 1
    add_node 2
    # Counts what a host on the link could read.
    nft 'add table bridge tap; add counter bridge tap plain
        add chain bridge tap frames { type filter hook prerouting priority 0; ip daddr 10.244.0.0/16 counter name plain
            ip6 daddr fd00:244::/32 counter name plain; udp dport 4789 counter name plain; }'
    configure 1 auto
    configure 2 auto
    pods_connect
    fails nothing_was_plain
}

nothing_was_plain() {
    [[ $(nft reset counter bridge tap plain) == *"packets 0 "* ]]
}

node_without_a_key_is_unreachable() {
    configure 1 wireguard
    eventually published_key 1
    fails reaches pod1 10.244.2.2
    fails reaches pod2 10.244.1.2
}

pods_connect_encrypted() {
    configure 2 wireguard
    eventually published_key 2
    nft reset counter bridge tap plain
    pods_connect
    nothing_was_plain
    [ "$(stat -c %a /var/lib/kube-proxy1/wireguard.json)" = 600 ]
}

has_logged() {
    [[ $(journalctl -o cat -u kube-proxy1) == *"$1"* ]]
}

node_probes_pass_through_the_tunnel() {
    eventually grep -q node2 /var/lib/kube-proxy1/peers.json
    ip netns exec node2 nft 'table ip only_tunnel { chain input { type filter hook input priority 0
        iifname eth0 ip saddr 198.51.100.1 meta l4proto != udp drop; }; }'
    eventually grep -q '"preferred":{"HopLimit"' /var/lib/kube-proxy1/peers.json
    fails has_logged "node is unreachable"
    ip link set port2 nomaster
    eventually has_logged "node is unreachable"
    ip link set port2 master lan
    eventually has_logged "node is no longer avoided"
    ip netns exec node2 nft delete table ip only_tunnel
}

lost_device_leaks_nothing_and_returns_with_its_key() {
    local key
    key=$(published_key 1)
    systemctl stop kube-proxy1
    eventually reaches pod1 10.244.2.2
    ip -n node1 link delete keelson-wg
    fails reaches pod1 10.244.2.2
    systemctl start kube-proxy1
    pods_connect
    nothing_was_plain
    [ "$(published_key 1)" = "$key" ]
}

connection_survives_rotations() {
    local key reply
    systemd-run ip netns exec pod2 busybox nc -l -p 7 -e /bin/cat
    eventually ip netns exec pod2 grep -q ':0007 ' /proc/net/tcp6
    coproc ip netns exec pod1 busybox nc 10.244.2.2 7
    configure 1 wireguard 30s
    configure 2 wireguard 30s
    for node in 1 2 1; do
        key=$(published_key $node)
        eventually has_other_key $node "$key"
        echo "$key" >&"${COPROC[1]}"
        read -r -t 120 -u "${COPROC[0]}" reply
        [ "$reply" = "$key" ]
    done
    kill "$COPROC_PID"
    nothing_was_plain
}

rotation_waits_for_the_api() {
    configure 1 wireguard
    configure 2 wireguard 60s
    eventually has_other_key 2 "$(published_key 2)"
    pods_connect
    local key
    key=$(published_key 2)
    systemctl kill --signal STOP kube-apiserver
    eventually grep -q '"next":{' /var/lib/kube-proxy2/wireguard.json
    pods_connect
    systemctl kill --signal CONT kube-apiserver
    eventually has_other_key 2 "$key"
    pods_connect
}

vxlan_replaces_wireguard() {
    configure 1 vxlan
    configure 2 vxlan
    eventually routes_through 1 keelson-vxlan
    pods_connect
    fails ip -n node1 link show keelson-wg
}

"$@"
