"""CloudNativePG: three instances keep every committed row through a failover and a node drain."""

from runner.paths import TOOLS_DIR

from ..checks import wait_for
from ..cluster import Cluster, image_in, layer
from ..objects import Object, pod, resource, shell
from ..scenario import DEBIAN, Scenario, go_programs

TOOL = TOOLS_DIR / "cloudnative-pg"
POSTGRESQL = "registry.test/postgresql:17"
# Prints the rows whose commit was acknowledged.
WRITER = """
for row in $(seq 10000); do
    timeout 10 psql "$uri" -qc "insert into numbers values ($row)" 2>/dev/null && echo $row
    sleep 0.3
done
"""


def install(cluster: Cluster) -> None:
    version = (TOOL / "module").readlink().name.partition("@v")[2]
    manifests = (TOOL / f"module/releases/cnpg-{version}.yaml").read_text()
    operator = layer().copy("/operator/manager_amd64", TOOL / "bin/manager").link("/manager", "operator/manager_amd64")
    cluster.push(image_in(manifests, "cloudnative-pg"), operator, User="65532:65532")
    cluster.apply(manifests)

    database, programs = layer("ecosystem-root"), "/usr/lib/postgresql/17/bin"
    for directory in ("usr/lib/postgresql/17", "usr/share/postgresql", "usr/share/zoneinfo"):
        database.tree(f"/{directory}", database.root / directory)
    database.programs(f"{programs}/postgres", f"{programs}/psql", "/usr/bin/locale")
    database.text("/etc/passwd", "postgres:x:26:26::/var/lib/postgresql:/bin/sh\n")
    cluster.push(POSTGRESQL, database, Env=[f"PATH={programs}:/usr/bin:/bin"], User="26")
    cluster.wait_for_rollout("cnpg-system")


def status(cluster: Cluster) -> Object:
    return dict(cluster.get("cluster/db")["status"])


def query(cluster: Cluster, instance: str, statement: str) -> list[str]:
    return cluster.exec(instance, f"psql -At app -c '{statement}'").split()


def wait_until_healthy(cluster: Cluster) -> None:
    wait_for("three instances are ready", lambda: status(cluster)["readyInstances"], 3, timeout=600)
    wait_for("the operator is done", lambda: status(cluster)["phase"], "Cluster in healthy state")


def check_rows(cluster: Cluster) -> None:
    def committed() -> set[str]:
        return set(cluster.kubectl("logs", "writer").split())

    wait_until_healthy(cluster)
    earlier = committed()
    rows = earlier | wait_for("writes succeed", lambda: committed() - earlier)
    instances = status(cluster)["instanceNames"]
    wait_for(
        f"each instance has all {len(rows)} committed rows",
        lambda: [rows.difference(query(cluster, instance, "table numbers")) for instance in instances],
        [set()] * 3,
    )


def start_writing(cluster: Cluster) -> None:
    install(cluster)
    spec = {
        "instances": 3,
        "imageName": POSTGRESQL,
        "storage": {"size": "1Gi"},
        "affinity": {"podAntiAffinityType": "required"},
        # The image has no LLVM.
        "postgresql": {"parameters": {"jit": "off"}, "synchronous": {"method": "any", "number": 1}},
        "bootstrap": {
            "initdb": {"postInitApplicationSQL": ["create table numbers (n int)", "grant all on numbers to app"]}
        },
    }
    cluster.apply_when_admitted(resource("postgresql.cnpg.io/v1", "Cluster", "db", spec=spec))
    wait_until_healthy(cluster)
    cluster.apply(pod("writer", shell(WRITER, image=POSTGRESQL, envFrom=[{"secretRef": {"name": "db-app"}}])))
    cluster.wait_for_condition("pod/writer")
    check_rows(cluster)


def fail_over(cluster: Cluster) -> None:
    primary = status(cluster)["currentPrimary"]
    cluster.kubectl("delete", "pod", primary, "--grace-period=1")
    wait_for("a replica replaces the killed primary", lambda: status(cluster)["currentPrimary"] != primary)
    check_rows(cluster)


def run(cluster: Cluster) -> None:
    start_writing(cluster)
    fail_over(cluster)

    primary = status(cluster)["currentPrimary"]
    node = cluster.get("pod", primary)["spec"]["nodeName"]
    cluster.kubectl("drain", node, "--delete-emptydir-data", "--pod-selector=app!=writer")
    wait_for("the primary left the drained node", lambda: status(cluster)["currentPrimary"] != primary)
    cluster.kubectl("uncordon", node)
    check_rows(cluster)

    cluster.kubectl("delete", "cluster/db")
    wait_for("deleting the Cluster deletes its volumes", lambda: cluster.items("pvc,pv"), [])


OPERATOR = go_programs("github.com/cloudnative-pg/cloudnative-pg", "cmd/manager", pinned_in="client-0.37")
SCENARIO = Scenario(run, {TOOL.name: OPERATOR, **DEBIAN}, nodes=3)
