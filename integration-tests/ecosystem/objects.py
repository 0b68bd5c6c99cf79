"""Builders and readers of API objects."""

from typing import Any

Object = dict[str, Any]
# Every cluster has this image.
BUSYBOX = "registry.test/busybox:1"


def resource(api_version: str, kind: str, name: str, **fields: object) -> Object:
    """`name` may be NAMESPACE/NAME. The object gets the label app=NAME."""
    namespace, _, name = name.rpartition("/")
    metadata = {"name": name, "labels": {"app": name}} | ({"namespace": namespace} if namespace else {})
    return {"apiVersion": api_version, "kind": kind, "metadata": metadata, **fields}


def shell(script: str = "sleep 86400", **fields: object) -> Object:
    """A container."""
    return {"name": "main", "image": BUSYBOX, "command": ["sh", "-ec", script], **fields}


def web_server() -> Object:
    """A container that answers on port 8080 with its hostname."""
    return shell("hostname > /tmp/index.html; exec httpd -f -p 8080 -h /tmp")


def pod(name: str, container: Object, **spec: object) -> Object:
    return resource("v1", "Pod", name, spec={"containers": [container], "terminationGracePeriodSeconds": 1, **spec})


def workload(kind: str, name: str, container: Object, **pod_spec: object) -> Object:
    """A Deployment, DaemonSet or StatefulSet."""
    model = pod(name, container, **pod_spec)
    labels = model["metadata"]["labels"]
    template = {"metadata": {"labels": labels}, "spec": model["spec"]}
    return resource("apps/v1", kind, name, spec={"selector": {"matchLabels": labels}, "template": template})


def service(name: str, port: int = 8080, **spec: object) -> Object:
    """Selects the pods of the same name."""
    selector = {"app": name.rpartition("/")[2]}
    return resource(
        "v1", "Service", name, spec={"selector": selector, "ports": [{"name": "http", "port": port}], **spec}
    )


def is_true(item: Object, condition: str) -> bool:
    conditions = item.get("status", {}).get("conditions", [])
    return any(each["type"] == condition and each["status"] == "True" for each in conditions)
