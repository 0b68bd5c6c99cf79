"""Every suite, and the arguments of `make` that run it."""

import tomllib
import zlib
from collections.abc import Mapping

from conformance import specs
from ecosystem.scenario import discover
from runner import parts
from runner.paths import ROOT

# Make's own variables, and those of the Makefile that narrow a suite.
MAKE_VARIABLES = (
    *("MAKEFLAGS", "MFLAGS", "PART", "ONLY", "FILTER", "FOCUS", "SEED"),
    *("CASES", "LIVES", "ROUNDS", "MINUTES", "PROFILE"),
)
SETTING_PREFIXES = ("KEELSON_", "SIMULATION_", "NEXTEST_", "PROPTEST_")
# The part `lifecycle` needs this build anyway, and it leaves more of the machine to the suites.
OPTIMIZED = "PROFILE=release"


def all_suites() -> dict[str, list[str]]:
    # New for each version, but the same after a fix, so that the rerun meets the case that failed.
    version = tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["package"]["version"]
    # With an odd seed, the lifecycle test starts from the last release.
    seed = f"SEED={zlib.crc32(version.encode()) | 1}"
    return {
        "test": ["test"],
        **{
            f"full/{name}": ["test-full", f"PART={name}", *([seed] if part.new_seed else []), OPTIMIZED]
            for name, part in parts.FULL.items()
        },
        **{f"conformance/{name}": ["conformance", f"PART={name}", seed, OPTIMIZED] for name in specs.PARTS},
        "conformance-gateway": ["conformance-gateway", OPTIMIZED],
        **{f"ecosystem/{name}": ["test-ecosystem", f"ONLY={name}", OPTIMIZED] for name in discover()},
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
