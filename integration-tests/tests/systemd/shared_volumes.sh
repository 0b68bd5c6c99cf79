#!/bin/bash
# Steps of the NFS provisioner's test. They run in the VM, against the kernel's NFS server on the same machine.
# usage: shared_volumes.sh STEP
set -euxo pipefail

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
has_field() { [ "$(kubectl get "$1" -o "jsonpath={$2}")" = "$3" ]; }
volume_of() { kubectl get pvc "$1" -o 'jsonpath={.spec.volumeName}'; }
is_mounting() { grep -qsa 'keelson.dev~nf[s]' /proc/[0-9]*/cmdline; }
is_deleted() { local found; found=$(kubectl get pv "$1" --ignore-not-found -o name) && [ -z "$found" ]; }

# usage: class NAME PARAMETERS [FIELDS]
class() {
    cat <<END
---
{apiVersion: storage.k8s.io/v1, kind: StorageClass, metadata: {name: $1}, provisioner: keelson.dev/nfs,
  parameters: {server: 127.0.0.1, $2}, ${3:-}}
END
}

# usage: claim NAME CLASS [FIELDS]
claim() {
    cat <<END
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: $1}
spec: {storageClassName: $2, accessModes: [ReadWriteMany], resources: {requests: {storage: 1Mi}}, ${3:-}}
END
}

# usage: pod NAME CLAIM
pod() {
    cat <<END
---
apiVersion: v1
kind: Pod
metadata: {name: $1}
spec:
  terminationGracePeriodSeconds: 1
  securityContext: {runAsUser: 1000, runAsGroup: 1000}
  containers: [{name: web, image: 'keelson.dev/web:1', volumeMounts: [{name: data, mountPath: /data}]}]
  volumes: [{name: data, persistentVolumeClaim: {claimName: $2}}]
END
}

start_server() {
    mkdir -p /srv/nfs/other /srv/squashed
    echo kept > /srv/nfs/other/file
    cat > /etc/exports <<END
/srv/nfs 127.0.0.1(rw,no_root_squash,no_subtree_check)
/srv/squashed 127.0.0.1(rw,root_squash,no_subtree_check)
END
    # The grace period after each start would only slow the test down.
    mkdir -p /etc/nfs.conf.d
    printf '[nfsd]\ngrace-time=10\nlease-time=10\n' > /etc/nfs.conf.d/grace.conf
    systemctl restart nfs-server
    {
        class shared 'path: /srv/nfs' 'allowVolumeExpansion: true, mountOptions: [hard, noexec]'
        class retained 'path: /srv/nfs, mountPermissions: "2777"' \
            'reclaimPolicy: Retain, volumeBindingMode: WaitForFirstConsumer, mountOptions: [vers=3]'
        class squashed 'path: /srv/squashed'
        class copied 'share: /srv/nfs'
    } | create
}

invalid_requests_are_refused() {
    {
        claim copied copied
        claim block shared 'volumeMode: Block'
        claim clone shared 'dataSource: {kind: PersistentVolumeClaim, name: block}'
    } | create
    eventually has_event 'use path'
    eventually has_event 'volumeMode must be Filesystem'
    eventually has_event 'remove dataSource'
    kubectl delete pvc copied block clone
}

missing_mount_helper_is_reported() {
    claim files shared | create
    eventually has_field pvc/files .status.phase Bound
    mv /sbin/mount.nfs /sbin/mount.nfs.away
    { pod first files; pod second files; } | create
    eventually has_event 'install the package nfs-common'
    mv /sbin/mount.nfs.away /sbin/mount.nfs
}

