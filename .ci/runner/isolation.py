"""Local clusters for third-party software, in namespaces that have no route to any other host."""

import json
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import NoReturn

from . import tools
from .outcome import mark_tests_started
from .paths import ROOT

INSIDE = "KEELSON_SUITE_ISOLATED"
# bash stays as process 1 to reap the daemons. The e2e suite enters that process's mount namespace to act on "the node".
ISOLATE = (
    *("unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc", "bash", "-ec"),
    'mount --make-rshared /; mount -t tmpfs none /etc/containerd; ip link set lo up; "$@"; exit',
    "bash",
)


def run(suite: Callable[[Path], bool], needed: Mapping[str, tools.Tool], packages: str = "test") -> int:
    """Installs the tools, then starts this program again in new namespaces, where `suite` gets a scratch directory."""
    if INSIDE in os.environ:
        # Short, because the paths of the nodes' Unix sockets begin with it.
        scratch = Path(f"/var/tmp/keelson-e2e-{os.urandom(3).hex()}")
        scratch.mkdir()
        try:
            return 0 if suite(scratch) else 1
        finally:
            subprocess.run(["rm", "-rf", "--one-file-system", scratch], check=False)
    if os.geteuid() != 0:
        raise ValueError("the suite needs root")
    subprocess.run([ROOT / "deploy/install-packages", packages], check=True)
    for name, tool in needed.items():
        tools.install(name, tool)
    mark_tests_started()
    environment = {**os.environ, INSIDE: "1", "PATH": f"{os.environ['PATH']}:/usr/sbin:/sbin"}
    # After Ctrl-C, wait while the process inside deletes its cluster.
    signal.signal(signal.SIGINT, lambda *_: None)
    return subprocess.call([*ISOLATE, sys.executable, *sys.orig_argv[1:]], env=environment)


def exit_with(main: Callable[[], int]) -> NoReturn:
    try:
        sys.exit(main())
    except (ValueError, OSError, subprocess.CalledProcessError, tools.InstallError) as error:
        sys.exit(f"error: {error}")
    except KeyboardInterrupt:
        print("interrupted", file=sys.stderr)
        sys.exit(128 + signal.SIGINT)


def start_daemons(keelson: Path, directory: Path, *options: str, path: str | None = None) -> None:
    """Creates the cluster, or starts the daemons that are not running."""
    up: list[str | Path] = [keelson, "local", "up", "--isolated", "--timeout=300", "--dir", directory, *options]
    environment = {**os.environ, "PATH": path or os.environ["PATH"]}
    subprocess.run(up, check=True, env=environment, stdout=subprocess.DEVNULL, start_new_session=True)


@contextmanager
def cluster(keelson: Path, directory: Path, logs: Path, *options: str, path: str | None = None) -> Iterator[str]:
    """Yields the address at which nodes and pods reach this process."""
    try:
        start_daemons(keelson, directory, *options, path=path)
        bridges = json.loads(subprocess.check_output(["ip", "-json", "-4", "address", "show", "type", "bridge"]))
        yield next(each for each in bridges if each)["addr_info"][0]["local"]
    finally:
        for log in directory.glob("*/*/log/*.log"):
            shutil.copy(log, logs / f"{log.parents[1].name}-{log.name}")
        subprocess.run([keelson, "local", "down", "--dir", directory], check=False, stdout=subprocess.DEVNULL)
