"""The drills of `flashblocks scale`: grow the cluster, let the new group lead, and shrink the cluster again."""

import asyncio

from flashblocks.actors.cluster.ports import GROUPS_MAX, PROXIES_MAX, RPC_NODES_MAX
from flashblocks.chaos.drills.commands import LEADER_S_MAX, OperationFault
from flashblocks.chaos.drills.definition import Drill
from flashblocks.chaos.expectation import StreamExpectation
from flashblocks.chaos.faults.fault_points import uses_external_binary
from flashblocks.chaos.target import DrillError, DrillTarget

COUNTS_MAX = {"groups": GROUPS_MAX, "proxies": PROXIES_MAX, "rpc_nodes": RPC_NODES_MAX}
LEAD_S = 3.0
"""How long the new group leads, so that transactions and flashblocks pass through it."""


class ScaleUpAndDown(OperationFault):
    """Add a group, a proxy and an rpc-node, and remove them again while the new group leads."""

    def __init__(self, target: DrillTarget, *, kill_leader: bool) -> None:
        super().__init__(target, _scale_arguments(target, 1), "syncing as a non-voting member" if kill_leader else "")
        self._down = OperationFault(
            target, _scale_arguments(target, 0), "transferred leadership" if kill_leader else ""
        )

    async def lift(self) -> None:
        """Wait for the cluster to grow, and shrink it again. Raises DrillError if a step fails."""
        await super().lift()
        await self._lead_with(self._target.groups()[-1].name)
        await asyncio.sleep(LEAD_S)
        await self._down.inject()
        await self._down.lift()
        self.skipped_transfer = self._down.skipped_transfer  # the removed group had the trace of the first transfer

    async def _lead_with(self, name: str) -> None:
        leader, _ = await self._target.wait_for_leader(LEADER_S_MAX)
        if leader.name != name:
            await self._target.transfer_leadership(leader, name)
            leader, _ = await self._target.wait_for_leader(LEADER_S_MAX)
        if leader.name != name:
            raise DrillError(f"the new group {name} did not keep the leadership that it was given")

    def abandon(self) -> None:
        """Interrupt the command that is running. The cluster keeps the size that it has reached."""
        super().abandon()
        self._down.abandon()


def _scale_arguments(target: DrillTarget, added: int) -> list[str]:
    endpoints = target.endpoints()
    return ["scale", *(f"--{kind.replace('_', '-')}={len(getattr(endpoints, kind)) + added}" for kind in COUNTS_MAX)]


def _skip_reason(target: DrillTarget) -> str | None:
    if any(uses_external_binary(target, component) for component in ("op-node", "conductor")):
        return "an external op-node or conductor cannot learn of a new group"
    endpoints = target.endpoints()
    full = [kind for kind, count_max in COUNTS_MAX.items() if len(getattr(endpoints, kind)) >= count_max]
    return f"the cluster already has as many {full[0].replace('_', '-')} as it can" if full else None


def scale_drills() -> list[Drill]:
    """Return the drills of `flashblocks scale`."""
    return [
        Drill(
            name="scale",
            title="add a group, a proxy and an rpc-node with `flashblocks scale`, then remove them as the group leads",
            row="operation: scale",
            fault=lambda context: ScaleUpAndDown(context.target, kill_leader=False),
            expect=StreamExpectation.UNAFFECTED,
            preconditions=(_skip_reason,),
        ),
        Drill(
            name="scale-leader-killed",
            title="SIGKILL the leader's conductor halfway through scaling up and down, which must still finish",
            row="operation: scale",
            fault=lambda context: ScaleUpAndDown(context.target, kill_leader=True),
            expect=StreamExpectation.UNAFFECTED,
            preconditions=(_skip_reason,),
        ),
    ]
