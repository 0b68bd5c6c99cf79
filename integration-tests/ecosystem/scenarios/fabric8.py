"""fabric8, the client of most Java operators: uploads, exec, and informers whose resourceVersion has expired."""

import hashlib
import os
import signal

from runner.paths import TOOLS_DIR
from runner.tools import Tool

from ..checks import wait_for
from ..cluster import Cluster
from ..objects import pod, resource, shell
from ..outage import compact_history, crash_api_server
from ..scenario import MODULES, Scenario

TOOL = TOOLS_DIR / "fabric8"
BACKENDS = ("jdk", "okhttp", "vertx")


def write_config_map(cluster: Cluster, name: str, text: str) -> None:
    item = resource("v1", "ConfigMap", name, data={"text": text})
    item["metadata"]["labels"]["watched"] = "true"
    cluster.apply(item)


def wait_for_results(cluster: Cluster, what: str, *results: str) -> None:
    expected = {f"result {backend} {result}" for backend in BACKENDS for result in results}
    log = cluster.logs / "client.log"
    wait_for(what, lambda: expected.difference(log.read_text().splitlines()), set())


def run(cluster: Cluster) -> None:
    cluster.apply(pod("files", shell("echo started; sleep 86400")))
    cluster.wait_for_condition("pod/files")
    upload = cluster.scratch / "upload"
    upload.write_bytes(os.urandom(5_000_000))
    checksum = hashlib.sha256(upload.read_bytes()).hexdigest()
    for name in ("changed", "removed"):
        write_config_map(cluster, name, "before")

    java = ("java", "-XX:TieredStopAtLevel=1", f"-Dkubeconfig={cluster.kubeconfig}")
    with cluster.server("client", *java, "-cp", f"{TOOL}:{TOOL}/lib/*", "Client", upload) as client:
        streams = ("uploaded true", "exit code 3", f"checksum {checksum}", "log started")
        wait_for_results(cluster, "upload, exec and logs work on each back end", *streams)
        wait_for_results(cluster, "the informers have listed", "added changed", "added removed")

        # Otherwise the informers might reconnect before their resourceVersion expires.
        client.send_signal(signal.SIGSTOP)
        crash_api_server(cluster)
        write_config_map(cluster, "changed", "after")
        write_config_map(cluster, "new", "after")
        cluster.kubectl("delete", "configmap", "removed")
        compact_history(cluster)
        client.send_signal(signal.SIGCONT)
        wait_for_results(cluster, "the informers have listed again", "updated changed", "added new", "missed removed")

        cluster.kubectl("delete", "configmap", "new")
        wait_for_results(cluster, "they watch again", "deleted new")


CLIENT = Tool(
    f"""
    "$REPOSITORY/deploy/install-packages" java
    cp "$REPOSITORY/{MODULES}"/fabric8/* .
    mvn -q -B org.apache.maven.plugins:maven-dependency-plugin:3.8.1:copy-dependencies -DoutputDirectory=lib
    javac -Xlint:all,-path,-classfile -Werror -proc:none -cp 'lib/*' Client.java
    """,
    sources=f"{MODULES}/fabric8/*",
)
SCENARIO = Scenario(run, {TOOL.name: CLIENT})
