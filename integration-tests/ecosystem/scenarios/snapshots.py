"""Snapshots of the default StorageClass with upstream's CRDs, first without and then beside its snapshot controller."""

import json

from runner.paths import TOOLS_DIR
from runner.tools import Tool

from ..checks import expect, wait_for
from ..cluster import Cluster, image_in, kustomize
from ..objects import Object, resource
from ..scenario import MODULES, Scenario, go_programs
from ..volumes import LIST_FILES, WRITE_FILES, claim, pod_with_claim

MODULE = "github.com/kubernetes-csi/external-snapshotter"
GROUP = "snapshot.storage.k8s.io"
CRDS = Tool(
    f"""
    pins=$REPOSITORY/{MODULES}/storage
    go mod download -C "$pins" {MODULE}/client/v8
    ln -s "$(go list -C "$pins" -m -f '{{{{.Dir}}}}' {MODULE}/client/v8)/config/crd" crd
    """,
    sources=f"{MODULES}/storage/go.mod",
    needs_go=True,
)


def snapshot(name: str, **source: str) -> Object:
    return resource(f"{GROUP}/v1", "VolumeSnapshot", name, spec={"source": source})


def restored(name: str, source: str) -> Object:
    return claim(name, dataSource={"apiGroup": GROUP, "kind": "VolumeSnapshot", "name": source})


def wait_until_ready(cluster: Cluster, name: str) -> str:
    """Returns the name of the content."""

    def state() -> list[object]:
        status = cluster.get("volumesnapshot", name)["status"]
        return [status["readyToUse"], status["restoreSize"], status.get("error")]

    wait_for(f"snapshot {name} is ready", state, [True, "64Mi", None])
    return str(cluster.get("volumesnapshot", name)["status"]["boundVolumeSnapshotContentName"])


def wait_for_error(cluster: Cluster, namespace: str, name: str, text: str) -> None:
    wait_for(
        f"snapshot {name} reports an error",
        lambda: text in cluster.get("-n", namespace, "volumesnapshot", name)["status"]["error"]["message"],
    )


def check_tenants(cluster: Cluster, content: str) -> None:
    cluster.apply(
        snapshot("foreign", volumeSnapshotContentName=content), restored("foreign", "foreign"), namespace="other"
    )
    wait_for_error(cluster, "other", "foreign", "VolumeSnapshotContent")
    uid = cluster.get("-n", "other", "pvc/foreign")["metadata"]["uid"]
    refusals = f"--field-selector=reason=ProvisioningFailed,involvedObject.uid={uid}"
    wait_for("another namespace cannot restore it", lambda: cluster.items("-n", "other", "events", refusals))
    cluster.kubectl("delete", "-n", "other", "pvc,volumesnapshot", "foreign")

    cluster.kubectl("create", "quota", "storage", "--hard=requests.storage=100Mi")
    cluster.apply(snapshot("second", persistentVolumeClaimName="source"))
    wait_for_error(cluster, "default", "second", "exceeded quota")
    cluster.kubectl("delete", "quota/storage", "volumesnapshot/second")


def retain_and_import(cluster: Cluster, content: str) -> None:
    handle = cluster.get("volumesnapshotcontent", content)["status"]["snapshotHandle"]
    cluster.kubectl(
        "patch",
        "volumesnapshotcontent",
        content,
        "--type=merge",
        "-p",
        json.dumps({"spec": {"deletionPolicy": "Retain"}}),
    )
    cluster.kubectl("delete", "volumesnapshot/first", f"volumesnapshotcontent/{content}")
    spec = {
        "driver": "keelson.dev/node-folder",
        "deletionPolicy": "Delete",
        "source": {"snapshotHandle": handle},
        "volumeSnapshotRef": {"namespace": "default", "name": "imported"},
    }
    cluster.apply(
        resource(f"{GROUP}/v1", "VolumeSnapshotContent", "imported", spec=spec),
        snapshot("imported", volumeSnapshotContentName="imported"),
    )
    wait_until_ready(cluster, "imported")


def check_restore(cluster: Cluster, name: str, files: str) -> None:
    cluster.apply(pod_with_claim(name), restored(name, name))
    cluster.wait_for_condition(f"pod/{name}")
    expect("the restored volume has the snapshot's data", cluster.exec(name, LIST_FILES), files)
    cluster.exec(name, "echo changed > /data/private/table")


def check_life_cycle(cluster: Cluster) -> None:
    cluster.apply(claim("source"), pod_with_claim("source"))
    cluster.wait_for_condition("pod/source")
    files = cluster.exec("source", f"{WRITE_FILES}; {LIST_FILES}")
    cluster.apply(snapshot("first", persistentVolumeClaimName="source"))
    content = wait_until_ready(cluster, "first")
    cluster.exec("source", "echo changed > /data/private/table")
    check_tenants(cluster, content)
    version = cluster.get("volumesnapshot/first")["metadata"]["resourceVersion"]
    cluster.kubectl("delete", "pod,pvc", "source")
    check_restore(cluster, "first", files)
    expect("nothing rewrites the snapshot", cluster.get("volumesnapshot/first")["metadata"]["resourceVersion"], version)
    retain_and_import(cluster, content)
    check_restore(cluster, "imported", files)
    cluster.kubectl("delete", "pod,pvc,volumesnapshot", "--all")
    wait_for("no object is left", lambda: cluster.items("pv,volumesnapshotcontents"), [])
    expect("no data is left", list(cluster.directory.glob("nodes/*/var/lib/keelson/volumes/*")), [])


def install_definitions(cluster: Cluster) -> None:
    cluster.apply(kustomize(TOOLS_DIR / "snapshot-crds/crd"))


def install_controller(cluster: Cluster) -> None:
    tool = TOOLS_DIR / "snapshot-controller"
    manifests = kustomize(tool / "module/deploy/kubernetes/snapshot-controller")
    cluster.push_program(image_in(manifests, "snapshot-controller"), tool / "bin/snapshot-controller")
    cluster.apply(manifests)
    wait_for(
        "upstream's controller leads", lambda: cluster.get("-n", "kube-system", "lease/snapshot-controller-leader")
    )


def run(cluster: Cluster) -> None:
    install_definitions(cluster)
    cluster.apply(resource("v1", "Namespace", "other"))
    check_life_cycle(cluster)
    install_controller(cluster)
    check_life_cycle(cluster)
    wait_for(
        "it has handled the snapshots too",
        lambda: cluster.items("events", "--field-selector=source=snapshot-controller"),
    )


SCENARIO = Scenario(
    run,
    {
        "snapshot-crds": CRDS,
        "snapshot-controller": go_programs(f"{MODULE}/v8", "cmd/snapshot-controller", pinned_in="storage"),
    },
    nodes=2,
)
