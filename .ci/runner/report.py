"""Reads nextest's JUnit report and formats the summary of a run."""

from dataclasses import dataclass, field
from xml.etree import ElementTree

from .outcome import Outcome

SLOWEST_SHOWN = 10


@dataclass(frozen=True)
class TestResult:
    binary: str
    name: str
    seconds: float
    passed: bool

    def __str__(self) -> str:
        return f"{self.binary} {self.name}"


@dataclass(frozen=True)
class Phase:
    name: str
    # Seconds since the start of the run. Phases overlap.
    start: float
    seconds: float
    passed: bool


@dataclass
class Report:
    phases: list[Phase] = field(default_factory=list)
    results: list[TestResult] = field(default_factory=list)
    # Failed, then passed when run alone.
    flaky: list[TestResult] = field(default_factory=list)
    skipped: int = 0

    def failed_tests(self) -> list[TestResult]:
        return [result for result in self.results if not result.passed and result not in self.flaky]

    def failed_phases(self) -> list[str]:
        return [phase.name for phase in self.phases if not phase.passed]

    def succeeded(self) -> bool:
        return not self.failed_tests() and not self.failed_phases()

    def outcome(self) -> Outcome:
        return Outcome(
            passed=[str(result) for result in self.results if result.passed],
            failed=[str(result) for result in self.results if not result.passed],
            failed_phases=self.failed_phases(),
            flaky=[str(result) for result in self.flaky],
            skipped=self.skipped,
        )

    def format(self, total_seconds: float) -> str:
        lines = ["", "Slowest tests"] if self.results else []
        slowest = sorted(self.results, key=lambda result: -result.seconds)[:SLOWEST_SHOWN]
        lines += [f"  {clock(result.seconds)}  {result}" for result in slowest]
        lines += ["", "Phases (start, duration)"]
        for phase in sorted(self.phases, key=lambda phase: phase.start):
            lines.append(f"  {clock(phase.start)} {clock(phase.seconds)}  {phase.name}")
        lines += [f"         {clock(total_seconds)}  total", ""]
        lines += [f"FLAKY: {result}" for result in self.flaky]
        lines += [f"FAILED: {failure}" for failure in [*self.failed_tests(), *self.failed_phases()]]
        if self.results or self.skipped:
            failed = len(self.failed_tests())
            counts = f"{len(self.results) - failed} passed, {failed} failed, {self.skipped} skipped"
            counts += f", {len(self.flaky)} flaky" if self.flaky else ""
            lines.append(counts + "".join(f"; {name} failed" for name in self.failed_phases()))
        return "\n".join(lines)


def clock(seconds: float) -> str:
    minutes, rest = divmod(round(seconds), 60)
    return f"{minutes:3}:{rest:02}"


def parse_junit(text: str) -> list[TestResult]:
    return [
        TestResult(
            binary=case.attrib["classname"],
            name=case.attrib["name"],
            seconds=float(case.attrib["time"]),
            passed=case.find("failure") is None and case.find("error") is None,
        )
        for case in ElementTree.fromstring(text).iter("testcase")
        if case.find("skipped") is None
    ]
