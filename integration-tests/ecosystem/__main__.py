"""Runs scenarios, each on a new cluster."""

import argparse
import os
import shutil
import subprocess
import time
import traceback
from pathlib import Path

from conformance import registry
from runner import isolation, tools
from runner.outcome import Outcome
from runner.paths import ROOT, TOOLS_DIR

from .cluster import KUBECTL, Cluster, layer
from .objects import BUSYBOX
from .scenario import Scenario, discover

REPORTS = ROOT / "target" / "ecosystem"
HOLD_SECONDS = 1800


def write_kubectl(cluster: Cluster) -> Path:
    """A script that reaches the cluster from outside its namespaces."""
    script = cluster.logs / "kubectl"
    namespace = Path("/proc/self/ns/net").stat().st_ino
    script.write_text(f"""#!/bin/sh
pid=$(ps -eo netns=,pid= | awk '$1 == {namespace} {{ print $2; exit }}')
exec nsenter --net --target "$pid" "{KUBECTL}" --kubeconfig "{cluster.kubeconfig}" "$@"
""")
    script.chmod(0o755)
    return script


def hold(script: Path) -> None:
    print(f"    inspect the cluster with {script}, and delete that file to continue", flush=True)
    deadline = time.monotonic() + HOLD_SECONDS
    while script.exists() and time.monotonic() < deadline:
        time.sleep(1)


def run_scenario(scenario: Scenario, arguments: argparse.Namespace, scratch: Path, logs: Path) -> None:
    keelson, directory = arguments.programs.resolve() / "keelson", scratch / "c"
    options = (f"--nodes={scenario.nodes}", *scenario.options)
    path = f"{TOOLS_DIR / 'containerd-2/bin'}:{os.environ['PATH']}" if "containerd-2" in scenario.tools else None
    creator = TOOLS_DIR / scenario.release / "keelson" if scenario.release else keelson
    with (
        registry.running(scratch),
        isolation.cluster(creator, directory, logs, *options, path=path) as address,
    ):
        cluster = Cluster(keelson, directory, address, scratch, logs, path)
        script = write_kubectl(cluster)
        try:
            cluster.push(BUSYBOX, layer().directory("/home"), Cmd=["sh"])
            scenario.run(cluster)
        except Exception:
            if arguments.hold:
                traceback.print_exc()
                hold(script)
            raise
        finally:
            cluster.save_diagnostics()
            script.unlink(missing_ok=True)


def run(selected: dict[str, Scenario], arguments: argparse.Namespace, scratch: Path) -> bool:
    failed = []
    for name, scenario in selected.items():
        logs, started = REPORTS / name, time.monotonic()
        shutil.rmtree(logs, ignore_errors=True)
        logs.mkdir(parents=True)
        scratch.mkdir(exist_ok=True)
        print(f"==> {name}; the logs go to {logs}", flush=True)
        try:
            run_scenario(scenario, arguments, scratch, logs)
        except Exception:
            traceback.print_exc()
            failed.append(name)
        subprocess.run(["rm", "-rf", "--one-file-system", scratch], check=False)
        print(f"{name}: {'FAILED' if name in failed else 'passed'} in {time.monotonic() - started:.0f} s", flush=True)
    print(
        *(f"FAILED {name}" for name in failed), f"{len(selected) - len(failed)} passed, {len(failed)} failed", sep="\n"
    )
    Outcome([name for name in selected if name not in failed], failed).publish()
    return not failed


def main() -> int:
    parser = argparse.ArgumentParser(prog="test-ecosystem")
    parser.add_argument("--programs", type=Path, required=True, help="directory of Keelson's binaries")
    parser.add_argument("--hold", action="store_true", help="keep the cluster of a failed scenario for inspection")
    parser.add_argument("names", nargs="*")
    arguments = parser.parse_args()
    scenarios = discover()
    names = [name for word in arguments.names for name in word.split(",")] or list(scenarios)
    needed = tools.named("kubernetes", "e2e-root")
    for name in names:
        if name not in scenarios:
            raise ValueError(f"unknown scenario {name!r}; choose from {', '.join(scenarios)}")
        needed |= scenarios[name].tools
    return isolation.run(lambda scratch: run({name: scenarios[name] for name in names}, arguments, scratch), needed)


if __name__ == "__main__":
    isolation.exit_with(main)
