#!/bin/bash
# Steps of the network storage test. They run in the VM, against tgt and the kernel's NFS server on the same machine.
# usage: network_storage.sh STEP
set -euxo pipefail
target=iqn.2026-01.com.example:disks
client=iqn.2026-01.com.example:client
iscsi="iqn: '$target', targetPortal: 127.0.0.1, initiatorName: '$client', chapAuthSession: true, secretRef: {name: chap}"

eventually() {
    local deadline=$((SECONDS + 400))
    until "$@"; do
        ((SECONDS < deadline)) || { kubectl get events --field-selector=type=Warning; return 1; }
        sleep 5
    done
}
create() { kubectl create --validate=false -f -; }
ready() { eventually kubectl wait --for=condition=Ready --timeout=60s pod "$@"; }
has_event() { kubectl get --raw /api/v1/namespaces/default/events | grep -o "$1"; }
is_empty() { local found; found=$("$@") && [ -z "$found" ]; }
tgt() { tgtadm --lld iscsi "$@"; }
chap() {
    kubectl create secret generic chap --type=kubernetes.io/iscsi-chap \
        --from-literal=node.session.auth.username=user --from-literal=node.session.auth.password="$1"
}

# usage: volume NAME SOURCE [MODES]
volume() {
    local shared="storageClassName: '', ${3:-accessModes: [ReadWriteOnce]}"
    cat <<END
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: $1}
spec: {$shared, capacity: {storage: 32Mi}, $2}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: $1}
spec: {$shared, volumeName: $1, resources: {requests: {storage: 32Mi}}}
END
}

# usage: pod NAME CLAIM [USE]
pod() {
    local mount='volumeMounts: [{name: data, mountPath: /data}]'
    cat <<END
---
apiVersion: v1
kind: Pod
metadata: {name: $1}
spec:
  terminationGracePeriodSeconds: 1
  securityContext: {runAsUser: 0, fsGroup: 2000}
  containers: [{name: web, image: 'keelson.dev/web:1', ${3:-$mount}}]
  volumes: [{name: data, persistentVolumeClaim: {claimName: $2}}]
END
}

start_servers() {
    mkdir -p /srv/nfs
    echo '/srv/nfs 127.0.0.1(rw,no_root_squash,no_subtree_check)' > /etc/exports
    echo $'defaults {\nfind_multipaths yes\n}' > /etc/multipath.conf
    systemctl start tgt multipathd iscsid nfs-server
    tgt --mode target --op new --tid 1 --targetname $target
    for lun in 1 2 3; do
        truncate -s 32M /srv/lun$lun
        tgt --mode logicalunit --op new --tid 1 --lun $lun --backing-store /srv/lun$lun
    done
    tgt --mode target --op bind --tid 1 --initiator-name $client
    tgt --mode account --op new --user user --password correct-password
    tgt --mode account --op bind --tid 1 --user user
}

wrong_password_is_reported() {
    chap wrong-password
    { volume files "iscsi: {$iscsi, lun: 1, portals: ['127.0.0.2:3260']}"; pod first files; } | create
    eventually has_event 'authorization failure'
    if has_event wrong-password; then return 1; fi
    kubectl delete secret chap
    chap correct-password
    ready first
}

pods_share_sessions_and_a_multipath_device() {
    {
        pod second files
        volume raw "iscsi: {$iscsi, lun: 2}" 'accessModes: [ReadWriteOnce], volumeMode: Block'
        pod raw raw 'volumeDevices: [{name: data, devicePath: /dev/data}]'
    } | create
    ready second raw
    kubectl exec first -- sh -c 'echo kept > /data/file; grep -E "^/dev/(mapper/|dm-).* /data ext4" /proc/mounts'
    [ "$(kubectl exec second -- stat -c %g /data/file)" = 2000 ]
    kubectl exec raw -- sh -c 'echo block > /dev/data; sync'
    [ "$(head -c 5 /srv/lun2)" = block ]
    # Two paths to LUN 1 and one to LUN 2.
    [ "$(echo /sys/block/sd* | wc -w)" = 3 ]
    [ "$(kubectl get volumeattachments -o 'jsonpath={..attached}')" = 'true true' ]
}

last_pod_disconnects_after_a_kubelet_restart() {
    systemctl restart kubelet
    kubectl delete pod first raw
    kubectl exec second -- sh -c 'echo too >> /data/file; sync'
    kubectl delete pod second
    eventually is_empty kubectl get volumeattachments -o name
    is_empty ls /sys/class/iscsi_session
    if grep -r correct-password /etc/iscsi; then return 1; fi
    e2fsck -fn /srv/lun1
}

read_only_lun_stays_unchanged() {
    md5sum /srv/lun1 > /tmp/sum
    { volume shared "iscsi: {$iscsi, lun: 1}" 'accessModes: [ReadOnlyMany]'; pod reader shared; } | create
    ready reader
    [ "$(kubectl exec reader -- sh -c 'touch /data/new || cat /data/file')" = $'kept\ntoo' ]
    kubectl delete pod reader
    eventually is_empty ls /sys/class/iscsi_session
    md5sum --check /tmp/sum
}

# The VM has no Fibre Channel adapter, so an iSCSI session that has not been scanned takes its place.
lun_is_found_by_wwid() {
    tgt --mode account --op unbind --tid 1 --user user
    tgt --mode target --op bind --tid 1 --initiator-address ALL
    for operation in --op=new '--op=update --name=node.session.scan --value=manual' --login; do
        xargs iscsiadm --mode node --targetname $target --portal 127.0.0.1 <<<"$operation"
    done
    { volume wwid "fc: {wwids: ['360000000000000000e00000000010003'], fsType: ext3}"; pod wwid wwid; } | create
    ready wwid
    kubectl exec wwid -- sh -c 'echo found > /data/file'
    kubectl delete pod wwid
    eventually is_empty kubectl get volumeattachments -o name
    [ "$(debugfs -R 'cat file' /srv/lun3)" = found ]
}

nfs_versions_share_an_export() {
    for version in 3 4; do
        volume nfs$version "nfs: {server: 127.0.0.1, path: /srv/nfs}, mountOptions: [vers=$version]"
        pod nfs$version nfs$version
    done | create
    ready nfs3 nfs4
    kubectl exec nfs3 -- sh -c 'echo three > /data/file'
    kubectl exec nfs4 -- sh -c 'echo four >> /data/file'
    kubectl delete pod nfs3 nfs4
    [ "$(cat /srv/nfs/file)" = $'three\nfour' ]
    eventually is_empty sed -n '/kubernetes.io~nfs/p' /proc/mounts
}

"$1"
