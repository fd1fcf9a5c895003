"""Open-loop load generator: send transactions at a fixed rate and record when each is preconfirmed and sealed.

Latency is measured from the time a transaction was *due*, so a stall affects every transaction that was due during it.
Preconfirmations are read from the public stream, and sealed blocks from the RPC endpoint.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
import time
from array import array
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Sequence
from functools import partial
from itertools import cycle, starmap
from typing import Any

import msgspec

from flashblocks.actors.cluster.endpoints import AccountEntry, Endpoints
from flashblocks.actors.links.backoff import Backoff
from flashblocks.actors.links.jsonrpc.client import RpcNoResponse, RpcRejected
from flashblocks.chaos import history
from flashblocks.chaos.checking.evidence import INCONCLUSIVE, Verdict
from flashblocks.chaos.clients import erc20, exchange
from flashblocks.chaos.clients.gas_meter import GasMeter
from flashblocks.chaos.clients.load_history import LoadHistory
from flashblocks.chaos.clients.node import NodeClient
from flashblocks.chaos.clients.senders import LOCAL_FEES, Fees, Sender, SenderPool
from flashblocks.chaos.clients.subscribers import Subscriber
from flashblocks.execution.primitives.signing import address_of
from flashblocks.fork.failures import url_origin
from flashblocks.wire.hexadecimal import WireError
from flashblocks.wire.keccak import keccak256

TRANSFER = "transfer"
ERC20 = "erc20"
SWAP = "swap"
MIXES = (TRANSFER, ERC20, SWAP)
TRADERS_MAX = 2_000
"""Each swap has its own sender, up to this many. That is more than two full blocks hold."""
ENDLESS_FUNDS_S = 3_600
"""A load without a duration funds its traders for this long."""
CONCURRENT_SENDS_MAX = 4_096
OVERDUE_SENDS_MAX = 64  # started at once, before responses are read again
CONNECTIONS_MAX = 900
"""Concurrent connections, as if each transaction came from its own wallet. A node allows 1,024 per address."""
SEND_S_MAX = 5.0
SUBSCRIBE_S_MAX = 10.0
RPC_ATTEMPTS_MAX = 40
RETRY_S = 0.25
RETRY_S_MAX = 2.0
SEALED_POLL_S = 0.2
SETTLE_S_MAX = 15.0
RESEND_AFTER_S = 4.0
DEPLOY_S_MAX = 30.0
POLL_RECEIPT_S = 0.05
CONCURRENT_RECEIPT_POLLS_MAX = 32
"""Limit on transactions whose receipt is polled at once, so that polling does not overload a lagging node."""
NEVER_SEEN_LISTED_MAX = 100
ALREADY_KNOWN_ERRORS = ("already known", "already imported")
GATEWAY_STATUSES = frozenset((408, 500, 502, 504, *range(520, 528)))
"""HTTP statuses with which a gateway says that it does not know what the node did."""
NONCE_USED_ERROR = "nonce too low"
REPORTED_ERROR_NAMES = {
    "RpcRejected": "RpcRefused",
    "RpcNoResponse": "RpcUnknown",
    "RpcResponseTooLarge": "RpcAnswerTooLarge",
}
"""The released name of each exception class in the keys of a report's `errors`, which `--json` prints."""


class LoadError(RuntimeError):
    """The load cannot be generated; the message gives the reason."""


class StreamUnavailable(LoadError):
    """The stream accepts no subscription, so nothing was sent."""


