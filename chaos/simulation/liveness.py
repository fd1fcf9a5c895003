"""The liveness phase: some groups stay broken, the leader's among them, and the healthy quorum must serve users.

Two groups are both needed for a quorum, so there the fault spares the leader's Raft member. If any rollup-boost
is upstream's, a cut of the builder's port hits the whole group, because only two groups with ours can prove that cut.

The phase begins once there is a leader, the operator has finished, and every lost journal is refilled. It does not wait
for any group to catch up. A run with an explicit schedule has no such phase.
"""

from collections.abc import Callable, Sequence
from random import Random
from typing import Final

from flashblocks.chaos.history import FlashblockSeen, HistoryEvent, TransactionPreconfirmed, TransactionSent
from flashblocks.chaos.simulation.schedule import FaultPlan, lasting_fault

NOT_SERVED: Final = "not served"
SERVICE_S_MAX: Final = 10.0
"""It covers the quorum's recovery from the random faults, a failover, and the start of another block."""


def lasting_faults(random: Random, kinds: Sequence[str], groups: list[str], leader: str, at: float) -> list[FaultPlan]:
    """Return a fault for each group outside one quorum. Of two groups the leader's gets one that leaves it its vote."""
    spare = (len(groups) - 1) // 2
    followers = random.sample([group for group in groups if group != leader], max(0, spare - 1))
    plans = (lasting_fault(random, kinds, group, at, must_vote=not spare) for group in (leader, *followers))
    return [plan for plan in plans if plan is not None]


class ServiceCheck:
    """Decides whether users have been served, from what is appended to the history after its creation.

    A subscriber must get new transactions in two blocks, because a broken leader may still finish its open block. The
    sender of one in the later block must get its receipt.
    """

    def __init__(self, history: Sequence[HistoryEvent], request_receipt: Callable[[str], None]) -> None:
        self._history = history
        self._start = len(history)
        self._request_receipt = request_receipt

    def poll(self) -> str:
        """Return what users still lack, or "" if they have been served. Request the receipt once it is due."""
        events = self._history[self._start :]
        sent = {each.transaction for each in events if isinstance(each, TransactionSent)}
        seen = [each for each in events if isinstance(each, FlashblockSeen) and each.edge]
        if len({each.number for each in seen}) <= 1:
            return "a subscriber got no new block"
        included = [(each.number, tx_hash) for each in seen for tx_hash in each.transactions if tx_hash in sent]
        later = [tx_hash for number, tx_hash in included if number != included[0][0]]
        if not later:
            return "new transactions did not reach a subscriber"
        if any(isinstance(each, TransactionPreconfirmed) and each.transaction in later for each in events):
            return ""
        self._request_receipt(later[-1])
        return "a sender got no receipt"
