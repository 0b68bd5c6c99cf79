"""Which specs a part runs, and what their results mean."""

import json
import random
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
    "installed-parallel": "Conformance && !Serial",
    "installed-serial": "Conformance && Serial",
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
            "dual-stack": SIGS,
            "host-access": SIGS,
            "emulated": SIGS,
        }.items()
    },
}
# These parts have another kind of cluster. They take the specs with these names from the other parts.
NAMED_SPECS = {
    "three-zones": "Traffic Distribution|Topology Hints|Multi-AZ Clusters|should use volumes spread across nodes"
    "|HealthCheckNodePort correctly when ExternalTrafficPolicy changes",
    "containerd-2": r"Feature:(UserNamespacesSupport|SupplementalGroupsPolicy)\]",
    "dual-stack": r"Feature:IPv6DualStack\]",
    # These restart daemons over SSH, read the node's journal or files, or enter the mount namespace of its process 1.
    "host-access": r"GenericPersistentVolume When kubelet restarts|deleted while kubelet is down|Feature:NodeLogQuery\]"
    "|Mount propagation should propagate|should remount stale subpath bind mount"
    "|RuntimeClass should run a Pod requesting a RuntimeClass with",
}
DEFAULT = ("parallel", "serial")
CONFORMANCE = (*DEFAULT, "installed-parallel", "installed-serial")
# These run on hosts with systemd and the packages, and the others on a local cluster.
INSTALLED = ("installed-parallel", "installed-serial", "dual-stack", "host-access", "emulated")
CAUSES = ("outside", "provider", "kernel", "machine", "runner", "image", "difference", "missing", "bug")


def selection(part: str, focus: str | None) -> list[str]:
    """Ginkgo's options for the specs of a part."""
    options = [f"--label-filter={PARTS.get(part, '')}"]
    if pattern := focus or NAMED_SPECS.get(part):
        options.append(f"--focus={pattern}")
    elif part not in (*CONFORMANCE, "emulated"):
        options += [f"--skip={each}" for each in NAMED_SPECS.values()]
    return options


def node_count(part: str) -> int:
    """Of the nodes that run pods."""
    return {"three-zones": 6, "emulated": 1}.get(part, 3 if part in INSTALLED else 2)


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


def is_excluded(name: str, exclusions: list[Exclusion]) -> bool:
    return any(re.search(each.pattern, name) for each in exclusions if not each.is_skip)


def kernel_sample(names: set[str], exclusions: list[Exclusion], size: int, seed: int) -> set[str]:
    """Up to `size` specs for each pattern with the cause `kernel`, of those that nothing else excludes."""
    others = [each for each in exclusions if each.cause != "kernel"]
    candidates = sorted(name for name in names if not is_excluded(name, others))
    random.Random(seed).shuffle(candidates)
    sample: set[str] = set()
    for exclusion in exclusions:
        sample.update([name for name in candidates if is_excluded(name, [exclusion])][:size])
    return sample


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
        elif is_excluded(spec.name, exclusions):
            counts.excluded.append(spec)
        elif any(re.search(each.pattern, spec.message) for each in exclusions if each.is_skip):
            counts.skipped.append(spec)
        else:
            counts.failed.append(
                Spec(spec.name, spec.state, f"skipped: {spec.message or 'the time limit was reached'}")
            )
    return counts