class LoadOptions(msgspec.Struct, frozen=True, kw_only=True):
    """Rate, duration and transaction mix of the load. A `duration_s` of 0 runs until cancelled."""

    tps: float
    duration_s: float = 0.0
    mix: tuple[str, ...] = (TRANSFER,)
    resends: bool = False
    """Whether to send again what is not sealed in time. One that the chain forgets would block its account."""

    def validate(self) -> None:
        """Raise LoadError unless such a load can be sent."""
        if set(self.mix) - set(MIXES) or not self.mix:
            raise LoadError(f"--mix: choose from {', '.join(MIXES)}")
        if not 0 < self.tps < math.inf:
            raise LoadError("--tps must be greater than 0")
        if not math.isfinite(self.duration_s):
            raise LoadError("--duration must be a number of seconds")
        if self.duration_s and not round(self.tps * self.duration_s):
            raise LoadError("--tps times --duration is less than one transaction")


class LoadTarget(msgspec.Struct, frozen=True):
    """The node that a load is sent to, the streams that show its preconfirmations, and who pays."""

    rpc_url: str
    streams: Sequence[str]
    chain_id: int
    accounts: Sequence[AccountEntry]
    fees: Fees = LOCAL_FEES
    has_free_ether: bool = False
    """Whether the load may fund throwaway accounts. Otherwise only `accounts` send swaps."""

    @classmethod
    def of(cls, endpoints: Endpoints) -> LoadTarget:
        """Return the target in one of our clusters. Raises LoadError if it has no rpc-node."""
        if endpoints.rpc is None:
            raise LoadError("the cluster has no rpc-node to send to")
        return cls(endpoints.rpc.http, endpoints.stream, endpoints.chain_id, endpoints.accounts, has_free_ether=True)


class TransactionTiming(msgspec.Struct):
    """One transaction, and the Unix timestamps of its stages; 0 for a stage that it has not reached."""

    sender: Sender
    nonce: int
    due: float
    sent: float = 0.0
    seen: float = 0.0
    sealed: float = 0.0
    number: int = 0


class NeverSeen(msgspec.Struct, frozen=True):
    """An accepted transaction that appeared in no flashblock and no sealed block."""

    hash: str
    sender: str
    nonce: int
    reason: str


class LoadReport(msgspec.Struct, frozen=True, kw_only=True):
    """Results of a load run. Latencies are in milliseconds from the time a transaction was due."""

    due: int
    sent: int
    refused: int
    unknown: int
    not_sent_in_time: int
    preconfirmed: int
    sealed: int
    tps_wanted: float
    tps_sealed: float
    gas_sealed: int = 0
    mgas_per_s_sealed: float = 0.0
    accepted_ms: dict[str, float]
    preconfirmed_ms: dict[str, float]
    sealed_ms: dict[str, float]
    errors: dict[str, int]
    never_seen: int = 0
    never_seen_transactions: tuple[NeverSeen, ...] = ()
    """The first NEVER_SEEN_LISTED_MAX of them."""
    verdict: Verdict = INCONCLUSIVE
    violations: tuple[str, ...] = ()
    doubts: tuple[str, ...] = ()
    preconfirmations: int = 0
    """Those of every sender. `honoured`, `broken` and `unchecked` add up to it."""
    honoured: int = 0
    broken: int = 0
    unchecked: int = 0


