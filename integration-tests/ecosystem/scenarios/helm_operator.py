"""Operator SDK's Helm operator with its sample chart: install, hooks, upgrade, drift correction and removal."""

from runner.paths import TOOLS_DIR

from ..checks import expect, wait_for
from ..cluster import Cluster, image_in, kustomize, layer
from ..objects import resource
from ..scenario import Scenario, go_programs

TOOL = TOOLS_DIR / "helm-operator"
SAMPLE = TOOL / "module/testdata/helm/memcached-operator"
IMAGE = "registry.test/listener:1"


def install(cluster: Cluster) -> None:
    manifests = kustomize(SAMPLE / "config/default")
    content = layer().copy("/helm-operator", TOOL / "bin/helm-operator").copy("/watches.yaml", SAMPLE / "watches.yaml")
    content.tree("/helm-charts", SAMPLE / "helm-charts")
    cluster.push(image_in(manifests, "memcached-operator"), content, Entrypoint=["/helm-operator", "run"], User="1001")
    # The chart only needs its workload to listen on a port.
    script = "#!/bin/sh\ntrap exit TERM\nhttpd -f -p 11211 & wait\n"
    cluster.push(IMAGE, layer().text("/usr/local/bin/memcached", script, 0o755))
    cluster.apply(*(each for each in manifests.split("\n---\n") if "\nkind: ServiceMonitor" not in each))
    cluster.wait_for_rollout("memcached-operator-system")


def run(cluster: Cluster) -> None:
    def ready() -> int:
        return int(cluster.get("statefulset/cache-memcached")["status"]["readyReplicas"])

    install(cluster)
    for replicas in (1, 2):
        values = {"image": IMAGE, "replicaCount": replicas, "pdbMinAvailable": replicas, "AntiAffinity": "soft"}
        cluster.apply(resource("cache.example.com/v1alpha1", "Memcached", "cache", spec=values))
        wait_for(f"the release has {replicas} ready pods", ready, replicas)
        wait_for("its hook has run", lambda: cluster.get("pdb/cache-memcached")["spec"]["minAvailable"], replicas)

    cluster.kubectl("scale", "statefulset/cache-memcached", "--replicas=3")
    cluster.kubectl("delete", "service/cache-memcached")
    wait_for("a manual edit is reverted", lambda: cluster.get("statefulset/cache-memcached")["spec"]["replicas"], 2)
    wait_for("a deleted Service is restored", lambda: cluster.get("service/cache-memcached"))
    releases = cluster.items("secrets", "-l", "owner=helm,status=deployed")
    expect("there was one upgrade", [each["metadata"]["labels"]["version"] for each in releases], ["2"])

    cluster.kubectl("delete", "memcached/cache")
    wait_for("the release is uninstalled", lambda: cluster.items("statefulsets,pods,secrets"), [])


PROGRAM = go_programs("github.com/operator-framework/operator-sdk", "cmd/helm-operator", pinned_in="client-0.33")
SCENARIO = Scenario(run, {TOOL.name: PROGRAM})
