"""A shared cluster for the system tests, started with the real command on real Ray."""

import json
from collections.abc import Iterator

import pytest

from flashblocks.actors.cluster.run_directory import run_root
from tests.system.command_line import NAME, Cluster, flashblocks


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Run the system tests last: their cluster lives until the session ends, so tests that start their own go first."""
    items.sort(key=lambda item: item.nodeid.startswith("tests/system/"))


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
