"""The drills that need more groups than `test_link_faults.py` has."""

from collections.abc import Iterator

import pytest

from tests.hosts.deployment import Deployment
from tests.hosts.fault_site import DRILLS, GROUPS, check_drill, deployed_for_faults

pytestmark = [pytest.mark.hosts, pytest.mark.release, pytest.mark.timeout(1800)]


@pytest.fixture(scope="module")
def site() -> Iterator[Deployment]:
    with deployed_for_faults(5) as found:
        yield found


@pytest.mark.parametrize("drill", [drill.name for drill in DRILLS if drill.groups_min > GROUPS])
def test_drills_run_and_pass(site: Deployment, drill: str) -> None:
    check_drill(site, drill)
