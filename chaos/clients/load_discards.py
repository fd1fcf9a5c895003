"""Keep a load going when its transactions are discarded on purpose, and stop expecting those.

A test or an operator may rewind a development chain, drop transactions, or change an account of the load. The node
must confirm each such cause. A transaction that disappears without one is still expected, and fails the verdict.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from itertools import islice

from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcNoResponse, RpcRejected
from flashblocks.chaos.checking.evaluation import INCLUSION_DEADLINE_S
from flashblocks.chaos.clients.load_options import LoadError
from flashblocks.chaos.clients.load_tracker import LoadTracker, Rewind, TransactionTiming
from flashblocks.chaos.clients.node import call_if_served, read_status
from flashblocks.chaos.clients.senders import Sender
from flashblocks.execution.primitives.transaction import decode_transaction
from flashblocks.ingress.rejections import DROPPED_BY_OPERATOR
from flashblocks.wire.hexadecimal import WireError, data, to_int

POLL_S = 0.5
SENDERS_PER_POLL_MAX = 16
REWIND_POLL_S = 0.02
STATUS_POLL_S = 0.2
OVERTAKEN_S = INCLUSION_DEADLINE_S / 2
"""A transaction that could run is lost if the chain has included one that was accepted this much later."""
DELEGATION_PREFIX = "0xef0100"

REWOUND = "a rewind of the development chain has dropped it"
NONCE_USED = "a deposit or another transaction of the account has used its nonce"
CANNOT_SEND = "its account has lost its funds, or has become a contract"


class DiscardWatcher:
    """Finds the transactions that were discarded on purpose, and corrects the nonces of their senders.

    Args:
        root: The node's own endpoint, which has its status.
        rpc: The endpoint at which to read the chain.
        prepare_again: Called with the target of a rewind. Returns the senders if it has had to replace them.
    """

    def __init__(
        self,
        root: RpcClient,
        rpc: RpcClient,
        tracker: LoadTracker,
        senders: Sequence[Sender],
        prepare_again: Callable[[int], Awaitable[Sequence[Sender] | None]],
    ) -> None:
        self._prepare_again = prepare_again
        self._root = root
        self._rpc = rpc
        self._tracker = tracker
        self._senders = senders

    async def watch_rewinds(self) -> None:
        """Follow each rewind that the tracker learns of, until cancelled. The load pauses meanwhile."""
        while True:
            rewind = await self._tracker.next_rewind()
            with suppress(RpcNoResponse, RpcRejected, WireError, LoadError):
                await self._follow(rewind)
            await asyncio.sleep(REWIND_POLL_S)

    async def poll_rewinds(self) -> None:
        """Tell the tracker of the node's rewinds, for a load without a stream. Return if the node has no status."""
        known = None
        while True:
            with suppress(RpcNoResponse):
                if not (status := await read_status(self._root)):
                    return
                rewind = Rewind(*status.get("last_rewind") or (0, 0))
                if known is not None and rewind.epoch > known.epoch:
                    self._tracker.on_rewind(rewind)
                known = rewind
            await asyncio.sleep(STATUS_POLL_S)

    async def _follow(self, rewind: Rewind) -> None:
        status = await read_status(self._root)
        if status.get("epoch", rewind.epoch) < rewind.epoch:
            return  # it would still serve the discarded blocks, and accept transactions only to drop them
        is_dev_chain = bool(status.get("dev_chain"))
        if is_dev_chain and (replaced := await self._prepare_again(rewind.number)):
            self._senders = replaced
        senders = self._senders if is_dev_chain else []
        nonces = [await self._read("eth_getTransactionCount", each, "latest") for each in senders]
        if self._tracker.rewind is not rewind:
            return
        if is_dev_chain:
            self._discard_waiting()
            for sender, nonce in zip(senders, nonces, strict=True):
                sender.restart_at(nonce)
        self._tracker.on_rewind_followed(drops_transactions=is_dev_chain)

    def _discard_waiting(self) -> None:
        """Stop expecting the transactions that no kept block has, except those that the chain had already lost."""
        tracker = self._tracker
        losers = {
            timing.sender
            for _, timing in self._first_waiting()
            if not timing.was_included
            and 0 < timing.accepted_at < tracker.newest_included_accepted_at - OVERTAKEN_S
            and timing.sender.lowest_released_nonce is None
        }
        for transaction, timing in tracker.waiting():
            if timing.sender in losers and timing.accepted_at and not timing.was_included:
                timing.is_lost = True  # so that the next use of its nonce does not excuse it
            else:
                tracker.discard(transaction, timing, REWOUND)

    async def watch_accounts(self) -> None:
        """Ask why a sender's next transaction is not included, until cancelled."""
        while True:
            first = self._first_waiting()
            await asyncio.sleep(POLL_S)
            with suppress(RpcNoResponse, RpcRejected, WireError):
                for transaction, timing in islice((each for each in first if each[1].is_waiting), SENDERS_PER_POLL_MAX):
                    await self._check_sender(transaction, timing)

    def _first_waiting(self) -> list[tuple[bytes, TransactionTiming]]:
        """Return each sender's waiting transaction with the lowest nonce."""
        first: dict[Sender, tuple[bytes, TransactionTiming]] = {}
        for each in self._tracker.waiting():
            known = first.setdefault(each[1].sender, each)
            first[each[1].sender] = min(known, each, key=lambda pair: pair[1].nonce)
        return list(first.values())

    async def _check_sender(self, transaction: bytes, timing: TransactionTiming) -> None:
        tracker = self._tracker
        sender = timing.sender
        await tracker.wait_for_rewind_to_end()
        rewind_count = tracker.rewind_count
        head = hex(tracker.sealed_up_to)
        nonce = await self._read("eth_getTransactionCount", sender, head)
        own = [each for each in tracker.waiting() if each[1].sender is sender]
        if nonce > timing.nonce:
            reason = NONCE_USED
            # After a rewind, one may be in a block whose number was read before.
            found = [each for each in own if each[1].nonce < nonce and not await self._has_receipt(each[0])]
        elif await self._is_dropped(transaction):
            reason = DROPPED_BY_OPERATOR.message
            found = [each for each in own if await self._is_dropped(each[0])]
        elif await self._cannot_send(sender, timing.raw):
            reason = CANNOT_SEND
            found = own
        else:
            return
        if tracker.rewind_count != rewind_count:
            return
        sender.skip_to(nonce)
        for each, its_timing in found:
            if its_timing.is_waiting:
                tracker.discard(each, its_timing, reason)
                if reason == DROPPED_BY_OPERATOR.message:
                    sender.free_nonce(its_timing.nonce)

    async def _has_receipt(self, transaction: bytes) -> bool:
        return await self._rpc.call("eth_getTransactionReceipt", data(transaction)) is not None

    async def _is_dropped(self, transaction: bytes) -> bool:
        reason: str | None = await call_if_served(self._root, "flashblocks_dropReason", data(transaction))
        return reason == DROPPED_BY_OPERATOR.message

    async def _cannot_send(self, sender: Sender, raw: bytes) -> bool:
        transaction = decode_transaction(raw)
        cost_wei = transaction.value + transaction.gas_limit * transaction.max_fee_per_gas
        if await self._read("eth_getBalance", sender, "latest") < cost_wei:
            return True
        code: str = await self._rpc.call("eth_getCode", sender.address, "latest")
        return code != "0x" and not code.startswith(DELEGATION_PREFIX)

    async def _read(self, method: str, sender: Sender, block: str) -> int:
        return to_int(await self._rpc.call(method, sender.address, block))
