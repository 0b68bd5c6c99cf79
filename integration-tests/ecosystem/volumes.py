"""PersistentVolumeClaims of the default class, and pods that use them."""

from .objects import Object, pod, resource, shell

# Fills a volume, and describes what a copy must keep.
WRITE_FILES = """cd /data; mkdir -m 700 private; head -c 3000000 /dev/urandom > private/table; chmod 600 private/table
echo text > 'two words'; ln -s /etc/passwd link"""
LIST_FILES = "cd /data; stat -c '%N %a %u %g' private private/table link; sha256sum private/table 'two words'"


def claim(name: str, **spec: object) -> Object:
    size = {"requests": {"storage": "64Mi"}}
    return resource(
        "v1", "PersistentVolumeClaim", name, spec={"accessModes": ["ReadWriteOnce"], "resources": size, **spec}
    )


def pod_with_claim(name: str, **spec: object) -> Object:
    """Mounts the claim of the same name at /data."""
    container = shell(volumeMounts=[{"name": "data", "mountPath": "/data"}])
    volume = {"name": "data", "persistentVolumeClaim": {"claimName": name.rpartition("/")[2]}}
    return pod(name, container, volumes=[volume], **spec)
