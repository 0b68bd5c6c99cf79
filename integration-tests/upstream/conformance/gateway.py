"""Runs the Gateway API conformance suite on a new cluster, in namespaces that have no route to any other host."""

import argparse
import json
import os
import re
import shutil
import subprocess
from pathlib import Path

from runner import isolation, tools
from runner.outcome import Outcome
from runner.paths import ROOT, TOOLS_DIR

from . import registry
from .__main__ import REPORTS, cluster
from .images import Image, Layer
from .specs import Part

PROGRAMS = TOOLS_DIR / "gateway-conformance"
PROFILES = ",".join(f"GATEWAY-{name}" for name in ("HTTP", "GRPC", "TLS", "TCP", "UDP"))


def fill_registry() -> set[str]:
    """Pushes stand-ins for the images in the suite's embedded manifests, and returns their registry hosts."""
    echo = Layer(Path("/")).copy("/echo-basic", PROGRAMS / "echo-basic")
    dns = Layer(Path("/")).copy("/coredns", TOOLS_DIR / "coredns/env/bin/coredns")
    layers = {"echo-basic": echo.archive(), "coredns": dns.archive()}
    hosts = set()
    uploaded: dict[str, str] = {}
    manifests = (PROGRAMS / "suite").read_text("latin-1")
    for host, repository, tag in set(re.findall(r"image: ([\w.]+)/([\w/-]+):([\w.-]+)", manifests)):
        name = Path(repository).name
        if name in layers:
            hosts.add(host)
            registry.push(repository, tag, Image([layers[name]], {"Entrypoint": [f"/{name}"]}), uploaded)
    return hosts


def without_descriptions(node: dict[str, object]) -> dict[str, object]:
    return {key: value for key, value in node.items() if not (key == "description" and isinstance(value, str))}


def check_crds(kubeconfig: Path) -> None:
    """The release's CRDs must apply without conflicts, and change nothing but descriptions in a served version."""
    module = ["go", "list", "-m", "-f", "{{.Dir}}", "sigs.k8s.io/gateway-api"]
    pins = ROOT / "gateway/tests/conformance"
    directory = subprocess.check_output(module, cwd=pins, env=tools.go_environment(), text=True).strip()

    def served(*verb: str) -> dict[tuple[str, str], object]:
        command = ["kubectl", f"--kubeconfig={kubeconfig}", *verb, "-ojson", "-f", f"{directory}/config/crd/standard"]
        objects = json.loads(subprocess.check_output(command), object_hook=without_descriptions)["items"]
        return {
            (each["metadata"]["name"], version["name"]): version
            for each in objects
            for version in each["spec"].get("versions", [])
            if version["served"]
        }

    built_in, release = served("get", "--ignore-not-found"), served("apply", "--server-side", "--dry-run=server")
    different = [key for key in built_in | release if built_in.get(key) != release.get(key)]
    if different or not release:
        raise ValueError(f"the built-in CRDs differ from the release: {different}")


def run_suite(kubeconfig: Path, log: Path) -> int:
    environment = {"KUBECONFIG": str(kubeconfig), "PATH": os.environ["PATH"], "HOME": str(kubeconfig.parent)}
    query = ["kubectl", "-n", "kube-system", "get", "configmap", "load-balancing", "-o", "jsonpath={.data.services}"]
    last_address = subprocess.check_output(query, env=environment, text=True).split("-")[-1].strip()
    command = [
        *(str(PROGRAMS / "suite"), "-test.v", "-test.timeout=45m", "--gateway-class=keelson"),
        f"-test.run=TestConformance/({os.environ.get('KEELSON_FOCUS', '')})",
        *(f"--conformance-profiles={PROFILES}", "--cleanup-base-resources=false"),
        *(f"--usable-address={last_address}", "--unusable-address=192.0.2.1"),
    ]
    with log.open("w") as output:
        return subprocess.call(command, env=environment, stdout=output, stderr=output)


def run(programs: Path, scratch: Path) -> bool:
    log = REPORTS / "gateway/report.log"
    shutil.rmtree(log.parent, ignore_errors=True)
    log.parent.mkdir(parents=True)
    print(f"==> Gateway API conformance; the log is {log}", flush=True)
    with (
        registry.running(scratch),
        cluster(programs / "keelson", Part(), scratch / "cluster", fill_registry(), log.parent) as kubeconfig,
    ):
        check_crds(kubeconfig)
        status = run_suite(kubeconfig, log)
    # The suite's own report counts a parallel test as passed before it has run.
    results = re.findall(r"--- (PASS|FAIL|SKIP): TestConformance/([^/ ]+) ", log.read_text(errors="replace"))
    results = [(result, name) for result, name in results if not name.startswith("Mesh")]
    for result, name in results:
        if result != "PASS":
            print(result, name)
    passed, failed, skipped = (
        [name for result, name in results if result == wanted] for wanted in ("PASS", "FAIL", "SKIP")
    )
    print(f"{len(passed)} passed, {len(failed)} failed, {len(skipped)} skipped")
    Outcome(passed, failed, skipped=len(skipped)).publish()
    return status == 0 and bool(passed)


def main() -> int:
    parser = argparse.ArgumentParser(prog="conformance-gateway")
    parser.add_argument("--programs", type=Path, required=True, help="directory of Keelson's binaries")
    programs = parser.parse_args().programs
    return isolation.run(lambda scratch: run(programs, scratch), tools.named("coredns", "gateway-conformance"))


if __name__ == "__main__":
    isolation.exit_with(main)
