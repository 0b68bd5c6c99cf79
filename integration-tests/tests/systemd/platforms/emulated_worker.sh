#!/bin/bash
# Makes the disk, kernel and initrd of a Debian 13 VM in the current directory. It is 192.0.2.2 and accepts the SSH key
# in the file `key`.
# usage: emulated_worker.sh arm64 | emulated_worker.sh selinux|e2e BASE-SYSTEM
set -euo pipefail
shopt -s nullglob
download=$(dirname "$0")/../../../../deploy/packages/download
export DEBIAN_FRONTEND=noninteractive LC_ALL=C SYSTEMCTL_SKIP_SYSV=1
packages=(containerd runc containernetworking-plugins nftables iproute2 kmod openssh-server busybox-static curl gpgv)

unpack() {
    for package; do
        dpkg-deb --fsys-tarfile "$package" | tar --extract --keep-directory-symlink --directory root
    done
}

if [ "$1" = arm64 ]; then
    # Maintainer scripts cannot run on this host, so the packages are only unpacked. Debian's largest pages are 16 KiB.
    "$download" trixie arm64 debs '?essential' systemd systemd-sysv dbus "${packages[@]}" linux-image-arm64-16k
    mkdir root
    unpack debs/base-files_*.deb debs/*.deb
    cp root/usr/share/base-passwd/passwd.master root/etc/passwd
    cp root/usr/share/base-passwd/group.master root/etc/group
    echo 'sshd:*:100:65534::/run/sshd:/usr/sbin/nologin' >> root/etc/passwd
    echo 'UsePAM no' > root/etc/ssh/sshd_config
    ssh-keygen -q -t ed25519 -N '' -f root/etc/ssh/ssh_host_ed25519_key
    ln -s /dev/null root/etc/systemd/system/systemd-udev-trigger.service
else
    if [ "$1" = selinux ]; then
        packages+=(selinux-policy-default)
    else
        packages+=(systemd systemd-sysv dbus crun nfs-common open-iscsi procps sudo xfsprogs)
    fi
    cp -a "$2" root
    cp /etc/resolv.conf root/etc/resolv.conf
    # Packages must not start their servers on this host.
    printf '#!/bin/sh\nexit 101\n' > root/usr/sbin/policy-rc.d
    chmod +x root/usr/sbin/policy-rc.d
    unshare --mount bash -euc '
        mount -t proc proc root/proc
        chroot root apt-get update -qq
        chroot root apt-get install -y -qq --no-install-recommends -o Dpkg::Options::=--force-unsafe-io "$@"
    ' bash "${packages[@]}" udev
    if [ "$1" = selinux ]; then
        # What `semanage permissive -a` does, which the manual asks for with Debian's policy.
        printf '(typepermissive %s)\n' kubelet_t dockerd_t > root/root/permissive.cil
        chroot root semodule --noreload --install /root/permissive.cil
    else
        # The suite's storage servers run in pods, which cannot load modules.
        printf '%s\n' nfsd iscsi_target_mod target_core_file > root/etc/modules-load.d/e2e.conf
        systemctl --quiet --root=root mask nfs-server.service nginx.service
        install -t root/usr/bin ../containerd-2/bin/{containerd*,ctr}
        # runc does its setup within the container's CPU limit. Emulated, that takes minutes at the specs' 20 millicores.
        ln -s /usr/bin/crun root/usr/local/sbin/runc
    fi
    rm -r root/usr/sbin/policy-rc.d root/var/cache/apt/archives/*.deb
    "$download" trixie amd64 debs linux-image-cloud-amd64
    unpack debs/linux-{image,binary,modules}-*.deb
fi

ssh-keygen -q -t ed25519 -N '' -f key
install -D -m 600 key.pub root/root/.ssh/authorized_keys
echo two > root/etc/hostname
echo '127.0.0.1 localhost two' > root/etc/hosts
: > root/etc/resolv.conf
tr -d - < /proc/sys/kernel/random/uuid > root/etc/machine-id
systemctl --quiet --root=root enable ssh.service
systemctl --quiet --root=root mask timers.target getty.target systemd-hwdb-update.service ldconfig.service
# On an emulated CPU a watchdog expires before it can be renewed.
mkdir -p root/etc/systemd/system/service.d
printf '[Service]\nWatchdogSec=0\nTimeoutStartSec=900\n' > root/etc/systemd/system/service.d/slow.conf

version=$(ls root/usr/lib/modules)
mv root/boot/vmlinuz-* kernel
# depmod decompresses every module, and most are for hardware.
(cd "root/usr/lib/modules/$version/kernel" && rm -rf sound drivers/net/{ethernet,wireless} &&
    find drivers -mindepth 1 -maxdepth 1 ! -name block ! -name net ! -name scsi ! -name target ! -name virtio \
        -exec rm -r {} +)
depmod --basedir root "$version"
mkdir -p early/{dev,root}
cp root/usr/bin/busybox early
{
    echo '#!/busybox sh'
    modprobe --dirname root --set-version "$version" --show-depends --all virtio_pci virtio_blk virtio_net crc32c_generic ext4 |
        awk '$1 == "insmod" && !seen[$2]++ { print $2 }' | while read -r module; do
        xz --decompress --stdout "$module" > "early/$(basename "$module" .xz)"
        echo "/busybox insmod /$(basename "$module" .xz)"
    done
    printf '/busybox %s\n' 'mount -t devtmpfs dev /dev' 'mount -t ext4 /dev/vda /root' \
        'ip address add 192.0.2.2/24 dev eth0' 'ip link set eth0 up' 'ip route add default via 192.0.2.1'
    echo 'exec /busybox switch_root /root /usr/lib/systemd/systemd'
} > early/init
chmod +x early/init
(cd early && find . | busybox cpio -o -H newc) > initrd

if [ "$1" = selinux ]; then
    chroot root setfiles -m -F /etc/selinux/default/contexts/files/file_contexts /
fi
truncate -s 6G disk
mke2fs -q -F -t ext4 -d root disk
rm -rf root debs early
