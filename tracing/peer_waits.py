"""The slow calls to other components that delayed a transaction, kept until its trace is recorded."""

from collections import deque
from typing import NamedTuple

from flashblocks.tracing import names
from flashblocks.tracing.context import TraceContext
from flashblocks.tracing.tracer import Tracer
from flashblocks.tracing.waits import Wait
from flashblocks.wire.bounded_dict import BoundedDict

EARLIER_S_MAX = 1.0
"""A wait that ended this shortly before a send, such as for its nonce, belongs to it."""
KEYS_MAX = 4_096
WAITS_PER_KEY_MAX = 16


class PeerWait(NamedTuple):
    """One slow call. Times are Unix seconds."""

    peer: str
    purpose: str
    start: float
    end: float
    outcome: str


class PeerWaits:
    """The newest waits, by the hash of their transaction, or by its sender if they concern the account."""

    def __init__(self, tracer: Tracer) -> None:
        self._tracer = tracer
        self._parents = BoundedDict[bytes, TraceContext](KEYS_MAX)  # of the recorded transactions, by hash
        self._waits = BoundedDict[bytes, deque[PeerWait]](KEYS_MAX)

    def add(self, key: bytes, wait: PeerWait) -> None:
        """Remember a wait for the transaction with this hash, or for those of this sender."""
        if key in self._parents:  # the transaction was included before its send ended
            self._record(self._parents[key], wait)
            return
        self._waits.setdefault(key, deque(maxlen=WAITS_PER_KEY_MAX)).append(wait)
        self._waits.move_to_end(key)

    def on_sent(self, tx_hash: bytes, sender: bytes, start: float) -> None:
        """Attribute its sender's recent waits to a transaction whose send began at `start`."""
        for wait in self._waits.get(sender, ()):
            if wait.end >= start - EARLIER_S_MAX and wait not in self._waits.get(tx_hash, ()):
                self.add(tx_hash, wait)

    def record(self, tx_hash: bytes, parent: TraceContext, *, is_final: bool = True) -> None:
        """Record a span for each wait of this transaction, and if its trace `is_final`, for those that end later."""
        for wait in self._waits.pop(tx_hash, ()):
            self._record(parent, wait)
        if is_final:
            self._parents[tx_hash] = parent

    def _record(self, parent: TraceContext, wait: PeerWait) -> None:
        attributes = {names.PEER: wait.peer, names.OUTCOME: wait.outcome}
        subject = f"{wait.peer} ({wait.purpose})"
        Wait(names.SLOW_PEER, subject, wait.start, wait.end, attributes).record(self._tracer, parent)
