"""Velero backs up a namespace with its volumes to MinIO, and restores it after it was deleted."""

from conformance.images import SEARCH_PATH
from runner import tools
from runner.paths import TOOLS_DIR

from ..checks import expect, output, wait_for
from ..cluster import Cluster, layer
from ..objects import Object, resource
from ..scenario import Scenario, go_programs
from ..volumes import LIST_FILES, WRITE_FILES, claim, pod_with_claim

MODULE = "github.com/vmware-tanzu/velero"
PLUGIN = "velero-plugin-for-aws"
PROGRAMS = TOOLS_DIR / "velero/bin"
IMAGE, PLUGIN_IMAGE = "registry.test/velero:1", f"registry.test/{PLUGIN}:1"
USER, PASSWORD = "velero", "correct-horse"
# Set in the image, so that they also apply to the pods that Velero creates.
OFFLINE = ("AWS_EC2_METADATA_DISABLED=true", "KOPIA_CHECK_FOR_UPDATES=false")
SECURITY_CONTEXTS: dict[str, Object] = {
    "files": {},
    "database": {"runAsUser": 999, "fsGroup": 999, "fsGroupChangePolicy": "OnRootMismatch"},
}


def velero(cluster: Cluster, *arguments: str) -> str:
    return output(
        "env",
        *OFFLINE,
        f"HOME={cluster.scratch}",
        PROGRAMS / "velero",
        f"--kubeconfig={cluster.kubeconfig}",
        *arguments,
    )


def install(cluster: Cluster, server: str) -> None:
    content = layer().directory("/home/cnb", 0o777)
    for name in ("velero", "velero-restore-helper"):
        content.copy(f"/{name}", PROGRAMS / name)
    cluster.push(IMAGE, content, User="1002:1000", Env=[SEARCH_PATH, "HOME=/home/cnb", *OFFLINE])
    plugin = layer().copy(f"/{PLUGIN}", TOOLS_DIR / PLUGIN / "bin" / PLUGIN)
    cluster.push(PLUGIN_IMAGE, plugin, Entrypoint=["cp", f"/{PLUGIN}", "/target/"])
    credentials = cluster.scratch / "credentials"
    credentials.write_text(f"[default]\naws_access_key_id={USER}\naws_secret_access_key={PASSWORD}\n")
    velero(
        cluster,
        *("install", f"--image={IMAGE}", f"--plugins={PLUGIN_IMAGE}", "--provider=aws", "--bucket=backups"),
        *(f"--secret-file={credentials}", "--use-volume-snapshots=false"),
        *("--use-node-agent", "--default-volumes-to-fs-backup"),
        f"--backup-location-config=region=minio,s3ForcePathStyle=true,s3Url=http://{server}",
        f"--kubelet-root-dir={cluster.kubelet_root('node-1')}",
    )
    cluster.wait_for_rollout("velero")
    wait_for("the bucket is available", lambda: phase(cluster, "backupstoragelocation/default"), "Available")


def phase(cluster: Cluster, name: str) -> str:
    return str(cluster.get("-n", "velero", name)["status"]["phase"])


def back_up_and_restore(cluster: Cluster) -> None:
    cluster.apply(resource("v1", "Namespace", "shop"))
    wait_for("the namespace is ready", lambda: cluster.get("-n", "shop", "serviceaccount/default"))
    files = {}
    for name, context in SECURITY_CONTEXTS.items():
        cluster.apply(claim(name), pod_with_claim(name, securityContext=context), namespace="shop")
        cluster.wait_for_condition(f"pod/{name}", namespace="shop")
        files[name] = cluster.exec(name, f"{WRITE_FILES}; {LIST_FILES}", "shop")
    velero(cluster, "backup", "create", "shop", "--include-namespaces=shop", "--wait")
    expect("the backup is complete", phase(cluster, "backup/shop"), "Completed")

    cluster.kubectl("delete", "namespace", "shop")
    wait_for("the data is gone", lambda: list(cluster.directory.glob("nodes/*/var/lib/keelson/volumes/*")), [])
    velero(cluster, "restore", "create", "shop", "--from-backup=shop", "--wait")
    expect("the restore is complete", phase(cluster, "restore/shop"), "Completed")
    for name, expected in files.items():
        cluster.wait_for_condition(f"pod/{name}", namespace="shop")
        expect(f"{name} has the same contents, owners and modes", cluster.exec(name, LIST_FILES, "shop"), expected)


def run(cluster: Cluster) -> None:
    (cluster.scratch / "s3/backups").mkdir(parents=True)
    server = f"{cluster.host_address}:9000"
    with cluster.server(
        *("minio", "env", f"HOME={cluster.scratch}", f"MINIO_ROOT_USER={USER}", f"MINIO_ROOT_PASSWORD={PASSWORD}"),
        *("MINIO_UPDATE=off", "MINIO_CALLHOME_ENABLE=off", "MINIO_BROWSER=off", "MINIO_CI_CD=on"),
        *(TOOLS_DIR / "s3-server/env/bin/minio", "server", f"--address={server}", "s3"),
    ):
        install(cluster, server)
        back_up_and_restore(cluster)


SCENARIO = Scenario(
    run,
    {
        "velero": go_programs(
            MODULE,
            "cmd/velero",
            "cmd/velero-restore-helper",
            pinned_in="storage",
            variables={f"{MODULE}/pkg/buildinfo.Version": "$version"},
        ),
        PLUGIN: go_programs(f"github.com/vmware-tanzu/{PLUGIN}", PLUGIN, pinned_in="storage"),
        **tools.named("s3-server"),
    },
)
