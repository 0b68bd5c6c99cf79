#!/bin/bash
# Fills the working directory with the images of a kubeadm cluster, under the names that kubeadm expects.
# usage: kubeadm.sh HOST-ROOT ADD-ON-PROGRAMS KUBERNETES-PROGRAMS...
set -euo pipefail
# shellcheck disable=SC2034 # functions.sh reads it.
host_root=$(realpath "$1")
addons=$2
shift 2
# shellcheck source=/dev/null
source "$(dirname "$0")/functions.sh"
environment='"Env": ["PATH=/usr/local/bin:/usr/sbin:/usr/bin:/bin"]'

add_go_programs() {
    install -D -t layer/usr/local/bin "$@"
    # conda-forge's programs name a loader, although they link no library.
    install -D /lib64/ld-linux-x86-64.so.2 layer/lib64/ld-linux-x86-64.so.2
}

add_busybox() {
    install -D unpacked/bin/busybox layer/bin/busybox
    for applet in $(layer/bin/busybox --list | grep -vx -e busybox -e ip); do ln -s busybox "layer/bin/$applet"; done
    mkdir -m 1777 layer/tmp
}

add_network_programs() {
    add_busybox
    add_programs /usr/sbin/{conntrack,ipset,xtables-nft-multi} /bin/ip
    cp -a unpacked/usr/lib/x86_64-linux-gnu/xtables layer/usr/lib/x86_64-linux-gnu
    install -D /lib/x86_64-linux-gnu/libm.so.6 layer/lib/x86_64-linux-gnu/libm.so.6
    install -D -m 644 unpacked/etc/protocols layer/etc/protocols
    for link in ip{,6}tables{,-save,-restore}; do ln -s xtables-nft-multi "layer/usr/sbin/$link"; done
}

apt-get update -q
download packages busybox-static conntrack ipset
# The hosts have these already.
(cd packages && apt-get download -q iptables iproute2 netbase libbpf1 libelf1 libmnl0 libnftnl11 libxtables12)
for package in packages/*.deb; do dpkg-deb -x "$package" unpacked; done

mkdir addons
add_busybox
write_image addons/pause.tar registry.k8s.io/pause:test '{"Entrypoint": ["/bin/sleep", "inf"]}'
add_busybox
write_image addons/busybox.tar docker.io/library/busybox:test "{$environment}"
add_go_programs "$addons"/etcd{,utl}
write_image etcd.tar registry.k8s.io/etcd:3.7.2 "{$environment}"
add_go_programs "$addons/coredns"
write_image addons/coredns.tar registry.k8s.io/coredns/coredns:v1.15.0 '{"Entrypoint": ["/usr/local/bin/coredns"]}'
add_go_programs "$addons/agnhost"
write_image addons/agnhost.tar registry.k8s.io/agnhost:test '{"Entrypoint": ["/usr/local/bin/agnhost"]}'
add_network_programs
add_go_programs "$addons/kube-router"
write_image addons/kube-router.tar docker.io/cloudnativelabs/kube-router:test "{$environment}"

for programs; do
    version=$("$programs/kubeadm" version --output short)
    mkdir "${version%.*}"
    for name in kube-apiserver kube-controller-manager kube-scheduler kube-proxy; do
        [ "$name" != kube-proxy ] || add_network_programs
        add_go_programs "$programs/$name"
        write_image "${version%.*}/$name.tar" "registry.k8s.io/$name:$version" "{$environment}"
    done
done
rm -r packages unpacked
