"""Runs parts of the suite, each on a new cluster, in namespaces that have no route to any other host."""

import argparse
import itertools
import os
import re
import shutil
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from runner import isolation, tools
from runner.outcome import Outcome
from runner.paths import ROOT, TOOLS_DIR

from . import images, installed, kernel_images, registry, specs

EXCLUSIONS = ROOT / tools.UPSTREAM_MODULE / "exclusions.toml"
REPORTS = ROOT / "target" / "conformance"
SUITE = TOOLS_DIR / "e2e/bin"
IMAGE_ROOT = TOOLS_DIR / "e2e-root/root"
KUBERNETES = TOOLS_DIR / "kubernetes/bin"


def build_images(directory: Path, *, with_kernel_images: bool) -> dict[str, images.Image]:
    built = images.build(IMAGE_ROOT, TOOLS_DIR, directory)
    return built | kernel_images.build(IMAGE_ROOT) if with_kernel_images else built


def fill_registry(built: dict[str, images.Image], part: specs.Part, uploaded: dict[str, str]) -> set[str]:
    """Returns the registry hosts that the suite names. Layers in `uploaded` are not sent again."""
    if part.cluster == "emulated":
        # The AppArmor specs have a comparison that fails in bash, and is a syntax error, so false, in busybox's shell.
        built = built | {"e2e-test-images/busybox": images.Image([images.busybox_layer(IMAGE_ROOT)], {"Cmd": ["sh"]})}
    hosts = {"docker.io"}
    for name in subprocess.check_output([SUITE / "e2e.test", "--list-images"], text=True).split():
        host, _, path = name.partition("/")
        repository, _, tag = path.partition(":")
        hosts.add(host)
        if repository in built:
            registry.push(repository, tag, built[repository], uploaded)
    # A manifest of the suite has another tag than its list of images.
    plugin = "e2e-test-images/sample-device-plugin"
    registry.push(plugin, "1.8.0", built[plugin], uploaded)
    return hosts


def runtime_path(directory: Path, part: specs.Part) -> str:
    """A PATH whose containerd first adds the runtime handler that RuntimeClass specs expect."""
    path = os.environ["PATH"]
    if part.containerd:
        path = f"{TOOLS_DIR / part.containerd / 'bin'}:{path}"
    table = (
        '[plugins."io.containerd.grpc.v1.cri".containerd.runtimes.test-handler]\nruntime_type = "io.containerd.runc.v2"'
    )
    wrapper = directory / "containerd"
    wrapper.write_text(f"""#!/bin/sh
[ "$1" != --config ] || echo '{table}' >> "$2"
exec {shutil.which("containerd", path=path)} "$@"
""")
    wrapper.chmod(0o755)
    return f"{directory}:{path}"


def configure(kubeconfig: Path, part: specs.Part) -> None:
    # A spec expects that no IngressClass is the default.
    commands = ["annotate ingressclass keelson ingressclass.kubernetes.io/is-default-class-"]
    if part.zones:
        for index in range(part.nodes):
            commands.append(f"label node node-{index + 1} topology.kubernetes.io/zone=zone-{index % part.zones}")
    for command in commands:
        subprocess.check_output([KUBERNETES / "kubectl", f"--kubeconfig={kubeconfig}", *command.split()])


@contextmanager
def cluster(keelson: Path, part: specs.Part, directory: Path, hosts: set[str], logs: Path) -> Iterator[Path]:
    """Yields the kubeconfig."""
    if part.cluster != "local":
        with installed.cluster(keelson.parent, directory, hosts, logs, part) as kubeconfig:
            configure(kubeconfig, part)
            yield kubeconfig
        return
    nodes, path = f"--nodes={part.nodes}", runtime_path(directory.parent, part)
    with isolation.cluster(keelson, directory, logs, nodes, path=path) as address:
        registry.redirect(hosts, address)
        kubeconfig = directory / "pki/admin.kubeconfig"
        configure(kubeconfig, part)
        yield kubeconfig


def ginkgo(report: Path, kubeconfig: Path, part: specs.Part, options: list[str]) -> list[specs.Spec]:
    """Prints a character per spec. The output of the specs is in the report."""
    command: list[str | Path] = [
        *(SUITE / "ginkgo", "--no-color", "--silence-skips", "--succinct", f"--json-report={report.name}"),
        *(f"--output-dir={report.parent}", *options, str(SUITE / "e2e.test"), "--"),
        *("--provider=skeleton", f"--num-nodes={part.nodes}", "--disable-log-dump", "--dump-logs-on-failure=false"),
        *(f"--kubeconfig={kubeconfig}", f"--kubectl-path={KUBERNETES / 'kubectl'}"),
    ]
    if part.cluster == "emulated":
        # The suite assumes that Debian has no AppArmor.
        command.append("--node-os-distro=ubuntu")
    with report.with_suffix(".log").open("w") as log:
        # Without a discovery cache: `kubectl explain` does not refresh one that lacks a new CRD's short name.
        process = subprocess.Popen(command, env={**os.environ, "KUBECACHEDIR": os.devnull}, stdout=log, stderr=log)
        while True:
            try:
                process.wait(60)
                return specs.parse_report(report)
            except subprocess.TimeoutExpired:
                print(f"    {Path(log.name).read_text(errors='replace').count('•')} specs done", flush=True)


