"""The Secrets Store CSI driver: inline volumes, pod identity, rotation, and restarts of the kubelet and the driver."""

import json
from dataclasses import replace

from runner.paths import TOOLS_DIR

from ..checks import error_of, expect, wait_for
from ..cluster import Cluster, image_in
from ..csi import push_sidecars, sidecars
from ..objects import pod, resource, shell
from ..scenario import MODULES, Scenario, go_programs

TOOL = TOOLS_DIR / "secrets-store-csi-driver"
PROVIDER = TOOLS_DIR / "secrets-provider"
SIDECARS = sidecars("csi-node-driver-registrar", "livenessprobe")
DRIVER = "secrets-store.csi.k8s.io"


def install(cluster: Cluster) -> None:
    files = (each for each in sorted(TOOL.glob("module/deploy/*.yaml")) if "windows" not in each.name)
    manifests = "\n---\n".join(each.read_text() for each in files)
    for shipped, ours in {
        "--enable-secret-rotation=false": "--enable-secret-rotation=true",
        "--rotation-poll-interval=2m": "--rotation-poll-interval=1s",
        "/var/lib/kubelet/pods": f"{cluster.kubelet_root('node-1')}/pods",
        # Local nodes share these directories with the host.
        "path: /var/run/secrets-store-csi-providers": f"path: {cluster.scratch}/providers",
        "path: /etc/kubernetes/secrets-store-csi-providers": f"path: {cluster.scratch}/providers",
    }.items():
        manifests = manifests.replace(shipped, ours)
    push_sidecars(cluster, manifests, *SIDECARS)
    cluster.push_program(image_in(manifests, "driver"), TOOL / "bin" / TOOL.name, user="0")
    cluster.apply(manifests)
    cluster.kubectl("patch", "csidriver", DRIVER, "-p", '{"spec": {"tokenRequests": [{"audience": "vault"}]}}')
    cluster.wait_for_rollout("kube-system")


def check_identity(cluster: Cluster) -> None:
    attributes = json.loads(cluster.exec("app", "cat /secrets/attributes"))
    uid = cluster.get("pod/app")["metadata"]["uid"]
    expect("the provider learns the pod's UID", attributes["csi.storage.k8s.io/pod.uid"], uid)
    token = json.loads(attributes["csi.storage.k8s.io/serviceAccount.tokens"])["vault"]["token"]
    review = {
        "apiVersion": "authentication.k8s.io/v1",
        "kind": "TokenReview",
        "spec": {"token": token, "audiences": ["vault"]},
    }
    user = json.loads(cluster.kubectl("create", "-ojson", "-f-", stdin=json.dumps(review)))["status"]["user"]
    expect("it gets a token of that pod", user["extra"]["authentication.kubernetes.io/pod-uid"], [uid])


def check_volume(cluster: Cluster) -> None:
    def set_password(password: str) -> None:
        cluster.apply(resource("v1", "Secret", "login", stringData={"password": password}))
        wait_for(
            f"the pod reads the {password} password", lambda: cluster.exec("app", "cat /secrets/password"), password
        )

    def mounts() -> int:
        return cluster.on_node("node-1", "cat", "/proc/mounts").count("kubernetes.io~csi")

    copy = {"secretName": "copy", "type": "Opaque", "data": [{"objectName": "password", "key": "password"}]}
    spec = {"provider": "echo", "parameters": {"store": "test"}, "secretObjects": [copy]}
    source = {
        "driver": DRIVER,
        "readOnly": True,
        "volumeAttributes": {"secretProviderClass": "echo"},
        "nodePublishSecretRef": {"name": "login"},
    }
    container = shell(volumeMounts=[{"name": "secrets", "mountPath": "/secrets"}])
    cluster.apply(
        resource("secrets-store.csi.x-k8s.io/v1", "SecretProviderClass", "echo", spec=spec),
        pod("app", container, volumes=[{"name": "secrets", "csi": source}]),
    )
    set_password("first")
    expect("the driver's mount reaches the node", mounts() > 0, True)
    expect("the volume is read-only", "Read-only" in error_of(lambda: cluster.exec("app", "touch /secrets/x")), True)
    check_identity(cluster)
    wait_for(
        "the driver syncs a Secret", lambda: cluster.get("secret/copy")["data"], cluster.get("secret/login")["data"]
    )

    cluster.restart("node-1", "kubelet")
    set_password("second")
    cluster.kubectl("rollout", "restart", "-n", "kube-system", "daemonset/csi-secrets-store")
    cluster.wait_for_rollout("kube-system")
    set_password("third")
    expect("the pod kept running", cluster.get("pod/app")["status"]["containerStatuses"][0]["restartCount"], 0)

    cluster.kubectl("delete", "pod/app")
    wait_for("the volume is unmounted", mounts, 0)
    wait_for("the synced Secret goes with the pod", lambda: "NotFound" in error_of(lambda: cluster.get("secret/copy")))


def run(cluster: Cluster) -> None:
    def drivers() -> list[str]:
        return [each["name"] for each in cluster.get("csinode/node-1")["spec"].get("drivers") or []]

    install(cluster)
    wait_for("the driver is registered", drivers, [DRIVER])
    with cluster.server("provider", PROVIDER / "bin/secretsprovider", "providers/echo.sock"):
        check_volume(cluster)
    cluster.kubectl("delete", "-n", "kube-system", "daemonset/csi-secrets-store")
    wait_for("the driver is unregistered", drivers, [])


SCENARIO = Scenario(
    run,
    {
        TOOL.name: go_programs(f"sigs.k8s.io/{TOOL.name}", f"cmd/{TOOL.name}", pinned_in="secrets-store"),
        PROVIDER.name: replace(
            go_programs("keelson.dev/ecosystem/secrets-store", "secretsprovider", pinned_in="secrets-store"),
            sources=f"{MODULES}/secrets-store/**/*.*",
        ),
        **SIDECARS,
    },
)
