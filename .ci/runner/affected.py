"""`make test-affected`: prints and runs the parts of `make test-full` that a change affects."""

import argparse
import os
import subprocess
import sys
from collections.abc import Iterable

from . import parts, tools
from .repository import git, git_lines, is_under

# Their own tests in `make test` cover them, or only other suites than these parts use them.
WITHOUT_PARTS = (
    *parts.MAIN_FILES,
    *("integration-tests/ecosystem", "integration-tests/qualify", "integration-tests/upstream/conformance"),
    *("integration-tests/upstream/exclusions.toml", "gateway/tests/conformance"),
)


def changed_files(base: str) -> list[str]:
    """Those of the working tree that differ from where it left `base`. A renamed file is listed under both names."""
    changed = git_lines("diff", "--name-only", "--no-renames", git("merge-base", base, "HEAD"))
    return sorted({*changed, *git_lines("ls-files", "--others", "--exclude-standard")})


def affected_parts(paths: Iterable[str]) -> dict[str, list[str]]:
    """The changed paths by the part that they affect. A path that no rule knows, such as Cargo.lock, affects all."""
    own = {name: (*part.files, *tools.source_paths(tools.named(*part.tools))) for name, part in parts.FULL.items()}
    reasons: dict[str, list[str]] = {name: [] for name in parts.FULL}
    for path in paths:
        names = [name for name in own if is_under(path, own[name])]
        if not names and not is_under(path, WITHOUT_PARTS):
            names = [name for name, part in parts.FULL.items() if is_under(path, part.covers)] or list(parts.FULL)
        for name in names:
            reasons[name].append(path)
    return {name: paths for name, paths in reasons.items() if paths}


def main() -> None:
    parser = argparse.ArgumentParser(prog="test-affected")
    parser.add_argument("--list", action="store_true", help="only print the parts")
    parser.add_argument("base", nargs="?", default="HEAD", help="the commit or branch that the change starts from")
    arguments = parser.parse_args()
    try:
        affected = affected_parts(changed_files(arguments.base))
    except subprocess.CalledProcessError:
        sys.exit(f"error: cannot compare with {arguments.base!r}: BASE= must name a commit in this history")
    if not affected:
        print(f"The changes since {arguments.base} affect no part of `make test-full`.")
        return
    for name, (first, *others) in affected.items():
        print(f"{name:<18}{first}" + (f" and {len(others)} more" if others else ""), flush=True)
    if not arguments.list:
        os.execv(sys.executable, [sys.executable, "-B", "-m", "runner", "full", *affected])


if __name__ == "__main__":
    main()
