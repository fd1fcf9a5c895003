"""The rpc-node's methods for sending transactions and waiting for their receipts."""

import asyncio
import time
from collections.abc import Awaitable, Callable, Container, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any, NamedTuple

from flashblocks.actors.execution.rpc.formatting import format_receipt
from flashblocks.actors.execution.rpc.view import ChainView
from flashblocks.actors.fork.endpoints import ForkFetchError
from flashblocks.actors.fork.reader import ForkReader
from flashblocks.actors.links.jsonrpc.arrival import request_arrival
from flashblocks.actors.links.jsonrpc.caller import CALLER, EARLIER_CALLS
from flashblocks.actors.links.jsonrpc.server import Method
from flashblocks.actors.links.platform import REAL_PLATFORM, Platform
from flashblocks.actors.rpc_node.driver import PendingDriver
from flashblocks.actors.rpc_node.forwarder import TransactionForwarder
from flashblocks.actors.rpc_node.hand_over import hand_over
from flashblocks.actors.rpc_node.inclusion_waiters import InclusionWaiters
from flashblocks.actors.rpc_node.ingresses import Ingresses
from flashblocks.actors.rpc_node.pool_lookup import PoolLookup
from flashblocks.actors.rpc_node.send_pacer import SendPacer
from flashblocks.actors.rpc_node.standby import Standby
from flashblocks.actors.rpc_node.suggested_tip import SuggestedTip
from flashblocks.admission.backlog import NO_TIP
from flashblocks.execution.errors import InvalidTransaction
from flashblocks.execution.pool.pool import authorities_of
from flashblocks.execution.pool.validation import FORK_STATE_UNAVAILABLE, decode_for_pool, validate_not_for_live_chain
from flashblocks.execution.primitives.transaction import Transaction
from flashblocks.execution.rpc.serialization import receipt_json
from flashblocks.fork.requests import StateKey
from flashblocks.ingress.validation import decode_with_sender
from flashblocks.rpc_node.chain_updates import (
    ChainRewound,
    ChainUpdate,
    FlashblockAppended,
    HeadChanged,
    TransactionAccepted,
)
from flashblocks.rpc_node.sent_transactions import SentTransactions
from flashblocks.tracing.transaction_spans import SendTrace
from flashblocks.wire.bounded_dict import BoundedDict
from flashblocks.wire.hexadecimal import WireError, data, quantity, to_bytes, to_int
from flashblocks.wire.jsonrpc import LIMIT_EXCEEDED, SERVER_ERROR, RpcError
from flashblocks.wire.keys import Secret

SENDS_IN_FLIGHT_MAX = 2_048
"""From their arrival until an ingress has decided. Two full JSON-RPC batches fit."""
BUSY_MESSAGE = "the chain is busy: transactions are arriving faster than this node can forward them; try again"
SYNC_TIMEOUT_MS_DEFAULT = 6_000
SYNC_TIMEOUT_MS_MAX = 6_000
NONCE_QUERIES_MAX = 10_000  # accounts whose last nonce query is remembered
ETHERS_NONCE_CACHE_S = 0.25
"""How long ethers caches a nonce query (ethers issue 5165).

If it gets a receipt sooner, it reuses the nonce for the next transaction.
"""
GAP_GRACE_S = 0.25  # for transactions sent concurrently, which may arrive out of order
GAP_POLL_S = 0.05
# Error codes of EIP-7966
SYNC_TIMED_OUT = 4  # the transaction is in the pool, but was not included in time
SYNC_NOT_READY = 5  # the transaction is not in the pool
SYNC_NONCE_GAP = 6  # the transaction is not in the pool because of a nonce gap


class _Forwarding(NamedTuple):
    checked: asyncio.Event  # for a nonce gap
    done: asyncio.Event


