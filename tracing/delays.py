"""Why a transaction was delayed, as far as the process that accepted it can tell from its sends and the stream."""

from collections import deque
from collections.abc import Iterator, Sequence
from typing import NamedTuple, Protocol

import msgspec

from flashblocks.tracing import names
from flashblocks.tracing.context import TraceContext, failover_root
from flashblocks.tracing.span_record import Attribute
from flashblocks.tracing.waits import DELAYED_S, WAIT_S_MIN, Wait
from flashblocks.wire.bounded_dict import BoundedDict
from flashblocks.wire.payload_id import payload_era

SILENCES_TRACKED_MAX = 8  # each may become a span in hundreds of transactions of one flashblock
BASE_FEES_TRACKED_MAX = 1_024
SENDERS_TRACKED_MAX = 4_096
INTERVALS_TRACKED_MAX = 256
INTERVALS_MIN = 4


class SignedTransaction(Protocol):
    """What tracing reads of a transaction."""

    @property
    def hash(self) -> bytes:
        """The transaction's hash."""

    @property
    def sender(self) -> bytes:
        """The address that signed it."""

    @property
    def nonce(self) -> int:
        """Its position among the sender's transactions."""

    @property
    def max_fee_per_gas(self) -> int:
        """The highest base fee at which it can run."""


class Arrival(msgspec.Struct, frozen=True, gc=False):
    """When a request reached this host, and when this process read it from the socket. Times are Unix seconds."""

    at: float
    read_at: float


class Submission(msgspec.Struct, frozen=True, gc=False):
    """A transaction as a client submitted it."""

    sender: bytes
    nonce: int
    fee_cap: int
    arrival: Arrival


class NonceArrival(msgspec.Struct, frozen=True, gc=False):
    """The nonce that arrived last among those that a sender's transaction needed, and when it did."""

    nonce: int
    at: float
    is_estimate: bool = False  # it was sent to another node, at any time until then


class _Silence(NamedTuple):
    """A pause in the stream, before a flashblock of `epoch`. `failover` is the trace of the failover that ended it."""

    start: float
    end: float
    epoch: int = 0
    failover: TraceContext | None = None


