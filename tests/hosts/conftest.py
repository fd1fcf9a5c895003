"""Fixtures for tests on simulated hosts. The tests are skipped, with a reason, if hosts cannot be created."""

from collections.abc import Iterator

import pytest

from tests.hosts.deployment import MEASUREMENTS, Deployment, deployed
from tests.hosts.machines import missing_requirement

FIRST_FILES = (
    "test_installation.py",
    "test_tutorial.py",
    "test_documented_commands.py",
    "test_jaeger_on_the_head.py",
    "test_jaeger_access.py",
    "test_events.py",
    "test_second_day.py",
    "test_upgrade_and_stop.py",
    "test_replaced_sequencers.py",
    "test_link_faults.py",
    "test_drills_of_five_groups.py",
    "test_lost_hosts.py",
    "test_random_schedules.py",
    "test_shrunk_schedule.py",
)
"""They have hosts of their own, which should not compete with the shared deployment for the cores."""
LAST_FILES = ("test_ray_head_failure.py", "test_host_power_loss.py", "test_with_a_spare_host.py")
"""They change the shared deployment for good: hosts are rebooted, and a replaced one stays off."""


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Order the files, and skip tests marked `hosts` if this machine cannot create hosts."""
    order = {name: place for place, name in enumerate((*FIRST_FILES, "", *LAST_FILES))}
    items.sort(key=lambda item: order.get(item.path.name if item.path.parent.name == "hosts" else "", order[""]))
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
