"""Upstream's DRA test driver in a DaemonSet: registration, allocation with CDI, and a kubelet restart."""

from runner.paths import TOOLS_DIR

from ..checks import expect, wait_for
from ..cluster import Cluster
from ..objects import pod, resource, shell, workload
from ..scenario import Scenario, go_programs

TOOL = TOOLS_DIR / "dra-test-driver"
EXAMPLES = TOOL / "module/test/e2e/dra/test-driver/deploy/example"
DRIVER = "test-driver.cdi.k8s.io"
NAMESPACE = "dra-kubelet-plugin-namespace"


def install(cluster: Cluster) -> None:
    image = "registry.test/dra-test-driver:1"
    cluster.push_program(image, TOOL / "bin/test-driver", user="0")
    paths = {
        "socket": f"/var/lib/kubelet/plugins/{DRIVER}",
        "registry": "/var/lib/kubelet/plugins_registry",
        "cdi": "/run/cdi",
    }
    mounts = [{"name": name, "mountPath": path} for name, path in paths.items()]
    driver = workload(
        "DaemonSet",
        f"{NAMESPACE}/driver",
        shell("exec /test-driver kubelet-plugin --node-name=node-1 --num-devices=2", image=image, volumeMounts=mounts),
        serviceAccountName="dra-kubelet-plugin-service-account",
        volumes=[
            {"name": name, "hostPath": {"path": path, "type": "DirectoryOrCreate"}} for name, path in paths.items()
        ],
    )
    shipped = ((EXAMPLES / name).read_text() for name in ("plugin-permissions.yaml", "deviceclass.yaml"))
    cluster.apply(resource("v1", "Namespace", NAMESPACE), *shipped, driver)


def run(cluster: Cluster) -> None:
    def create(name: str) -> None:
        devices = {
            "requests": [{"name": "one", "exactly": {"deviceClassName": "example"}}],
            "config": [{"opaque": {"driver": DRIVER, "parameters": {"owner": name}}}],
        }
        claims = [{"name": "device", "resourceClaimTemplateName": name}]
        cluster.apply(
            resource("resource.k8s.io/v1", "ResourceClaimTemplate", name, spec={"spec": {"devices": devices}}),
            pod(name, shell(resources={"claims": [{"name": "device"}]}), resourceClaims=claims),
        )

    def check_device(name: str) -> None:
        wait_for(f"pod {name} has its claim's CDI variable", lambda: cluster.exec(name, "echo $user_owner"), name)

    install(cluster)
    wait_for("the driver publishes two devices", lambda: len(cluster.items("resourceslices")[0]["spec"]["devices"]), 2)
    for name in ("a", "b"):
        create(name)
        check_device(name)
    create("c")
    wait_for("a third pod waits", lambda: "cannot allocate all claims" in str(cluster.get("pod/c")["status"]))

    cluster.restart("node-1", "kubelet")
    cluster.kubectl("delete", "pod/b")
    check_device("c")
    cluster.kubectl("delete", "pod/a", "pod/c")
    expect("every claim was unprepared", cluster.on_node("node-1", "ls", "/run/cdi"), "")
    cluster.kubectl("delete", "-n", NAMESPACE, "daemonset/driver")
    wait_for("the devices go with the driver", lambda: cluster.items("resourceslices,resourceclaims"), [])


PROGRAM = go_programs("k8s.io/kubernetes", "test/e2e/dra/test-driver", pinned_in="../upstream")
SCENARIO = Scenario(run, {TOOL.name: PROGRAM})
