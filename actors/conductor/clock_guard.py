"""Keeps a wrong clock from leading, and from committing blocks that every later leader would have to wait for."""

from collections.abc import Callable
from typing import Final

from flashblocks.conductor.proposals import new_block_timestamp
from flashblocks.raft.clocks import OFFSET_S_MAX
from flashblocks.raft.node import RaftNode
from flashblocks.replicated_state.commands import Command, Rejected, RejectionReason

EARLY_START_S_MAX: Final = OFFSET_S_MAX + 1.0
"""How long before its slot a block may begin: a leader's largest offset, and the error of measuring that."""


class ClockGuard:
    """Compares this conductor's clock, and the timestamps of its group's blocks, with the quorum's time.

    Args:
        block_time_s: None on a development chain, whose timestamps follow no clock.
    """

    def __init__(self, raft: RaftNode, schedule_time: Callable[[], float], block_time_s: float | None) -> None:
        self._raft = raft
        self._schedule_time = schedule_time
        self._block_time_s = block_time_s

    def offset_s(self) -> float | None:
        """Return how far this host's clock is ahead of the quorum's time, or None until that is known.

        If no majority agrees, each side reports its offset from the other, because either may be the wrong one.
        """
        if (offsets := self._raft.clock_offsets()) is None:
            return None
        return max(offsets.largest, offsets.largest - self._raft.clock_disagreement_s(), key=abs)

    def is_wrong(self) -> bool:
        """Return whether this host's clock is too far from the quorum's time for its group to lead."""
        offsets = self._raft.clock_offsets()
        return offsets is not None and abs(offsets.largest) > OFFSET_S_MAX

    def lacks_majority(self) -> bool:
        """Return whether the clocks differ by more than a leader's may, and no majority shows which are wrong."""
        return self._raft.clock_disagreement_s() > OFFSET_S_MAX

    def quorum_time(self) -> float:
        """Return the time by which a quorum schedules blocks, or this host's until that is known."""
        offsets = self._raft.clock_offsets()
        return self._schedule_time() - (0.0 if offsets is None else offsets.schedule)

    def check(self, command: Command, *, is_adopted: bool = False) -> Rejected | None:
        """Return the rejection of a command that begins a block too early, or by a wrong clock.

        An adopted block was built earlier, so only its timestamp counts.
        """
        if self._block_time_s is None or (timestamp := new_block_timestamp(command)) is None:
            return None
        if self.is_wrong() and not is_adopted:
            return Rejected(RejectionReason.WRONG_CLOCK, "this host's clock differs from the majority's")
        if (ahead_s := timestamp - self.quorum_time()) > self._block_time_s + EARLY_START_S_MAX:
            detail = f"the block is {ahead_s:.0f} s ahead of the majority's time; check the op-node's clock"
            return Rejected(RejectionReason.WRONG_CLOCK, detail)
        return None
