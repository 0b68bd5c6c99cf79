import re
import unittest

from conformance import specs
from conformance.__main__ import EXCLUSIONS
from conformance.specs import Exclusion, Spec

from runner.paths import ROOT


class ConformanceTest(unittest.TestCase):
    def test_only_listed_specs_may_not_pass(self):
        for spec, expected in [
            (Spec("a", "passed", ""), ["passed"]),
            (Spec("a", "timedout", "late"), ["failed"]),
            (Spec("a", "skipped", ""), ["failed"]),
            (Spec("a", "skipped", "needs a provider"), ["skipped"]),
            (Spec("a", "skipped", "needs a StorageClass"), ["failed"]),
            (Spec("listed", "skipped", ""), ["excluded"]),
            (Spec("not selected", "skipped", ""), []),
            (Spec("SynchronizedBeforeSuite", "failed", "no nodes"), ["failed"]),
        ]:
            counts = specs.tally(
                {"a", "listed"},
                [spec],
                [Exclusion("^list", "machine", "why"), Exclusion("provider", "provider", "why", True)],
            )
            self.assertEqual([name for name, found in vars(counts).items() if found], expected, spec)

    def test_kernel_sample_covers_each_pattern_and_follows_the_seed(self):
        names = {f"{kind} {number}" for kind in ("nfs", "iscsi", "nfs online", "plain", "v2") for number in range(20)}
        exclusions = [
            Exclusion("nfs", "kernel", "why"),
            Exclusion("iscsi", "kernel", "why"),
            Exclusion("plain", "kernel", "why", True),
            Exclusion("not on v1", "kernel", "why", True, "v2"),
            Exclusion("online", "outside", "why"),
        ]
        samples = [specs.kernel_sample(names, exclusions, 2, seed) for seed in (1, 1, 2, 3, 4)]
        for sample, rest in samples:
            kinds = sorted(name.rpartition(" ")[0] for name in sample)
            self.assertEqual(kinds, ["iscsi", "iscsi", "nfs", "nfs", "v2", "v2"])
            self.assertEqual(len(rest), 54)
        self.assertEqual(samples[0], samples[1])
        self.assertNotEqual(samples[0], samples[2])

    def test_sampled_spec_that_skips_itself_is_replaced(self):
        states = {f"nfs {number}": "skipped" for number in range(20)} | {"nfs good": "passed", "nfs bad": "failed"}
        exclusions = [Exclusion("nfs", "kernel", "why"), Exclusion("unsupported", "provider", "why", True)]
        started = []

        def run(names):
            started.extend(names)
            return [
                specs.Spec(name, state, "unsupported") if name in names else specs.Spec(name, "skipped", "")
                for name, state in states.items()
            ]

        counts = specs.run_kernel_sample(set(states), exclusions, 2, 1, run)
        self.assertEqual([spec.name for spec in counts.passed + counts.failed], ["nfs good", "nfs bad"])
        self.assertEqual(len(started), len(counts.skipped) + 2)
        self.assertEqual(len(counts.skipped + counts.excluded), 20)

    def test_exclusions_have_a_cause_and_a_reason(self):
        for exclusion in specs.parse_exclusions(EXCLUSIONS.read_text()):
            self.assertTrue(exclusion.reason and not re.search(exclusion.pattern, ""), exclusion)
        with self.assertRaisesRegex(ValueError, "cause must be one of"):
            specs.parse_exclusions('[[exclude]]\ncause = "flaky"\nreason = "r"\nspecs = ["a"]')

    def test_manual_has_a_result_for_every_part(self):
        rows = re.findall(r"^\| `([a-z0-9-]+)` \|", (ROOT / "docs/upstream/conformance.md").read_text(), re.MULTILINE)
        self.assertLessEqual(set(specs.PARTS), set(rows))
