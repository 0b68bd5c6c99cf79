"""Builds and runs the Rust tests."""

import json
import os
import subprocess
from collections.abc import Mapping
from pathlib import Path

from .locks import file_lock
from .parts import Part
from .paths import REPORTS_DIR, ROOT, TARGET_DIR
from .report import TestResult, parse_junit

BINARIES = REPORTS_DIR / "binaries.json"
METADATA = REPORTS_DIR / "cargo-metadata.json"
# With these, nextest does not call cargo, so clippy can hold the lock of the target directory while the tests run.
PREBUILT = ["--binaries-metadata", str(BINARIES), "--cargo-metadata", str(METADATA)]


def build() -> None:
    # The daemons and the tests in one command: built apart, they enable different features and every dependency compiles twice.
    subprocess.run(["cargo", "build", "--workspace", "--bins", "--tests", "--locked"], cwd=ROOT, check=True)


def build_optimized() -> Path:
    subprocess.run(["cargo", "build", "--release", "--locked"], cwd=ROOT, check=True)
    return TARGET_DIR / "release"


def index_binaries() -> None:
    REPORTS_DIR.mkdir(parents=True, exist_ok=True)
    listing = ["nextest", "list", "--workspace", "--list-type=binaries-only", "--message-format=json"]
    for path, arguments in ((BINARIES, listing), (METADATA, ["metadata", "--format-version=1", "--no-deps"])):
        # Another run may be reading it.
        temporary = path.with_suffix(f".{os.getpid()}")
        temporary.write_bytes(subprocess.check_output(["cargo", *arguments, "--locked"], cwd=ROOT))
        temporary.replace(path)


def binary_path(binary_id: str) -> str:
    return str(json.loads(BINARIES.read_text())["rust-binaries"][binary_id]["binary-path"])


def selection(tests: str, ignored: bool) -> list[str]:
    return [*PREBUILT, "-E", tests, f"--run-ignored={'all' if ignored else 'default'}"]


def count(tests: str, ignored: bool) -> int:
    command = ["cargo", "nextest", "list", "--message-format=json", *selection(tests, ignored)]
    suites = json.loads(subprocess.check_output(command, cwd=ROOT))["rust-suites"].values()
    return sum(case["filter-match"]["status"] == "matches" for suite in suites for case in suite["testcases"].values())


def run(name: str, tests: str, part: Part, env: Mapping[str, str], *options: str) -> list[TestResult]:
    """Keeps the JUnit report as NAME.xml. A failed test is a result; any other failure, such as an empty selection, raises."""
    report = REPORTS_DIR / part.profile / "junit.xml"
    command = ["cargo", "nextest", "run", f"--profile={part.profile}", "--no-tests=fail"]
    command += [*selection(tests, part.ignored), *options]
    # Runs in one clone share the report's path.
    with file_lock(REPORTS_DIR / "run.lock"):
        report.unlink(missing_ok=True)
        status = subprocess.call(command, cwd=ROOT, env={**env, **os.environ})
        results = parse_junit(report.replace(REPORTS_DIR / f"{name}.xml").read_text()) if report.exists() else []
    if not results or (status != 0 and all(result.passed for result in results)):
        raise subprocess.CalledProcessError(status, "cargo nextest run")
    return results
