"""A shared cluster for the system tests, started with the real command on real Ray."""

import json
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from flashblocks.actors.cluster.run_directory import run_root
from tests.system.command_line import NAME, Cluster, flashblocks


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Run the tests that share a cluster last: it lives until the session ends, and would slow down the others."""

    def rank(item: pytest.Item) -> tuple[bool, bool]:
        fixtures = getattr(item, "fixturenames", ())
        return item.nodeid.startswith("tests/system/") and "cluster" in fixtures, "flashblocks" in fixtures

    items.sort(key=rank)


@pytest.fixture
def private_run_root() -> Iterator[Path]:
    """Yield a run root in which no other test has a cluster. It is short enough for Ray's socket paths."""
    with tempfile.TemporaryDirectory(prefix="fb-", dir="/tmp") as directory:
        yield Path(directory)


@pytest.fixture(scope="session")
def cluster() -> Iterator[Cluster]:
    """Yield a five-group cluster for the session, and verify afterwards that it left no files behind."""
    root = run_root()
    try:
        up = flashblocks("up", "--name", NAME, "--detach", "--json", root=root)
        yield Cluster(root, json.loads(up.stdout))
    finally:
        flashblocks("down", "--name", NAME, root=root, check=False)
        left = [str(path) for path in (root / NAME).rglob("*")]
        assert not (root / NAME).exists(), f"down left files behind: {left}"
