import re
import unittest

from ecosystem.checks import Failure, expect, wait_for
from ecosystem.cluster import split_reference
from ecosystem.scenario import discover

from runner.paths import ROOT


class EcosystemTest(unittest.TestCase):
    def test_every_result_in_the_manual_has_a_scenario(self):
        rows = re.findall(r"^\| `([a-z0-9-]+)` \|", (ROOT / "docs/upstream/ecosystem.md").read_text(), re.MULTILINE)
        self.assertTrue(rows)
        self.assertLessEqual(set(rows), set(discover()))

    def test_references_default_to_docker_hub_and_latest(self):
        for reference, expected in [
            ("quay.io/a/b:v1", ("quay.io", "a/b", "v1")),
            ("a/b", ("docker.io", "a/b", "latest")),
            ("b:1", ("docker.io", "library/b", "1")),
        ]:
            self.assertEqual(split_reference(reference), expected)

    def test_failed_checks_report_the_last_result(self):
        with self.assertRaisesRegex(Failure, r"pods: got \['a'\], expected \[\]"):
            expect("pods", ["a"], [])
        with self.assertRaisesRegex(Failure, "KeyError: 'status'"):
            wait_for("ready", lambda: {}["status"], timeout=0)
