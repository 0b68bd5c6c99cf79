"""What a scenario declares, and how its programs are installed."""

import importlib
import pkgutil
from collections.abc import Callable, Mapping
from dataclasses import dataclass

from runner.tools import GO_COMPILER_FLAGS, Tool, root_file_system

from . import scenarios
from .cluster import Cluster

MODULES = "integration-tests/ecosystem"
# Debian's programs for images, with their libraries.
DEBIAN = {
    "ecosystem-root": root_file_system(
        "bird2,conntrack,ipset,iptables,iproute2,postgresql-17,prometheus-node-exporter,rsyslog-kubernetes", "trixie"
    )
}


@dataclass(frozen=True)
class Scenario:
    run: Callable[[Cluster], None]
    # By their directory in the tool cache. With containerd-2, the nodes run it instead of the host's containerd.
    tools: Mapping[str, Tool]
    nodes: int = 1
    # Further options for `keelson local up`.
    options: tuple[str, ...] = ()
    # One of `tools`: an earlier Keelson that creates the cluster. `Cluster.restart` then upgrades a daemon.
    release: str | None = None


def go_programs(module: str, *packages: str, pinned_in: str, variables: Mapping[str, str] | None = None) -> Tool:
    """Builds packages of `module` into bin/, and links the module, for its manifests, as `module`.

    `pinned_in` is the directory of the go.mod below MODULES. Programs that share one compile their libraries once.
    The linker sets `variables`, in which $version is the module's version.
    """
    stamps = " ".join(f"-X {name}={value}" for name, value in (variables or {}).items())
    paths = " ".join(f"{module}/{package}".removesuffix("/.") for package in packages)
    return Tool(
        f"""
        export CGO_ENABLED=0 GOFLAGS='-buildvcs=false -trimpath'
        pins=$REPOSITORY/{MODULES}/{pinned_in}
        version=$(go list -C "$pins" -m -f '{{{{.Version}}}}' {module})
        go build -C "$pins" -gcflags='{GO_COMPILER_FLAGS}' -ldflags="-s -w {stamps}" -o "$PWD/bin/" {paths}
        ln -s "$(go list -C "$pins" -m -f '{{{{.Dir}}}}' {module})" module
        """,
        sources=f"{MODULES}/{pinned_in}/go.mod",
        needs_go=True,
    )


def discover() -> dict[str, Scenario]:
    names = sorted(module.name for module in pkgutil.iter_modules(scenarios.__path__))
    return {name.replace("_", "-"): importlib.import_module(f"{scenarios.__name__}.{name}").SCENARIO for name in names}
