"""The rpc-node's spans: a flashblock from its arrival until it is in the `pending` block, and its transactions."""

from collections.abc import Sequence

from flashblocks.tracing import names
from flashblocks.tracing.delays import SignedTransaction
from flashblocks.tracing.stages import StageRecorder
from flashblocks.tracing.transaction_spans import SendTrace
from flashblocks.wire.bounded_dict import BoundedDict

ARRIVALS_MAX = 256


class PendingTrace:
    """Records one rpc-node's spans for the flashblock stream. `sends` tracks the transactions submitted through it."""

    def __init__(self, stages: StageRecorder, sends: SendTrace, chain_id: int = 0) -> None:
        self._chain_id = chain_id
        self._stages = stages
        self._sends = sends
        self._arrived = BoundedDict[bytes, float](ARRIVALS_MAX)

    def on_received(self, digest: bytes, now: float) -> None:
        """Record the arrival time of a flashblock. Duplicates are ignored."""
        if digest not in self._arrived:
            self._arrived[digest] = now

    def on_applied(
        self,
        context_text: str,
        digest: bytes,
        number: int,
        index: int,
        payload_id: bytes,
        hashes: Sequence[bytes],
        now: float,
        epoch: int = 0,
        base_fee: int = 0,
        transactions: Sequence[SignedTransaction] = (),
    ) -> None:
        """Record that a flashblock has been applied to the `pending` block."""
        arrived = self._arrived.pop(digest, now)
        self._stages.record_flashblock(
            context_text,
            names.PENDING,
            arrived,
            now,
            number=number,
            index=index,
            payload_id=payload_id,
        )
        self._sends.on_flashblock(self._chain_id, epoch, payload_id, arrived, base_fee, transactions)
        self._sends.on_included(context_text, number, index, hashes, arrived, now)

    def on_sealed(self, number: int, hashes: Sequence[bytes], now: float) -> None:
        """Record a new head block. It confirms any transactions that this node did not see in a flashblock."""
        self._sends.on_included("", number, None, hashes, now, now)
