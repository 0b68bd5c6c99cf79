# `release` fills the build root and the file lists from the Debian packages, so both formats have the same contents.
# The scripts call systemctl directly, because the build host lacks systemd's RPM macros.

%global __spec_install_post %{nil}
%global _build_id_links none
%global _buildhost reproducible
%global use_source_date_epoch_as_buildtime 1
%global clamp_mtime_to_source_date_epoch 1

# An upgrade restarts a running daemon; `keelson init` and `keelson join` enable it.
# A unit that `keelson` wrote for plain binaries would hide the package's.
%define daemon() %{expand:
AutoReqProv: no
Requires: keelson
%%description %1
Keelson is Kubernetes without etcd, Helm and add-ons. This package contains %2.
%%files %1 -f keelson-%1.files
%%post %1
[ -d /run/systemd/system ] || exit 0
own=/etc/systemd/system/%2.service
if [ "$1" = 1 ] && [ ! -L $own ] && grep -qs '^Description=Keelson ' $own; then
    enabled=$(systemctl is-enabled %2)
    mv $own $own.before-package
    [ "$enabled" != enabled ] || systemctl --quiet reenable %2
fi
systemctl daemon-reload
systemctl try-restart %2 || :
%%preun %1
[ "$1" != 0 ] || systemctl --quiet disable --now %2 || :
}

Name: keelson
Version: %{keelson_version}
Release: 1
Summary: Kubernetes for systemd hosts: administration command
License: Apache-2.0
AutoReqProv: no
Requires: glibc >= %{glibc_version}, libgcc, systemd >= 247, tar, gzip
Recommends: /usr/bin/curl, gnupg2

%description
Keelson is Kubernetes without etcd, Helm and add-ons. This package contains the
command that creates a cluster, issues its certificates and upgrades it.

%install
cp -al usr %{buildroot}/

%files -f keelson.files
%dir /usr/share/licenses/keelson

%post
systemd-sysusers keelson.conf
systemd-tmpfiles --create keelson.conf || :
[ -d /run/systemd/system ] || exit 0
systemctl daemon-reload
systemctl try-restart %{units} || :

%preun
[ "$1" != 0 ] || systemctl --quiet disable --now %{units} || :

%package control-plane
Summary: Kubernetes for systemd hosts: control plane
Requires: keelson-kube-apiserver, keelson-kube-controller-manager, keelson-kube-scheduler, keelson-node
Suggests: kubectl
%description control-plane
Everything for a control-plane node, which also runs pods.
%files control-plane

%package node
Summary: Kubernetes for systemd hosts: worker node
Requires: keelson-kube-proxy, keelson-kubelet
Recommends: keelson-gateway
%description node
Everything for a worker node.
%files node

%package kube-apiserver
Summary: Kubernetes for systemd hosts: API server and store
%daemon kube-apiserver kube-apiserver

%package kube-controller-manager
Summary: Kubernetes for systemd hosts: controllers
%daemon kube-controller-manager kube-controller-manager

%package kube-scheduler
Summary: Kubernetes for systemd hosts: scheduler
%daemon kube-scheduler kube-scheduler

%package kubelet
Summary: Kubernetes for systemd hosts: node agent
Requires: (containerd or containerd.io), (runc or crun), (container-selinux if selinux-policy)
# RHEL 10 has neither.
Recommends: (containernetworking-plugins or kubernetes-cni)
Recommends: restic
Conflicts: kubelet, kubernetes-node
%daemon kubelet kubelet

%package kube-proxy
Summary: Kubernetes for systemd hosts: node networking
Requires: iproute, nftables
%daemon kube-proxy kube-proxy

%package gateway
Summary: Kubernetes for systemd hosts: Ingress and Gateway API proxy
%daemon gateway keelson-gateway
