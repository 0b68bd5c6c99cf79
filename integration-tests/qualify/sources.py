"""The key of a suite's result: a digest of everything that the suite depends on."""

import hashlib
from collections.abc import Iterable, Mapping

from runner import parts, tools
from runner.repository import git_lines, is_under

from .suites import Suite

# A key has only the entries of these tables that its suite uses.
TABLES = (".ci/runner/parts.py", ".ci/runner/tools.py")


def committed_files(commit: str) -> dict[str, str]:
    """The mode and the hash of each file, by its path."""
    entries = (line.split("\t", 1) for line in git_lines("ls-tree", "-r", commit))
    return {path: content for content, path in entries}


def dependencies(suites: Mapping[str, Suite], paths: Iterable[str]) -> dict[str, list[str]]:
    """The paths on which each suite depends. A path that no suite lists, such as the product's, counts for all."""
    own = {name: (*(suite.files or ()), *tools.source_paths(suite.tools)) for name, suite in suites.items()}
    listed = (*TABLES, *parts.MAIN_FILES, *{pattern for patterns in own.values() for pattern in patterns})
    is_shared = {path: not is_under(path, listed) for path in sorted(paths)}
    return {
        name: [path for path in is_shared if is_shared[path] or suite.files is None or is_under(path, own[name])]
        for name, suite in suites.items()
    }


def keys(suites: Mapping[str, Suite], files: Mapping[str, str]) -> dict[str, str]:
    def key(suite: Suite, paths: list[str]) -> str:
        fingerprints = {name: tools.fingerprint(tool) for name, tool in suite.tools.items()}
        if any(tool.needs_go for tool in suite.tools.values()):
            fingerprints["go"] = tools.fingerprint(tools.TOOLS["go"])
        inputs = (suite.arguments, suite.definition, fingerprints, [(path, files[path]) for path in paths])
        return hashlib.sha256(repr(inputs).encode()).hexdigest()

    return {name: key(suites[name], paths) for name, paths in dependencies(suites, files).items()}
