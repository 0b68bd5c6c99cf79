"""The outcome of a suite, in the one form that `make qualify` reads from all of them."""

import json
import os
from dataclasses import asdict, dataclass, field
from pathlib import Path

FILE_VARIABLE = "KEELSON_OUTCOME_FILE"


@dataclass
class Outcome:
    # The names of the tests, by the result of their first run.
    passed: list[str] = field(default_factory=list)
    failed: list[str] = field(default_factory=list)
    # The failed tests that passed when the suite itself ran them again.
    flaky: list[str] = field(default_factory=list)
    skipped: int = 0
    excluded: int = 0
    # Steps other than tests, such as a build or a download.
    failed_phases: list[str] = field(default_factory=list)

    def publish(self) -> None:
        if path := os.environ.get(FILE_VARIABLE):
            Path(path).write_text(json.dumps(asdict(self)))


def mark_tests_started() -> None:
    """From here on, a suite that dies has failed its first run."""
    Outcome().publish()


def read_outcome(path: Path) -> Outcome:
    return Outcome(**json.loads(path.read_text())) if path.exists() else Outcome(failed_phases=["setup"])
