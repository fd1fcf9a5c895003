"""A shared cluster for the system tests, started with the real command on real Ray."""

import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.system.command_line import Cluster, running_cluster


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
    """Yield a five-group cluster for the session."""
    with running_cluster() as started:
        yield started
