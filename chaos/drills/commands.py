"""Runs an operation's own command as a fault, optionally killing the leader halfway, and the drills of rollouts."""

import asyncio
import signal
import subprocess
import sys
from collections.abc import Sequence

from flashblocks.actors.cluster.reaper import identify_process
from flashblocks.actors.cluster.undo import Undo
from flashblocks.actors.hosts.signalling import arm_signal
from flashblocks.chaos.drills.definition import Drill, FaultContext
from flashblocks.chaos.expectation import StreamExpectation
from flashblocks.chaos.fault_span import FaultSpan
from flashblocks.chaos.faults.process import KILL, RESTORED_S_MAX, Fault, SignalFault, select_victims
from flashblocks.chaos.history import HistoryEvent
from flashblocks.chaos.target import DrillError, DrillTarget

OPERATION_S_MAX = 900.0
LEADER_S_MAX = 30.0
ERROR_LINES_MAX = 3
TRANSFER_TEXTS = ("transferring leadership", "transferred leadership")
"""How the progress lines of `rollout` and of `scale` report a transfer."""
PROGRAM = (sys.executable, "-P", "-m", "flashblocks.cli.main")


class OperationFault(Fault):
    """Run ``flashblocks ARGUMENTS`` on the cluster. The fault ends when the command does, which must succeed.

    Args:
        kill_leader_at: If set, SIGKILL the leader's conductor at the first progress line that contains this text.
        program: The command line that runs `flashblocks`, for example on another host.
    """

    def __init__(
        self, target: DrillTarget, arguments: Sequence[str], kill_leader_at: str = "", program: Sequence[str] = PROGRAM
    ) -> None:
        self.kind = arguments[0]
        self.victims = []
        self.output = b""
        """What the command printed to stdout."""
        self._target = target
        self._command = (*program, *arguments)
        self._kill_leader_at = kill_leader_at
        self._interrupt = Undo()
        self._following: asyncio.Task[None] | None = None

    async def inject(self) -> None:
        """Start the command."""
        process = await asyncio.create_subprocess_exec(
            *self._command,
            *("--name", self._target.endpoints().name),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
        )
        arm_signal(self._interrupt, [identify_process(process.pid)], signal.SIGTERM)
        self._following = asyncio.create_task(self._follow(process))

    async def lift(self) -> None:
        """Wait for the command. Raises DrillError if it fails."""
        assert self._following is not None
        try:
            await asyncio.wait_for(self._following, OPERATION_S_MAX)
        except TimeoutError:
            raise DrillError(f"`flashblocks {self.kind}` did not finish within {OPERATION_S_MAX:.0f} s") from None

    async def recovered(self, run: int) -> list[HistoryEvent]:
        """Wait until the whole cluster is healthy."""
        await self._target.wait_until_healthy(RESTORED_S_MAX)
        return await super().recovered(run)

    def abandon(self) -> None:
        """Interrupt the command if it is still running."""
        self._interrupt.run()

    async def _follow(self, process: asyncio.subprocess.Process) -> None:
        assert process.stdout is not None
        self.output, lines = await asyncio.gather(process.stdout.read(), self._read_progress(process))
        self.skipped_transfer = not any(text in line for line in lines for text in TRANSFER_TEXTS)
        if await process.wait():
            raise DrillError(f"the operation failed: {' '.join(lines[-ERROR_LINES_MAX:])}")
        if self._kill_leader_at:
            raise DrillError(
                f"the leader was not killed: `flashblocks {self.kind}` never printed {self._kill_leader_at!r}"
            )

    async def _read_progress(self, process: asyncio.subprocess.Process) -> list[str]:
        assert process.stderr is not None
        lines = []
        async for line in process.stderr:
            lines.append(line.decode().strip())
            if self._kill_leader_at and self._kill_leader_at in lines[-1]:
                self._kill_leader_at = ""
                await self._kill_leader()
        return lines

    async def _kill_leader(self) -> None:
        """Kill the leader once it has taken over. An earlier kill would be traced as a part of that failover."""
        if (found := await self._target.wait_for_established_leader(LEADER_S_MAX)) is None:
            raise DrillError(f"no leader has taken over after {LEADER_S_MAX:.0f} s; see `flashblocks status`")
        leader, _ = found
        span = FaultSpan(self._target, SignalFault(self._target, KILL, select_victims([leader], ["conductor"])))
        await span.inject()
        span.report()


def _rollout_with_leader_killed(context: FaultContext) -> Fault:
    return OperationFault(context.target, ["rollout"], kill_leader_at=f"[{len(context.followers) // 2 + 1}/")


def rollout_drills() -> list[Drill]:
    """Return the drills of `flashblocks rollout`."""
    return [
        Drill(
            name="rollout",
            title="restart every component with `flashblocks rollout`",
            row="operation: rollout",
            fault=lambda context: OperationFault(context.target, ["rollout"]),
            expect=StreamExpectation.UNAFFECTED,
        ),
        Drill(
            name="rollout-leader-killed",
            title="SIGKILL the leader's conductor halfway through a rollout, which must still finish",
            row="operation: rollout",
            fault=_rollout_with_leader_killed,
            expect=StreamExpectation.UNAFFECTED,
            groups_min=5,  # the quorum must survive the loss of two conductors
        ),
    ]
