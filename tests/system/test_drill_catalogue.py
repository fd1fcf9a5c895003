"""Every drill of the catalogue passes. Those of `drill run all` share a cluster, as they do in that command."""

import json
import re
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from flashblocks.actors.cluster.run_directory import ROOT_VARIABLE, run_root, running_clusters
from flashblocks.chaos.drill_cluster import drill_cluster
from flashblocks.chaos.drills.catalogue import ALL, CATALOGUE, select_drills
from tests.chaos.slow_floods import is_only_slowed_by_flood
from tests.support.process_leaks import no_leaked_processes
from tests.support.seeds import SEED
from tests.system.command_line import flashblocks

DRILL_S_MAX = 1500
SHARING = [each.name for each in select_drills([ALL]) if not each.needs_dev_chain]
ON_EVERY_COMMIT = (
    "kill-builder",
    "hang-conductor",
    "three-conductors-dead",
    "restart-everybody",
    "partition-edge",
    "dies-before-publish",
    "full-disk-leader",
    "torn-journal",
    "store-dies-during-checkpoint",
    "flood-slow-readers",
    "rewind",
    "ray-kill-conductor",
    "backup",
)
"""One drill for each kind of fault, with a preference for what the simulator lacks: processes, sockets and disks."""
OTHERS = sorted((name for name in CATALOGUE if name not in ON_EVERY_COMMIT), key=lambda name: name not in SHARING)

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(DRILL_S_MAX + 60)]


@pytest.fixture(scope="module", autouse=True)
def no_process_is_left_behind() -> Iterator[None]:
    """Check only at the end, because a drill replaces processes of the shared cluster."""
    with no_leaked_processes():
        yield


@pytest.fixture(scope="module")
def shared_cluster() -> Iterator[ExitStack]:
    with tempfile.TemporaryDirectory(prefix="fb-", dir="/tmp") as root, pytest.MonkeyPatch.context() as patch:
        patch.setenv(ROOT_VARIABLE, root)
        with ExitStack() as stack:
            yield stack


@pytest.fixture(autouse=True)
def cluster_for_drill(name: str, shared_cluster: ExitStack, request: pytest.FixtureRequest) -> Iterator[None]:
    """Run the shared cluster, or none if the drill must start its own. No drill inherits the cluster of a failure."""
    if name not in SHARING:
        shared_cluster.close()
    elif not running_clusters():
        shared_cluster.enter_context(drill_cluster(None, print))
    failures = request.session.testsfailed
    yield
    if request.session.testsfailed > failures:
        shared_cluster.close()


@pytest.mark.parametrize(
    "name",
    [
        *(pytest.param(name, marks=pytest.mark.extended) for name in ON_EVERY_COMMIT),
        *(pytest.param(name, marks=pytest.mark.release) for name in OTHERS),
    ],
)
def test_drill_passes(name: str, tmp_path: Path) -> None:
    words = ("drill", "run", name, "--seed", str(SEED + 1), "--json", "--report", str(tmp_path))
    run = flashblocks(*words, root=run_root(), check=False, timeout_s=DRILL_S_MAX)
    if skipped := re.search(rf"cannot run {name} on this cluster: (.*)", run.stderr):
        pytest.skip(skipped[1])
    results = json.loads(run.stdout or "[]")
    is_slow = [is_only_slowed_by_flood(result) for result in results] == [True]
    assert run.returncode == (1 if is_slow else 0), f"{run.stdout}{run.stderr}"
    assert [result["verdict"] for result in results] == ["fail" if is_slow else "pass"]
