"""Orders the phases of a run: downloads and the first tests go on while cargo compiles, and clippy while the rest run."""

import argparse
import os
import subprocess
import sys
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial

from . import lint, nextest, parts, tools
from .locks import SharedLock
from .outcome import mark_tests_started
from .parts import Part
from .paths import REPORTS_DIR, ROOT
from .report import Phase, Report, TestResult
from .stages import Stage, stages_of


class Run:
    def __init__(self, skips: list[str]) -> None:
        self.skips = skips
        self.report = Report()
        self.started = time.monotonic()
        self.seed = os.environ.get("KEELSON_SEED", str(int(time.time())))
        # One worker, because cargo's commands lock the target directory.
        self.cargo = ThreadPoolExecutor(max_workers=1)
        self.background = ThreadPoolExecutor()
        self.builds: dict[nextest.Build, Future[bool]] = {}
        self.is_over = False

    def elapsed(self) -> float:
        return time.monotonic() - self.started

    def phase(self, name: str, work: Callable[[], object]) -> bool:
        print(f"==> {name}\n", end="", flush=True)
        start, passed = self.elapsed(), False
        try:
            work()
            passed = True
        except (subprocess.CalledProcessError, OSError, tools.InstallError, lint.LintError) as error:
            print(f"==> {name} FAILED: {error}", flush=True)
        finally:
            self.report.phases.append(Phase(name, start, self.elapsed() - start, passed))
        return passed

    def needed_tools(self, part: Part) -> list[str]:
        return [name for name in part.tools if name not in self.skips]

    def install(self, part: Part) -> None:
        install_packages(part.packages or "unit")
        for name in self.needed_tools(part):
            tools.install(name)

    def verify(self) -> None:
        if self.phase("install", partial(install_packages, "lint")):
            self.phase("linters", lint.linters)
        self.phase("clippy", lint.clippy)

    def check(self, part: Part) -> None:
        if part.packages and os.geteuid() != 0:
            raise ValueError("these tests need root; `make test-unit` runs the tests that do not")
        tools.check_installable(self.needed_tools(part))

    def test(self, selected: dict[str, Part], with_lints: bool) -> None:
        for part in selected.values():
            self.check(part)
        try:
            for name, part in selected.items():
                with SharedLock(REPORTS_DIR / "run.lock") as machine:
                    if not self.test_part(name, part, with_lints, machine):
                        return
        finally:
            # After Ctrl-C, what is still queued must not start.
            self.is_over = True
            self.cargo.shutdown(cancel_futures=True)

    def test_part(self, name: str, part: Part, with_lints: bool, machine: SharedLock) -> bool:
        """Returns whether the workspace compiles."""
        stages = stages_of(name, part)
        self.compile_once(stages[0].build)
        if not self.phase(f"install ({name})", partial(self.install, part)):
            return True
        # Indexing needs nextest, which the install phase brings.
        ready = [self.cargo.submit(self.index, stage, self.compile_once(stage.build)) for stage in stages]
        runs = [self.background.submit(self.run_when, *pair, machine) for pair in zip(ready, stages, strict=True)]
        if with_lints:
            self.phase("linters", lint.linters)
            if ready[-1].result():
                self.phase("clippy", lint.clippy)
        failed = [result for run in runs for result in run.result() if not result.passed]
        if ready[-1].result() and 0 < len(failed) <= int(os.environ.get("KEELSON_MAX_FLAKY", "0")):
            self.phase(f"retry ({name})", partial(self.retry, failed, part))
        return ready[-1].result()

    def compile_once(self, build: nextest.Build) -> Future[bool]:
        if build not in self.builds:
            earlier = list(self.builds.values())
            self.builds[build] = self.cargo.submit(
                lambda: all(each.result() for each in earlier) and self.phase(f"build ({build.name})", build.compile)
            )
        return self.builds[build]

    def index(self, stage: Stage, compiled: Future[bool]) -> bool:
        return compiled.result() and self.phase(f"index ({stage.name})", stage.build.index)

    def run_when(self, ready: Future[bool], stage: Stage, machine: SharedLock) -> list[TestResult]:
        results: list[TestResult] = []
        if ready.result() and not self.is_over:
            # Two runs in one clone would overload the machine, and share the reports' paths.
            machine.acquire()
            self.phase(f"tests ({stage.name})", lambda: results.extend(self.run_stage(stage)))
        self.report.results.extend(results)
        return results

    def run_stage(self, stage: Stage) -> list[TestResult]:
        build, part, tests = stage.build, stage.part, stage.part.tests
        env = self.environment(build, part)
        if part.new_seed:
            print(f"KEELSON_SEED={env['KEELSON_SEED']}", flush=True)
        if only := os.environ.get("KEELSON_FILTER"):
            tests = f"({tests}) & ({only})"
        # A test may need a tool in one part and not in another. containerd is a Debian package.
        if skips := [skip for skip in self.skips if skip in (*part.tools, "containerd")]:
            skipped = parts.any_of(*(parts.SKIPPABLE[skip] for skip in skips))
            count = build.count(f"({tests}) & {skipped}", part.ignored)
            self.report.skipped += count
            tests = f"({tests}) - {skipped}"
            if count and not build.count(tests, part.ignored):
                return []
        mark_tests_started()
        return nextest.run(stage.name, build, tests, part, env)

    def environment(self, build: nextest.Build, part: Part) -> dict[str, str]:
        env = {**part.env, "KEELSON_QUOTAS_TEST_BINARY": build.binary_path("kubelet::quotas")}
        # Only the systemd hosts can run other programs than those beside the tests.
        has_hosts = "binary(=systemd)" in part.tests
        is_optimized = part.optimized or (has_hosts and os.environ.get("KEELSON_BUILD_PROFILE") == "release")
        if is_optimized and "KEELSON_PROGRAMS" not in os.environ:
            env["KEELSON_PROGRAMS"] = str(nextest.build_optimized())
        if part.new_seed:
            env["KEELSON_SEED"] = self.seed
        return env

    def retry(self, failed: list[TestResult], part: Part) -> None:
        tests = parts.any_of(*(f"binary_id(={result.binary}) & test(={result.name})" for result in failed))
        env = self.environment(nextest.ALL, part)
        again = nextest.run("retry", nextest.ALL, tests, part, env, "--test-threads=1")
        passed = {str(result) for result in again if result.passed}
        self.report.flaky += [result for result in failed if str(result) in passed]


