"""A real cluster loses nothing in 20 minutes of load."""

import pytest

from tests.system.command_line import running_cluster
from tests.system.load import assert_steady_load_loses_nothing

DURATION_S = 20 * 60


@pytest.mark.cluster
@pytest.mark.release
@pytest.mark.timeout(DURATION_S + 360)
def test_steady_load_loses_nothing() -> None:
    with running_cluster() as cluster:
        assert_steady_load_loses_nothing(cluster, 200, DURATION_S)
