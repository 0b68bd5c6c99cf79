#!/bin/bash
# Makes the disk of a Debian machine with its own kernel, out of the folder of a base system.
# usage: virtual_machine.sh BASE FOLDER
set -euo pipefail
base=$1 folder=$2
export DEBIAN_FRONTEND=noninteractive LC_ALL=C
root=$folder/root
cp -a "$base" "$root"
cp /etc/resolv.conf "$root/etc/resolv.conf"

# Packages must not start their servers on the host that builds the disk.
printf '#!/bin/sh\nexit 101\n' > "$root/usr/sbin/policy-rc.d"
chmod +x "$root/usr/sbin/policy-rc.d"

# An initial file system with just what reaches the disk is unpacked sooner.
mkdir -p "$root/etc/initramfs-tools/conf.d"
printf 'MODULES=list\nCOMPRESS=lz4\nRESUME=none\n' > "$root/etc/initramfs-tools/conf.d/small"
printf 'virtio_pci\nvirtio_blk\next4\n' > "$root/etc/initramfs-tools/modules"

# In a mount namespace of its own, so that nothing stays mounted whatever happens.
unshare --mount bash -euc '
    mount -t proc proc "$0/proc"
    chroot "$0" apt-get update -qq
    chroot "$0" apt-get install -y -qq --no-install-recommends -o Dpkg::Options::=--force-unsafe-io \
        -o Dpkg::Options::=--force-confold linux-image-cloud-amd64 initramfs-tools lz4 zstd udev apparmor \
        e2fsprogs xfsprogs quota open-iscsi tgt multipath-tools nfs-kernel-server
' "$root" >/dev/null

# Answers commands on the second serial port: a line with a script in base64 in; a line with what it said and its status out.
cat > "$root/usr/local/sbin/agent" <<'AGENT'
#!/bin/bash
exec 3<>/dev/ttyS1
stty -F /dev/ttyS1 raw -echo
echo ready >&3
while read -r line <&3; do
    answer=$(bash -c "$(base64 -d <<<"$line")" 2>&1 </dev/null 3<&- | base64 -w0; echo " ${PIPESTATUS[0]}")
    echo "$answer" >&3
done
AGENT
chmod +x "$root/usr/local/sbin/agent"
cat > "$root/etc/systemd/system/agent.service" <<'UNIT'
[Service]
ExecStart=/usr/local/sbin/agent
Environment=HOME=/root KUBECONFIG=/var/lib/keelson/cluster/pki/admin.kubeconfig
KillMode=process

[Install]
WantedBy=multi-user.target
UNIT
# The machine's own address, which no network card brings.
cat > "$root/etc/systemd/system/address.service" <<'UNIT'
[Unit]
Before=network.target agent.service

[Service]
Type=oneshot
ExecStart=/usr/sbin/ip link set lo up
ExecStart=/usr/sbin/ip address add 192.0.2.1/32 dev lo

[Install]
WantedBy=multi-user.target
UNIT
chroot "$root" systemctl --quiet enable agent.service address.service
# Nothing that could take the processors away in the middle of a test.
chroot "$root" systemctl --quiet mask apt-daily.timer apt-daily-upgrade.timer dpkg-db-backup.timer e2scrub_all.timer fstrim.timer
# The storage test starts these.
chroot "$root" systemctl --quiet disable open-iscsi tgt multipathd nfs-server rpcbind
echo 'LABEL=programs /usr/local/bin ext4 ro 0 0' > "$root/etc/fstab"
echo one > "$root/etc/hostname"
rm -rf "$root"/var/cache/apt/archives/*.deb "$root"/var/lib/apt/lists/*

mv "$root"/boot/vmlinuz-* "$folder/kernel"
mv "$root"/boot/initrd.img-* "$folder/initrd"
truncate -s 6G "$folder/disk"
mke2fs -q -F -t ext4 -d "$root" "$folder/disk"
rm -rf "$root"
