import io
import os
import subprocess
import tempfile
import unittest
from contextlib import ExitStack, redirect_stdout
from pathlib import Path
from unittest import mock

from runner import __main__ as runner
from runner import lint, nextest, parts
from runner.report import TestResult


def run_main(failing="", skips=()):
    """Runs `make test` without any program. Returns the run, and the filter of each call of nextest by stage."""
    calls = {}

    def compile_build(build):
        if build.name == failing:
            raise subprocess.CalledProcessError(101, "cargo")

    def run_tests(name, _build, tests, *_):
        calls[name] = tests
        return [TestResult(name, "test", 0, name != failing)]

    with ExitStack() as stack:
        for owner, name, value in [
            (runner, "REPORTS_DIR", Path(stack.enter_context(tempfile.TemporaryDirectory()))),
            (runner.Run, "check", mock.Mock()),
            (runner.Run, "install", mock.Mock()),
            (lint, "linters", mock.Mock()),
            (lint, "clippy", mock.Mock()),
            (nextest, "run", run_tests),
            (nextest.Build, "compile", compile_build),
            (nextest.Build, "index", mock.Mock()),
            (nextest.Build, "binary_path", mock.Mock(return_value="")),
            (nextest.Build, "count", mock.Mock(return_value=1)),
        ]:
            stack.enter_context(mock.patch.object(owner, name, value))
        stack.enter_context(mock.patch.dict(os.environ, clear=True))
        stack.enter_context(redirect_stdout(io.StringIO()))
        run = runner.Run(list(skips))
        run.test({"main": parts.MAIN}, with_lints=True)
    return run, calls


class StagesTest(unittest.TestCase):
    def test_a_failure_in_either_stage_fails_the_run(self):
        for failing, stages, failed_phases, succeeded in [
            ("", {"cluster", "main"}, [], True),
            ("main", {"cluster", "main"}, [], False),
            ("all", {"cluster"}, ["build (all)"], False),
            ("cluster", set(), ["build (cluster)"], False),
        ]:
            run, calls = run_main(failing)
            self.assertEqual(
                (set(calls), run.report.failed_phases(), run.report.succeeded()), (stages, failed_phases, succeeded)
            )

    def test_a_tool_that_a_part_does_not_use_skips_none_of_its_tests(self):
        _, whole = run_main()
        self.assertEqual(run_main(skips=["kubernetes"])[1], whole)
        self.assertIn(parts.SKIPPABLE["pebble"], run_main(skips=["pebble"])[1]["cluster"])
