"""Load tests on a real cluster: a burst, and a steady rate."""

import pytest

from tests.system.command_line import Cluster
from tests.system.load import assert_nothing_lost, assert_steady_load_loses_nothing, load

pytestmark = [pytest.mark.cluster, pytest.mark.release, pytest.mark.timeout(300)]


def test_burst_of_1000_loses_nothing(cluster: Cluster) -> None:
    assert_nothing_lost(load(cluster, "--burst", "1000", timeout_s=200), 1000)


def test_steady_load_loses_nothing(cluster: Cluster) -> None:
    assert_steady_load_loses_nothing(cluster, 100, 8)
