import os
import tempfile
import unittest
from pathlib import Path
from unittest import mock

from qualify import results, suites

from runner import parts
from runner.outcome import FILE_VARIABLE, Outcome, mark_tests_started, read_outcome

OLD, NEW = "a" * 40, "b" * 40
KEYS = dict.fromkeys("abcd", "current")
PASSED = results.Attempt(NEW, 0, 60, Outcome(["one", "two"]), "current")
FAILED = results.Attempt(NEW, 2, 120, Outcome(["one"], ["two"]), "current")
RETRIED = results.Attempt(NEW, 0, 60, Outcome(["one"], ["two"], flaky=["two"]), "current")
EMPTY = results.Attempt(NEW, 0, 0, Outcome(), "current")
EARLIER = results.Attempt(OLD, 0, 60, Outcome(["one"]), "outdated")
SAME_SOURCES = results.Attempt(OLD, 0, 60, Outcome(["one"]), "current")
WITHOUT_KEY = results.Attempt(NEW, 0, 60, Outcome(["one"]))


class QualifyTest(unittest.TestCase):
    def test_only_a_first_run_on_these_sources_qualifies(self):
        for attempts, verdict, qualifies, remains in [
            ([], "not run", False, True),
            ([PASSED], "passed", True, False),
            ([EARLIER], "passed", False, True),
            ([SAME_SOURCES], "passed", True, False),
            ([WITHOUT_KEY], "passed", False, True),
            ([FAILED], "FAILED", False, True),
            ([EMPTY], "FAILED", False, True),
            ([FAILED, PASSED], "flaky", False, False),
            ([RETRIED], "flaky", False, False),
        ]:
            recorded = {"a": attempts}
            self.assertEqual(results.verdict(attempts), verdict)
            self.assertEqual(results.is_qualified(["a"], recorded, KEYS), qualifies, attempts)
            self.assertEqual(results.remaining(["a"], recorded, KEYS), ["a"] * remains, attempts)

    def test_attempt_without_tests_is_no_first_run(self):
        not_installed = results.Attempt(NEW, 2, 1, Outcome(failed_phases=["install"]))
        self.assertEqual(results.with_attempt([not_installed], PASSED), [PASSED])
        self.assertEqual(results.with_attempt([FAILED, EMPTY], PASSED), [FAILED, EMPTY, PASSED])

    def test_suite_without_a_report_counts_only_if_its_tests_started(self):
        with tempfile.TemporaryDirectory() as directory:
            path = Path(directory, "outcome.json")
            not_built = results.Attempt(NEW, 2, 1, read_outcome(path))
            with mock.patch.dict(os.environ, {FILE_VARIABLE: str(path)}):
                mark_tests_started()
            crashed = results.Attempt(NEW, 2, 1, read_outcome(path))
        self.assertEqual(results.verdict(results.with_attempt([not_built], PASSED)), "passed")
        self.assertEqual(results.verdict(results.with_attempt([crashed], PASSED)), "flaky")

    def test_damaged_results_name_the_file(self):
        with tempfile.TemporaryDirectory() as directory:
            path = Path(directory, "results.json")
            for text in ["", "[]", '{"test": [{}]}', '{"test": 1}']:
                path.write_text(text)
                self.assertRaisesRegex(ValueError, "results.json is damaged.*delete it", results.load, path)

    def test_failed_suites_run_again_after_the_others(self):
        self.assertEqual(results.remaining(["a", "b"], {"a": [FAILED]}, KEYS), ["b", "a"])

    def test_concurrent_runs_divide_the_suites(self):
        with tempfile.TemporaryDirectory() as directory:
            path = Path(directory, "results.json")
            with results.claim(path, "full/a", {}) as first, results.claim(path, "full/a", {}) as second:
                self.assertEqual((first, second), (True, False))
                results.record(path, "b", PASSED)
                results.record(path, "full/a", FAILED)
            self.assertEqual(results.load(path), {"full/a": [FAILED], "b": [PASSED]})
            for known, expected in [({}, False), (results.load(path), True)]:
                with results.claim(path, "full/a", known) as is_claimed:
                    self.assertEqual(is_claimed, expected)

    def test_table_has_the_counts_of_the_first_run(self):
        with tempfile.TemporaryDirectory() as directory:
            path = Path(directory, "results.json")
            results.save({"a": [FAILED, PASSED], "b": [EARLIER], "c": [FAILED]}, path)
            lines = results.table(["a", "b", "c", "d"], results.load(path), KEYS, NEW).splitlines()
        self.assertEqual(
            [" ".join(line.replace("|", "").split()) for line in lines[2:]],
            [
                *(
                    "a bbbbbbbb flaky 1 1 0 0 2",
                    "b aaaaaaaa (outdated) passed 1 0 0 0 1",
                    "c bbbbbbbb FAILED 1 1 0 0 2",
                ),
                *("d not run", "", "* Flaky in a: two", "* Failed in c: two", "", "Commit bbbbbbbb is not qualified."),
            ],
        )

    def test_suites_are_selected_by_name_or_group(self):
        names = list(suites.all_suites())
        self.assertEqual(suites.select(names, ["full"]), [f"full/{part}" for part in parts.FULL])
        self.assertEqual(suites.select(names, ["ecosystem/flux", "test"]), ["test", "ecosystem/flux"])
        self.assertNotIn("conformance-gateway", suites.select(names, ["conformance"]))
        self.assertRaises(ValueError, suites.select, names, ["chaos"])

    def test_callers_filters_do_not_reach_a_suite(self):
        environment = {"MAKEFLAGS": "PART=full", "KEELSON_SKIP": "k9s", "NEXTEST_RETRIES": "2", "CARGO_TARGET_DIR": "t"}
        self.assertEqual(suites.clean_environment(environment), {"CARGO_TARGET_DIR": "t"})
