"""One whole cluster for the tests of this folder: the real command, real Ray, real processes."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from flashblocks.actors.cluster.run_directory import run_root
from tests.system.command_line import NAME, Cluster, flashblocks


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """The cluster lives as long as the session, so whoever starts one of their own comes before."""
    items.sort(key=lambda item: Path(__file__).parent in item.path.parents)


@pytest.fixture(scope="session")
def cluster() -> Iterator[Cluster]:
    """Five groups, up as long as the tests of this folder run; afterwards nothing of it is left."""
    root = run_root()
    try:
        up = flashblocks("up", "--name", NAME, "--detach", "--json", root=root)
        yield Cluster(root, json.loads(up.stdout))
    finally:
        flashblocks("down", "--name", NAME, root=root, check=False)
        left = [str(path) for path in (root / NAME).rglob("*")]
        assert not (root / NAME).exists(), f"down left files behind: {left}"