def run_part(name: str, part: specs.Part, arguments: argparse.Namespace, scratch: Path, hosts: set[str]) -> specs.Tally:
    reports = REPORTS / (f"{name}-focus" if arguments.focus and name in specs.PARTS else name)
    shutil.rmtree(reports, ignore_errors=True)
    reports.mkdir(parents=True)
    exclusions = specs.parse_exclusions(EXCLUSIONS.read_text())
    selection = specs.selection(part, arguments.focus)
    if arguments.focus:
        exclusions = [exclusion for exclusion in exclusions if exclusion.cause == "outside" or exclusion.is_skip]
    listed = ginkgo(reports / "selection.json", Path(os.devnull), part, [*selection, "--dry-run"])
    selected = {spec.name for spec in listed if spec.state == "passed"}
    if not selected:
        raise ValueError(f"no spec of {name} matches FOCUS")
    rounds = itertools.count(1)

    def run_specs(count: int, filters: list[str]) -> list[specs.Spec]:
        number = next(rounds)
        report = reports / ("report.json" if number == 1 else f"report-{number}.json")
        print(f"    {count} specs; the log is {report.with_suffix('.log')}", flush=True)
        options = [f"--procs={min(arguments.procs or part.procs, count)}", f"--timeout={part.time_limit}"]
        return ginkgo(report, kubeconfig, part, [*selection, *options, "--randomize-all", *filters])

    def run_named(names: set[str]) -> list[specs.Spec]:
        return run_specs(len(names), [f"--focus={re.escape(spec)}$" for spec in names])

    print(f"==> {name}", flush=True)
    with cluster(arguments.programs / "keelson", part, scratch / "cluster", hosts, reports) as kubeconfig:
        if part.cluster == "emulated" and not arguments.focus:
            print(f"    a sample with SEED={arguments.seed} CASES={arguments.cases}", flush=True)
            return specs.run_kernel_sample(selected, exclusions, arguments.cases, arguments.seed, run_named)
        skips = [f"--skip={exclusion.pattern}" for exclusion in exclusions if not exclusion.is_skip]
        return specs.tally(selected, run_specs(len(selected), skips), exclusions)


def run(parts: dict[str, specs.Part], arguments: argparse.Namespace, scratch: Path) -> bool:
    summary, succeeded = [], True
    outcome = Outcome()
    print("==> building the images", flush=True)
    has_emulated_part = any(part.cluster == "emulated" for part in parts.values())
    built = build_images(scratch, with_kernel_images=has_emulated_part or bool(arguments.focus))
    uploaded: dict[str, str] = {}
    with registry.running(scratch):
        for name, part in parts.items():
            hosts = fill_registry(built, part, uploaded)
            started = time.monotonic()
            counts = run_part(name, part, arguments, scratch, hosts)
            for spec in counts.failed:
                print(f"FAILED {spec.name}\n    {' '.join(spec.message.split())[:300]}")
            summary.append(f"{name}: {counts} in {(time.monotonic() - started) / 60:.0f} min")
            print(summary[-1], flush=True)
            outcome.passed += [spec.name for spec in counts.passed]
            outcome.failed += [spec.name for spec in counts.failed]
            outcome.skipped += len(counts.skipped)
            outcome.excluded += len(counts.excluded)
            # A cluster that makes a conformance spec skip itself does not conform.
            succeeded &= not counts.failed and not (part.is_conformance and counts.skipped)
    print("==> results", *summary, sep="\n")
    outcome.publish()
    return succeeded


def main() -> int:
    parser = argparse.ArgumentParser(prog="conformance")
    parser.add_argument("--programs", type=Path, required=True, help="directory of Keelson's binaries")
    parser.add_argument("--focus", default=os.environ.get("KEELSON_FOCUS"), help="regular expression for spec names")
    parser.add_argument("--procs", type=int, help="specs that run at once, instead of the part's number")
    parser.add_argument("--seed", type=int, default=os.environ.get("KEELSON_SEED", 0), help="of the emulated sample")
    parser.add_argument("--cases", type=int, default=os.environ.get("KEELSON_CASES", 2), help="its specs per pattern")
    parser.add_argument("parts", nargs="*")
    arguments = parser.parse_args()
    if arguments.cases < 1:
        raise ValueError("CASES must be at least 1")
    names = [name for word in arguments.parts for name in word.split(",")]
    for name in names:
        if name not in specs.PARTS:
            raise ValueError(f"unknown part {name!r}; choose from {', '.join(specs.PARTS)}")
    if arguments.focus and not names:
        parts = {"focus": specs.Part()}
    else:
        parts = {name: specs.PARTS[name] for name in names or specs.DEFAULT}
    needed, packages = tools.named("kubernetes", "e2e", "e2e-root", "socket-relay", "coredns"), "test"
    for part in parts.values():
        if part.containerd:
            needed |= tools.named(part.containerd)
        if part.cluster != "local":
            needed |= tools.named("containerd-2", "crictl", "e2e-host")
        if part.cluster == "emulated":
            needed |= tools.named("e2e-vm")
            packages = "kernel"
    return isolation.run(lambda scratch: run(parts, arguments, scratch), needed, packages)


if __name__ == "__main__":
    isolation.exit_with(main)
