"""The recorded runs of the suites, which of them remain, and their table."""

import json
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import asdict, dataclass
from pathlib import Path

from runner.locks import file_lock
from runner.outcome import Outcome

HEADER = ("Suite", "Commit", "Result", "Passed", "Failed", "Skipped", "Excluded", "Minutes")


@dataclass(frozen=True)
class Attempt:
    commit: str
    # Of its command. A suite can fail without a failed test, for example in its build.
    status: int
    seconds: float
    outcome: Outcome
    # The digest of all that the suite depends on. A result holds for every commit with the same one.
    key: str = ""

    def succeeded(self) -> bool:
        return self.status == 0 and bool(self.outcome.passed)

    def failed_in_setup(self) -> bool:
        return bool(self.outcome.failed_phases) and not self.outcome.passed and not self.outcome.failed


# By suite, oldest first. All attempts of a suite have the same key.
Results = dict[str, list[Attempt]]
# The key of each suite in the current commit.
Keys = Mapping[str, str]


def load(path: Path) -> Results:
    try:
        stored = json.loads(path.read_text()) if path.exists() else {}
        return {
            suite: [Attempt(**{**attempt, "outcome": Outcome(**attempt["outcome"])}) for attempt in attempts]
            for suite, attempts in stored.items()
        }
    except (ValueError, TypeError, KeyError, AttributeError) as error:
        raise ValueError(f"{path} is damaged ({error}); delete it to start over") from error


def save(results: Results, path: Path) -> None:
    temporary = path.with_suffix(".new")
    temporary.write_text(json.dumps({suite: [asdict(each) for each in results[suite]] for suite in results}))
    temporary.replace(path)


def current(results: Results, suite: str, key: str) -> list[Attempt]:
    return [attempt for attempt in results.get(suite, []) if attempt.key == key]


def with_attempt(earlier: list[Attempt], attempt: Attempt) -> list[Attempt]:
    """An attempt whose build or download failed was no first run. One that died during its tests was."""
    return [each for each in earlier if not each.failed_in_setup()] + [attempt]


def record(path: Path, suite: str, attempt: Attempt) -> list[Attempt]:
    """Returns the suite's attempts. Other processes may record other suites at the same time."""
    with file_lock(path.with_suffix(".lock")):
        results = load(path)
        results[suite] = with_attempt(current(results, suite, attempt.key), attempt)
        save(results, path)
    return results[suite]


@contextmanager
def claim(path: Path, suite: str, known: Results) -> Iterator[bool]:
    """Yields False if another process is running the suite, or has run it since `known` was loaded."""
    with file_lock(path.with_name(f"{suite.replace('/', '-')}.lock"), wait=False) as is_held:
        yield is_held and load(path).get(suite) == known.get(suite)


def remaining(suites: list[str], results: Results, keys: Keys) -> list[str]:
    """The suites that have not run on their current sources, and then those that have failed on them."""
    attempts = {suite: current(results, suite, keys[suite]) for suite in suites}
    failed = [suite for suite in suites if attempts[suite] and not attempts[suite][-1].succeeded()]
    return [suite for suite in suites if not attempts[suite]] + failed


def verdict(attempts: list[Attempt]) -> str:
    if not attempts:
        return "not run"
    if not attempts[-1].succeeded():
        return "FAILED"
    return "flaky" if len(attempts) > 1 or attempts[0].outcome.flaky else "passed"


def is_qualified(suites: list[str], results: Results, keys: Keys) -> bool:
    return all(verdict(current(results, suite, keys[suite])) == "passed" for suite in suites)


def problems(suite: str, attempts: list[Attempt]) -> list[str]:
    """A test is flaky if it has both failed and passed."""
    failed = {name for attempt in attempts for name in [*attempt.outcome.failed, *attempt.outcome.failed_phases]}
    passed = {name for attempt in attempts for name in [*attempt.outcome.passed, *attempt.outcome.flaky]}
    return [f"* {'Flaky' if name in passed else 'Failed'} in {suite}: {name}" for name in sorted(failed)]


def table(suites: list[str], results: Results, keys: Keys, commit: str) -> str:
    """In Markdown. The counts are those of each suite's first run on its sources."""
    rows: list[tuple[str, ...]] = [HEADER, ("---",) * len(HEADER)]
    notes = []
    for suite in suites:
        attempts = results.get(suite, [])
        if not attempts:
            rows.append((suite, "", verdict(attempts), *[""] * 5))
            continue
        first, outcome = attempts[0], attempts[0].outcome
        counts = (
            len(outcome.passed),
            len(outcome.failed),
            outcome.skipped,
            outcome.excluded,
            round(first.seconds / 60),
        )
        shown_commit = first.commit[:8] + ("" if first.key == keys[suite] else " (outdated)")
        rows.append((suite, shown_commit, verdict(attempts), *map(str, counts)))
        notes += problems(suite, attempts)
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    lines = ["| " + " | ".join(map(str.ljust, row, widths)) + " |" for row in rows]
    summary = f"Commit {commit[:8]} is {'' if is_qualified(suites, results, keys) else 'not '}qualified."
    return "\n".join([*lines, "", *notes, *([""] if notes else []), summary])
