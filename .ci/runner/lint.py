"""The checks of `make verify`. Files in .ci/unlinted are older than their language's linter and are left out."""

import re
import subprocess
from pathlib import Path

from . import tools
from .paths import ROOT, TARGET_DIR

SHELL_SCRIPT = re.compile(rb"#! ?/(usr/)?bin/(env )?(ba)?sh\b")
# gofmt lists unformatted files but exits with 0.
GOFMT_CHECK = 'unformatted=$(gofmt -l "$@") && echo "$unformatted" && [ -z "$unformatted" ]'


class LintError(Exception):
    """At least one linter reported a problem."""


def files(*patterns: str) -> list[str]:
    command = ["git", "ls-files", "--cached", "--others", "--exclude-standard", "--", *patterns]
    found = subprocess.check_output(command, cwd=ROOT, text=True).splitlines()
    unlinted = (ROOT / ".ci/unlinted").read_text().splitlines()
    return [name for name in found if name not in unlinted and (ROOT / name).is_file()]


def is_test(name: str) -> bool:
    return "tests" in Path(name).parts


def clippy() -> None:
    # At low priority it uses the CPU time that tests leave while they wait.
    command = ["nice", "-n", "19", "cargo", "clippy", "--workspace", "--all-targets", "--locked", "--quiet"]
    subprocess.run([*command, "--", "-D", "warnings"], cwd=ROOT, check=True)


def linters() -> None:
    """Everything but clippy. All of them run, so that one run shows every problem."""
    python_bin = tools.install("python-linters") / "env/bin"
    python = files("*.py")
    shell = [name for name in files() if SHELL_SCRIPT.match((ROOT / name).read_bytes())]
    ruff_options = ["--no-cache", "--config", ".ci/ruff.toml", *python]
    checks: dict[str, list[str | Path]] = {
        "rustfmt": ["cargo", "fmt", "--all", "--check"],
        # Advisories need a database from the internet: `cargo deny check advisories`.
        "cargo-deny": [
            tools.install("cargo-deny") / "env/bin/cargo-deny",
            *("--locked", "check", "--hide-inclusion-graph", "licenses", "bans", "sources"),
        ],
        "ruff": [python_bin / "ruff", "check", *ruff_options],
        "ruff format": [python_bin / "ruff", "format", "--diff", *ruff_options],
        "mypy": [
            *(python_bin / "mypy", "--strict", "--cache-dir", TARGET_DIR / "mypy"),
            *(name for name in python if not is_test(name)),
        ],
        "shellcheck": ["shellcheck", *shell],
        "biome": [
            tools.install("biome") / "node_modules/.bin/biome",
            *("lint", "--error-on-warnings", *files("*.js", "*.mjs")),
        ],
        "tsc": [tools.install("typescript") / "node_modules/.bin/tsc", "-p", "apiserver/console/jsconfig.json"],
        "gofmt": ["sh", "-c", GOFMT_CHECK, "sh", *files("*.go")],
        "runner tests": [
            *("env", "PYTHONPATH=integration-tests:integration-tests/upstream"),
            *("python3", "-B", "-m", "unittest", "discover", "-q", "-s", ".ci/runner/tests", "-t", ".ci"),
        ],
    }
    for module in files("*go.mod"):
        # Some modules only pin programs.
        if not files(f"{Path(module).parent}/*.go"):
            continue
        checks[f"go vet {Path(module).parent}"] = [
            *("env", "CGO_ENABLED=0", "go", "vet", "-C", Path(module).parent),
            # The flags of the tools' builds, so that Kubernetes is not compiled a second time.
            *("-trimpath", f"-gcflags={tools.GO_COMPILER_FLAGS}", "./..."),
        ]
    environment = tools.go_environment()
    failed = [name for name, command in checks.items() if not passes(name, command, environment)]
    if failed:
        raise LintError(f"problems reported by {', '.join(failed)}")


def passes(name: str, command: list[str | Path], environment: dict[str, str]) -> bool:
    try:
        done = subprocess.run(
            command, cwd=ROOT, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False
        )
    except FileNotFoundError:
        print(f"{name}: {command[0]} is not installed: run `deploy/install-packages lint` as root", flush=True)
        return False
    print(f"{name}: ok" if done.returncode == 0 else f"{name}: FAILED\n{done.stdout}", flush=True)
    return done.returncode == 0
