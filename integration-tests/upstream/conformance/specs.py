"""Which specs a part runs, and what their results mean."""

import json
import random
import re
import tomllib
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Literal

PARALLEL = "Conformance && !Serial"
SERIAL = "Conformance && Serial"
BEYOND_CONFORMANCE = "!Conformance && !Alpha && !Feature:OffByDefault"
RESIZE = "(/InPlacePod/ || Feature:PodLevelResources)"
SIGS = "/^sig-(network|node|scheduling|storage)$/"


@dataclass(frozen=True)
class Part:
    # A Ginkgo label filter. Serial specs run alone, after the others of their part.
    labels: str = ""
    # Takes the specs with these names from the other parts, whose clusters cannot run them.
    names: str = ""
    # `installed` has hosts with systemd and the packages. `emulated` also, with a worker in qemu that runs a sample.
    cluster: Literal["local", "installed", "emulated"] = "local"
    # Those that run pods.
    nodes: int = 2
    zones: int = 0
    # A local cluster has the machine's containerd, unless this names a tool.
    containerd: str = ""
    # Specs that run at once.
    procs: int = 10
    time_limit: str = "45m"

    @property
    def is_conformance(self) -> bool:
        return self.labels in (PARALLEL, SERIAL)


def others(labels: str) -> str:
    return f"{BEYOND_CONFORMANCE} && {labels}"


PARTS: dict[str, Part] = {
    "parallel": Part(PARALLEL),
    "serial": Part(SERIAL),
    "installed-parallel": Part(PARALLEL, cluster="installed", nodes=3),
    "installed-serial": Part(SERIAL, cluster="installed", nodes=3),
    "api-machinery": Part(others("sig-api-machinery")),
    "apps": Part(others("sig-apps")),
    "auth": Part(others("sig-auth")),
    "cli": Part(others("sig-cli")),
    "network": Part(others("sig-network && !Feature:NetworkPolicy")),
    "network-policy": Part(others("sig-network && Feature:NetworkPolicy")),
    "node": Part(others(f"sig-node && !DRA && !{RESIZE}")),
    "node-devices": Part(others("sig-node && DRA")),
    "node-resize": Part(others(f"sig-node && !DRA && {RESIZE}")),
    "scheduling": Part(others("sig-scheduling")),
    "storage": Part(others("sig-storage && Driver: isEmpty")),
    "storage-drivers": Part(others("sig-storage && !Driver: isEmpty")),
    "three-zones": Part(
        others(SIGS),
        "Traffic Distribution|Topology Hints|Multi-AZ Clusters|should use volumes spread across nodes"
        "|HealthCheckNodePort correctly when ExternalTrafficPolicy changes",
        nodes=6,
        zones=3,
    ),
    "containerd-2": Part(
        others(SIGS), r"Feature:(UserNamespacesSupport|SupplementalGroupsPolicy)\]", containerd="containerd-2"
    ),
    "dual-stack": Part(others(SIGS), r"Feature:IPv6DualStack\]", cluster="installed", nodes=3),
    # These restart daemons over SSH, read the node's journal or files, or enter the mount namespace of its process 1.
    "host-access": Part(
        others(SIGS),
        r"GenericPersistentVolume When kubelet restarts|deleted while kubelet is down|Feature:NodeLogQuery\]"
        "|Mount propagation should propagate|should remount stale subpath bind mount"
        "|RuntimeClass should run a Pod requesting a RuntimeClass with",
        cluster="installed",
        nodes=3,
        procs=1,
    ),
    # Some of its specs stop the only worker's kubelet, without being labeled Serial.
    "emulated": Part(others(SIGS), cluster="emulated", nodes=1, procs=1, time_limit="2h"),
}
DEFAULT = ("parallel", "serial")
CAUSES = ("outside", "provider", "kernel", "machine", "runner", "image", "difference", "missing", "bug")


def selection(part: Part, focus: str | None) -> list[str]:
    """Ginkgo's options for the specs of a part."""
    options = [f"--label-filter={part.labels}"]
    if pattern := focus or part.names:
        options.append(f"--focus={pattern}")
    elif not part.is_conformance and part.cluster != "emulated":
        options += [f"--skip={other.names}" for other in PARTS.values() if other.names]
    return options


@dataclass(frozen=True)
class Exclusion:
    # A regular expression that Go and Python read alike.
    pattern: str
    cause: str
    reason: str
    # Whether the pattern is for the message with which a spec skips itself, and not for its name.
    is_skip: bool = False
    # For such a message: a pattern for the names of the specs that give it, so that they can be sampled.
    names: str = ""


def parse_exclusions(text: str) -> list[Exclusion]:
    groups = tomllib.loads(text)["exclude"]
    for group in groups:
        if group["cause"] not in CAUSES:
            raise ValueError(f"exclusion {group['reason']!r}: cause must be one of {', '.join(CAUSES)}")
    return [
        Exclusion(pattern, group["cause"], group["reason"], key == "skips", group.get("names", ""))
        for group in groups
        for key in ("specs", "skips")
        for pattern in group.get(key, [])
    ]


def is_excluded(name: str, exclusions: list[Exclusion]) -> bool:
    return any(re.search(each.pattern, name) for each in exclusions if not each.is_skip)


def kernel_sample(names: set[str], exclusions: list[Exclusion], size: int, seed: int) -> tuple[set[str], set[str]]:
    """Splits the specs that only the cause `kernel` excludes: up to `size` for each pattern, and the rest."""
    other_causes = [each for each in exclusions if each.cause != "kernel"]
    candidates = [name for name in names if not is_excluded(name, other_causes)]
    # Not a shuffle: without one spec, the sample keeps the others.
    candidates.sort(key=lambda name: random.Random(f"{seed} {name}").random())
    sample: set[str] = set()
    rest: set[str] = set()
    for exclusion in exclusions:
        pattern = exclusion.names if exclusion.is_skip else exclusion.pattern
        matches = [name for name in candidates if pattern and re.search(pattern, name)]
        sample.update(matches[:size])
        rest.update(matches[size:])
    return sample, rest - sample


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


def run_kernel_sample(
    names: set[str], exclusions: list[Exclusion], size: int, seed: int, run: Callable[[set[str]], list[Spec]]
) -> Tally:
    """Draws another spec for each that skips itself, because such a spec says nothing about its pattern."""
    other_causes = [each for each in exclusions if each.cause != "kernel"]
    started: set[str] = set()
    results: list[Spec] = []
    while True:
        counts = tally(started, results, other_causes)
        sample, rest = kernel_sample(names - {spec.name for spec in counts.skipped}, exclusions, size, seed)
        pending = sample - started
        if not pending:
            counts.excluded += [Spec(name, "skipped", "") for name in rest]
            return counts
        # A report lists every spec of the suite.
        results += [spec for spec in run(pending) if spec.name in pending or spec.state not in ("skipped", "pending")]
        started |= pending
