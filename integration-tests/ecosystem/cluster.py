"""A scenario's view of its cluster."""

import functools
import json
import os
import re
import shutil
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path

from conformance import registry
from conformance.images import Image, Layer, busybox_layer
from runner import isolation
from runner.paths import TOOLS_DIR

from .checks import TIMEOUT_SECONDS, Failure, output, wait_for
from .objects import Object, is_true

KUBECTL = TOOLS_DIR / "kubernetes/bin/kubectl"


def layer(root: str = "e2e-root") -> Layer:
    """An empty layer, whose `programs` come from that tool's Debian system."""
    return Layer(TOOLS_DIR / root / "root")


@functools.cache
def base_layer() -> bytes:
    return busybox_layer(layer().root)


def kustomize(directory: Path) -> str:
    return output(KUBECTL, "kustomize", directory)


def image_in(manifests: str, name: str) -> str:
    """The reference by which the manifests pull the image whose repository ends with `name`."""
    found: set[str] = set(re.findall(rf"""[ ="']([\w./-]+/{re.escape(name)}:v?\w[\w.-]*)""", manifests))
    if len(found) != 1:
        raise Failure(f"expected one image {name} in the manifests, found {sorted(found)}")
    return found.pop()


def split_reference(reference: str) -> tuple[str, str, str]:
    """The registry host, repository and tag."""
    name, _, tag = reference.partition(":")
    host, _, repository = name.partition("/")
    if "." not in host:
        host, repository = "docker.io", name if repository else f"library/{name}"
    return host, repository, tag or "latest"


@dataclass
class Cluster:
    keelson: Path
    directory: Path
    # Where nodes and pods reach servers that the scenario starts.
    host_address: str
    # Deleted after the scenario.
    scratch: Path
    # Kept.
    logs: Path
    # The PATH on which the nodes found containerd.
    path: str | None
    uploaded: dict[str, str] = field(default_factory=dict)

    @property
    def kubeconfig(self) -> Path:
        return self.directory / "pki/admin.kubeconfig"

    def kubelet_root(self, node: str) -> Path:
        """Only the nodes of a local cluster have another directory than /var/lib/kubelet."""
        return self.directory / "nodes" / node / "var/lib/kubelet"

    def push(self, reference: str, content: Layer, **settings: object) -> None:
        """Lets nodes pull `reference`: busybox and `content`, with OCI settings such as Entrypoint and User."""
        host, repository, tag = split_reference(reference)
        registry.push(repository, tag, Image([base_layer(), content.archive()], settings), self.uploaded)
        registry.redirect({host}, self.host_address)

    def push_program(self, reference: str, program: Path, path: str = "", user: str = "65532:65532") -> None:
        """An image whose entrypoint is one static program."""
        path = path or f"/{program.name}"
        self.push(reference, layer().copy(path, program), Entrypoint=[path], User=user)

    def kubectl(self, *arguments: str | Path, stdin: str = "") -> str:
        cache = f"--cache-dir={self.scratch / 'kubectl'}"
        return output(KUBECTL, f"--kubeconfig={self.kubeconfig}", cache, *arguments, stdin=stdin)

    def apply(self, *manifests: str | Object, namespace: str = "") -> str:
        """Server-side apply of YAML texts and objects."""
        text = "".join(f"\n---\n{each if isinstance(each, str) else json.dumps(each)}" for each in manifests)
        return self.kubectl("apply", "--server-side", f"--namespace={namespace}", "-f-", stdin=text)

    def apply_when_admitted(self, *manifests: str | Object) -> None:
        """A new webhook or CRD may be unavailable for a moment after its operator is ready."""
        wait_for("the objects are admitted", lambda: self.apply(*manifests))

    def create_service_account(self, name: str, verbs: str, resources: str) -> None:
        """With a Role in the default namespace. Both lists are comma-separated."""
        self.kubectl("create", "serviceaccount", name)
        self.kubectl("create", "role", name, f"--verb={verbs}", f"--resource={resources}")
        self.kubectl("create", "rolebinding", name, f"--role={name}", f"--serviceaccount=default:{name}")

    def get(self, *arguments: str) -> Object:
        found: Object = json.loads(self.kubectl("get", "-ojson", *arguments))
        return found

    def items(self, *arguments: str) -> list[Object]:
        return list(self.get(*arguments)["items"])

    def raw(self, path: str) -> Object:
        found: Object = json.loads(self.kubectl("get", "--raw", path))
        return found

    def put(self, path: str, item: Object) -> None:
        """Much cheaper than `apply` for a large object."""
        self.kubectl("replace", "--raw", path, "--validate=false", "-f-", stdin=json.dumps(item))

    def exec(self, pod: str, script: str, namespace: str = "default") -> str:
        return self.kubectl("exec", "-n", namespace, pod, "--", "sh", "-ec", script).strip()

    def wait_for_condition(self, name: str, condition: str = "Ready", namespace: str = "default") -> None:
        wait_for(f"{name} is {condition}", lambda: is_true(self.get("-n", namespace, name), condition))

    def wait_for_rollout(self, namespace: str) -> None:
        """Waits for all Deployments, DaemonSets and StatefulSets."""
        for name in self.kubectl("get", "-n", namespace, "deployments,daemonsets,statefulsets", "-oname").split():
            self.kubectl("rollout", "status", "-n", namespace, name, f"--timeout={TIMEOUT_SECONDS}s")
            print(f"    {name} is rolled out", flush=True)

    def node_addresses(self) -> dict[str, str]:
        return {
            node["metadata"]["name"]: each["address"]
            for node in self.items("nodes")
            for each in node["status"]["addresses"]
            if each["type"] == "InternalIP"
        }

    def on_node(self, node: str, *command: str | Path) -> str:
        return output(self.keelson, "local", "exec", "--dir", self.directory, node, "--", *command)

    def restart(self, node: str, *daemons: str, stop_signal: signal.Signals = signal.SIGTERM) -> None:
        """Stops daemons of a node, and starts the ones beside `self.keelson`."""
        for daemon in daemons:
            pid = int((self.directory / "nodes" / node / "run" / f"{daemon}.pid").read_text().split()[0])
            os.kill(pid, stop_signal)
            wait_for(f"{daemon} on {node} has stopped", Path(f"/proc/{pid}").exists, False)
        isolation.start_daemons(self.keelson, self.directory, path=self.path)

    @contextmanager
    def server(self, name: str, *command: str | Path) -> Iterator[subprocess.Popen[bytes]]:
        """Runs a program outside the cluster."""
        with (self.logs / f"{name}.log").open("w") as log:
            process = subprocess.Popen(command, stdout=log, stderr=log, cwd=self.scratch, start_new_session=True)
        try:
            yield process
        finally:
            os.killpg(process.pid, signal.SIGKILL)
            process.wait()

    def save_diagnostics(self) -> None:
        for log in self.directory.glob("nodes/*/var/log/pods/*/*/*.log"):
            with suppress(FileNotFoundError):
                shutil.copy(log, self.logs / f"pod-{log.parents[1].name.split('_')[1]}-{log.parent.name}-{log.name}")
        for kind in ("pods", "events"):
            with suppress(Failure):
                (self.logs / f"{kind}.txt").write_text(self.kubectl("get", kind, "-A", "-owide"))