class DelayTracker:
    """Remembers the recent silences, base fees and nonces, and finds the waits of a transaction among them."""

    def __init__(self, instance: str) -> None:
        self._instance = instance
        self._epoch = self._era = 0
        self._arrived = self._previous_arrived = 0.0  # the last two flashblocks
        self._transactions: Sequence[SignedTransaction] = ()
        self._included_nonces: set[tuple[bytes, int]] | None = None  # of `_transactions`, once they are needed
        self._silences = deque[_Silence](maxlen=SILENCES_TRACKED_MAX)
        self._failovers = deque[_Silence](maxlen=SILENCES_TRACKED_MAX)  # which other silences must not displace
        self._silent_until = 0.0
        self._intervals_s = deque[float](maxlen=INTERVALS_TRACKED_MAX)
        self._silence_s_min = DELAYED_S
        self._base_fee = 0
        self._earlier_base_fees = deque[tuple[int, float]](maxlen=BASE_FEES_TRACKED_MAX)  # each with its end
        self._last_nonces = BoundedDict[bytes, tuple[int, NonceArrival]](SENDERS_TRACKED_MAX)

    def on_flashblock(
        self,
        chain_id: int,
        epoch: int,
        payload_id: bytes,
        arrived: float,
        base_fee: int = 0,
        transactions: Sequence[SignedTransaction] = (),
    ) -> None:
        """Record a new flashblock and its transactions. A new epoch without a rewind shows a failover."""
        era = payload_era(payload_id)
        failover = failover_root(chain_id, epoch) if 0 < self._epoch < epoch and era == self._era else None
        is_silence = self._arrived > 0 and self._observe_interval(arrived - self._arrived)
        if failover is not None or is_silence:
            silences = self._silences if failover is None else self._failovers
            silences.append(_Silence(self._arrived, arrived, epoch, failover))
            self._silent_until = arrived
        if base_fee != self._base_fee:
            self._earlier_base_fees.append((self._base_fee, arrived))
        self._epoch = max(epoch, self._epoch)
        self._era = era
        self._base_fee = base_fee
        self._previous_arrived = self._arrived
        self._arrived = arrived
        self._transactions = transactions
        self._included_nonces = None

    def on_included(self, submission: Submission) -> NonceArrival:
        """Return the last to arrive of a transaction and its predecessors. Call this in the flashblock's order."""
        sender = submission.sender
        latest = NonceArrival(submission.nonce, submission.arrival.at)
        previous_nonce, previous = self._last_nonces.get(sender) or (None, latest)
        passed_over_s = self._previous_arrived - max(latest.at, self._silent_until)
        if previous_nonce == submission.nonce - 1:
            latest = previous if previous.at > latest.at else latest
        elif passed_over_s >= DELAYED_S and self._has_just_included(sender, submission.nonce - 1):
            latest = NonceArrival(submission.nonce - 1, self._previous_arrived, is_estimate=True)
        self._last_nonces[sender] = submission.nonce, latest
        return latest

    def find_waits(
        self, start: float, end: float, submission: Submission | None, latest: NonceArrival | None
    ) -> Iterator[Wait]:
        """Yield the waits of a transaction from its arrival at `start` to that of its flashblock, or its error."""
        if submission is not None:
            arrival = submission.arrival
            if arrival.read_at > arrival.at:
                yield Wait(names.SOCKET_QUEUE, f"{self._instance} to read the request", arrival.at, arrival.read_at)
                start = max(start, arrival.read_at)  # until then, this process did not read the stream either
            if latest is not None and latest.nonce != submission.nonce and latest.at - start >= WAIT_S_MIN:
                missing: dict[str, Attribute] = {names.OUTCOME: f"nonce {latest.nonce} was missing"}
                if latest.is_estimate:
                    outcome = f"nonce {latest.nonce} was sent to another node, and may have been missing"
                    missing = {names.OUTCOME: outcome, names.WAIT_ESTIMATED: True}
                yield Wait(names.NONCE_GAP, "an earlier nonce", start, latest.at, missing)
            if (until := self._underpriced_until(submission.fee_cap, start, end)) - start >= WAIT_S_MIN:
                fee_cap = {names.OUTCOME: f"its fee cap is {submission.fee_cap} wei"}
                yield Wait(names.LOW_FEE_CAP, "a lower base fee", start, until, fee_cap)
        if start >= self._silent_until and end - self._arrived < DELAYED_S:  # as for most transactions
            return
        for silence in (*self._failovers, *self._silences, _Silence(self._arrived or end, end)):
            since = max(start, silence.start)
            if silence.failover is not None and start < silence.end:
                epoch: dict[str, Attribute] = {names.FAILOVER_EPOCH: silence.epoch, names.STAGE: names.FAILOVER_WAIT}
                yield Wait(names.FAILOVER, names.FAILOVER, since, silence.end, epoch, silence.failover)
            elif silence.end - silence.start >= self._silence_s_min and silence.end - since >= WAIT_S_MIN:
                yield Wait(names.NO_FLASHBLOCKS, "the next flashblock", since, silence.end)

    def _observe_interval(self, seconds: float) -> bool:
        """Return whether the time between two flashblocks is a silence: at least twice what is usual on this chain.

        An ingress has no setting for that. Its estimate is the lower quartile, which ignores outages.
        """
        if seconds >= DELAYED_S and len(self._intervals_s) >= INTERVALS_MIN:
            self._silence_s_min = max(DELAYED_S, 2 * sorted(self._intervals_s)[len(self._intervals_s) // 4])
        self._intervals_s.append(seconds)
        return seconds >= self._silence_s_min

    def _has_just_included(self, sender: bytes, nonce: int) -> bool:
        if self._included_nonces is None:
            self._included_nonces = {(transaction.sender, transaction.nonce) for transaction in self._transactions}
        return (sender, nonce) in self._included_nonces

    def _underpriced_until(self, fee_cap: int, start: float, end: float) -> float:
        """Return the last time between `start` and `end` at which the base fee was above `fee_cap`, or else `start`."""
        if self._base_fee > fee_cap:
            return end
        for base_fee, until in reversed(self._earlier_base_fees):
            if base_fee > fee_cap or until <= start:
                return max(start, until)
        return start
