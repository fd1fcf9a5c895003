"""Sign a load's transactions, and send each at its due time."""

import asyncio
import itertools
import time
from collections import Counter
from collections.abc import Callable, Coroutine, Mapping, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

import msgspec

from flashblocks.actors.links.backoff import Backoff
from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcNoResponse, RpcRejected
from flashblocks.chaos.clients.load_discards import REWOUND
from flashblocks.chaos.clients.load_options import SWAP, LoadOptions
from flashblocks.chaos.clients.load_tracker import LoadTracker, TransactionTiming
from flashblocks.chaos.clients.senders import Sender, SenderPool
from flashblocks.wire.hexadecimal import data
from flashblocks.wire.keccak import keccak256

CONCURRENT_SENDS_MAX = 4_096
OVERDUE_SENDS_MAX = 64  # started at once, before responses are read again
CONNECTIONS_MAX = 900
"""Concurrent connections, as if each transaction came from its own wallet. A node allows 1,024 per address."""
RETRY_S = 0.25
RETRY_S_MAX = 2.0
RESEND_AFTER_S = 4.0
GOLDEN_RATIO = (1 + 5**0.5) / 2
ALREADY_KNOWN_ERRORS = ("already known", "already imported")
GATEWAY_STATUSES = frozenset((408, 500, 502, 504, *range(520, 528)))
"""HTTP statuses with which a gateway says that it does not know what the node did."""
NONCE_USED_ERROR = "nonce too low"

Signer = Callable[[Sender, bytes], tuple[bytes, int]]
"""Signs one kind of transaction, given its sender and a recipient. Returns the raw transaction and its nonce."""


class Signed(NamedTuple):
    """A transaction that is ready to be sent."""

    sender: Sender
    raw: bytes
    nonce: int
    generation: int


class Workload:
    """The transactions of a load, on a chain that is prepared for them.

    Args:
        signers: The signer for each kind in `mix`.
        traders: The senders of the swaps, in turn.
        first_head: The head before the preparation.
        first_epoch: The leader epoch at that time, or 0 if it is unknown.
        prepared_in: The last block with a transaction of the preparation, or 0 if it needed none.
    """

    def __init__(
        self,
        mix: Sequence[str],
        signers: Mapping[str, Signer],
        senders: SenderPool,
        traders: Sequence[Sender],
        first_head: int,
        first_epoch: int,
        prepared_in: int,
    ) -> None:
        self.first_head = first_head
        self.first_epoch = first_epoch
        self.prepared_in = prepared_in
        self.senders = list(dict.fromkeys([*senders.all, *traders]))
        self._mix = mix
        self._signers = signers
        self._senders = senders
        self._traders = itertools.cycle(traders)
        self._rejected: dict[tuple[Sender, int], Signed] = {}  # by sender and released nonce

    def sign(self, number: int) -> Signed:
        """Return the transaction with this sequence number. A rejected one is reused, because signing is costly."""
        sender, recipient = self._senders.sender_and_recipient(number)
        kind = self._mix[number % len(self._mix)]
        if kind == SWAP:
            sender = next(self._traders)
        if (nonce := sender.lowest_released_nonce) is not None:
            rejected = self._rejected.pop((sender, nonce), None)
            if rejected is not None and rejected.generation == sender.generation:
                sender.take_nonce()
                return rejected
        raw, nonce = self._signers[kind](sender, bytes.fromhex(recipient.address[2:]))
        return Signed(sender, raw, nonce, sender.generation)

    def release(self, rejected: Signed) -> None:
        """Make a rejected transaction its sender's next one, so that its nonce leaves no gap."""
        rejected.sender.release_nonce(rejected.nonce)
        self._rejected[rejected.sender, rejected.nonce] = rejected


class SendCounts(msgspec.Struct):
    """How many transactions were due, and what became of their sends."""

    due: int = 0
    accepted: int = 0
    rejected: int = 0
    not_sent_in_time: int = 0

    @property
    def unknown(self) -> int:
        """The number of sends without a response."""
        return self.due - self.accepted - self.rejected - self.not_sent_in_time


class Requests:
    """A load's sends and receipt polls that are in progress."""

    def __init__(self) -> None:
        self.tasks: set[asyncio.Task[None]] = set()
        self.is_cancelled = False

    def spawn(self, request: Coroutine[Any, Any, None]) -> None:
        """Run a request in the background."""
        task = asyncio.create_task(request)
        self.tasks.add(task)
        task.add_done_callback(self.tasks.discard)

    def cancel(self) -> None:
        """Cancel every request."""
        self.is_cancelled = True
        for task in self.tasks:
            task.cancel()


