"""Stand-ins for the images of the e2e suite, made from upstream's Go programs and Debian's packages."""

import hashlib
import io
import json
import re
import subprocess
import tarfile
from dataclasses import dataclass, field
from pathlib import Path

OCI = "application/vnd.oci.image"
SEARCH_PATH = "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
PASSWD = """\
root:x:0:0:root:/root:/bin/sh
www-data:x:33:33:www-data:/var/www:/bin/false
user-defined-in-image:x:1000:1000::/home/user-defined-in-image:/bin/sh
nobody:x:65534:65534:nobody:/:/bin/false
"""
GROUP = """\
root:x:0:
www-data:x:33:
user-defined-in-image:x:1000:
group-defined-in-image:x:50000:user-defined-in-image
nogroup:x:65534:
"""
NGINX_CONFIGURATION = """\
daemon off;
error_log stderr notice;
events {}
http {
    access_log /dev/stdout;
    server { listen 80; listen [::]:80; root /usr/share/nginx/html; }
}
"""
PAUSE = "#!/bin/sh\ntrap 'exit 0' INT TERM\nwhile true; do sleep 86400 & wait; done\n"


class Layer:
    """A tar archive in memory. Programs come from `root`, a Debian root file system."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.entries: dict[str, tuple[tarfile.TarInfo, bytes]] = {}

    def add(self, path: str, kind: bytes, mode: int, content: bytes = b"", target: str = "") -> "Layer":
        parent = str(Path(path).parent)
        if parent != "/" and parent not in self.entries:
            self.directory(parent)
        entry = tarfile.TarInfo(path.lstrip("/"))
        entry.type, entry.mode, entry.size, entry.linkname = kind, mode, len(content), target
        self.entries[path] = (entry, content)
        return self

    def directory(self, path: str, mode: int = 0o755) -> "Layer":
        return self.add(path, tarfile.DIRTYPE, mode)

    def text(self, path: str, content: str, mode: int = 0o644) -> "Layer":
        return self.add(path, tarfile.REGTYPE, mode, content.encode())

    def copy(self, path: str, source: Path, mode: int = 0o755) -> "Layer":
        return self.add(path, tarfile.REGTYPE, mode, source.read_bytes())

    def tree(self, path: str, source: Path) -> "Layer":
        """Adds the files and symbolic links below a directory."""
        for file in sorted(source.rglob("*")):
            name = str(path / file.relative_to(source))
            if file.is_symlink():
                self.link(name, str(file.readlink()))
            elif file.is_file():
                self.copy(name, file, file.stat().st_mode & 0o777)
        return self

    def link(self, path: str, target: str) -> "Layer":
        return self.add(path, tarfile.SYMTYPE, 0o777, target=target)

    def in_root(self, *command: str) -> bytes:
        return subprocess.check_output(["chroot", self.root, *command])

    def programs(self, *paths: str) -> "Layer":
        """Adds programs with their shared libraries. /usr/bin comes before busybox's /bin on the PATH."""
        for path in paths:
            for needed in [path, *re.findall(r"/\S+", self.in_root("ldd", path).decode())]:
                self.add(needed, tarfile.REGTYPE, 0o755, self.in_root("cat", needed))
        return self

    def extract(self, directory: Path) -> None:
        directory.mkdir()
        subprocess.run(["tar", "-xmC", directory], input=self.archive(), check=True)

    def archive(self) -> bytes:
        buffer = io.BytesIO()
        with tarfile.open(fileobj=buffer, mode="w") as archive:
            for entry, content in self.entries.values():
                archive.addfile(entry, io.BytesIO(content))
        return buffer.getvalue()


@dataclass(frozen=True)
class Image:
    layers: list[bytes]
    # The `config` member of an OCI image configuration.
    settings: dict[str, object] = field(default_factory=dict)

    def encode(self, name: str) -> tuple[bytes, dict[str, bytes]]:
        """The manifest, and the blobs by digest."""
        blobs = {}

        def describe(content: bytes, media_type: str) -> dict[str, object]:
            digest = digest_of(content)
            blobs[digest] = content
            return {"mediaType": f"{OCI}.{media_type}", "digest": digest, "size": len(content)}

        layers = [describe(layer, "layer.v1.tar") for layer in self.layers]
        configuration = {
            "architecture": "amd64",
            "os": "linux",
            # The label gives each tag an image ID of its own.
            "config": {"Env": [SEARCH_PATH], "Labels": {"name": name}, **self.settings},
            "rootfs": {"type": "layers", "diff_ids": [layer["digest"] for layer in layers]},
        }
        config = describe(json.dumps(configuration).encode(), "config.v1+json")
        manifest = {"schemaVersion": 2, "mediaType": f"{OCI}.manifest.v1+json", "config": config, "layers": layers}
        return json.dumps(manifest).encode(), blobs


def digest_of(content: bytes) -> str:
    return f"sha256:{hashlib.sha256(content).hexdigest()}"


def private_registry_layer(root: Path, pause: Image) -> bytes:
    """The files from which agnhost's registry serves pause:testing."""
    manifest, blobs = pause.encode("pause:testing")
    layer = Layer(root).text("/var/registry/pause/manifests/testing", digest_of(manifest))
    for kind, contents in (("manifests", [manifest]), ("blobs", list(blobs.values()))):
        for content in contents:
            name = digest_of(content).removeprefix("sha256:")
            layer.add(f"/var/registry/pause/{kind}/sha256/{name[:2]}/{name}/data", tarfile.REGTYPE, 0o644, content)
    return layer.archive()


