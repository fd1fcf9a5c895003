"""The time that the liveness rules allow for resets of upstream's op-node, which builds nothing during one."""

from collections.abc import Iterator
from typing import Final

from flashblocks.chaos.simulation.kernel import Process
from flashblocks.chaos.simulation.upstream_op_node import Reset, UpstreamOpNode

RESETS_TO_SETTLE_MAX: Final = 2


class ResetAllowance:
    """Allows time only for resets that took place, and never more for more groups.

    Args:
        reset_s: The time that an op-node needs from a start, or a request for a reset, until it builds again.
        block_s: The part of that time which follows the reset.
    """

    def __init__(self, reset_s: float, block_s: float) -> None:
        self.reset_s = reset_s
        self._block_s = block_s
        self._op_nodes: list[tuple[UpstreamOpNode, Process]] = []
        self._late_rewinds: list[float] = []

    def watch(self, op_node: UpstreamOpNode, process: Process) -> None:
        """Count the resets of a new op-node process."""
        self._op_nodes.append((op_node, process))

    def on_rewind(self, now: float) -> None:
        """Record a rewind. If no op-node has a head, their current resets must end before they can follow it."""
        if not any(process.alive and op_node.head for op_node, process in self._op_nodes):
            self._late_rewinds.append(now)

    def for_silence(self, since: float, until: float) -> float:
        """Return the seconds allowed in a silence of the stream.

        That is one reset if any op-node had one, another for a rewind during it, and another if a sequencer was then
        started on an orphaned L1 origin. A conductor has no L1 client, and learns of that reorg only from the reset.
        """
        resets = [each for own in self._resets_between(since, until) for each in own]
        has_late_rewind = any(since <= at <= until for at in self._late_rewinds)
        first_end = min((each.ended_at for each in resets), default=until)
        has_late_orphan = any(each.is_for_orphaned_head and each.began_at >= first_end for each in resets)
        return self.reset_s * (bool(resets) + has_late_rewind + has_late_orphan)

    def for_recovery(self, since: float, until: float) -> float:
        """Return the seconds allowed in the recovery after the last fault: for the resets of the slowest op-node."""
        resets = list(self._resets_between(since, until))
        count_max = RESETS_TO_SETTLE_MAX + any(each.is_for_orphaned_head for own in resets for each in own)
        return self.reset_s * min(count_max, max(map(len, resets), default=0))

    def _resets_between(self, since: float, until: float) -> Iterator[list[Reset]]:
        for op_node, process in self._op_nodes:
            yield [
                each
                for each in op_node.resets
                if each.began_at <= until and since <= min(each.ended_at, process.killed_at) + self._block_s
            ]
