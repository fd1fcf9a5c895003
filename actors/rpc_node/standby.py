"""The standby: an ingress inside the rpc-node, which accepts transactions while no other ingress responds.

It is the ingress's `OutboxService`, and reads the node's own chain. It has no timer and no link until it is needed.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from prometheus_client import CollectorRegistry

from flashblocks.actors.links.jsonrpc.caller import Caller
from flashblocks.actors.links.jsonrpc.client import RpcNoResponse, RpcRejected
from flashblocks.actors.links.jsonrpc.hedging import WaitListener
from flashblocks.actors.links.jsonrpc.nonce_queries import DevChainPosition
from flashblocks.actors.links.platform import Platform
from flashblocks.actors.outbox.admin import IngressAdmin
from flashblocks.actors.outbox.chain_view import ChainListener
from flashblocks.actors.outbox.service import OutboxService
from flashblocks.actors.outbox.settings import Settings
from flashblocks.actors.rpc_node.driver import PendingDriver
from flashblocks.execution.primitives.transaction import Transaction
from flashblocks.ingress.outbox import PRUNE_AFTER_BLOCKS
from flashblocks.ingress.rejections import ALREADY_KNOWN, Rejection
from flashblocks.ingress.validation import AccountState, BlockParameters
from flashblocks.rpc_node.chain_updates import ChainRewound, ChainUpdate, FlashblockAppended, HeadChanged
from flashblocks.tracing import names
from flashblocks.tracing.logs import Logger
from flashblocks.tracing.stages import StageRecorder
from flashblocks.tracing.transaction_spans import SendTrace
from flashblocks.wire.hexadecimal import WireError, quantity, to_bytes, to_int
from flashblocks.wire.jsonrpc import SERVER_ERROR, RpcError
from flashblocks.wire.lineage import Lineage
from flashblocks.wire.transactions import MAYBE_SENT, UNKNOWN_ERA, ForwardedTransaction

ANY_BALANCE = 2**256 - 1
CUT_OFF = Rejection(SERVER_ERROR, f"no ingress and no execution client responds; {MAYBE_SENT}")


class Standby:
    """Accepts transactions in place of the ingresses, and is responsible for each until a sealed block includes it."""

    def __init__(
        self,
        settings: Settings,
        driver: PendingDriver,
        stages: StageRecorder,
        registry: CollectorRegistry,
        log: Logger,
        platform: Platform,
    ) -> None:
        self.chain = _OwnChain(driver, platform.monotonic)
        trace = SendTrace(stages, names.ADMIT)
        self.service = OutboxService(settings, self.chain, trace, registry, log, platform, is_standby=True)
        self._read_ahead_due = asyncio.Event()
        driver.listeners.append(self._on_update)

    def start(self) -> None:
        """Restore the journal."""
        self.service.start()
        self.service.on_reorg(self.chain.driver.chain.head.number)  # the node may have lost its newest blocks

    async def read_ahead(self) -> None:
        """After each send to a node that is behind, read its peers' new blocks, until cancelled.

        Their transactions would otherwise fill the outbox.
        """
        driver = self.chain.driver
        number = 0
        while await self._read_ahead_due.wait():
            self._read_ahead_due.clear()
            with suppress(RpcNoResponse, RpcRejected, WireError, LookupError, TypeError):
                latest = to_int((await driver.peers.call_hedged([("eth_blockNumber", ())], "block"))[0])
                number = max(min(number, latest), driver.chain.head.number, latest - PRUNE_AFTER_BLOCKS)
                while number < latest:
                    call = "eth_getBlockByNumber", (quantity(number + 1), False)
                    (block,) = await driver.peers.call_hedged([call], "block")
                    hashes = list(map(to_bytes, block["transactions"]))
                    if (number := number + 1) > driver.chain.head.number:
                        self.service.on_sealed_ahead(number, hashes)

    async def send(self, transaction: Transaction, client_ip: str, *, is_trace_requested: bool) -> Rejection | None:
        """Return the rejection of a transaction, or None once it is accepted. After `CUT_OFF`, it is still resent."""
        self.chain.follow_era()
        self.service.wake()
        if self.chain.driver.sync.highest_block() is not None:
            self._read_ahead_due.set()
        forwarded = ForwardedTransaction(
            0, transaction.raw, transaction.sender, traced=True, is_trace_requested=is_trace_requested
        )
        if (rejection := await self.service.admission.submit(forwarded, Caller(client_ip))) is None:
            await self.service.wait_for_pools(transaction.hash, self._is_silent)
        return CUT_OFF if rejection in (None, ALREADY_KNOWN) and self._may_be_cut_off(transaction.hash) else rejection

    def transactions(self) -> list[Transaction]:
        """Return the accepted transactions that no flashblock includes, oldest first."""
        self.chain.follow_era()
        return [entry.transaction for entry in self.service.outbox.table if entry.replied and entry.included_in is None]

    async def drop(self, method: str, *params: Any) -> None:
        """Call an `admin_` drop method of the ingress. The caller drops from the pools too, and reports a failure."""
        if self.service.outbox.table.unincluded_count:
            with suppress(RpcError):
                await IngressAdmin(self.service).methods()[method](*params)

    def _may_be_cut_off(self, tx_hash: bytes) -> bool:
        """Return whether no pool has a transaction, while a silent one may be giving other nodes a nonce without it."""
        entry = self.service.outbox.table.get_unincluded(tx_hash)
        is_only_here = entry is not None and None not in entry.pool_results.values()
        return is_only_here and any(map(self._is_silent, self.service.targets.by_url))

    def _is_silent(self, url: str) -> bool:
        """Return whether the node or the standby knows a pool to be silent. The standby forgets that when it sleeps."""
        return self.chain.driver.peers.group[url].is_silent or self.service.pools[url].is_silent

    def _on_update(self, update: ChainUpdate) -> None:
        service = self.service
        self.chain.follow_era()
        if isinstance(update, HeadChanged) and update.removed and not self.chain.driver.is_dev_chain:
            service.on_rewind(update.removed[-1].number - 1, clear=False)
        if not service.is_awake:
            return
        if isinstance(update, ChainRewound) and not self.chain.driver.is_dev_chain:  # it may remove no sealed block
            service.on_rewind(self.chain.driver.chain.head.number, clear=False)
        elif isinstance(update, HeadChanged):
            for block in update.added:
                service.on_sealed(block.number, list(block.transaction_hashes()))
        elif isinstance(update, FlashblockAppended):
            snapshot = update.snapshot
            hashes = [transaction.hash for transaction in snapshot.transactions[snapshot.first_new_position :]]
            service.on_preconfirmed("", snapshot.number, snapshot.index, hashes)


class _OwnChain:
    """The node's chain as a `ChainView`.

    While the node is behind, the pools check accounts and the base fee. While its stream is silent, they check funds.
    """

    listener: ChainListener

    def __init__(self, driver: PendingDriver, now: Callable[[], float]) -> None:
        self.driver = driver
        self._now = now
        self.lineage: Lineage | None = None  # only on a development chain

    @property
    def block_parameters(self) -> BlockParameters:
        header = (self.driver.pending() or self.driver.chain.head).header
        base_fee = header.base_fee_per_gas if self._is_in_sync() else 0
        return BlockParameters(self.driver.chain.spec.chain_id, header.gas_limit, base_fee)

    @property
    def rewind_epoch(self) -> int:
        return self.driver.rewind_epoch

    @property
    def era(self) -> int:
        return UNKNOWN_ERA if self.lineage is None else self.lineage.era

    def follow_era(self) -> None:
        """Have the outbox emptied if a development chain was reverted, also while this node was down."""
        if self.driver.forwarded_era() == UNKNOWN_ERA:
            return
        known = self.lineage
        self.lineage = lineage = self.driver.machine.lineage
        if known is not None and known.rewind_epoch != lineage.rewind_epoch and known.ends_with_rewind_to(lineage.era):
            self.listener.on_rewind(self.driver.chain.head.number, clear=True)

    def dev_chain_position(self) -> DevChainPosition | None:
        return self.driver.dev_chain_position()

    def restore(self, stored: Lineage | None) -> None:
        self.lineage = stored

    def cached_account(self, sender: bytes) -> AccountState | None:
        state = (self.driver.pending() or self.driver.chain.head).state
        if state is None or not self._is_in_sync() or (state.is_forked and state.stored_account(sender) is None):
            return None
        is_stale = self.driver.machine.is_stale(self._now())  # the sender may have been funded since
        return AccountState(state.nonce(sender), ANY_BALANCE if is_stale else state.balance(sender))

    async def fetch_account(self, sender: bytes, on_wait: WaitListener | None = None) -> AccountState | None:
        return self.cached_account(sender)

    async def get_block_parameters(self, on_wait: WaitListener | None = None) -> BlockParameters:
        return self.block_parameters

    async def find_block_number(self, transaction: Transaction) -> int | None:
        chain = self.driver.chain
        if (found := chain.find_transaction(transaction.hash)) is not None:
            return found[0].number
        account = None if chain.head.state is None else chain.head.state.stored_account(transaction.sender)
        if account is None or account.nonce <= transaction.nonce:
            raise RpcNoResponse("no sealed block has used the nonce")
        return None

    def _is_in_sync(self) -> bool:
        return self.driver.sync.has_heard and self.driver.sync.highest_block() is None
