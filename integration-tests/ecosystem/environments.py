"""Pods that run the programs of a conda environment in the tool cache.

An environment is too large for an image that is built in memory, and works only at its own path, so pods mount it there.
"""

from pathlib import Path

from runner.tools import Tool, conda

from .cluster import Cluster, layer
from .objects import Object

# What conda's packages expect of the system.
GLIBC = ("libdl.so.2", "libm.so.6", "libpthread.so.0", "libresolv.so.2", "librt.so.1", "libutil.so.1")


def python(conda_packages: str, pypi_packages: str) -> Tool:
    create = conda(f"python=3.13 pip {conda_packages}").script
    return Tool(f"{create} && env/bin/pip -q install {pypi_packages}", needs_micromamba=True)


def push_image(cluster: Cluster, reference: str, environment: Path) -> None:
    content = layer().programs("/usr/bin/locale", *(f"/lib/x86_64-linux-gnu/{name}" for name in GLIBC))
    cluster.push(reference, content, Env=[f"PATH={environment}/bin:/usr/bin:/bin", "HOME=/tmp"], User="1000:1000")


def volume(environment: Path) -> Object:
    return {"name": "programs", "hostPath": {"path": str(environment)}}


def mount(environment: Path) -> Object:
    return {"name": "programs", "mountPath": str(environment), "readOnly": True}