class RpcSender:
    """Decodes each transaction, forwards it, records it as sent, and serves the calls that wait for its receipt.

    With the JWT `secret`, an ingress trusts the sender addresses that this node has recovered.
    """

    def __init__(
        self,
        view: ChainView,
        driver: PendingDriver,
        sent: SentTransactions,
        ingress_urls: Sequence[str],
        standby: Standby,
        publish: Callable[[ChainUpdate], None],
        trace: SendTrace,
        *,
        receipt_s_max: float,
        trusted_proxies: Container[str] = (),
        secret: Secret | None = None,
        fork_reader: ForkReader | None = None,
        platform: Platform = REAL_PLATFORM,
    ) -> None:
        self._fork_reader = fork_reader
        self._now = platform.monotonic
        self._receipt_s_max = receipt_s_max
        self._trusted_proxies = trusted_proxies
        self._view = view
        self._driver = driver
        self._sent = sent
        self._publish = publish
        self._trace = trace
        self.standby = standby
        standby.service.drop_listeners.append(self._on_dropped)
        self.ingresses = Ingresses(ingress_urls, secret, self._on_dropped, platform)
        self._forwarder = TransactionForwarder(self.ingresses, standby, view, driver, trace.peer_waits)
        self._pacer = SendPacer(driver.wait_until_executed)
        self._in_flight = 0
        self.tip = SuggestedTip(self.ingresses, platform.monotonic)
        self.lookup = PoolLookup(sent, standby, self.ingresses, driver.peers, driver.dev_chain_position)
        self._waiters = InclusionWaiters()
        self._forwarding: dict[tuple[bytes, int], _Forwarding] = {}  # by sender and nonce
        self._nonce_queried_at = BoundedDict[bytes, float](NONCE_QUERIES_MAX)  # account → time of its last nonce query
        driver.listeners.append(self._on_update)

    def methods(self) -> dict[str, Method]:
        """Return the RPC handlers by method name."""
        return {
            "eth_sendRawTransaction": self.send,
            "eth_sendRawTransactionSync": self.send_and_wait,
            "eth_getTransactionReceipt": self.receipt,
            "base_transactionStatus": self.transaction_status,
            "flashblocks_dropReason": self.drop_reason,
        }

    def start(self) -> None:
        """Restore the standby's transactions, and start connecting to the ingresses."""
        self.standby.start()
        self.ingresses.start()

    async def run(self) -> None:
        """Run the standby until cancelled. An exception is a bug."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self.standby.service.run())
            tasks.create_task(self.standby.read_ahead())
            tasks.create_task(hand_over(self.standby, self.ingresses))

    async def close(self) -> None:
        """Close the connections and the standby's journal."""
        await self._pacer.close()
        await self.ingresses.close()
        await self.standby.service.close()

    # RPC methods

    async def send(self, raw: str) -> str:
        """eth_sendRawTransaction."""
        client = CALLER.get().client_ip(self._trusted_proxies)
        transaction, queued_s = await self._decode(raw)
        await self._forward_and_record(transaction, client, queued_s)
        return data(transaction.hash)

    async def send_and_wait(self, raw: str, timeout_ms: Any = None) -> dict[str, Any]:
        """eth_sendRawTransactionSync (EIP-7966): return the receipt as soon as a flashblock or block includes it.

        The calls of a batch wait together. One that is rejected may depend on an earlier one, such as a transfer that
        funds its sender, so it is tried again after those.
        """
        timeout_s = _parse_timeout_s(timeout_ms)
        try:
            return await self._send_and_wait(raw, timeout_s)
        except RpcError as error:
            if error.code == SYNC_TIMED_OUT or not EARLIER_CALLS.get():
                raise
        await asyncio.wait(EARLIER_CALLS.get())
        return await self._send_and_wait(raw, timeout_s)

    async def _send_and_wait(self, raw: str, timeout_s: float) -> dict[str, Any]:
        client = CALLER.get().client_ip(self._trusted_proxies)
        transaction, queued_s = await self._decode(raw)
        if not self._waiters.has_capacity(client):
            text = "The transaction was not added to the mempool: the node is busy, too many calls await a receipt."
            raise RpcError(SYNC_NOT_READY, text, data(transaction.hash))
        # Register the waiter before forwarding: the flashblock may arrive before the ingress responds.
        with self._waiters.reserve(client), self._waiters.watch(transaction.hash) as included:
            with self._announce_forwarding(transaction) as checked:
                if not await self._follows_slow_forward(transaction):
                    await self._reject_nonce_gap(transaction)
                checked.set()
                await self._forward_and_record(transaction, client, queued_s)
            location = self._view.find_transaction_for_caller(transaction.hash)
            if location is None:
                await asyncio.wait((included,), timeout=timeout_s)
                location = self._view.find_transaction_for_caller(transaction.hash)
        if location is None and (reason := self._sent.drop_reason(transaction.hash)) is not None:
            raise RpcError(SYNC_NOT_READY, f"The transaction was dropped: {reason}", data(transaction.hash))
        if location is None:
            text = f"The transaction was added to the mempool but wasn't processed in {timeout_s:g}s."
            raise RpcError(SYNC_TIMED_OUT, text, data(transaction.hash))
        return receipt_json(*location)

    async def receipt(self, tx_hash: str) -> dict[str, Any] | None:
        """eth_getTransactionReceipt. For a transaction just sent through this node, wait for its flashblock.

        Most clients ask once and then not until the next block number, so a null that is 200 ms early costs them
        seconds. A transaction that a fork could not serve is an error, which ends the client's polling.
        """
        wanted = to_bytes(tx_hash, 32)
        if (sent_at := self._sent.sent_at(wanted)) is not None:
            await self._wait_for_receipt(self._sent[wanted], sent_at)
        location = self._view.find_transaction_for_caller(wanted)
        if location is None and FORK_STATE_UNAVAILABLE in (reason := self._sent.drop_reason(wanted) or ""):
            raise RpcError(SERVER_ERROR, reason, data(wanted))
        return None if location is None else format_receipt(*location)

    async def transaction_status(self, tx_hash: str) -> dict[str, str]:
        """base_transactionStatus: return whether the transaction is queued, preconfirmed or sealed."""
        wanted = to_bytes(tx_hash, 32)
        known = self._view.find_transaction(wanted) is not None or await self.lookup.find(wanted) is not None
        return {"status": "Known" if known else "Unknown"}

    async def drop_reason(self, tx_hash: str) -> str | None:
        """flashblocks_dropReason: return why an ingress has dropped the transaction, or None."""
        return self._sent.drop_reason(to_bytes(tx_hash, 32))

    # Queries for the node's other methods

    async def was_sent(self, tx_hash: bytes) -> bool:
        """Return whether a transaction is included or queued, or was accepted and then dropped."""
        view = self._view
        if self._sent.get(tx_hash) or self._sent.drop_reason(tx_hash) or view.find_transaction(tx_hash):
            return True
        # It may be included while the ingresses are queried.
        return await self.lookup.find(tx_hash) is not None or view.find_transaction(tx_hash) is not None

    async def pool_nonce(self, sender: bytes, nonce: int) -> int:
        """Return the sender's first nonce at or after `nonce` that no accepted transaction has, or raise RpcError."""
        self._nonce_queried_at.pop(sender, None)
        self._nonce_queried_at[sender] = self._now()
        return await self.lookup.next_nonce(sender, nonce, partial(self._trace.peer_waits.add, sender))

    async def wait_for_inclusion(self, tx_hash: bytes, seconds: float) -> bool:
        """Wait up to `seconds` for an injected transaction, and return whether it was included.

        If it was, the caller's later reads include it, as after a receipt.
        """
        with self._waiters.watch(tx_hash) as included:
            if self._view.find_transaction(tx_hash) is None:
                await asyncio.wait((included,), timeout=seconds)
        return self._view.find_transaction_for_caller(tx_hash) is not None

    # Helpers

    async def _decode(self, raw: str) -> tuple[Transaction, float]:
        """Decode a transaction with the next batch and recover its sender. Return it and the seconds that it waited.

        Raises RpcError if it is invalid, the node is busy, or a fork cannot fetch its accounts.
        """
        encoded = to_bytes(raw)
        arrived_at = self._now()
        arrival = request_arrival()
        has_room = self._in_flight < SENDS_IN_FLIGHT_MAX
        if not has_room or not await self._count_in_flight(self._pacer.wait(partial(self._claimed_tip, encoded))):
            self._trace.on_rejected(b"", arrival.at, time.time(), CALLER.get().traceparent, BUSY_MESSAGE)
            raise RpcError(LIMIT_EXCEEDED, BUSY_MESSAGE)
        try:
            transaction = decode_with_sender(encoded)
            validate_not_for_live_chain(transaction, self._view.spec.chain_id, self._view.spec.live_chain)
        except InvalidTransaction as rejected:
            self._trace.on_rejected(b"", arrival.at, time.time(), CALLER.get().traceparent, str(rejected))
            raise RpcError(SERVER_ERROR, str(rejected)) from None
        self._trace.on_submitted(transaction, arrival)
        queued_s = self._now() - arrived_at
        if self._fork_reader is not None:
            await self._fetch_accounts(self._fork_reader, transaction)
        return transaction, queued_s

    def _claimed_tip(self, encoded: bytes) -> int:
        """Return a transaction's effective tip, without recovering its sender."""
        base_fee = (self._driver.pending() or self._view.chain.head).header.base_fee_per_gas
        try:
            return decode_for_pool(encoded).effective_gas_price(base_fee) - base_fee
        except InvalidTransaction:
            return NO_TIP

    async def _count_in_flight[T](self, step: Awaitable[T]) -> T:
        self._in_flight += 1
        try:
            return await step
        finally:
            self._in_flight -= 1

    async def _fetch_accounts(self, reader: ForkReader, transaction: Transaction) -> None:
        """Fetch the accounts that the pools validate against, so that the caller learns if that fails."""
        state = self._view.chain.head.state
        accounts = (transaction.sender, *authorities_of(transaction))
        try:
            await reader.read(StateKey(each) for each in accounts if state is None or not state.stored_account(each))
        except ForkFetchError as error:
            raise RpcError(SERVER_ERROR, FORK_STATE_UNAVAILABLE + str(error)) from None

    async def _forward_and_record(self, transaction: Transaction, client: str, queued_s: float) -> None:
        self._sent.clear_drop_reason(transaction.hash)
        chain = self._view.chain
        head = chain.head
        clear_count = self._sent.clear_count
        if not self._view.is_included(transaction):
            started_at = time.time() - queued_s
            caller = CALLER.get()
            # Start the trace first: the flashblock may arrive before the ingress responds.
            self._trace.on_accepted(transaction.hash, started_at, started_at, caller.traceparent)
            self._trace.peer_waits.on_sent(transaction.hash, transaction.sender, started_at)
            try:
                await self._count_in_flight(self._forwarder.forward(transaction, client))
            except RpcError as error:
                self._trace.on_rejected(transaction.hash, started_at, time.time(), caller.traceparent, error.message)
                raise
            self._trace.on_forwarded(transaction.hash, time.time())
        is_sealed = chain.head is not head and chain.find_transaction(transaction.hash) is not None
        may_be_dropped = self._sent.clear_count != clear_count or self._sent.drop_reason(transaction.hash) is not None
        if not is_sealed and not may_be_dropped:
            self._sent.add(transaction, self._now())
        self._publish(TransactionAccepted(transaction))

    async def _wait_for_receipt(self, transaction: Transaction, sent_at: float) -> None:
        """Wait until the transaction is preconfirmed, or until it should have been."""
        caller = CALLER.get()
        client = caller.client_ip(self._trusted_proxies)
        queried_at = self._nonce_queried_at.get(transaction.sender, sent_at)
        if not self._waiters.has_capacity(client):
            return
        with self._waiters.reserve(client):
            if not self._view.is_included(transaction):
                with self._waiters.watch(transaction.hash) as included:
                    await asyncio.wait((included,), timeout=max(0.0, sent_at + self._receipt_s_max - self._now()))
            if caller.delays_receipts:
                await asyncio.sleep(min(queried_at, sent_at) + ETHERS_NONCE_CACHE_S - self._now())

    def _on_update(self, update: ChainUpdate) -> None:
        if isinstance(update, ChainRewound) or (isinstance(update, HeadChanged) and update.removed):
            self.ingresses.hand_over_due.set()  # the standby has enqueued its transactions again
        if isinstance(update, HeadChanged):
            for block in update.added:
                self._sent.on_sealed(block.transactions)
                self._waiters.wake(tx.hash for tx in block.transactions)
        elif isinstance(update, FlashblockAppended):
            self._waiters.wake(tx.hash for tx in update.snapshot.transactions[update.snapshot.first_new_position :])

    def _on_dropped(self, tx_hash: bytes, reason: str) -> None:
        """Free the nonce of a transaction that an ingress dropped, and wake the calls that wait for it."""
        if self._sent.on_dropped(tx_hash, reason):
            self._trace.on_dropped(tx_hash, time.time(), reason)
        self._waiters.wake([tx_hash])

    @contextmanager
    def _announce_forwarding(self, transaction: Transaction) -> Iterator[asyncio.Event]:
        """Let the sender's next nonce wait for this one, instead of taking it for a gap. Yield its `checked`."""
        key = transaction.sender, transaction.nonce
        forwarding = self._forwarding[key] = _Forwarding(asyncio.Event(), asyncio.Event())
        try:
            yield forwarding.checked
        finally:
            forwarding.checked.set()
            forwarding.done.set()
            self._forwarding.pop(key, None)

    async def _follows_slow_forward(self, transaction: Transaction) -> bool:
        """Wait for the outcome of the sender's previous nonce, and return whether that is still on its way to a pool.

        Only the calls of a batch wait longer than `GAP_GRACE_S`. With one transaction per round trip, a sender would
        fall further and further behind on a slow cluster.
        """
        previous = self._forwarding.get((transaction.sender, transaction.nonce - 1))
        if previous is None:
            return False
        with suppress(TimeoutError):
            async with asyncio.timeout(None if EARLIER_CALLS.get() else GAP_GRACE_S):
                await previous.done.wait()
        await previous.checked.wait()
        return not previous.done.is_set()

    async def _reject_nonce_gap(self, transaction: Transaction) -> None:
        """Raise RpcError if the transaction's nonce leaves a gap, after a grace period for concurrent sends."""
        sender = transaction.sender
        deadline = self._now() + GAP_GRACE_S
        while True:
            _, state = await self._view.state("pending")
            if transaction.nonce <= self._sent.next_nonce(sender, state.nonce(sender)):
                return  # without asking the ingresses, which would slow down a chain that is behind even more
            try:
                expected = await self.pool_nonce(sender, state.nonce(sender))
            except RpcError:
                return  # a gap cannot be shown; forwarding reports whether anything responds
            if transaction.nonce <= expected:
                return
            if self._now() > deadline:
                text = f"The transaction was rejected due to a nonce gap: the next nonce is {expected}."
                self._trace.on_rejected(transaction.hash, time.time(), time.time(), CALLER.get().traceparent, text)
                raise RpcError(SYNC_NONCE_GAP, text, quantity(expected))
            await asyncio.sleep(GAP_POLL_S)


def _parse_timeout_s(value: Any) -> float:
    """Convert a timeout in ms to seconds, capped at the maximum. Use the default if it is missing or invalid."""
    try:
        wanted = value if isinstance(value, int) and not isinstance(value, bool) else to_int(value)
    except WireError:
        wanted = 0
    return (min(wanted, SYNC_TIMEOUT_MS_MAX) if wanted > 0 else SYNC_TIMEOUT_MS_DEFAULT) / 1000
