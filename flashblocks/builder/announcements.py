"""Decide when to announce an unfinished flashblock, which the fallback EL then executes while the builder goes on.

If the published flashblock begins with the announced transactions, the fallback EL continues from there. Otherwise it
starts again. Announcements end for a flashblock when a higher fee reorders it, and 200 ms blocks have none.
"""

from flashblocks.builder.flashblock_builder import FlashblockBuilder
from flashblocks.execution.pool.pool import LONG_RUNNING_GAS_MIN
from flashblocks.wire.frames import CandidateFrame

ANNOUNCE_EVERY_GAS = 1_500_000
"""Less gas is validated in a few milliseconds, which is not worth a message."""


class CandidateAnnouncer:
    """Announces one flashblock as it grows.

    It stops once a higher tip displaces an announced transaction, because the fallback EL must then start again.
    Index 0 is not announced, because the fallback EL does not know its block yet.
    """

    def __init__(self, builder: FlashblockBuilder) -> None:
        self._builder = builder
        self._announced: tuple[bytes, ...] = ()
        self._gas_used = builder.packer.usage.gas
        self.has_stopped = builder.index == 0

    def next_frame(self) -> CandidateFrame | None:
        """Return the frame to send now, if any."""
        builder = self._builder
        if self.has_stopped or builder.packer.usage.gas - self._gas_used < ANNOUNCE_EVERY_GAS:
            return None
        transactions = builder.transactions
        raws = tuple([tx.raw for tx in transactions])
        is_brief = all(tx.gas_limit < LONG_RUNNING_GAS_MIN for tx in transactions[len(self._announced) :])
        if not is_brief or raws[: len(self._announced)] != self._announced:
            self.has_stopped = True
            return None
        self._announced = raws
        self._gas_used = builder.packer.usage.gas
        return CandidateFrame(builder.payload_id, builder.index, raws)
