"""A cluster as users have it: Debian packages, installed with `keelson apply` on hosts with systemd."""

import json
import os
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from runner.paths import ROOT, TOOLS_DIR

from . import hosts, registry
from .hosts import Host
from .specs import Part

FIRST_CONTROL_PLANE = 11
VIRTUAL_ADDRESS = Host(100).address
PREPARE = ": > /etc/apt/sources.list; echo 'APT::Install-Recommends false;' > /etc/apt/apt.conf.d/offline"
# As docs/workloads/runtime-class.md describes.
ADD_RUNTIME_HANDLER = """
file=/etc/containerd/config.toml
plugin=io.containerd.grpc.v1.cri
if grep -q '^version = 3' $file; then plugin=io.containerd.cri.v1.runtime; fi
cat >> $file <<END
[plugins."$plugin".containerd.runtimes.test-handler]
runtime_type = "io.containerd.runc.v2"
[plugins."$plugin".containerd.runtimes.test-handler.options]
$(grep -m1 SystemdCgroup $file)
END
systemctl restart containerd
"""


def configuration(control_planes: list[Host], workers: list[Host], registries: set[str]) -> dict[str, object]:
    mirror = {"endpoint": [f"http://{hosts.ROUTER.address}:{registry.PORT}"]}
    return {
        "apiVersion": "config.keelson.dev/v1",
        "kind": "ClusterConfiguration",
        "api": {"virtualAddress": VIRTUAL_ADDRESS},
        "network": {"podCIDRs": ["10.244.0.0/16", "fd00:244::/56"], "serviceCIDRs": ["10.96.0.0/16", "fd00:96::/112"]},
        "loadBalancer": {"pools": [f"{Host(200).address}-{Host(250).address}"]},
        "registries": {"mirrors": dict.fromkeys(sorted(registries), mirror)},
        # The hosts share this machine's disk, of which a percentage can be hundreds of gigabytes.
        "kubelet": {
            "evictionHard": {"nodefs.available": "1Gi"},
            "imageGCHighThresholdPercent": 100,
            "enableSystemLogQuery": True,
        },
        "controlPlane": {"runWorkloads": not workers},
        "hosts": [
            {"name": host.name, "address": host.address, "role": "worker" if host in workers else "control-plane"}
            for host in control_planes + workers
        ],
    }


def run_logged(command: list[str | Path], log: Path, **variables: str) -> None:
    with log.open("w") as output:
        if subprocess.call(command, env={**os.environ, **variables}, stdout=output, stderr=output):
            raise OSError(f"{command[0]} failed; see {log}")


def save_journal(host: Host, logs: Path) -> None:
    with (logs / f"{host.name}-journal.log").open("w") as output:
        script = "journalctl --output=short-precise; keelson status"
        subprocess.call(host.ssh(script), stdin=subprocess.DEVNULL, stdout=output, stderr=output)


@contextmanager
def cluster(programs: Path, directory: Path, registries: set[str], logs: Path, part: Part) -> Iterator[Path]:
    """Yields the kubeconfig. Pods run on the control-plane nodes, or else on one emulated worker."""
    emulated = part.cluster == "emulated"
    control_planes = [Host(FIRST_CONTROL_PLANE + index) for index in range(1 if emulated else part.nodes)]
    workers = [hosts.EMULATED] if emulated else []
    directory.mkdir()
    key, file, kubeconfig = (directory / name for name in ("key", "cluster.yaml", "kubeconfig"))
    # The parts of a run share them.
    packages = directory.with_name("packages")
    with ExitStack() as stack:
        stack.callback(subprocess.call, ["rm", "-rf", "--one-file-system", directory])
        if not packages.exists():
            print("    building the packages", flush=True)
            build = ROOT / "deploy/packages/build"
            run_logged([build, programs, packages], logs / "packages.log", COMPRESSION="-Znone")
        print("    installing the hosts", flush=True)
        if emulated:
            key = hosts.VM_FILES / "key"
        else:
            subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", key], check=True)
        stack.enter_context(hosts.network(control_planes + workers, key))
        # With these, specs log in to the nodes.
        for name, value in {"KUBE_SSH_KEY_PATH": str(key), "KUBE_SSH_USER": "root"}.items():
            os.environ[name] = value
            stack.callback(os.environ.pop, name)
        for host in control_planes + workers:
            stack.enter_context(
                hosts.virtual_machine(logs) if host in workers else hosts.container(host, directory, key, logs)
            )
        for host in control_planes + workers:
            stack.callback(save_journal, host, logs)
            host.run(PREPARE)
            with (TOOLS_DIR / "crictl/crictl").open("rb") as crictl:
                subprocess.run(host.ssh("cat > /usr/bin/crictl; chmod +x /usr/bin/crictl"), check=True, stdin=crictl)
        file.write_text(json.dumps(configuration(control_planes, workers, registries)))
        options = [f"--release={packages}", f"--write-kubeconfig={kubeconfig}"]
        run_logged([programs / "keelson", "apply", "-f", file, *options], logs / "apply.log")
        for host in control_planes + workers:
            host.run(ADD_RUNTIME_HANDLER)
        yield kubeconfig
