"""The checks of `make verify`. Files in .ci/unlinted are older than their language's linter and are left out."""

import hashlib
import os
import re
import subprocess
from pathlib import Path

from . import tools
from .paths import ROOT, TARGET_DIR

SHELL_SCRIPT = re.compile(rb"#! ?/(usr/)?bin/(env )?(ba)?sh\b")
# gofmt lists unformatted files but exits with 0.
GOFMT_CHECK = 'unformatted=$(gofmt -l "$@") && echo "$unformatted" && [ -z "$unformatted" ]'
# The flags of the tools' builds, so that Kubernetes is not compiled a second time.
GO_VET = ("vet", "-trimpath", f"-gcflags={tools.GO_COMPILER_FLAGS}", "./...")
# The digest of each Go module when it last passed. It is committed, so that a new clone needs no Go either.
GO_LINTED = ".ci/go-linted"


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
        "runner tests": [
            *("env", "PYTHONPATH=integration-tests:integration-tests/upstream"),
            *("python3", "-B", "-m", "unittest", "discover", "-q", "-s", ".ci/runner/tests", "-t", ".ci"),
        ],
    }
    failed = [name for name, command in checks.items() if not passes(name, command, dict(os.environ))]
    failed += lint_changed_go_modules()
    if failed:
        raise LintError(f"problems reported by {', '.join(failed)}")


def go_modules() -> dict[str, list[str]]:
    """The Go files by the directory of their module. Modules that only pin programs have none, and are left out."""
    directories = {Path(name).parent for name in files("*go.mod")}
    modules: dict[str, list[str]] = {}
    for name in sorted(files("*.go")):
        module = next((parent for parent in Path(name).parents if parent in directories), Path(name).parent)
        modules.setdefault(str(module), []).append(name)
    return modules


def go_digest(module: str, sources: list[str]) -> str:
    digest = hashlib.sha256(repr((tools.GO_VERSION, GOFMT_CHECK, GO_VET)).encode())
    for name in [*sources, *sorted(files(f"{module}/go.mod", f"{module}/go.sum"))]:
        digest.update(name.encode() + hashlib.sha256((ROOT / name).read_bytes()).digest())
    return digest.hexdigest()


def lint_changed_go_modules() -> list[str]:
    """Returns the checks that failed. Installs Go only if a module differs from its line in GO_LINTED."""
    path = ROOT / GO_LINTED
    linted = path.read_text().splitlines() if path.exists() else []
    lines: list[str] = []
    failed: list[str] = []
    for module, sources in go_modules().items():
        line = f"{go_digest(module, sources)}  {module}"
        if line not in linted:
            print(f"{module} has changed since it passed the Go linters; they may take many minutes", flush=True)
            environment = {**tools.go_environment(), "CGO_ENABLED": "0"}
            checks: dict[str, list[str | Path]] = {
                f"gofmt {module}": ["sh", "-c", GOFMT_CHECK, "sh", *sources],
                f"go vet {module}": ["go", "-C", module, *GO_VET],
            }
            failed += [name for name, command in checks.items() if not passes(name, command, environment)]
        lines.append(line)
    if lines == linted:
        print("gofmt and go vet: no Go module has changed", flush=True)
    elif not failed:
        path.write_text("".join(f"{line}\n" for line in lines))
        # Otherwise CI would pass with a stale file, and every new clone would need Go.
        failed.append(f"{GO_LINTED}, which is now up to date: commit it")
    return failed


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
