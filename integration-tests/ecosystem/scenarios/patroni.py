"""Patroni, which keeps its leader lock in Endpoints: no failover when the API server crashes, and one when asked."""

import json

from runner.paths import TOOLS_DIR

from .. import environments
from ..checks import expect, wait_for
from ..cluster import Cluster
from ..objects import Object, resource, shell, workload
from ..outage import compact_history, crash_api_server
from ..scenario import Scenario
from ..volumes import claim

ENVIRONMENT = TOOLS_DIR / "patroni/env"
IMAGE = "registry.test/patroni:1"
MEMBERS = {"db-0", "db-1"}
CONFIGURATION = {
    "scope": "db",
    "kubernetes": {"use_endpoints": True, "labels": {"app": "db"}, "ports": [{"name": "sql", "port": 5432}]},
    # By default, the primary demotes itself after ten seconds without the API, which a busy host needs for a restart.
    "bootstrap": {"dcs": {"ttl": 70, "loop_wait": 3, "retry_timeout": 30}, "initdb": ["no-sync", {"locale": "C"}]},
    "restapi": {"listen": "0.0.0.0:8008"},
    "postgresql": {
        "listen": "0.0.0.0:5432",
        "data_dir": "/data/postgresql",
        "authentication": {"superuser": {"username": "postgres"}, "replication": {"username": "postgres"}},
        "pg_hba": ["local all all trust", "host all all all trust", "host replication all all trust"],
    },
}
START = """
export PATRONI_NAME=$HOSTNAME PATRONI_KUBERNETES_NAMESPACE=default PATRONI_KUBERNETES_POD_IP=$POD_IP
export PATRONI_RESTAPI_CONNECT_ADDRESS=$POD_IP:8008 PATRONI_POSTGRESQL_CONNECT_ADDRESS=$POD_IP:5432
echo "$SETTINGS" > /tmp/patroni.yaml
exec patroni /tmp/patroni.yaml
"""


def stateful_set() -> Object:
    container = shell(
        START,
        image=IMAGE,
        env=[
            {"name": "SETTINGS", "value": json.dumps(CONFIGURATION)},
            {"name": "POD_IP", "valueFrom": {"fieldRef": {"fieldPath": "status.podIP"}}},
        ],
        readinessProbe={"httpGet": {"path": "/readiness", "port": 8008}, "periodSeconds": 3, "timeoutSeconds": 10},
        volumeMounts=[environments.mount(ENVIRONMENT), {"name": "data", "mountPath": "/data"}],
    )
    item = workload(
        "StatefulSet",
        "db",
        container,
        serviceAccountName="db",
        terminationGracePeriodSeconds=60,
        volumes=[environments.volume(ENVIRONMENT)],
    )
    item["spec"] |= {"replicas": len(MEMBERS), "volumeClaimTemplates": [claim("data")]}
    item["spec"]["template"]["metadata"]["labels"] = {"app": "db", "cluster-name": "db"}
    return item


def install(cluster: Cluster) -> None:
    environments.push_image(cluster, IMAGE, ENVIRONMENT)
    cluster.create_service_account("db", "get,list,watch,create,patch,update", "endpoints,pods,services")
    # Without a selector: Patroni writes the primary's address into the Endpoints.
    cluster.apply(resource("v1", "Service", "db", spec={"ports": [{"name": "sql", "port": 5432}]}), stateful_set())
    cluster.wait_for_rollout("default")


def query(cluster: Cluster, member: str, statement: str, host: str = "localhost") -> str:
    return cluster.exec(member, f"PGCONNECT_TIMEOUT=5 psql -At -h {host} -U postgres -c '{statement}'")


def leader(cluster: Cluster) -> str:
    return str(cluster.get("endpoints/db")["metadata"]["annotations"]["leader"])


def write_and_replicate(cluster: Cluster, row: int) -> None:
    """Inserts a row through the Service, and expects it and all earlier ones on every member."""
    insert = f"insert into numbers values ({row}) on conflict do nothing"
    wait_for("the Service leads to the primary", lambda: query(cluster, "db-0", insert, host="db"))
    wait_for(
        f"every member has {row} rows",
        lambda: {member: query(cluster, member, "select count(*) from numbers") for member in MEMBERS},
        dict.fromkeys(MEMBERS, str(row)),
    )


def run(cluster: Cluster) -> None:
    install(cluster)
    primary = leader(cluster)
    query(cluster, primary, "create table numbers (n int primary key)")
    write_and_replicate(cluster, 1)
    started = query(cluster, primary, "select pg_postmaster_start_time()")

    compact_history(cluster)
    crash_api_server(cluster)
    renewed = cluster.get("endpoints/db")["metadata"]["annotations"]["renewTime"]
    wait_for(
        "the leader renews its lock",
        lambda: cluster.get("endpoints/db")["metadata"]["annotations"]["renewTime"] != renewed,
    )
    write_and_replicate(cluster, 2)
    expect("the leader is unchanged", leader(cluster), primary)
    expect("it was not demoted", query(cluster, primary, "select pg_postmaster_start_time()"), started)

    cluster.kubectl("delete", "pod", primary)
    wait_for("the replica takes over", lambda: {leader(cluster)}, MEMBERS - {primary})
    write_and_replicate(cluster, 3)


SCENARIO = Scenario(run, {"patroni": environments.python("postgresql=17 psycopg2", "patroni==4.1.5")})
