"""JupyterHub with KubeSpawner behind an Ingress: it follows its users' pods across a crash of the API server."""

import json

from runner.paths import TOOLS_DIR

from .. import environments
from ..checks import expect, fetch, output, wait_for
from ..cluster import Cluster
from ..objects import Object, resource, service, shell, workload
from ..outage import compact_history, crash_api_server
from ..scenario import Scenario

ENVIRONMENT = TOOLS_DIR / "jupyterhub/env"
IMAGE = "registry.test/jupyterhub:1"
TOKEN = "token-of-the-scenario"
SETTINGS = {
    "JupyterHub": {
        "authenticator_class": "null",
        "spawner_class": "kubespawner.KubeSpawner",
        "hub_ip": "0.0.0.0",
        "hub_connect_ip": "hub",
        "services": [{"name": "scenario", "api_token": TOKEN}],
        "load_roles": [
            {"name": "scenario", "services": ["scenario"], "scopes": ["admin:users", "admin:servers", "access:servers"]}
        ],
    },
    "KubeSpawner": {
        "image": IMAGE,
        "cmd": ["jupyterhub-singleuser"],
        "working_dir": "/data",
        "http_timeout": 300,
        "poll_interval": 3,
        "storage_pvc_ensure": True,
        "storage_capacity": "64Mi",
        "volumes": [
            environments.volume(ENVIRONMENT),
            {"name": "data", "persistentVolumeClaim": {"claimName": "{pvc_name}"}},
        ],
        "volume_mounts": [environments.mount(ENVIRONMENT), {"name": "data", "mountPath": "/data"}],
    },
}
START = """cd /tmp; echo "$SETTINGS" > settings.json
echo 'import json, traitlets; c.merge(traitlets.config.Config(json.load(open("settings.json"))))' > jupyterhub_config.py
exec jupyterhub"""
# Runs with the environment's Python, which has a WebSocket client. Prints the value of an expression.
EVALUATE = """
import json, sys, websocket
url, token, code = sys.argv[1:]
socket = websocket.create_connection(url, header=[f"Authorization: token {token}"], timeout=120, http_no_proxy=["*"])
header = {"msg_id": "1", "msg_type": "execute_request", "session": "1", "username": "", "version": "5.3"}
content = {"code": code, "silent": False}
socket.send(json.dumps({"channel": "shell", "header": header, "parent_header": {}, "metadata": {}, "content": content}))
while (reply := json.loads(socket.recv()))["msg_type"] not in ("execute_result", "error"):
    pass
print(reply["content"]["data"]["text/plain"] if "data" in reply["content"] else reply["content"])
"""


class Hub:
    """The REST API of the hub and its users' servers."""

    def __init__(self, address: str) -> None:
        self.address = address

    def call(self, method: str, path: str) -> str:
        return fetch(f"http://{self.address}{path}", "-X", method, "-H", f"Authorization: token {TOKEN}", "-m", "300")

    def servers(self, user: str) -> Object:
        return dict(json.loads(self.call("GET", f"/hub/api/users/{user}"))["servers"])

    def spawn(self, user: str) -> None:
        self.call("POST", f"/hub/api/users/{user}/server")
        progress = self.call("GET", f"/hub/api/users/{user}/server/progress").splitlines()
        expect(f"the server of {user} is ready", json.loads(progress[-1].removeprefix("data:")).get("ready"), True)

    def evaluate(self, user: str, code: str) -> str:
        kernel = json.loads(self.call("POST", f"/user/{user}/api/kernels"))["id"]
        url = f"ws://{self.address}/user/{user}/api/kernels/{kernel}/channels"
        return output(ENVIRONMENT / "bin/python", "-c", EVALUATE, url, TOKEN, code).strip()


def install(cluster: Cluster) -> Hub:
    environments.push_image(cluster, IMAGE, ENVIRONMENT)
    resources = "events,persistentvolumeclaims,pods,secrets,services"
    cluster.create_service_account("hub", "get,list,watch,create,delete", resources)
    settings = {"name": "SETTINGS", "value": json.dumps(SETTINGS)}
    container = shell(START, image=IMAGE, env=[settings], volumeMounts=[environments.mount(ENVIRONMENT)])
    backend = {"service": {"name": "hub", "port": {"name": "proxy"}}}
    cluster.apply(
        workload("Deployment", "hub", container, serviceAccountName="hub", volumes=[environments.volume(ENVIRONMENT)]),
        service("hub", ports=[{"name": "proxy", "port": 8000}, {"name": "api", "port": 8081}]),
        resource("networking.k8s.io/v1", "Ingress", "hub", spec={"defaultBackend": backend}),
    )
    hub = Hub(cluster.node_addresses()["node-1"])
    wait_for("the hub answers through the Ingress", lambda: hub.call("GET", "/hub/api/users"))
    return hub


def run(cluster: Cluster) -> None:
    hub = install(cluster)
    hub.call("POST", "/hub/api/users/first")
    hub.spawn("first")
    expect("a kernel writes a file", hub.evaluate("first", "open('note', 'w', 1).write('kept\\n')"), "5")

    compact_history(cluster)
    crash_api_server(cluster)
    cluster.kubectl("delete", "pod", "jupyter-first")
    wait_for("the hub notices that the pod is gone", lambda: hub.servers("first"), {})
    hub.spawn("first")
    expect("the new pod has the file", hub.evaluate("first", "open('note').read()"), r"'kept\n'")

    hub.call("DELETE", "/hub/api/users/first/server")
    wait_for("the server has stopped", lambda: hub.servers("first"), {})
    hub.call("DELETE", "/hub/api/users/first")
    wait_for("deleting the user deletes the volume", lambda: cluster.items("pvc,pv"), [])


PACKAGES = "jupyterhub==6.1.1 jupyterhub-kubespawner==7.1.0 jupyter-server ipykernel websocket-client"
SCENARIO = Scenario(run, {"jupyterhub": environments.python("configurable-http-proxy", PACKAGES)})
