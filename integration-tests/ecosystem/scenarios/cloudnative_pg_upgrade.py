"""Keelson is upgraded from its last release underneath a CloudNativePG cluster that takes writes."""

from dataclasses import replace

from runner.tools import RELEASES, named

from ..checks import expect
from ..cluster import Cluster
from . import cloudnative_pg as database

RELEASE = f"release-{RELEASES[-1][:7]}"


def run(cluster: Cluster) -> None:
    def start_times() -> list[list[str]]:
        instances = database.status(cluster)["instanceNames"]
        return [database.query(cluster, name, "select pg_postmaster_start_time()") for name in instances]

    database.start_writing(cluster)
    before = start_times()
    cluster.restart("node-1", "kube-scheduler", "kube-controller-manager", "kube-apiserver")
    for node in cluster.node_addresses():
        cluster.restart(node, "kubelet", "kube-proxy", "keelson-gateway")
    database.check_rows(cluster)
    expect("PostgreSQL kept running", start_times(), before)
    database.fail_over(cluster)


SCENARIO = replace(database.SCENARIO, run=run, tools={**database.SCENARIO.tools, **named(RELEASE)}, release=RELEASE)
