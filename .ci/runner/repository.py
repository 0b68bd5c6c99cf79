"""Git, and the patterns for paths that parts.py uses."""

import functools
import re
import subprocess

from .paths import ROOT


def git(*arguments: str) -> str:
    return subprocess.check_output(["git", *arguments], cwd=ROOT, text=True).strip()


def git_lines(command: str, *arguments: str) -> list[str]:
    """For a command that lists paths, which Git would otherwise quote."""
    return [line for line in git(command, "-z", *arguments).split("\0") if line]


@functools.cache
def expression(patterns: tuple[str, ...]) -> re.Pattern[str]:
    alternatives = "|".join(re.escape(pattern).replace(r"\*", "[^/]*") for pattern in patterns)
    return re.compile(f"({alternatives})(/|$)")


def is_under(path: str, patterns: tuple[str, ...]) -> bool:
    """Whether a pattern matches the file or one of its directories."""
    return bool(patterns and expression(patterns).match(path))
