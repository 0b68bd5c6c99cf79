"""Upstream's sample device plugin: registration, allocation with CDI, and a kubelet restart."""

from runner.paths import TOOLS_DIR
from runner.tools import named

from ..checks import expect, wait_for
from ..cluster import Cluster, image_in
from ..objects import pod, shell
from ..scenario import Scenario, go_programs

TOOL = TOOLS_DIR / "sample-device-plugin"
RESOURCE = "example.com/resource"


def run(cluster: Cluster) -> None:
    manifests = (TOOL / "module/test/e2e/testing-manifests/sample-device-plugin/sample-device-plugin.yaml").read_text()
    cluster.push_program(image_in(manifests, "sample-device-plugin"), TOOL / "bin/sample-device-plugin", user="0")
    cluster.apply(cluster.kubectl("set", "env", "--local", "-f-", "-ojson", "CDI_ENABLED=1", stdin=manifests))
    wait_for("the node has two devices", lambda: cluster.get("node/node-1")["status"]["allocatable"][RESOURCE], "2")

    def create(name: str) -> None:
        cluster.apply(pod(name, shell(resources={"limits": {RESOURCE: 1}})))

    def device_of(name: str) -> str:
        cluster.wait_for_condition(f"pod/{name}")
        return cluster.exec(name, "cd /tmp; ls -d CDI-*")

    create("a")
    create("b")
    first, second = device_of("a"), device_of("b")
    expect("each pod has its own CDI device", {first, second}, {"CDI-Dev-1", "CDI-Dev-2"})
    create("c")
    wait_for("a third pod waits", lambda: f"Insufficient {RESOURCE}" in str(cluster.get("pod/c")["status"]))

    cluster.restart("node-1", "kubelet")
    cluster.kubectl("delete", "pod/b")
    expect("the restarted kubelet allocates the device that became free", device_of("c"), second)
    expect("the other pod kept running", cluster.get("pod/a")["status"]["containerStatuses"][0]["restartCount"], 0)


SCENARIO = Scenario(
    run,
    {
        TOOL.name: go_programs("k8s.io/kubernetes", "test/images/sample-device-plugin", pinned_in="../upstream"),
        **named("containerd-2"),
    },
)
