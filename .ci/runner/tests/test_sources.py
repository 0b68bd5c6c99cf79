import re
import unittest
from dataclasses import replace
from unittest import mock

from qualify import sources, suites

from runner import affected, parts, tools
from runner.paths import ROOT
from runner.repository import git_lines, is_under

PATHS = git_lines("ls-files", "--cached", "--others", "--exclude-standard")
SUITES = suites.all_suites()
HOSTS = "systemd upgrade migration lifecycle kernel platforms"


def full(names):
    return [f"full/{name}" for name in names.split()]


def group(name):
    return suites.select(list(SUITES), [name])


class RulesTest(unittest.TestCase):
    def test_patterns_match_whole_names(self):
        for path, patterns, matches in [
            ("docs/a/b.md", ("docs",), True),
            ("docs.md", ("docs",), False),
            ("a/docs/b.md", ("docs",), False),
            ("README.md", ("docs", "*.md"), True),
            ("docs/a.md", ("*.md",), False),
            ("README.md", (), False),
        ]:
            self.assertEqual(is_under(path, patterns), matches, (path, patterns))

    def test_every_rule_matches_a_file(self):
        patterns = {*affected.WITHOUT_PARTS, *sources.TABLES}
        patterns.update(*(suite.files or () for suite in SUITES.values()))
        patterns.update(*(part.covers for part in parts.FULL.values()))
        self.assertEqual([each for each in patterns if not any(is_under(path, (each,)) for path in PATHS)], [])

    def test_every_source_of_a_tool_exists(self):
        for name, tool in tools.TOOLS.items():
            for pattern in (tool.sources or "").split():
                self.assertTrue(list(ROOT.glob(pattern)), f"{name}: {pattern}")

    def test_every_part_has_files_and_covers_the_product(self):
        self.assertEqual([name for name, part in parts.FULL.items() if not (part.files and part.covers)], [])

    def test_page_that_an_integration_test_reads_is_listed_with_it(self):
        for path in PATHS:
            readers = [suite.files for suite in SUITES.values() if is_under(path, suite.files or ())]
            if readers and re.fullmatch(r"integration-tests/.*\.(rs|py)", path):
                for page in re.findall(r'"(?:\.\./)*(docs/[^"]*)"', (ROOT / path).read_text()):
                    self.assertTrue(any(is_under(page, files) for files in readers), f"{path}: {page}")

    def test_files_of_make_test_have_no_test_that_a_part_selects_by_name(self):
        for path in PATHS:
            if path.endswith(".rs") and "/tests/" in path and is_under(path, parts.MAIN_FILES):
                names = re.findall(r"\b(?:fn|mod) (\w*(?:growth|simulation)\w*)", (ROOT / path).read_text())
                self.assertEqual(names, [], f"{path}: move its directory from MAIN_FILES to CRATE_TESTS")

    def test_tools_that_the_conformance_suites_name_are_in_their_keys(self):
        code = "".join(file.read_text() for file in (ROOT / suites.CONFORMANCE_CODE).glob("*.py"))
        named = re.findall(r'"([^"]+)"', "".join(re.findall(r'tools\.named\(.*?\)|containerd="[^"]+"', code)))
        self.assertEqual(set(named), {*suites.CONFORMANCE_TOOLS, *SUITES["conformance-gateway"].tools})


class KeysTest(unittest.TestCase):
    def test_suites_that_depend_on_a_file(self):
        table = {
            "CONTRIBUTING.md": [],
            ".ci/runner/tests/test_runner.py": [],
            "deploy/keelson/tests/workspace.rs": [],
            "kube-proxy/tests/kernel/peers.rs": [],
            "docs/index.md": full("systemd"),
            "README.md": full("systemd"),
            "docs/install/switch-components.md": full("systemd migration"),
            "integration-tests/tests/chaos/main.rs": full("chaos"),
            "integration-tests/tests/systemd/machine.rs": full(HOSTS),
            "integration-tests/tests/systemd/lifecycle/plan.rs": full("lifecycle"),
            "integration-tests/upstream/peers/main.go": full("go-clients"),
            "integration-tests/upstream/exclusions.toml": group("conformance"),
            "integration-tests/ecosystem/cluster.py": group("ecosystem"),
            "integration-tests/ecosystem/scenarios/flux.py": ["ecosystem/flux"],
            "integration-tests/ecosystem/scenarios/snapshots.py": ["ecosystem/csi-sidecars", "ecosystem/snapshots"],
            "integration-tests/src/cluster.rs": SUITES,
            "kubelet/new/src/lib.rs": SUITES,
            "Cargo.lock": SUITES,
            "unknown/notes.md": SUITES,
        }
        dependencies = sources.dependencies(SUITES, table)
        for path, expected in table.items():
            self.assertEqual({name for name in SUITES if path in dependencies[name]}, {"test", *expected}, path)

    def test_keys_that_a_change_outdates(self):
        files = {"Cargo.lock": "1", "docs/index.md": "1", ".ci/runner/parts.py": "1"}
        before = sources.keys(SUITES, files)
        chaos = parts.FULL["chaos"]
        for changed_files, changed_parts, changed_tools, expected in [
            (files, {}, {}, []),
            ({**files, "Cargo.lock": "2"}, {}, {}, SUITES),
            ({**files, "docs/new.md": "1"}, {}, {}, ["test", "full/systemd"]),
            ({"Cargo.lock": "1", ".ci/runner/parts.py": "2"}, {}, {}, ["test", "full/systemd"]),
            (files, {"chaos": replace(chaos, tests="all()")}, {}, full("chaos")),
            (files, {"chaos": replace(chaos, covers=())}, {}, []),
            (files, {}, {"k9s": tools.conda("k9s=1")}, full("clusters")),
        ]:
            with mock.patch.dict(parts.FULL, changed_parts), mock.patch.dict(tools.TOOLS, changed_tools):
                after = sources.keys(suites.all_suites(), changed_files)
            self.assertEqual({name for name in SUITES if before[name] != after[name]}, set(expected))

    def test_files_of_a_commit_have_their_hashes(self):
        self.assertRegex(sources.committed_files("HEAD")["Cargo.lock"], r"^100644 blob [0-9a-f]+$")


class AffectedTest(unittest.TestCase):
    def test_parts_that_a_file_affects(self):
        for path, expected in [
            ("ARCHITECTURE.md", ""),
            ("deploy/keelson/tests/docs/main.rs", ""),
            ("integration-tests/ecosystem/scenarios/flux.py", ""),
            ("docs/index.md", "systemd"),
            ("deploy/README.md", "systemd"),
            ("libs/ingress-nginx/src/lib.rs", "gateway stress"),
            ("scheduler/src/lib.rs", "differential seeds-growth seeds-simulation stress"),
            ("integration-tests/tests/differential/api/requests.txt", "recordings seeds-api"),
            ("integration-tests/upstream/celcalls/main.go", "recordings"),
            ("integration-tests/ecosystem/client-0.26/go.mod", "migration"),
            ("integration-tests/tests/systemd/machine.rs", HOSTS),
            ("Cargo.lock", " ".join(parts.FULL)),
            ("libs/unknown/src/lib.rs", " ".join(parts.FULL)),
        ]:
            self.assertEqual(affected.affected_parts([path]), {name: [path] for name in expected.split()}, path)
