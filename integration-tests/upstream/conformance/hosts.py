"""Debian hosts with sshd, on one bridge in the suite's network namespace."""

import os
import shutil
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from runner.paths import ROOT, TOOLS_DIR

BRIDGE = "hosts"
BOOT_SECONDS = 600
HOST_SCRIPT = ROOT / "integration-tests/nspawn-host.sh"


@dataclass(frozen=True)
class Host:
    number: int

    @property
    def name(self) -> str:
        return f"node-{self.number}"

    @property
    def address(self) -> str:
        return f"192.0.2.{self.number}"

    @property
    def ipv6_address(self) -> str:
        return f"2001:db8::{self.number}"

    def add_addresses(self, device: str) -> str:
        """A script."""
        return f"""
            ip address replace {self.address}/24 dev {device}
            ip address replace {self.ipv6_address}/64 dev {device} nodad
            ip link set {device} up
        """

    def ssh(self, script: str) -> list[str]:
        return ["ssh", self.address, f"set -e\n{script}"]

    def run(self, script: str) -> None:
        subprocess.run(self.ssh(script), check=True, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL)


# The suite itself. It is the hosts' default router, and has no route to anything else.
ROUTER = Host(1)
# Its disk has this address, and accepts the SSH key that is beside the disk.
EMULATED = Host(2)
VM_FILES = TOOLS_DIR / "e2e-vm"


def shell(script: str) -> None:
    subprocess.run(["sh", "-ec", script], check=True)


@contextmanager
def network(hosts: list[Host], key: Path) -> Iterator[None]:
    """Creates the bridge and the hosts' names, and makes ssh use the key. The mount namespace must be private."""
    settings = Path("/etc/ssh/ssh_config.d")
    names = "\n".join(["127.0.0.1 localhost", *(f"{host.address} {host.name}" for host in hosts)])
    shell(f"""
        mount -t tmpfs -o mode=755 none {settings}
        echo '{names}' > {settings / "names"}
        mount --bind {settings / "names"} /etc/hosts
        ip link add {BRIDGE} address 02:00:00:00:00:01 type bridge mcast_snooping 0
        {ROUTER.add_addresses(BRIDGE)}
    """)
    (settings / "hosts.conf").write_text(f"""
        IdentityFile {key}
        IdentitiesOnly yes
        BatchMode yes
        ConnectTimeout 60
        LogLevel ERROR
        StrictHostKeyChecking accept-new
        UserKnownHostsFile {settings / "known_hosts"}
    """)
    try:
        yield
    finally:
        shell(f"ip link delete {BRIDGE}; umount /etc/hosts {settings}")


def network_script(host: Host) -> str:
    return f"""
        ip link set lo up
        {host.add_addresses("eth0")}
        ip route replace default via {ROUTER.address}
        ip route replace ::/0 via {ROUTER.ipv6_address}
    """


@contextmanager
def connected_namespace(host: Host, file: Path) -> Iterator[None]:
    shell(f"""
        touch {file}
        unshare --net={file} true
        ip link add {host.name} up master {BRIDGE} type veth peer name eth0 netns {file}
        nsenter --net={file} sh -ec '{network_script(host)}'
    """)
    try:
        yield
    finally:
        shell(f"ip link delete {host.name}; umount --lazy {file}")


def wait_for_boot(host: Host, process: subprocess.Popen[bytes], console: Path) -> None:
    deadline = time.monotonic() + BOOT_SECONDS
    while subprocess.run(host.ssh("true"), check=False, capture_output=True, stdin=subprocess.DEVNULL).returncode:
        if process.poll() is not None or time.monotonic() > deadline:
            raise OSError(f"{host.name} did not boot; see {console}")
        time.sleep(1)


def create_root(host: Host, root: Path, key: Path) -> None:
    """A copy, because containerd cannot use overlayfs on an overlay."""
    subprocess.run(["cp", "-a", "--reflink=auto", TOOLS_DIR / "e2e-host/root", root], check=True)
    for program in ("containerd", "containerd-shim-runc-v2", "ctr"):
        shutil.copy(TOOLS_DIR / "containerd-2/bin" / program, root / "usr/bin")
    for path, content in {
        "root/.ssh/authorized_keys": key.with_suffix(".pub").read_text(),
        "etc/ssh/sshd_config.d/suite.conf": "UsePAM no\n",
        "etc/hostname": f"{host.name}\n",
        "etc/hosts": f"127.0.0.1 localhost\n{host.address} {host.name}\n",
        "etc/machine-id": f"{os.urandom(16).hex()}\n",
        "etc/resolv.conf": "",
    }.items():
        (root / path).parent.mkdir(exist_ok=True)
        (root / path).write_text(content)


@contextmanager
def container(host: Host, directory: Path, key: Path, logs: Path) -> Iterator[None]:
    """Boots a host with containerd 2 under systemd-nspawn, on this machine's kernel."""
    root, console = directory / host.name, logs / f"{host.name}-console.log"
    machine, namespace = f"keelson-e2e-{os.urandom(3).hex()}", directory / f"{host.name}.net"
    create_root(host, root, key)
    # Privileged pods need all capabilities.
    options = ["--resolv-conf=off", f"--network-namespace-path={namespace}", f"--directory={root}", "--capability=all"]
    with connected_namespace(host, namespace), console.open("w") as output:
        process = subprocess.Popen(
            [HOST_SCRIPT, "boot", machine, *options],
            # Specs expect that an unconfined container has no seccomp filter.
            env={**os.environ, "SYSTEMD_SECCOMP": "0"},
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            start_new_session=True,
        )
        try:
            wait_for_boot(host, process, console)
            host.run(f"set -- unlock-cgroups\n{HOST_SCRIPT.read_text()}")
            # nspawn also mounts the settings of a network namespace read-only if it did not create it. Host ports need
            # to change them.
            host.run("mount --bind /proc/sys/net /proc/sys/net; mount -o remount,bind,rw /proc/sys/net")
            yield
        finally:
            subprocess.run([HOST_SCRIPT, "remove", machine], check=True)
    process.wait()


@contextmanager
def virtual_machine(logs: Path) -> Iterator[None]:
    """Boots EMULATED under qemu's software emulation, with Debian 13's kernel and cgroup v2."""
    console = logs / f"{EMULATED.name}-console.log"
    qemu = [
        # Under qemu 7.2, the kernel can panic with corrupt flags where its allocator retries a cmpxchg16b.
        *("qemu-system-x86_64", "-accel", "tcg,thread=multi", "-cpu", "Westmere,-cx16", "-smp", "2", "-m", "4096"),
        *("-nodefaults", "-display", "none", "-serial", "stdio", "-kernel", "kernel", "-initrd", "initrd"),
        *("-append", "console=ttyS0 quiet systemd.ssh_auto=no net.ifnames=0 mitigations=off hugepages=256"),
        *("-drive", "file=disk,format=raw,if=virtio,cache=unsafe,snapshot=on"),
        *("-netdev", "tap,id=net,ifname=tap0,script=no,downscript=no", "-device", "virtio-net-pci,netdev=net,romfile="),
    ]
    shell(f"ip tuntap add tap0 mode tap; ip link set tap0 up master {BRIDGE}")
    with console.open("w") as output:
        process = subprocess.Popen(
            qemu, cwd=VM_FILES, stdin=subprocess.DEVNULL, stdout=output, stderr=output, start_new_session=True
        )
    try:
        wait_for_boot(EMULATED, process, console)
        EMULATED.run(network_script(EMULATED))
        yield
    finally:
        process.kill()
        process.wait()
        shell("ip link delete tap0")
