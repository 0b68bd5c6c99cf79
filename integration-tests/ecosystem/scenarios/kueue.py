"""Kueue: quota admission and preemption of Jobs, and its aggregated API."""

from runner.paths import TOOLS_DIR

from ..checks import expect, wait_for
from ..cluster import Cluster, image_in, kustomize
from ..objects import Object, pod, resource, shell
from ..scenario import Scenario, go_programs

TOOL = TOOLS_DIR / "kueue"
API = "kueue.x-k8s.io/v1beta2"


def job(name: str, priority: str) -> Object:
    """Takes the whole quota until /tmp/done exists."""
    container = shell("until [ -e /tmp/done ]; do sleep 1; done; sleep 1", resources={"requests": {"cpu": "100m"}})
    template = {"spec": pod(name, container, restartPolicy="Never")["spec"]}
    result = resource("batch/v1", "Job", name, spec={"template": template, "backoffLimit": 0})
    result["metadata"]["labels"] = {"kueue.x-k8s.io/queue-name": "team", "kueue.x-k8s.io/priority-class": priority}
    return result


def run(cluster: Cluster) -> None:
    def running() -> list[str]:
        pods = cluster.items("pods", "--field-selector=status.phase=Running")
        return [each["metadata"]["labels"]["job-name"] for each in pods]

    manifests = kustomize(TOOL / "module/config/default")
    cluster.push_program(image_in(manifests, "kueue"), TOOL / "bin/kueue", "/manager")
    cluster.apply(manifests)
    cluster.wait_for_rollout("kueue-system")
    flavor = {"name": "any", "resources": [{"name": "cpu", "nominalQuota": "100m"}]}
    queue = {
        "namespaceSelector": {},
        "preemption": {"withinClusterQueue": "LowerPriority"},
        "resourceGroups": [{"coveredResources": ["cpu"], "flavors": [flavor]}],
    }
    cluster.apply_when_admitted(
        resource(API, "ResourceFlavor", "any"),
        resource(API, "ClusterQueue", "shared", spec=queue),
        resource(API, "LocalQueue", "team", spec={"clusterQueue": "shared"}),
        *(
            resource(API, "WorkloadPriorityClass", name, value=value)
            for value, name in enumerate(("low", "mid", "high"))
        ),
    )
    old = cluster.get("localqueues.v1beta1.kueue.x-k8s.io/team")
    expect("the conversion webhook serves v1beta1", old["spec"]["clusterQueue"], "shared")

    cluster.apply(job("first", "mid"))
    wait_for("a Job within the quota runs", running, ["first"])
    cluster.apply(job("waiting", "low"))
    pending = f"/apis/visibility.{API}/clusterqueues/shared/pendingworkloads"
    wait_for("the visibility API shows the Job over the quota", lambda: len(cluster.raw(pending)["items"] or []), 1)
    expect("that Job is suspended", cluster.get("job/waiting")["spec"]["suspend"], True)

    cluster.apply(job("urgent", "high"))
    for name in ("urgent", "first", "waiting"):
        wait_for(f"only {name} runs", running, [name])
        cluster.exec(f"job/{name}", "touch /tmp/done")
        cluster.wait_for_condition(f"job/{name}", "Complete")
    cluster.kubectl("delete", "jobs", "--all")
    wait_for("the Workloads are deleted with their Jobs", lambda: cluster.items("workloads.kueue.x-k8s.io"), [])


SCENARIO = Scenario(run, {TOOL.name: go_programs("sigs.k8s.io/kueue", "cmd/kueue", pinned_in="client-0.35")})
