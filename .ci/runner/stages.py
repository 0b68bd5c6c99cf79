"""Divides a part into runs of nextest that each start as soon as their binaries exist."""

import os
from dataclasses import dataclass, replace

from . import nextest
from .parts import MAIN, Part


@dataclass(frozen=True)
class Stage:
    name: str
    build: nextest.Build
    part: Part


def stages_of(name: str, part: Part) -> list[Stage]:
    """The last stage builds everything. A filter keeps the part whole, because a stage without tests fails."""
    if part is not MAIN or os.environ.get("KEELSON_FILTER"):
        return [Stage(name, nextest.ALL, part)]
    early = replace(part, tests=f"({part.tests}) & {nextest.CLUSTER_TESTS}", profile="cluster")
    rest = replace(part, tests=f"({part.tests}) - {nextest.CLUSTER_TESTS}", profile="rest")
    return [Stage("cluster", nextest.CLUSTER, early), Stage(name, nextest.ALL, rest)]
