"""The standard CSI sidecars."""

from runner.paths import TOOLS_DIR
from runner.tools import Tool

from .cluster import Cluster, image_in
from .scenario import go_programs

# By the name of the program and its image.
MODULES = {
    "csi-node-driver-registrar": "node-driver-registrar",
    "csi-provisioner": "external-provisioner/v6",
    "csi-snapshotter": "external-snapshotter/v8",
    "livenessprobe": "livenessprobe",
}


def sidecars(*names: str) -> dict[str, Tool]:
    return {
        name: go_programs(f"github.com/kubernetes-csi/{MODULES[name]}", f"cmd/{name}", pinned_in="csi")
        for name in names
    }


def push_sidecars(cluster: Cluster, manifests: str, *names: str) -> None:
    for name in names:
        cluster.push_program(image_in(manifests, name), TOOLS_DIR / name / "bin" / name, user="0")
