"""KEDA: a HorizontalPodAutoscaler on an external metric, from zero and back."""

from runner.paths import TOOLS_DIR

from ..checks import error_of, expect, wait_for
from ..cluster import Cluster, image_in, kustomize
from ..objects import Object, pod, resource, service, shell, web_server, workload
from ..scenario import Scenario, go_programs

TOOL = TOOLS_DIR / "keda"
# The image and the path of each program.
PROGRAMS = {
    "operator": ("keda", "/keda"),
    "adapter": ("keda-metrics-apiserver", "/keda-adapter"),
    "webhooks": ("keda-admission-webhooks", "/keda-admission-webhooks"),
}


def scaled_object(name: str) -> Object:
    source = {"url": "http://queue.default.svc:8080/queue.json", "valueLocation": "length", "targetValue": "10"}
    spec = {
        "scaleTargetRef": {"name": "worker"},
        "pollingInterval": 2,
        "cooldownPeriod": 2,
        "maxReplicaCount": 5,
        "triggers": [{"type": "metrics-api", "metadata": source}],
    }
    return resource("keda.sh/v1alpha1", "ScaledObject", name, spec=spec)


def run(cluster: Cluster) -> None:
    manifests = kustomize(TOOL / "module/config/default")
    for program, (image, path) in PROGRAMS.items():
        cluster.push_program(image_in(manifests, image), TOOL / "bin" / program, path)
    cluster.apply(manifests, pod("queue", web_server()), service("queue"), workload("Deployment", "worker", shell()))
    cluster.wait_for_rollout("keda")
    cluster.wait_for_condition("apiservice/v1beta1.external.metrics.k8s.io", "Available")
    cluster.wait_for_condition("pod/queue")
    cluster.apply_when_admitted(scaled_object("worker"))
    for length, pods in ((0, 0), (30, 3), (0, 0)):
        cluster.exec("queue", f"""echo '{{"length": {length}}}' > /tmp/queue.json""")
        wait_for(f"a queue of {length} gets {pods} pods", lambda: len(cluster.items("pods", "-l", "app=worker")), pods)
    refusal = error_of(lambda: cluster.apply(scaled_object("second")))
    expect("the webhook refuses a second scaler", "already managed" in refusal, True)
    cluster.kubectl("delete", "scaledobject/worker")
    wait_for("the HorizontalPodAutoscaler goes with its owner", lambda: cluster.items("hpa"), [])


BUILD = go_programs("github.com/kedacore/keda/v2", *(f"cmd/{name}" for name in PROGRAMS), pinned_in="client-0.35")
SCENARIO = Scenario(run, {TOOL.name: BUILD})
