"""Divides the long tests, the tests of multiple hosts and the drills into parts. Each CI run has time for one."""

from collections.abc import Collection

PARTS = 10
SPLIT_FILES = (
    "tests/benchmarks/test_smoke.py",
    "tests/chaos/simulation/",
    "tests/docs/test_examples.py",
    "tests/promises/test_examples.py",
    "tests/system/test_drill_catalogue.py",
)
"""Files that are too long for one part. Any other file stays whole, because its tests may share a cluster."""


def select_part(node_ids: Collection[str], part: int) -> set[str]:
    """Return the tests of every `PARTS`-th file, starting with the *part*-th. A test of `SPLIT_FILES` counts as one."""
    units = {each: each if each.startswith(SPLIT_FILES) else each.partition("::")[0] for each in node_ids}
    chosen = set(sorted(set(units.values()))[part - 1 :: PARTS])
    return {each for each, unit in units.items() if unit in chosen}