class LoadSender:
    """Sends a workload at the rate of `options`, and hands each transaction to the tracker."""

    def __init__(
        self, rpc: RpcClient, options: LoadOptions, workload: Workload, tracker: LoadTracker, requests: Requests
    ) -> None:
        self._rpc = rpc
        self._options = options
        self.workload = workload
        self._tracker = tracker
        self._requests = requests
        self._connection_slots = asyncio.Semaphore(CONNECTIONS_MAX)
        self.counts = SendCounts()
        self.errors: Counter[str] = Counter()

    async def send_all(self) -> float:
        """Start each send at its due time without waiting for responses. Return the elapsed seconds."""
        options = self._options
        started_at = time.time()
        for number in itertools.count() if options.is_endless else range(round(options.tps * options.duration_s)):
            due_at = started_at + due_s(number, options.tps)
            if (early_s := due_at - time.time()) > 0 or number % OVERDUE_SENDS_MAX == 0:
                await asyncio.sleep(early_s)
            self.counts.due += 1
            if len(self._requests.tasks) < CONCURRENT_SENDS_MAX:
                self._requests.spawn(self._send(number, due_at))
            else:
                self.counts.not_sent_in_time += 1
                self._tracker.on_delayed(due_at)
        return time.time() - started_at

    async def _send(self, number: int, due_at: float) -> None:
        if self._connection_slots.locked() or self._tracker.rewind is not None:
            self._tracker.on_delayed(due_at)
        # Wait for a connection first. Otherwise queued calls would all time out, or follow a nonce rejected meanwhile.
        async with self._connection_slots:
            await self._tracker.wait_for_rewind_to_end()
            await self._submit_until_answered(self.workload.sign(number), due_at)

    async def _submit_until_answered(self, signed: Signed, due_at: float) -> None:
        transaction = keccak256(signed.raw)
        timing = TransactionTiming(signed.sender, signed.raw, signed.nonce, due_at)
        self._tracker.on_signed(transaction, timing)
        backoff = Backoff(RETRY_S, RETRY_S_MAX)
        is_resend = False
        while not self._requests.is_cancelled:  # the HTTP client loses a cancellation that coincides with a timeout
            try:
                await submit(self._rpc, signed.raw, is_resend=is_resend)
            # Outcome unknown: resend the same bytes, or the account's later nonces would be blocked.
            except RpcNoResponse as error:
                self.errors[_error_summary(error)] += 1
                self._tracker.on_send_failed(transaction, _error_summary(error))
                is_resend = True
                await asyncio.sleep(backoff.next_delay_s(0.0))
            except RpcRejected as error:
                self.counts.rejected += 1
                self.errors[_error_summary(error)] += 1
                if NONCE_USED_ERROR not in str(error) and timing.discard_reason != REWOUND:
                    self._tracker.on_send_failed(transaction, _error_summary(error))
                    self.workload.release(signed)
                return
            else:
                self.counts.accepted += 1
                self._tracker.on_accepted(transaction, timing)
                return

    async def resend_overdue(self) -> None:
        """Send again the accepted transactions that are not sealed in time, until cancelled."""
        while True:
            await asyncio.sleep(RESEND_AFTER_S / 2)
            for timing in list(self._tracker.timings.values()):
                if timing.is_awaited and 0 < timing.accepted_at < time.time() - RESEND_AFTER_S:
                    with suppress(RpcNoResponse, RpcRejected):
                        await submit(self._rpc, timing.raw, is_resend=True)


def due_s(number: int, tps: float) -> float:
    """Return how long after the start a transaction is due: within its own interval, at a place that never repeats.

    Evenly spaced sends would meet only a few phases of the 200 ms cycle, and their median would depend on which.
    """
    return (number + number * GOLDEN_RATIO % 1) / tps


async def submit(rpc: RpcClient, raw: bytes, *, is_resend: bool) -> None:
    """Submit a transaction once. It counts as accepted if the node has it, or an earlier attempt used its nonce."""
    try:
        await rpc.call("eth_sendRawTransaction", data(raw))
    except RpcRejected as error:
        if error.code in GATEWAY_STATUSES:
            raise RpcNoResponse(f"HTTP {error.code}") from None
        is_included = is_resend and NONCE_USED_ERROR in str(error)
        if not is_included and not any(text in str(error) for text in ALREADY_KNOWN_ERRORS):
            raise


def _error_summary(error: Exception) -> str:
    return f"{type(error).__name__}: {error}"[:120]
