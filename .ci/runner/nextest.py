"""Builds and runs the Rust tests."""

import json
import os
import subprocess
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from .parts import Part, any_of
from .paths import REPORTS_DIR, ROOT, TARGET_DIR
from .report import TestResult, parse_junit

METADATA = REPORTS_DIR / "cargo-metadata.json"


@dataclass(frozen=True)
class Build:
    """The programs and some test binaries."""

    name: str
    # Cargo's options that select the test binaries.
    targets: tuple[str, ...]

    @property
    def binaries(self) -> Path:
        return REPORTS_DIR / f"{self.name}-binaries.json"

    def compile(self) -> None:
        # Programs and tests in one command: built apart, they enable different features and dependencies compile twice.
        # At low priority, because tests may be running.
        command = ["nice", "-n", "19", "cargo", "build", "--workspace", "--bins", *self.targets, "--locked"]
        subprocess.run(command, cwd=ROOT, check=True)

    def index(self) -> None:
        REPORTS_DIR.mkdir(parents=True, exist_ok=True)
        listing = [
            "nextest",
            "list",
            "--workspace",
            *self.targets,
            "--list-type=binaries-only",
            "--message-format=json",
        ]
        for path, arguments in ((self.binaries, listing), (METADATA, ["metadata", "--format-version=1", "--no-deps"])):
            # Another run may be reading it.
            temporary = path.with_suffix(f".{os.getpid()}")
            temporary.write_bytes(subprocess.check_output(["cargo", *arguments, "--locked"], cwd=ROOT))
            temporary.replace(path)

    def binary_path(self, binary_id: str) -> str:
        return str(json.loads(self.binaries.read_text())["rust-binaries"][binary_id]["binary-path"])

    def selection(self, tests: str, ignored: bool) -> list[str]:
        # With these, nextest does not call cargo, so another build can hold the target directory's lock meanwhile.
        prebuilt = ["--binaries-metadata", str(self.binaries), "--cargo-metadata", str(METADATA)]
        return [*prebuilt, "-E", tests, f"--run-ignored={'all' if ignored else 'default'}"]

    def count(self, tests: str, ignored: bool) -> int:
        command = ["cargo", "nextest", "list", "--message-format=json", *self.selection(tests, ignored)]
        suites = json.loads(subprocess.check_output(command, cwd=ROOT))["rust-suites"].values()
        cases = (case for suite in suites for case in suite["testcases"].values())
        return sum(case["filter-match"]["status"] == "matches" for case in cases)


# These spend most of their time waiting for clusters and containers, so they start while the others compile.
CLUSTER_BINARIES = ("clients", "cluster", "containerd", "controllers", "local", "quotas", "systemd")
CLUSTER_TESTS = any_of(*(f"kind(test) & binary(={name})" for name in CLUSTER_BINARIES))
CLUSTER = Build("cluster", tuple(f"--test={name}" for name in CLUSTER_BINARIES))
ALL = Build("all", ("--tests",))


def build_optimized() -> Path:
    subprocess.run(["cargo", "build", "--release", "--locked"], cwd=ROOT, check=True)
    return TARGET_DIR / "release"


def run(name: str, build: Build, tests: str, part: Part, env: Mapping[str, str], *options: str) -> list[TestResult]:
    """Keeps the JUnit report as NAME.xml. A failed test is a result; any other failure, such as an empty selection, raises."""
    report = REPORTS_DIR / part.profile / "junit.xml"
    command = ["cargo", "nextest", "run", f"--profile={part.profile}", "--no-tests=fail"]
    command += [*build.selection(tests, part.ignored), *options]
    report.unlink(missing_ok=True)
    status = subprocess.call(command, cwd=ROOT, env={**env, **os.environ})
    results = parse_junit(report.replace(REPORTS_DIR / f"{name}.xml").read_text()) if report.exists() else []
    if not results or (status != 0 and all(result.passed for result in results)):
        raise subprocess.CalledProcessError(status, "cargo nextest run")
    return results
