"""A scripted cluster that several processes can connect to. It is unhealthy while the file `unhealthy` exists."""

import contextlib
import os
from pathlib import Path

from flashblocks.actors.cluster.run_directory import ROOT_VARIABLE, claim_name
from flashblocks.actors.local.start import write_state
from flashblocks.chaos import drill_cluster, target, turns
from tests.chaos.scripted_cluster import TICK_S, ScriptedCluster
from tests.support.endpoints import write_endpoints

NAME = "shared"
UNHEALTHY = Path("unhealthy")


class SharedCluster(ScriptedCluster):
    async def _problems(self):
        return ["unhealthy"] if os.path.lexists(UNHEALTHY) else []  # noqa: ASYNC240


def use_scripted_cluster():
    """Call this in each process that connects."""
    drill_cluster.DrillTarget = SharedCluster
    drill_cluster.rediscover_clusters = lambda: None
    target.HEALTHY_S_MIN = target.HEALTH_POLL_S = TICK_S
    turns.QUIET_WAIT_S = 0


@contextlib.contextmanager
def shared_cluster(monkeypatch, directory):
    """Yield the run directory of a cluster that looks as if it ran, for processes that work in `directory`."""
    monkeypatch.setenv(ROOT_VARIABLE, f"/tmp/fbt{os.getpid()}")
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parents[2]))
    monkeypatch.chdir(directory)
    claim = claim_name(NAME)
    try:
        write_state(claim, claim.directory.temporary_data, True, (), "")
        write_endpoints(claim.directory.endpoints, groups=[{"name": "sequencer-0", "actors": {"conductor": {}}}])
        yield claim.directory
    finally:
        claim.release()
        claim.directory.remove()
