"""Which specs a part runs, and what their results mean."""

import json
import re
import tomllib
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

BEYOND_CONFORMANCE = "!Conformance && !Alpha && !Feature:OffByDefault"
RESIZE = "(/InPlacePod/ || Feature:PodLevelResources)"
SIGS = "/^sig-(network|node|scheduling|storage)$/"
# Ginkgo label filters. Serial specs run alone, after the others of their part.
PARTS: dict[str, str] = {
    "parallel": "Conformance && !Serial",
    "serial": "Conformance && Serial",
    **{
        name: f"{BEYOND_CONFORMANCE} && {labels}"
        for name, labels in {
            "api-machinery": "sig-api-machinery",
            "apps": "sig-apps",
            "auth": "sig-auth",
            "cli": "sig-cli",
            "network": "sig-network && !Feature:NetworkPolicy",
            "network-policy": "sig-network && Feature:NetworkPolicy",
            "node": f"sig-node && !DRA && !{RESIZE}",
            "node-devices": "sig-node && DRA",
            "node-resize": f"sig-node && !DRA && {RESIZE}",
            "scheduling": "sig-scheduling",
            "storage": "sig-storage && Driver: isEmpty",
            "storage-drivers": "sig-storage && !Driver: isEmpty",
            "three-zones": SIGS,
            "containerd-2": SIGS,
        }.items()
    },
}
# These parts have another kind of cluster. They take the specs with these names from the other parts.
NAMED_SPECS = {
    "three-zones": "Traffic Distribution|Topology Hints|Multi-AZ Clusters|should use volumes spread across nodes"
    "|HealthCheckNodePort correctly when ExternalTrafficPolicy changes",
    "containerd-2": r"Feature:(UserNamespacesSupport|SupplementalGroupsPolicy)\]",
}
CONFORMANCE = ("parallel", "serial")
CAUSES = ("outside", "provider", "machine", "runner", "image", "difference", "missing", "bug")


def selection(part: str, focus: str | None) -> list[str]:
    """Ginkgo's options for the specs of a part."""
    options = [f"--label-filter={PARTS.get(part, '')}"]
    if pattern := focus or NAMED_SPECS.get(part):
        options.append(f"--focus={pattern}")
    elif part not in CONFORMANCE:
        options += [f"--skip={each}" for each in NAMED_SPECS.values()]
    return options


def node_count(part: str) -> int:
    return 6 if part == "three-zones" else 2


@dataclass(frozen=True)
class Exclusion:
    # A regular expression that Go and Python read alike.
    pattern: str
    cause: str
    reason: str
    # Whether the pattern is for the message with which a spec skips itself, and not for its name.
    is_skip: bool = False


def parse_exclusions(text: str) -> list[Exclusion]:
    groups = tomllib.loads(text)["exclude"]
    for group in groups:
        if group["cause"] not in CAUSES:
            raise ValueError(f"exclusion {group['reason']!r}: cause must be one of {', '.join(CAUSES)}")
    return [
        Exclusion(pattern, group["cause"], group["reason"], key == "skips")
        for group in groups
        for key in ("specs", "skips")
        for pattern in group.get(key, [])
    ]


@dataclass(frozen=True)
class Spec:
    name: str
    # Ginkgo's word: passed, skipped, failed, timedout, ...
    state: str
    message: str


def parse_report(path: Path) -> list[Spec]:
    """The specs of a Ginkgo JSON report, and its setup steps if they failed."""

    def spec(report: dict[str, Any]) -> Spec:
        texts = [*(report["ContainerHierarchyTexts"] or []), report["LeafNodeText"] or report["LeafNodeType"]]
        return Spec(" ".join(texts), report["State"], report.get("Failure", {}).get("Message", ""))

    suites = json.loads(path.read_text())
    if not suites:
        raise ValueError(f"the suite ended without results; see {path.with_suffix('.log')}")
    reports = suites[0]["SpecReports"]
    return [spec(each) for each in reports if each["LeafNodeType"] == "It" or each["State"] != "passed"]


@dataclass
class Tally:
    passed: list[Spec] = field(default_factory=list)
    failed: list[Spec] = field(default_factory=list)
    # By the suite itself, for a listed reason.
    skipped: list[Spec] = field(default_factory=list)
    excluded: list[Spec] = field(default_factory=list)

    def __str__(self) -> str:
        return ", ".join(f"{len(specs)} {name}" for name, specs in vars(self).items())


def tally(selected: set[str], results: list[Spec], exclusions: list[Exclusion]) -> Tally:
    """A selected spec that never started, or that skipped itself for a reason that is not listed, counts as failed."""
    counts = Tally()
    for spec in results:
        if spec.state == "passed":
            counts.passed.append(spec)
        elif spec.state not in ("skipped", "pending"):
            counts.failed.append(spec)
        elif spec.name not in selected:
            continue
        elif any(re.search(each.pattern, spec.name) for each in exclusions if not each.is_skip):
            counts.excluded.append(spec)
        elif any(re.search(each.pattern, spec.message) for each in exclusions if each.is_skip):
            counts.skipped.append(spec)
        else:
            counts.failed.append(
                Spec(spec.name, spec.state, f"skipped: {spec.message or 'the time limit was reached'}")
            )
    return counts
