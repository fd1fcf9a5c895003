"""Divides the long tests, the tests of multiple hosts and the drills into parts. Each CI run has time for one."""

from collections.abc import Collection
from itertools import cycle

PARTS = 10
SPLIT_FILES = (
    "tests/benchmarks/test_smoke.py",
    "tests/chaos/simulation/",
    "tests/docs/test_examples.py",
    "tests/promises/test_examples.py",
    "tests/system/test_drill_catalogue.py",
    "tests/system/test_rollout.py",
)
"""Files that are too long for one part. Any other file stays whole, because its tests may share a cluster."""
LONGEST_FILES = (
    "tests/hosts/test_documented_commands.py",
    "tests/hosts/test_rollout.py",
    "tests/hosts/test_second_day.py",
)
"""Each has one test of 15 minutes or more, so its part gets no other test of multiple hosts."""


def select_part(node_ids: Collection[str], part: int) -> set[str]:
    """Assign files to the parts in turn, and return one part's tests. A test of `SPLIT_FILES` counts as a file."""
    units = {each: each if each.startswith(SPLIT_FILES) else each.partition("::")[0] for each in node_ids}
    longest = [each for each in LONGEST_FILES if each in units.values()]
    others = sorted(set(units.values()).difference(longest))
    parts = {unit: number for number, unit in enumerate(longest, 1)}
    parts.update(zip(others, cycle(range(len(longest) + 1, PARTS + 1))))
    return {each for each, unit in units.items() if parts[unit] == part}
