"""Two events that every long-running client must survive: a crash of the API server, and a compaction of its history."""

import signal

from .checks import error_of, wait_for
from .cluster import Cluster
from .objects import resource

CONFIG_MAPS = "/api/v1/namespaces/kube-public/configmaps"
# The history is compacted early once it exceeds 64 MiB.
BALLAST_BYTES = 1_000_000
BALLAST_WRITES = 80


def crash_api_server(cluster: Cluster) -> None:
    cluster.restart("node-1", "kube-apiserver", stop_signal=signal.SIGKILL)


def compact_history(cluster: Cluster) -> None:
    """Returns once every resourceVersion from before the call has expired."""
    cluster.apply(resource("v1", "ConfigMap", "kube-public/ballast"))
    version = cluster.raw(CONFIG_MAPS)["metadata"]["resourceVersion"]
    for number in range(BALLAST_WRITES):
        data = {"text": str(number).ljust(BALLAST_BYTES, "x")}
        cluster.put(f"{CONFIG_MAPS}/ballast", resource("v1", "ConfigMap", "ballast", data=data))
    cluster.kubectl("delete", "--raw", f"{CONFIG_MAPS}/ballast")
    old_list = f"{CONFIG_MAPS}?resourceVersion={version}&resourceVersionMatch=Exact"
    wait_for("the history is compacted", lambda: "(Expired)" in error_of(lambda: cluster.raw(old_list)))
