"""A scripted cluster whose leader changes, and whose processes exist, for the tests of schedules that need no Ray."""

import asyncio
import contextlib
import subprocess

import pytest

from flashblocks.actors.cluster.status import Status
from flashblocks.chaos.api import ClusterError
from flashblocks.chaos.faults.process import ACTORS
from tests.chaos import scripted_cluster
from tests.support.endpoints import write_endpoints


class ElectingCluster(scripted_cluster.ScriptedCluster):
    """A transfer hands over to the group that is `stride` places on. A conductor in `mute` never responds."""

    leading = 0
    stride = 1
    epoch = 1
    mute = ()
    refuses_transfers = False
    is_broken = False

    async def active_leader(self):
        return self.groups()[self.leading], Status(role="leader", active=True, epoch=self.epoch)

    async def conductor_status(self, group):
        if group.name in self.mute:
            await asyncio.Event().wait()
        leader, status = await self.active_leader()
        return status if group == leader else Status(role="follower", epoch=self.epoch)

    async def transfer_leadership(self, leader, successor=None):
        if self.refuses_transfers:
            raise ClusterError("no follower is healthy")
        self.leading = (self.leading + self.stride) % len(self.groups())
        self.epoch += 1

    async def _problems(self):
        return ["broken"] if self.is_broken else []

    async def component_status(self, entry):
        return Status()


@contextlib.contextmanager
def electing_chain(directory, observers=(), groups=3):
    """Yield a chain with two proxies. The components of a group share one process."""
    with contextlib.ExitStack() as stack:

        def start():
            process = stack.enter_context(subprocess.Popen(["sleep", "600"]))
            stack.callback(process.kill)
            return {"pid": process.pid}

        path = write_endpoints(
            directory / "endpoints.json",
            groups=[{"name": f"sequencer-{n}", "actors": dict.fromkeys(ACTORS, start())} for n in range(groups)],
            proxies=[{"name": f"proxy-{n}", **start()} for n in range(2)],
            accounts=[{"address": "0x", "private_key": "0x"}],
            data_dir=str(directory),
        )
        patch = stack.enter_context(pytest.MonkeyPatch.context())
        patch.setattr(scripted_cluster, "ScriptedCluster", ElectingCluster)
        patch.setattr("flashblocks.chaos.schedules.steps.TRANSFER_S", scripted_cluster.TICK_S)
        patch.setattr("flashblocks.chaos.schedules.player.LEADER_S_MAX", 600)
        yield stack.enter_context(scripted_cluster.scripted_chain(path, patch, observers))