def install_packages(purpose: str) -> None:
    subprocess.run([ROOT / "deploy/install-packages", purpose], check=True)


def main() -> int:
    parser = argparse.ArgumentParser(prog="runner")
    parser.add_argument("command", choices=["test", "unit", "full", "verify", "install"])
    parser.add_argument("names", nargs="*", help="parts for `full`, tools for `install`")
    arguments = parser.parse_args()
    command: str = arguments.command
    names: list[str] = [name for word in arguments.names for name in word.split(",")]
    known = {"full": list(parts.FULL), "install": list(tools.TOOLS)}.get(command, [])
    for name in names:
        if name not in known:
            raise ValueError(f"unknown name {name!r}; choose from {', '.join(known)}")
    if command == "install":
        if not names:
            install_packages("test")
            names = list(parts.MAIN.tools)
        tools.check_installable(names)
        for name in names:
            tools.install(name)
        return 0
    run = Run(parts.parse_skips(dict(os.environ)))
    if command == "verify":
        run.verify()
    elif command == "test":
        run.test({"main": parts.MAIN}, with_lints=True)
    elif command == "unit":
        run.test({"unit": parts.UNIT}, with_lints=False)
    else:
        run.test({name: parts.FULL[name] for name in names or parts.FULL}, with_lints=False)
    print(run.report.format(run.elapsed()), flush=True)
    run.report.outcome().publish()
    return 0 if run.report.succeeded() else 1


if __name__ == "__main__":
    try:
        sys.exit(main())
    except (ValueError, tools.InstallError) as error:
        sys.exit(f"error: {error}")
