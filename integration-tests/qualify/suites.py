"""Every suite: the arguments of `make` that run it, and what it needs beside the product."""

import re
import tomllib
import zlib
from collections.abc import Mapping
from dataclasses import dataclass

from conformance import specs
from ecosystem.scenario import MODULES, Scenario, discover
from runner import parts, tools
from runner.paths import ROOT

# Make's own variables, and those of the Makefile that narrow a suite.
MAKE_VARIABLES = (
    *("MAKEFLAGS", "MFLAGS", "PART", "ONLY", "FILTER", "FOCUS", "SEED"),
    *("CASES", "LIVES", "ROUNDS", "MINUTES", "PROFILE"),
)
SETTING_PREFIXES = ("KEELSON_", "SIMULATION_", "NEXTEST_", "PROPTEST_")
# The part `lifecycle` needs this build anyway, and it leaves more of the machine to the suites.
OPTIMIZED = "PROFILE=release"


# The ecosystem scenarios use the registry and the images of the conformance suite.
CONFORMANCE_CODE = f"{tools.UPSTREAM_MODULE}/conformance"
CONFORMANCE_TOOLS = tools.named(
    *("kubernetes", "e2e", "e2e-root", "e2e-host", "e2e-vm", "socket-relay", "coredns", "containerd-2", "crictl")
)


@dataclass(frozen=True)
class Suite:
    arguments: list[str]
    # As in `parts.Part`. None stands for every file.
    files: tuple[str, ...] | None
    tools: Mapping[str, tools.Tool]
    # Its entry in a table of suites, so that a change to another entry keeps its result.
    definition: str = ""


def part_suite(arguments: list[str], part: parts.Part) -> Suite:
    return Suite(arguments, part.files, tools.named(*part.tools), repr(part))


def scenario_files(module: str) -> list[str]:
    """The scenario, and those that it imports."""
    path = f"{MODULES}/scenarios/{module}.py"
    imports = re.findall(r"^from \.(\w*) import (\([^)]*|.*)", (ROOT / path).read_text(), re.MULTILINE)
    names = [name for source, items in imports for name in ([source] if source else re.findall(r"\w+", items))]
    siblings = [name for name in names if (ROOT / path).with_stem(name).exists()]
    return [path, *(file for name in siblings for file in scenario_files(name))]


def scenario_suite(name: str, scenario: Scenario) -> Suite:
    shared = (CONFORMANCE_CODE, f"{MODULES}/*.py", f"{MODULES}/*/go.*", f"{MODULES}/scenarios/__init__.py")
    return Suite(
        ["test-ecosystem", f"ONLY={name}", OPTIMIZED],
        (*shared, *scenario_files(name.replace("-", "_"))),
        {**tools.named("kubernetes", "e2e-root"), **scenario.tools},
    )


def all_suites() -> dict[str, Suite]:
    # New for each version, but the same after a fix, so that the rerun meets the case that failed.
    version = tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["package"]["version"]
    # With an odd seed, the lifecycle test starts from the last release.
    seed = f"SEED={zlib.crc32(version.encode()) | 1}"
    conformance_files = (CONFORMANCE_CODE, f"{tools.UPSTREAM_MODULE}/exclusions.toml")
    return {
        "test": Suite(["test"], None, {}),
        **{
            f"full/{name}": part_suite(
                ["test-full", f"PART={name}", *([seed] if part.new_seed else []), OPTIMIZED], part
            )
            for name, part in parts.FULL.items()
        },
        **{
            f"conformance/{name}": Suite(
                ["conformance", f"PART={name}", seed, OPTIMIZED], conformance_files, CONFORMANCE_TOOLS
            )
            for name in specs.PARTS
        },
        "conformance-gateway": Suite(
            ["conformance-gateway", OPTIMIZED], (CONFORMANCE_CODE,), tools.named("coredns", "gateway-conformance")
        ),
        **{f"ecosystem/{name}": scenario_suite(name, scenario) for name, scenario in discover().items()},
    }


def matches(name: str, suite: str) -> bool:
    """A name is a suite, or the group before its slash."""
    return name in (suite, suite.partition("/")[0])


def select(suites: list[str], names: list[str]) -> list[str]:
    """No name selects all."""
    for name in names:
        if not any(matches(name, suite) for suite in suites):
            raise ValueError(f"unknown suite {name!r}; `make qualify-report` lists them")
    return [suite for suite in suites if not names or any(matches(name, suite) for name in names)]


def clean_environment(environment: Mapping[str, str]) -> dict[str, str]:
    """Without the settings that leave out tests or substitute the programs of another commit."""
    return {
        name: value
        for name, value in environment.items()
        if not name.startswith(SETTING_PREFIXES) and name not in MAKE_VARIABLES
    }