pods_share_a_new_directory() {
    { claim archive retained; pod archive archive; claim squashed squashed; pod squashed squashed; } | create
    ready first second archive
    kubectl exec first -- sh -c 'mkdir -m 0700 /data/private && echo one > /data/private/file'
    kubectl exec second -- sh -c 'echo two >> /data/private/file && grep " /data nfs4 .*noexec.*,hard," /proc/mounts'
    kubectl exec archive -- sh -c 'echo old > /data/file && grep " /data nfs .*vers=3" /proc/mounts'
    [ "$(cat "/srv/nfs/default-files-$(volume_of files)/private/file")" = $'one\ntwo' ]
    [ "$(stat -c %a /srv/nfs/default-archive-* /srv/nfs/default-files-* | xargs)" = '2777 777' ]
    if grep 'keelson.dev~nfs' /proc/mounts /run/mount/utab; then return 1; fi
}

root_squash_is_explained() {
    eventually has_event 'cannot create /srv/squashed/[^"]*no_root_squash'
    chown nobody /srv/squashed
    ready squashed
    kubectl exec squashed -- sh -c 'mkdir -m 0700 /data/private && echo secret > /data/private/file'
}

claim_is_expanded() {
    kubectl patch pvc files -p '{"spec": {"resources": {"requests": {"storage": "2Gi"}}}}'
    eventually has_field pvc/files .status.capacity.storage 2Gi
}

status_lists_the_volumes() {
    # Other sections may report the slowness of the VM.
    keelson status > /tmp/status || true
    grep -E 'default/files +NFS 127.0.0.1 +2.0 GiB .* not backed up +ok' /tmp/status
}

lost_directory_is_not_replaced() {
    local directory
    directory=/srv/nfs/default-files-$(volume_of files)
    kubectl exec first -- sh -c 'ln -s ../other /data/relative && ln -s /srv/nfs/other /data/absolute'
    kubectl delete pod first second archive squashed
    mv "$directory" /srv/nfs/away
    pod third files | create
    eventually has_event 'the data of PersistentVolume [^ ]* is missing'
    [ ! -e "$directory" ]
    mv /srv/nfs/away "$directory"
    ready third
    [ "$(kubectl exec third -- cat /data/private/file)" = $'one\ntwo' ]
    kubectl delete pod third
}

deletion_resumes_after_an_outage_and_a_kill() {
    local volume
    volume=$(volume_of files)
    # Dropped packets make a mount hang, whereas a stopped server would refuse it.
    nft add table inet outage
    nft add chain inet outage input '{ type filter hook input priority 0; }'
    nft add rule inet outage input tcp dport 2049 drop
    kubectl delete pvc files
    eventually is_mounting
    # Local volumes are still mounted and removed meanwhile.
    { claim local standard | sed s/ReadWriteMany/ReadWriteOnce/; pod local local; } | create
    ready local
    local local_volume
    local_volume=$(volume_of local)
    kubectl delete pod/local pvc/local
    eventually is_deleted "$local_volume"
    has_field "pv/$volume" .status.phase Released

    systemctl kill --kill-whom=main --signal=KILL kubelet
    nft delete table inet outage
    eventually is_deleted "$volume"
    [ ! -e "/srv/nfs/default-files-$volume" ]
    [ "$(cat /srv/nfs/other/file)" = kept ]
    if grep 'keelson.dev~nfs' /proc/mounts; then return 1; fi
}

retained_directory_stays() {
    local volume
    volume=$(volume_of archive)
    kubectl delete pvc archive
    eventually has_field "pv/$volume" .status.phase Released
    has_field "pv/$volume" .metadata.labels ''
    [ "$(cat "/srv/nfs/default-archive-$volume/file")" = old ]
    kubectl patch pv "$volume" -p '{"spec": {"persistentVolumeReclaimPolicy": "Delete"}}'
    eventually is_deleted "$volume"
    [ "$(ls /srv/nfs)" = other ]
}

squashed_deletion_is_explained() {
    local volume
    volume=$(volume_of squashed)
    kubectl delete pvc squashed
    eventually has_event 'cannot remove /srv/squashed/[^"]*root_squash'
    rm -r "/srv/squashed/default-squashed-$volume"
    eventually is_deleted "$volume"
}

"$1"
