"""Runs the suites that remain, and records each one when it ends, so that an interrupted run resumes."""

import argparse
import os
import subprocess
import time

from runner import isolation
from runner.outcome import FILE_VARIABLE, read_outcome
from runner.paths import ROOT
from runner.repository import git

from . import results, sources, suites

DIRECTORY = ROOT / "target" / "qualify"
RESULTS = DIRECTORY / "results.json"


def require_clean(commit: str, consequence: str) -> None:
    if git("status", "--porcelain") or git("rev-parse", "HEAD") != commit:
        raise ValueError(
            f"the working tree differs from {commit[:8]}, so {consequence}: "
            "commit or remove what `git status` lists, and run this again"
        )


def run_suite(name: str, arguments: list[str], commit: str, key: str) -> results.Attempt:
    log = DIRECTORY / f"{name.replace('/', '-')}-{time.strftime('%Y%m%dT%H%M%S')}.log"
    outcome_file = log.with_suffix(".json")
    environment = {**suites.clean_environment(os.environ), FILE_VARIABLE: str(outcome_file), "KEELSON_MAX_FLAKY": "3"}
    print(f"    make {' '.join(arguments)}; the log is {log}", flush=True)
    started = time.monotonic()
    with log.open("w") as output:
        status = subprocess.call(["make", *arguments], cwd=ROOT, env=environment, stdout=output, stderr=output)
    return results.Attempt(commit, status, time.monotonic() - started, read_outcome(outcome_file), key)


def main() -> int:
    parser = argparse.ArgumentParser(prog="qualify")
    parser.add_argument("--report", action="store_true", help="only print the table")
    parser.add_argument("names", nargs="*", help="suites, or groups of them")
    arguments = parser.parse_args()
    commit = git("rev-parse", "HEAD")
    defined = suites.all_suites()
    keys = sources.keys(defined, sources.committed_files(commit))
    selected = suites.select(list(defined), [name for word in arguments.names for name in word.split(",")])
    DIRECTORY.mkdir(parents=True, exist_ok=True)
    recorded = results.load(RESULTS)
    pending = [] if arguments.report else results.remaining(selected, recorded, keys)
    if pending and os.geteuid() != 0:
        raise ValueError("the suites need root")
    for position, name in enumerate(pending, 1):
        require_clean(commit, f"{name} cannot run")
        print(f"==> {name} ({position} of {len(pending)})", flush=True)
        with results.claim(RESULTS, name, recorded) as is_claimed:
            if not is_claimed:
                print("    left to another `make qualify`", flush=True)
                continue
            attempt = run_suite(name, defined[name].arguments, commit, keys[name])
            require_clean(commit, f"the result of {name} ({results.verdict([attempt])}) is not recorded")
            print(f"    {results.verdict(results.record(RESULTS, name, attempt))}", flush=True)
    recorded = results.load(RESULTS)
    print(results.table(list(defined), recorded, keys, commit))
    return 0 if arguments.report or results.is_qualified(selected, recorded, keys) else 1


if __name__ == "__main__":
    isolation.exit_with(main)
