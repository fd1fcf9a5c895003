"""Fixtures for tests on simulated hosts. The tests are skipped, with a reason, if hosts cannot be created."""

from collections.abc import Iterator

import pytest

from tests.hosts.deployment import MEASUREMENTS, Deployment, deployed
from tests.hosts.machines import missing_requirement

LAST_FILES = ("test_ray_head_failure.py", "test_host_power_loss.py", "test_with_a_spare_host.py")
"""They change the shared deployment for good: hosts are rebooted, and a replaced one stays off."""


def place_in_run(item: pytest.Item) -> int:
    """Return a sort key that puts the shared deployment's tests last, because it takes the cores from other hosts."""
    if item.path.parent.name != "hosts" or "deployment" not in item.fixturenames:
        return 0
    return 2 + LAST_FILES.index(item.path.name) if item.path.name in LAST_FILES else 1


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Order the tests, and skip those marked `hosts` if this machine cannot create hosts."""
    items.sort(key=place_in_run)
    marked = [item for item in items if item.get_closest_marker("hosts") is not None]
    reason = missing_requirement() if marked else None
    if reason is not None:
        for item in marked:
            item.add_marker(pytest.mark.skip(reason=reason))


@pytest.fixture(autouse=True)
def no_process_is_left_behind() -> Iterator[None]:
    """Disable the leak check: hosts outlive a test and may boot during one. `test_machines` checks their cleanup."""
    yield


@pytest.fixture(scope="session")
def deployment() -> Iterator[Deployment]:
    """A cluster on seven hosts, shared by all tests in this directory and removed afterwards."""
    with deployed() as deployment:
        yield deployment


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Print the measurements, which pytest would hide for passing tests."""
    for line in MEASUREMENTS:
        terminalreporter.write_line(f"hosts: {line}")