class LoadGenerator:
    """One load run. `record`, if given, receives the events of its transactions, for a drill's verdict."""

    def __init__(
        self, target: LoadTarget, options: LoadOptions, record: Callable[[history.HistoryEvent], None] | None = None
    ) -> None:
        options.validate()
        self._options = options
        self._record = record
        self._target = target
        connections_max = CONNECTIONS_MAX + CONCURRENT_RECEIPT_POLLS_MAX + 1
        self._rpc = NodeClient(target.rpc_url, timeout_s=SEND_S_MAX, connections_max=connections_max)
        self._connection_slots = asyncio.Semaphore(CONNECTIONS_MAX)
        self._senders = SenderPool(target.chain_id, target.accounts, target.fees)
        self._timings: dict[bytes, TransactionTiming] = {}  # until `_retire` reduces them to their latencies
        self._accepted_ms, self._preconfirmed_ms, self._sealed_ms = array("f"), array("f"), array("f")
        self._rejected: dict[tuple[Sender, int], bytes] = {}  # raw transactions by sender and released nonce
        self._unsealed: dict[bytes, bytes] = {}  # raw transactions by hash, oldest first; only with `resends`
        self._counts: Counter[str] = Counter()
        self._errors: Counter[str] = Counter()
        self._tasks: set[asyncio.Task[None]] = set()
        self._gas_meter = GasMeter(self._rpc)
        self._is_prepared = False
        self._token: bytes | None = None
        self._exchange: exchange.Exchange | None = None
        self._traders: Iterator[Sender] = iter(())
        self._sealed_up_to = self._receipts_awaited = 0
        self._stopped = False
        self._history: LoadHistory | None = None  # only if the load has a verdict of its own
        self._is_subscribed = asyncio.Event()
        self._stream_error = self._node_error = ""
        self._streamed_up_to = 0

    async def run(self) -> LoadReport:
        """Send for the configured duration, wait for outstanding transactions, and return the report."""
        watchers = []
        try:
            if not self._is_prepared:
                await self.prepare()
            if self._record is None and self._options.duration_s:
                self._history = LoadHistory(self._sealed_up_to, has_stream=bool(self._target.streams))
            if self._target.streams:
                watchers.append(asyncio.create_task(self._watch_stream()))
                await self._wait_for_subscription()
            watchers.append(asyncio.create_task(self._watch_sealed()))
            watchers.append(asyncio.create_task(self._gas_meter.run()))
            if self._options.resends:
                watchers.append(asyncio.create_task(self._resend_overdue()))
            duration_s = await self._send_all()
            await self._wait_until_sealed()
            return await self._report(duration_s)
        finally:
            self._stopped = True
            for task in (*watchers, *self._tasks):
                task.cancel()
            await asyncio.gather(*watchers, *self._tasks, return_exceptions=True)
            await self._rpc.close()

    async def prepare(self) -> None:
        """Fetch the nonces, and deploy and fund what the mix needs. `run` does so unless this was called."""
        self._sealed_up_to = int(await self._call_with_retries(lambda: self._rpc.call("eth_blockNumber")), 16)
        for sender in self._senders.all:
            request = partial(self._rpc.call, "eth_getTransactionCount", sender.address, "pending")
            sender.nonce = int(await self._call_with_retries(request), 16)
        if ERC20 in self._options.mix:
            self._token = await self._deploy_token()
        if SWAP in self._options.mix:
            await self._deploy_exchange()
        self._is_prepared = True

    async def _call_with_retries(self, call: Callable[[], Awaitable[Any]]) -> Any:
        """Retry a call until it succeeds, because a drill may start its load during a fault.

        Raises LoadError at the limit.
        """
        for _ in range(RPC_ATTEMPTS_MAX):
            try:
                return await call()
            except RpcNoResponse:
                failure = "is not responding"
            except RpcRejected as error:
                failure = f"rejects the load's preparation: {error}"
            await asyncio.sleep(RETRY_S)
        raise LoadError(f"the RPC endpoint at {url_origin(self._rpc.url)} {failure}")

    async def _deploy_token(self) -> bytes:
        first = self._senders.all[0]
        raw, _ = first.sign(to=None, data=erc20.deployment_code(), gas_limit=erc20.DEPLOY_GAS)
        (receipt,) = await self._confirm([raw])
        token = bytes.fromhex(receipt["contractAddress"][2:])
        share = erc20.SUPPLY // len(self._senders.all)
        for other in self._senders.all[1:]:
            data = erc20.transfer_calldata(bytes.fromhex(other.address[2:]), share)
            raw, _ = first.sign(to=token, data=data, gas_limit=erc20.TRANSFER_GAS)
            await self._confirm([raw])
        return token

    async def _deploy_exchange(self) -> None:
        target, options = self._target, self._options
        traders = self._senders.all
        owner, wei_each = traders[0], 0
        if target.has_free_ether:
            share = options.mix.count(SWAP) / len(options.mix)
            swaps = math.ceil(options.tps * (options.duration_s or ENDLESS_FUNDS_S) * share) + len(options.mix)
            keys = [os.urandom(32) for _ in range(min(swaps, TRADERS_MAX))]
            traders = [Sender(target.chain_id, _hex(address_of(key)), key.hex(), target.fees) for key in keys]
            wei_each = (math.ceil(swaps / len(traders)) + 1) * exchange.SWAP_GAS * target.fees.max_fee_wei
        self._exchange = await exchange.deploy_exchange(owner, self._confirm)
        await exchange.prepare_traders(self._exchange, owner, traders, wei_each, self._confirm)
        self._traders = cycle(traders)

    async def _confirm(self, transactions: Sequence[bytes]) -> list[dict[str, Any]]:
        """Send the transactions that prepare the load, and return their receipts. Raises LoadError if one fails."""
        await asyncio.gather(
            *(self._call_with_retries(partial(self._submit, raw, is_resend=True)) for raw in transactions)
        )
        return [await self._wait_for_receipt(raw) for raw in transactions]

    async def _wait_for_receipt(self, raw: bytes) -> dict[str, Any]:
        transaction = _hex(keccak256(raw))
        deadline = time.monotonic() + DEPLOY_S_MAX
        while time.monotonic() < deadline:
            receipt = await self._call_with_retries(partial(self._rpc.call, "eth_getTransactionReceipt", transaction))
            if receipt is not None:
                if int(receipt["status"], 16) != 1:
                    raise LoadError(f"preparing the load's contracts failed: {transaction} was reverted")
                return dict(receipt)
            await asyncio.sleep(POLL_RECEIPT_S)
        raise LoadError(f"no receipt within {DEPLOY_S_MAX:.0f} s while preparing the load's contracts")

    async def _submit(self, raw: bytes, *, is_resend: bool) -> None:
        """Submit a transaction once. It counts as accepted if the node has it, or an earlier attempt used its nonce."""
        try:
            await self._rpc.call("eth_sendRawTransaction", _hex(raw))
        except RpcRejected as error:
            if error.code in GATEWAY_STATUSES:
                raise RpcNoResponse(f"HTTP {error.code}") from None
            is_included = is_resend and NONCE_USED_ERROR in str(error)
            if not is_included and not any(text in str(error) for text in ALREADY_KNOWN_ERRORS):
                raise

    async def _send_all(self) -> float:
        """Start each send at its due time without waiting for responses. Return the elapsed seconds."""
        started_at = time.time()
        count = round(self._options.tps * self._options.duration_s) if self._options.duration_s else None
        number = 0
        while count is None or number < count:
            due = started_at + number / self._options.tps
            if (early_s := due - time.time()) > 0 or number % OVERDUE_SENDS_MAX == 0:
                await asyncio.sleep(early_s)
            self._start_sending(number, due)
            number += 1
        return time.time() - started_at

    def _start_sending(self, number: int, due: float) -> None:
        self._counts["due"] += 1
        if len(self._tasks) >= CONCURRENT_SENDS_MAX:
            self._counts["not_sent_in_time"] += 1
            return
        task = asyncio.create_task(self._send(number, due))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _send(self, number: int, due: float) -> None:
        # Wait for a connection first. Otherwise queued calls would all time out, or follow a nonce rejected meanwhile.
        async with self._connection_slots:
            await self._sign_and_submit(number, due)

    def _sign(self, kind: str, sender: Sender, recipient: bytes) -> tuple[bytes, int]:
        """Return the sender's next transaction and its nonce. A rejected one is reused, because signing is costly."""
        if sender.lowest_released_nonce is not None:
            nonce = sender.take_nonce()
            return self._rejected.pop((sender, nonce)), nonce
        if self._exchange is not None and kind == SWAP:
            return self._exchange.sign_swap(sender)
        if self._token is not None and kind == ERC20:
            return sender.sign(to=self._token, data=erc20.transfer_calldata(recipient, 1), gas_limit=erc20.TRANSFER_GAS)
        return sender.sign(to=recipient, value=1)

    async def _sign_and_submit(self, number: int, due: float) -> None:
        sender, other = self._senders.sender_and_recipient(number)
        kind = self._options.mix[number % len(self._options.mix)]
        if kind == SWAP:
            sender = next(self._traders)
        raw, nonce = self._sign(kind, sender, bytes.fromhex(other.address[2:]))
        transaction = keccak256(raw)
        timing = self._timings[transaction] = TransactionTiming(sender, nonce, due)
        self._record_event(history.TransactionSent(time.time(), _hex(transaction)))
        backoff = Backoff(RETRY_S, RETRY_S_MAX)
        is_resend = False
        while not self._stopped:  # the HTTP client loses a cancellation that coincides with a timeout
            try:
                await self._submit(raw, is_resend=is_resend)
            # Outcome unknown: resend the same bytes, or the account's later nonces would be blocked.
            except RpcNoResponse as error:
                self._errors[_error_summary(error)] += 1
                is_resend = True
                await asyncio.sleep(backoff.next_delay_s(0.0))
                continue
            except RpcRejected as error:
                self._counts["refused"] += 1
                self._errors[_error_summary(error)] += 1
                if NONCE_USED_ERROR not in str(error):
                    sender.release_nonce(nonce)
                    self._rejected[sender, nonce] = raw
                return
            timing.sent = time.time()
            self._counts["sent"] += 1
            if self._options.resends:
                self._unsealed[transaction] = raw
            accepted = history.TransactionAcknowledged(timing.sent, _hex(transaction))
            self._record_event(accepted)
            if self._history is not None and not timing.sealed:
                self._history.expect(accepted)
            return

    async def _resend_overdue(self) -> None:
        while True:
            await asyncio.sleep(RESEND_AFTER_S / 2)
            for transaction, raw in list(self._unsealed.items()):
                timing = self._timings.get(transaction)
                if timing is None or timing.sealed:
                    del self._unsealed[transaction]
                elif time.time() - timing.sent > RESEND_AFTER_S:
                    with contextlib.suppress(RpcNoResponse, RpcRejected):
                        await self._submit(raw, is_resend=True)

    def _record_event(self, event: history.HistoryEvent) -> None:
        if self._record is not None:
            self._record(event)

    async def _watch_stream(self) -> None:
        on_error = partial(setattr, self, "_stream_error")
        urls = self._target.streams
        await Subscriber("the stream", urls, self._on_stream_event, frames=True, on_error=on_error).run()

    async def _wait_for_subscription(self) -> None:
        if self._history is not None:  # a drill's load also runs while the proxies are down
            try:
                await asyncio.wait_for(self._is_subscribed.wait(), SUBSCRIBE_S_MAX)
            except TimeoutError:
                origin = url_origin(self._target.streams[0])
                raise StreamUnavailable(f"cannot subscribe to the stream at {origin}: {self._stream_error}") from None

    def _on_stream_event(self, event: history.HistoryEvent) -> None:
        if self._history is not None:
            self._history.record(event)
        if isinstance(event, history.ConnectionChanged) and event.up:
            self._is_subscribed.set()
        elif isinstance(event, history.FlashblockSeen):
            self._on_flashblock(event)

    def _on_flashblock(self, flashblock: history.FlashblockSeen) -> None:
        self._streamed_up_to = flashblock.number
        for text in flashblock.transactions:
            transaction = bytes.fromhex(text[2:])
            timing = self._timings.get(transaction)
            if timing is not None and not timing.seen:
                timing.seen = flashblock.at
                if self._record is not None:
                    task = asyncio.create_task(self._poll_receipt(transaction, flashblock.number))
                    self._tasks.add(task)
                    task.add_done_callback(self._tasks.discard)

    async def _poll_receipt(self, transaction: bytes, number: int) -> None:
        """Poll for the receipt as a wallet would, and record it if it arrives before the block is sealed."""
        if self._receipts_awaited >= CONCURRENT_RECEIPT_POLLS_MAX:
            return
        self._receipts_awaited += 1
        try:
            while self._sealed_up_to < number:
                with contextlib.suppress(RpcNoResponse, RpcRejected):
                    if await self._rpc.call("eth_getTransactionReceipt", _hex(transaction)) is not None:
                        self._record_event(history.TransactionPreconfirmed(time.time(), _hex(transaction), number))
                        return
                await asyncio.sleep(POLL_RECEIPT_S)
        finally:
            self._receipts_awaited -= 1

    async def _watch_sealed(self) -> None:
        while True:
            try:
                head = int(await self._rpc.call("eth_blockNumber"), 16)
                while self._sealed_up_to < head:  # above the head, the rpc-node would return the open block
                    block = await self._rpc.call("eth_getBlockByNumber", hex(self._sealed_up_to + 1), False)
                    if block is None:
                        break
                    self._on_sealed(history.parse_sealed_block("the node", block), time.time())
                self._node_error = ""
            except (RpcNoResponse, RpcRejected, WireError) as error:
                self._node_error = str(error)
            await asyncio.sleep(SEALED_POLL_S)

    def _on_sealed(self, block: history.ObservedBlock, at: float) -> None:
        self._sealed_up_to = block.number
        if self._history is not None:
            self._history.record(block)
        if self._options.duration_s:  # an endless load has no report
            self._gas_meter.add_block(block.transactions, self._timings)
        for text in block.transactions:
            timing = self._timings.get(bytes.fromhex(text[2:]))
            if timing is not None:
                self._counts["sealed"] += 1
                timing.sealed = at
                timing.number = self._sealed_up_to
                self._record_event(history.TransactionIncluded(at, text, self._sealed_up_to))
        if self._record is None:  # a drill also records a transaction that is sealed again after a rewind
            self._retire([key for key, each in self._timings.items() if self._is_finished(each)])

    def _is_finished(self, timing: TransactionTiming) -> bool:
        is_streamed = timing.seen or not self._target.streams or timing.number < self._streamed_up_to
        return bool(timing.sent and timing.sealed and is_streamed)

    def _retire(self, transactions: Sequence[bytes]) -> None:
        """Forget transactions, and keep only the latencies for the report."""
        for timing in map(self._timings.pop, transactions):
            for latencies_ms, at in (
                (self._accepted_ms, timing.sent),
                (self._preconfirmed_ms, timing.seen),
                (self._sealed_ms, timing.sealed),
            ):
                if at and self._options.duration_s:
                    latencies_ms.append((at - timing.due) * 1000)

    async def _wait_until_sealed(self) -> None:
        """Wait until all sent transactions are sealed and streamed, or until that has stalled for SETTLE_S_MAX."""
        progress = None
        deadline = math.inf
        while time.monotonic() < deadline:
            is_sealed = not self._tasks and all(timing.sealed for timing in self._timings.values() if timing.sent)
            if is_sealed and not self._is_stream_behind():
                return
            if progress != (progress := (self._counts["sealed"], is_sealed and self._streamed_up_to)):
                deadline = time.monotonic() + SETTLE_S_MAX
            await asyncio.sleep(SEALED_POLL_S)

    def _is_stream_behind(self) -> bool:
        """Return whether the stream may yet deliver a transaction that is already sealed."""
        unseen = (each.number for each in self._timings.values() if each.sealed and not each.seen)
        return bool(self._target.streams) and max(unseen, default=-1) >= self._streamed_up_to

    def _doubts(self, unknown: int) -> list[str]:
        doubts = {
            "no transaction was accepted, so nothing was tested": not self._counts["sent"],
            f"it is unknown whether {unknown} transactions were accepted": unknown,
            f"the stream did not deliver the last sealed transactions. {self._stream_error}": self._is_stream_behind(),
        }
        return [text.rstrip(". ") for text, applies in doubts.items() if applies]

    async def _explain(self, transaction: bytes, timing: TransactionTiming) -> NeverSeen:
        """Find out why an accepted transaction was never seen."""
        missing = timing.sender.lowest_released_nonce
        if missing is not None and missing < timing.nonce:
            reason = f"waits for nonce {missing}, which was rejected"
        else:
            reason = await self._ask_node_about(transaction)
        return NeverSeen(_hex(transaction), timing.sender.address, timing.nonce, reason)

    async def _ask_node_about(self, transaction: bytes) -> str:
        try:
            found = await self._rpc.call("eth_getTransactionByHash", _hex(transaction))
        except (RpcNoResponse, RpcRejected) as error:
            return f"the lookup failed: {error}"
        if found is None:
            return "unknown to the node: dropped or replaced"
        number = found.get("blockNumber")
        return "still queued" if number is None else f"in block {int(number, 16)}, outside this run"

    async def _report(self, duration_s: float) -> LoadReport:
        gas = await self._gas_meter.total(SEND_S_MAX)
        unknown = self._counts["due"] - sum(self._counts[each] for each in ("sent", "refused", "not_sent_in_time"))
        verdict = {} if self._history is None else self._history.conclude(self._doubts(unknown), self._node_error)
        never_seen = [
            (key, each) for key, each in self._timings.items() if each.sent and not (each.seen or each.sealed)
        ]
        self._retire(list(self._timings))
        return LoadReport(
            **verdict,
            due=self._counts["due"],
            sent=self._counts["sent"],
            refused=self._counts["refused"],
            unknown=unknown,
            not_sent_in_time=self._counts["not_sent_in_time"],
            preconfirmed=len(self._preconfirmed_ms),
            sealed=len(self._sealed_ms),
            tps_wanted=self._options.tps,
            tps_sealed=round(len(self._sealed_ms) / duration_s, 2) if duration_s else 0.0,
            gas_sealed=gas,
            mgas_per_s_sealed=round(gas / 1e6 / duration_s, 2) if duration_s else 0.0,
            accepted_ms=quantiles(self._accepted_ms),
            preconfirmed_ms=quantiles(self._preconfirmed_ms),
            sealed_ms=quantiles(self._sealed_ms),
            errors=dict(self._errors.most_common(10)),
            never_seen=len(never_seen),
            never_seen_transactions=tuple(
                await asyncio.gather(*starmap(self._explain, never_seen[:NEVER_SEEN_LISTED_MAX]))
            ),
        )


def quantiles(values: Sequence[float]) -> dict[str, float]:
    """Return the nearest-rank p50, p90, p99 and maximum, rounded to one decimal; empty if there are no values."""
    if not values:
        return {}
    ordered = sorted(values)
    ranks = {"p50": 0.5, "p90": 0.9, "p99": 0.99, "max": 1.0}
    return {name: round(ordered[math.ceil(len(ordered) * rank) - 1], 1) for name, rank in ranks.items()}


def _hex(value: bytes) -> str:
    return "0x" + value.hex()


def _error_summary(error: Exception) -> str:
    name = type(error).__name__
    return f"{REPORTED_ERROR_NAMES.get(name, name)}: {error}"[:120]


async def drill_load(endpoints: Endpoints, tps: float, record: Callable[[history.HistoryEvent], None]) -> None:
    """Send transfers at *tps* until cancelled, passing every event to *record*. At 0 tps nothing is sent."""
    if tps == 0:
        await asyncio.Event().wait()
    await LoadGenerator(LoadTarget.of(endpoints), LoadOptions(tps=tps), record).run()
