"""A registry that takes the place of those that the suite names, so that nodes really pull their images."""

import json
import subprocess
import time
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from .images import OCI, Image

PORT = 5000
# A proxy in the environment could not reach it.
OPENER = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def send(method: str, url: str, body: bytes | None = None, media_type: str = "application/octet-stream") -> str:
    """Returns the Location header."""
    with OPENER.open(urllib.request.Request(url, body, {"Content-Type": media_type}, method=method)) as response:
        return str(response.headers.get("Location"))


@contextmanager
def running(directory: Path) -> Iterator[None]:
    configuration = directory / "registry.json"
    storage = {"filesystem": {"rootdirectory": str(directory / "registry")}}
    configuration.write_text(json.dumps({"version": "0.1", "storage": storage, "http": {"addr": f":{PORT}"}}))
    with (directory / "registry.log").open("w") as log:
        process = subprocess.Popen(["docker-registry", "serve", configuration], stdout=log, stderr=log)
    try:
        while True:
            try:
                send("GET", f"http://127.0.0.1:{PORT}/v2/")
                break
            except urllib.error.URLError:
                if process.poll() is not None:
                    raise OSError(f"the registry did not start; see {log.name}") from None
                time.sleep(0.1)
        yield
    finally:
        process.kill()
        process.wait()


def push(repository: str, tag: str, image: Image, uploaded: dict[str, str]) -> None:
    """`uploaded` has a repository for each digest that was pushed before."""
    url = f"http://127.0.0.1:{PORT}/v2/{repository}"

    manifest, blobs = image.encode(f"{repository}:{tag}")
    for digest, content in blobs.items():
        # Most layers are shared, and the registry can link one that it has.
        if digest in uploaded:
            send("POST", f"{url}/blobs/uploads/?mount={digest}&from={uploaded[digest]}")
        else:
            send("PUT", f"{send('POST', f'{url}/blobs/uploads/')}&digest={digest}", content)
            uploaded[digest] = repository
    send("PUT", f"{url}/manifests/{tag}", manifest, f"{OCI}.manifest.v1+json")


def redirect(hosts: set[str], address: str) -> None:
    """Points containerd at this registry. /etc/containerd must be private to this mount namespace."""
    for host in hosts:
        directory = Path("/etc/containerd/certs.d", host)
        directory.mkdir(parents=True, exist_ok=True)
        # containerd 1.6 ignores a file without a host table.
        url = f"http://{address}:{PORT}"
        (directory / "hosts.toml").write_text(f'server = "{url}"\n[host."{url}"]\n')
