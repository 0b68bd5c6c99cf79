"""Stand-ins for the suite's images that configure the node's kernel: NFS and iSCSI servers, and an AppArmor loader."""

from pathlib import Path

from .images import PAUSE, Image, Layer, busybox_layer

# usage: server [-G GROUP] [DIRECTORY]
NFS_SERVER = """#!/bin/sh -e
if [ "$1" = -G ]; then
    chgrp "$2" /exports
    chmod 070 /exports
fi
echo 'Hello from NFS!' > /exports/index.html
mount -t nfsd nfsd /proc/fs/nfsd
rpcbind
exportfs -i -o rw,fsid=0,insecure,no_root_squash,no_subtree_check '*:/exports'
rpc.mountd
rpc.nfsd --grace-time 10 --lease-time 10 2
trap 'rpc.nfsd 0; exportfs -au; exportfs -f; exit 0' TERM
echo 'NFS started'
sleep 86400 & wait
"""
# usage: server IQN
ISCSI_SERVER = """#!/bin/sh -e
disk=/srv/iscsi/$1
store=/sys/kernel/config/target/core/fileio_0/${1##*.}
target=/sys/kernel/config/target/iscsi/$1
size=$((160 << 20))
mkdir /content
echo 'Hello from iscsi' > /content/index.html
truncate -s $size "$disk"
/usr/sbin/mke2fs -q -t ext4 -d /content "$disk"
mkdir -p "$store" "$target/tpgt_1/lun/lun_0" "$target/tpgt_1/np/127.0.0.1:3260"
echo "fd_dev_name=$disk,fd_dev_size=$size,fd_buffered_io=1" > "$store/control"
echo 1 > "$store/enable"
cat /proc/sys/kernel/random/uuid > "$store/wwn/vpd_unit_serial"
cd "$target/tpgt_1"
ln -s "$store" lun/lun_0/disk
echo 0 > attrib/authentication
echo 0 > attrib/demo_mode_write_protect
echo 1 > attrib/generate_node_acls
echo 1 > enable
trap 'echo 0 > enable; rm lun/lun_0/disk "$disk"; rmdir lun/lun_0 np/* "$PWD" "$target" "$store"; exit 0' TERM
echo 'iscsi target started'
sleep 86400 & wait
"""
APPARMOR_LOADER = """#!/bin/sh -e
apparmor_parser --replace --skip-cache /profiles/*
trap 'exit 0' TERM
sleep 86400 & wait
"""


def build(root: Path) -> dict[str, Image]:
    """The images by repository."""
    base = busybox_layer(root)

    def server(layer: Layer, script: str, *files: str) -> Image:
        for file in files:
            layer.copy(f"/etc/{file}", root / "etc" / file, 0o644)
        return Image([base, layer.text("/server", script, 0o755).archive()], {"Entrypoint": ["/server"]})

    nfs = Layer(root).programs(*(f"/usr/sbin/{name}" for name in ("exportfs", "rpc.mountd", "rpc.nfsd", "rpcbind")))
    nfs.text("/var/lib/nfs/etab", "").text("/var/lib/nfs/rmtab", "").directory("/var/lib/nfs/v4recovery")
    nfs.directory("/run/rpcbind")
    iscsi = Layer(root).programs("/usr/sbin/mke2fs")
    return {
        "e2e-test-images/apparmor-loader": server(Layer(root).programs("/usr/sbin/apparmor_parser"), APPARMOR_LOADER),
        "e2e-test-images/volume/nfs": server(nfs, NFS_SERVER, "netconfig", "passwd", "protocols", "rpc", "services"),
        "e2e-test-images/volume/iscsi": server(iscsi, ISCSI_SERVER, "mke2fs.conf"),
        # Provisions nothing. Every spec of the NFS driver waits for this pod, also if its volume is static.
        "sig-storage/nfs-provisioner": server(Layer(root), PAUSE),
    }
