"""The health of Ray's essential processes on a single machine: the raylet and the GCS."""

import asyncio
import time
from collections.abc import Callable
from enum import Enum, auto

from flashblocks.actors.cluster.errors import ClusterError
from flashblocks.actors.cluster.process_registry import OUT_OF_MEMORY, MemoryKills
from flashblocks.actors.cluster.progress import ProgressWriter
from flashblocks.actors.cluster.ray_environment import GCS, RAY_PROCESSES
from flashblocks.actors.component.processes import is_alive, is_stalled, wait_for_exit
from flashblocks.actors.local.ray_instance import RayInstance

STALL_POLL_S = 1.0
STALL_S_MIN = 5.0
NO_RESTARTS = "components that crash will no longer be restarted"


class ProcessState(Enum):
    """The state of one of Ray's processes. The chain goes on in each of them."""

    RUNNING = auto()
    STALLED = auto()
    """Stopped or blocked in the kernel. Actors are neither started nor restarted until it resumes."""
    EXITED = auto()
    """This state is final. Only the GCS has it, because the raylet's exit ends the cluster."""


class RayHealth:
    """Follows the state of each process.

    Args:
        warn: Shows a warning, given its subject and its text.
    """

    def __init__(
        self, ray: RayInstance, memory_kills: MemoryKills, progress: ProgressWriter, warn: Callable[[str, str], None]
    ) -> None:
        self._ray = ray
        self._memory_kills = memory_kills
        self._progress = progress
        self._warn = warn
        self._states = dict.fromkeys(RAY_PROCESSES, ProcessState.RUNNING)

    @property
    def is_gcs_lost(self) -> bool:
        """Whether the GCS has exited, so that no actor will start again."""
        return self._states[GCS] is ProcessState.EXITED

    def check_resize(self, *, changes_actors: bool) -> None:
        """Raise `ClusterError` if Ray cannot carry out a change of the cluster's size now."""
        if self.is_gcs_lost:
            raise ClusterError("Ray's GCS has died, so no actor can start or stop; run `down` and `up` first")
        stalled = [process for process, state in self._states.items() if state is ProcessState.STALLED]
        if stalled and changes_actors:
            raise ClusterError(f"Ray's {min(stalled)} is stalled; try again once it has resumed")

    async def watch_exit(self, process: str, pid: int) -> None:
        """Handle the exit of an essential Ray process.

        No worker survives the raylet, so its exit fails the cluster. Without the GCS, running actors continue but are
        no longer restarted.
        """
        await wait_for_exit(pid)
        if process != GCS:
            reason = f": {OUT_OF_MEMORY}" if self._memory_kills.explains_exit() else ""
            raise RuntimeError(f"Ray's {process} (pid {pid}) exited{reason}")
        self._states[process] = ProcessState.EXITED
        self._ray.cluster.stop_polling_gcs()
        self._progress.emit("ray-lost", process=process, pid=pid, remark=NO_RESTARTS)
        self._warn(process, f"Ray's {process} has exited, so {NO_RESTARTS}; run `down` and `up` when convenient")

    async def watch_stalls(self, process: str, pid: int) -> None:
        """Warn while a process of Ray is stopped or blocked in the kernel. The chain does not wait for it."""
        while is_alive(pid):
            since = time.monotonic()
            while is_stalled(pid):
                if self._states[process] is ProcessState.RUNNING and time.monotonic() - since >= STALL_S_MIN:
                    self._states[process] = ProcessState.STALLED
                    effect = "the chain goes on, but no component is restarted until it resumes"
                    self._warn(process, f"Ray's {process} (pid {pid}) is stalled; {effect}")
                await asyncio.sleep(STALL_POLL_S)
            if self._states[process] is ProcessState.STALLED and is_alive(pid):
                self._states[process] = ProcessState.RUNNING
                stalled_s = time.monotonic() - since
                self._warn(process, f"Ray's {process} was stalled for {stalled_s:.0f} s, and has resumed")
            await asyncio.sleep(STALL_POLL_S)
