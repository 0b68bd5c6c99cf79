"""metrics-server takes over metrics.k8s.io, and the built-in metrics return when it is deleted."""

from runner.paths import TOOLS_DIR

from ..checks import error_of, expect, wait_for
from ..cluster import Cluster, image_in, kustomize
from ..objects import shell, workload
from ..scenario import Scenario, go_programs

TOOL = TOOLS_DIR / "metrics-server"
API_SERVICE = "apiservice/v1beta1.metrics.k8s.io"


def run(cluster: Cluster) -> None:
    def top(kind: str) -> int:
        return len(cluster.kubectl("top", kind, "--no-headers").splitlines())

    manifests = kustomize(TOOL / "module/manifests/overlays/release")
    cluster.push_program(image_in(manifests, "metrics-server"), TOOL / "bin/metrics-server")
    cluster.apply(manifests)
    cluster.wait_for_rollout("kube-system")
    cluster.wait_for_condition(API_SERVICE, "Available")
    expect("the APIService names it", cluster.get(API_SERVICE)["spec"]["service"]["name"], "metrics-server")
    wait_for("kubectl top shows both nodes", lambda: top("nodes"), 2)

    cluster.apply(workload("Deployment", "busy", shell("while :; do :; done", resources={"limits": {"cpu": "50m"}})))
    cluster.kubectl("autoscale", "deployment/busy", "--cpu=20%", "--max=2")
    wait_for("a HorizontalPodAutoscaler adds a pod, and kubectl top shows both", lambda: top("pods"), 2)

    cluster.kubectl("scale", "-n", "kube-system", "deployment/metrics-server", "--replicas=0")
    path = "/apis/metrics.k8s.io/v1beta1/nodes"
    wait_for("the API depends on its pod", lambda: "ServiceUnavailable" in error_of(lambda: cluster.raw(path)))
    cluster.kubectl("delete", "-f-", stdin=manifests)
    wait_for("the built-in metrics return", lambda: top("nodes"), 2)


PROGRAM = go_programs("sigs.k8s.io/metrics-server", "cmd/metrics-server", pinned_in="client-0.33")
SCENARIO = Scenario(run, {TOOL.name: PROGRAM}, nodes=2)