def busybox_layer(root: Path) -> bytes:
    layer = Layer(root).programs("/bin/busybox").directory("/tmp", 0o1777).directory("/root").directory("/run")
    for applet in layer.in_root("busybox", "--list").decode().split():
        if applet != "busybox":
            layer.link(f"/bin/{applet}", "busybox")
    layer.directory("/var/tmp", 0o1777)
    layer.link("/var/run", "../run").link("/usr/bin/env", "/bin/busybox").directory("/var/log")
    return layer.text("/etc/passwd", PASSWD).text("/etc/group", GROUP).archive()


def agnhost_layer(root: Path, programs: Path, scratch: Path) -> bytes:
    key, certificate = scratch / "localhost.key", scratch / "localhost.crt"
    request = ["req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", "/CN=localhost", "-days", "30"]
    subprocess.run(["openssl", *request, "-keyout", key, "-out", certificate], check=True, capture_output=True)
    layer = Layer(root).copy("/agnhost", programs / "agnhost").link("/agnhost-2", "agnhost").directory("/uploads")
    layer.programs(
        *(
            f"/usr/bin/{name}"
            for name in ("bash", "curl", "dig", "getent", "ip", "iperf", "ipcs", "nc", "printenv", "ss")
        )
    )
    layer.link("/bin/bash", "/usr/bin/bash")
    return layer.copy("/localhost.key", key, 0o644).copy("/localhost.crt", certificate, 0o644).archive()


def build(root: Path, tools: Path, scratch: Path) -> dict[str, Image]:
    """The images by repository. The suite's tags all name the same image."""
    programs = tools / "e2e/bin"
    base = busybox_layer(root)
    agnhost = agnhost_layer(root, programs, scratch)

    def image(layer: Layer, **settings: object) -> Image:
        return Image([base, layer.archive()], settings)

    def go_program(name: str, path: str, mode: int = 0o755) -> Image:
        return image(Layer(root).copy(path, programs / name, mode), Entrypoint=[path])

    def picture_server(name: str) -> Image:
        data = Layer(root).text("/data.json", json.dumps({"image": f"{name}.jpg"})).text(f"/{name}.jpg", name)
        # The image volume spec reads this file through the volume, and looks for the name of the original's base image.
        data.text("/etc/os-release", 'NAME="Stand-in for an Alpine Linux image"\n')
        return Image([base, agnhost, data.archive()], {"Entrypoint": ["/agnhost"], "Cmd": ["test-webserver"]})

    nginx = Layer(root).programs("/usr/sbin/nginx", "/usr/bin/curl").directory("/var/lib/nginx")
    nginx.text("/etc/nginx/nginx.conf", NGINX_CONFIGURATION)
    nginx.text("/usr/share/nginx/html/index.html", "<title>Welcome to nginx!</title>\n")
    consumer = Layer(root).programs("/usr/bin/stress").copy("/consumer", programs / "resource-consumer")
    consumer.copy("/consume-cpu/consume-cpu", programs / "consume-cpu")
    # Debian's busybox drops environment variables such as data-1, which specs print with `sh -c env`.
    shell = image(Layer(root).programs("/usr/bin/bash").link("/usr/bin/sh", "bash"), Cmd=["sh"])
    pause = image(Layer(root).text("/pause", PAUSE, 0o755), Entrypoint=["/pause"], User="65535:65535")
    coredns = Layer(root).copy("/coredns", tools / "coredns/env/bin/coredns").archive()
    test_images = {
        "agnhost": Image(
            [base, agnhost, coredns, private_registry_layer(root, pause)],
            {"Entrypoint": ["/agnhost"], "Cmd": ["pause"]},
        ),
        "busybox": shell,
        "glibc-dns-testing": Image([base, agnhost, Layer(root).programs("/usr/bin/dd").archive()], {"Cmd": ["bash"]}),
        "ipc-utils": image(Layer(root).programs("/usr/bin/ipcs", "/usr/bin/ipcmk"), Cmd=["sh"]),
        "kitten": picture_server("kitten"),
        "nautilus": picture_server("nautilus"),
        "nginx": image(nginx, Cmd=["nginx"], StopSignal="SIGQUIT"),
        "nonewprivs": go_program("nonewprivs", "/usr/local/bin/nnp", 0o4755),
        "nonroot": Image([base], {"Cmd": ["sh"], "User": "1234"}),
        "regression-issue-74839": go_program("regression-issue-74839", "/regression-issue-74839"),
        "resource-consumer": image(consumer, Entrypoint=["/consumer"]),
        "sample-apiserver": go_program("sample-apiserver", "/sample-apiserver"),
        "sample-device-plugin": go_program("sample-device-plugin", "/sampledeviceplugin"),
    }
    return {
        **{f"e2e-test-images/{name}": each for name, each in test_images.items()},
        "build-image/distroless-iptables": image(Layer(root).programs("/usr/sbin/conntrack", "/usr/sbin/nft")),
        "etcd": image(Layer(root).copy("/usr/local/bin/etcd", tools / "kubernetes/bin/etcd"), Cmd=["etcd"]),
        "pause": pause,
        # Not a CSI driver: only the relay mode of this image, which the DRA specs use.
        "sig-storage/hostpathplugin": image(
            Layer(root).copy("/hostpathplugin", tools / "socket-relay/bin/socketrelay")
        ),
    }
