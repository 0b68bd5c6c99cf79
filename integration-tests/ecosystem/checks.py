"""Assertions, and commands whose failure fails the scenario."""

import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

T = TypeVar("T")
# Only reached when a scenario fails, so it allows for a busy host.
TIMEOUT_SECONDS = 300


class Failure(Exception):
    """The software did not do what the scenario expects."""


def output(*command: str | Path, stdin: str = "") -> str:
    done = subprocess.run(
        command, input=stdin, capture_output=True, text=True, timeout=2 * TIMEOUT_SECONDS, check=False
    )
    if done.returncode != 0:
        raise Failure(f"{' '.join(map(str, command))}: {done.stderr.strip() or done.stdout.strip()}")
    return done.stdout


def fetch(url: str, *options: str) -> str:
    return output("curl", "--noproxy", "*", "-fsS", "--max-time", "10", *options, url).strip()


def error_of(action: Callable[[], object]) -> str:
    """Empty if the action succeeds."""
    try:
        action()
    except Failure as error:
        return str(error)
    return ""


def expect(what: str, actual: object, expected: object) -> None:
    wait_for(what, lambda: actual, expected, timeout=0)


def wait_for(what: str, probe: Callable[[], T], expected: object = ..., timeout: float = TIMEOUT_SECONDS) -> T:
    """Polls until `probe` returns `expected`, or any true value. Failed commands and missing fields are retried."""
    started = time.monotonic()
    while True:
        try:
            value = probe()
            if value if expected is ... else value == expected:
                print(f"    {what} ({time.monotonic() - started:.0f} s)", flush=True)
                return value
            last = f"got {value!r}" + ("" if expected is ... else f", expected {expected!r}")
        except (Failure, LookupError, OSError) as error:
            last = f"{type(error).__name__}: {error}"
        waited = time.monotonic() - started
        if waited >= timeout:
            raise Failure(f"{what}: {last}")
        time.sleep(min(1 + waited / 10, 5))
