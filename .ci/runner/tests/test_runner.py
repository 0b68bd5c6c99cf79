import contextlib
import io
import re
import subprocess
import tempfile
import unittest
from pathlib import Path
from unittest import mock

from runner import lint, parts, tools
from runner.paths import ROOT
from runner.report import Phase, Report, parse_junit

JUNIT = """<testsuites><testsuite name="a">
<testcase classname="a" name="passes" time="61.4"/>
<testcase classname="a" name="fails" time="0.2"><failure type="test failure"/></testcase>
<testcase classname="a::b" name="cannot_start" time="0"><error type="execution failure"/></testcase>
<testcase classname="a" name="ignored" time="0"><skipped/></testcase>
</testsuite></testsuites>"""


class ReportTest(unittest.TestCase):
    def test_last_line_and_outcome(self):
        passes, fails, cannot_start = parse_junit(JUNIT)
        for report, last_line, succeeded in [
            (Report(results=[passes], skipped=3), "1 passed, 0 failed, 3 skipped", True),
            (Report(results=[passes, fails, cannot_start]), "1 passed, 2 failed, 0 skipped", False),
            (Report(results=[passes, fails], flaky=[fails]), "2 passed, 0 failed, 0 skipped, 1 flaky", True),
            (Report([Phase("clippy", 0, 1, False)], [passes]), "1 passed, 0 failed, 0 skipped; clippy failed", False),
            (Report([Phase("build", 0, 1, False)]), "FAILED: build", False),
        ]:
            self.assertEqual((report.format(0).splitlines()[-1], report.succeeded()), (last_line, succeeded))

    def test_ten_slowest_tests_come_first(self):
        passes, fails, _ = parse_junit(JUNIT)
        lines = Report(results=[fails] * 20 + [passes]).format(0).splitlines()
        self.assertEqual(lines[2:13], ["    1:01  a passes", *["    0:00  a fails"] * 9, ""])


class PartsTest(unittest.TestCase):
    def test_only_the_environment_skips(self):
        self.assertEqual(parts.parse_skips({}), [])
        self.assertEqual(parts.parse_skips({"KEELSON_SKIP": "upstream, k9s"}), ["kubernetes", "k9s"])
        self.assertEqual(parts.parse_skips({"KEELSON_WITHOUT_CONTAINERD": "1"}), ["containerd"])
        with self.assertRaisesRegex(ValueError, "unknown name 'upsteam'"):
            parts.parse_skips({"KEELSON_SKIP": "upsteam"})

    def test_every_tool_of_a_part_can_be_installed_and_skipped(self):
        for part in [parts.MAIN, *parts.FULL.values()]:
            self.assertLessEqual(set(part.tools), tools.TOOLS.keys() & parts.SKIPPABLE.keys())

    def test_contributing_guide_lists_every_part(self):
        rows = re.findall(r"^\| `([a-z-]+)` \|", (ROOT / "CONTRIBUTING.md").read_text(), re.MULTILINE)
        self.assertLessEqual(set(parts.FULL), set(rows))


class GoTest(unittest.TestCase):
    def test_pinned_go_builds_every_module(self):
        def numbers(version):
            return [int(part) for part in version.split(".")]

        for module in lint.files("*go.mod"):
            needed = re.search(r"^go (\S+)", (ROOT / module).read_text(), re.MULTILINE)[1]
            self.assertLessEqual(numbers(needed), numbers(tools.GO_VERSION), module)

    def test_main_suite_needs_no_go(self):
        self.assertEqual([name for name in parts.MAIN.tools if tools.TOOLS[name].needs_go], [])

    def test_only_changed_modules_are_linted(self):
        root = Path(self.enterContext(tempfile.TemporaryDirectory()))
        subprocess.run(["git", "init", "-q", root], check=True)
        self.enterContext(mock.patch.object(lint, "ROOT", root))
        self.enterContext(contextlib.redirect_stdout(io.StringIO()))
        for written, is_clean, linted in [
            ([".ci/unlinted", "a/go.mod", "a/sub/x.go", "b/go.mod", "b/y.go", "pins/go.mod"], True, ["a", "b"]),
            (["README.md", "pins/go.sum"], True, []),
            (["a/go.sum"], True, ["a"]),
            (["b/go.mod"], True, ["b"]),
            (["a/sub/x.go"], False, ["a"]),
            ([], True, ["a"]),
            (["b/new.go", "stray/z.go"], True, ["b", "stray"]),
            ([], True, []),
        ]:
            for name in written:
                (root / name).parent.mkdir(parents=True, exist_ok=True)
                with (root / name).open("a") as file:
                    file.write("\n")
            with (
                mock.patch.object(lint, "passes", return_value=is_clean) as passes,
                mock.patch.object(tools, "go_environment", return_value={}) as install_go,
            ):
                failed = lint.lint_changed_go_modules()
            checks = [f"{linter} {module}" for module in linted for linter in ("gofmt", "go vet")]
            self.assertEqual([call.args[0] for call in passes.call_args_list], checks, written)
            stale = [".ci/go-linted, which is now up to date: commit it"] if linted else []
            self.assertEqual((failed, install_go.called), (stale if is_clean else checks, bool(linted)), written)

    def test_go_programs_are_built_with_the_pinned_go(self):
        for name, tool in tools.TOOLS.items():
            self.assertEqual(tool.needs_go, bool(re.search(r"\bgo build", tool.script)), name)
