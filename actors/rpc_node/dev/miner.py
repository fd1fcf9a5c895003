"""Automine and the mining methods of a development chain."""

import asyncio
from typing import Any

from flashblocks.actors.links.jsonrpc.server import Method
from flashblocks.actors.rpc_node.anvil.arguments import parse_quantity
from flashblocks.actors.rpc_node.anvil.methods import NodeParts
from flashblocks.actors.rpc_node.dev.clock import RpcClock, check_timestamp
from flashblocks.actors.rpc_node.dev.cluster_queues import ClusterQueues
from flashblocks.actors.rpc_node.dev.sealer import Sealer
from flashblocks.actors.rpc_node.transaction_filler import FilledTransaction
from flashblocks.execution.errors import InvalidTransaction
from flashblocks.execution.primitives.transaction import Transaction, decode_transaction
from flashblocks.wire.hexadecimal import data, to_bytes, to_int
from flashblocks.wire.jsonrpc import INVALID_PARAMS, RpcError

MINED_BLOCKS_MAX = 10_000


class RpcMiner:
    """Seals a block for each `eth_sendTransaction`, and as many as a client asks for."""

    def __init__(self, node: NodeParts, queues: ClusterQueues, sealer: Sealer, clock: RpcClock) -> None:
        self._is_forked = node.reader is not None
        self._chain = node.driver.chain
        self._reads = node.reads
        self._sender = node.sender
        self._sent = node.sent
        self._keys = node.keys
        self._clock = clock
        self._queues = queues
        self._sealer = sealer
        self._lock = asyncio.Lock()  # so that the counts of concurrent calls add up

    def methods(self) -> dict[str, Method]:
        """Return the handlers that any client may call, by method name."""
        return {
            "anvil_getAutomine": self.get_automine,
            "eth_sendRawTransaction": self.send_raw,
            "eth_sendRawTransactionSync": self.send_raw_and_wait,
        }

    def mining_methods(self) -> dict[str, Method]:
        """Return the handlers that mine for operators, by method name. Other clients can only wait for blocks."""
        return {"anvil_mine": self.mine, "evm_mine": self.evm_mine}

    async def get_automine(self) -> bool:
        """anvil_getAutomine."""
        return True

    async def send_raw(self, raw: str) -> str:
        """eth_sendRawTransaction, as on any chain but at the requested time."""
        await self._clock.apply()
        tx_hash = await self._sender.send(raw)
        self._sealer.on_raw_sent(to_bytes(tx_hash))
        return tx_hash

    async def send_raw_and_wait(self, raw: str, timeout_ms: Any = None) -> dict[str, Any]:
        """eth_sendRawTransactionSync, as on any chain but at the requested time."""
        await self._clock.apply()
        return await self._sender.send_and_wait(raw, timeout_ms)

    async def send_and_seal(self, filled: FilledTransaction) -> str:
        """Sign and send a transaction, and return its hash once its block is sealed."""
        await self._clock.apply()
        async with self._keys.signing(filled) as raw:
            requested_number = await self._request_block(raw, filled.sender)
            tx_hash = await self._sender.send(data(raw))
        await self._automine(to_bytes(tx_hash), requested_number)
        return tx_hash

    async def _request_block(self, raw: bytes, sender: bytes) -> int:
        """Request a block for a transaction that is about to be sent, if it can run. Return the number, or 0."""
        head = self._chain.head
        if self._is_forked or head.state is None or self._sent.nonces(sender):  # a fork first has to fetch the state
            return 0
        try:
            transaction = decode_transaction(raw)
        except InvalidTransaction:
            return 0  # sending it reports why
        cost = transaction.value + transaction.gas_limit * transaction.max_fee_per_gas
        can_run = cost <= head.state.balance(sender) and await self._is_executable(transaction, sender)
        return self._sealer.request_block_for(transaction.hash) if can_run else 0

    async def _automine(self, tx_hash: bytes, requested_number: int) -> None:
        """Seal the block with a transaction that was just sent, unless it waits for another nonce or a lower fee."""
        await self._sealer.wait_until_sealed_or_open(requested_number)
        transaction = self._sent.get(tx_hash)  # None once it is sealed or dropped
        if transaction is None:
            return
        own = [each for known in self._sent.hashes_by_nonce(transaction.sender) if (each := self._sent.get(known))]
        is_next = own == [transaction] and await self._is_executable(transaction, transaction.sender)
        preconfirmed = self._sealer.preconfirm([tx_hash], self._sent.drop_reason) if is_next else self._preconfirm(own)
        await self._sealer.seal_through(await preconfirmed)

    async def _is_executable(self, transaction: Transaction, sender: bytes) -> bool:
        nonce = to_int(await self._reads.nonce(data(sender), "latest"))
        base_fee = self._sealer.next_header().base_fee_per_gas
        return transaction.nonce == nonce and transaction.max_fee_per_gas >= base_fee

    async def mine(self, blocks: Any = None, interval: Any = None) -> None:
        """anvil_mine: seal `blocks` blocks, `interval` seconds apart."""
        count = _parse_count(blocks)
        interval_s = 0 if interval is None else parse_quantity(interval, "interval")
        async with self._lock:
            await self._mine(count, interval_s)

    async def evm_mine(self, options: Any = None) -> str:
        """evm_mine: seal one block, or `options["blocks"]` blocks, of which the first has the given timestamp."""
        fields = options if isinstance(options, dict) else {"timestamp": options}
        count = _parse_count(fields.get("blocks"))
        is_timed = fields.get("timestamp") is not None
        async with self._lock:
            if is_timed and count:
                await self._clock.set_next_block_timestamp(fields["timestamp"])
            await self._mine(count, 1 if is_timed else 0)
        return "0x0"

    async def _mine(self, count: int, interval_s: int) -> None:
        if not count:
            return
        sealer = self._sealer
        head = self._chain.head
        check_timestamp((sealer.requested_timestamp() or head.header.timestamp) + count * interval_s)
        accepted = await self._accepted()
        if count == 1 and not accepted and await self._clock.mine_at_requested_time():
            return
        first = await self._clock.apply()
        filled_number = await self._preconfirm(accepted)
        is_spaced = first is None and interval_s > 1  # Hardhat always names an interval of 1, also for a single block
        if is_spaced:
            first_time = head.header.timestamp + interval_s
            if not sealer.has_subsecond_blocks and (await self._clock.next_block()).header.timestamp != first_time:
                await self._clock.replace_open_block(first_time)
            if sealer.has_subsecond_blocks or count == 1:
                first = await sealer.advance_to(first_time)
        number = max(head.number + count if first is None else first.number + count - 1, filled_number)
        if not interval_s or count == 1:
            await sealer.seal_through(number)
            return
        start = (head if is_spaced and first is None else first or await self._clock.next_block()).header
        await sealer.seal_through(number, start.timestamp + (number - start.number) * interval_s, interval_s)

    async def preconfirm_accepted(self) -> int:
        """Have all accepted transactions published that can be, and return the number of their last block, or 0."""
        return await self._preconfirm(await self._accepted())

    async def seal_accepted(self) -> None:
        """Seal every transaction that has a receipt, or that was accepted and can be included."""
        await self._sealer.seal_through(await self.preconfirm_accepted())
        await self._sealer.seal_open_block()

    async def _accepted(self) -> list[Transaction]:
        transactions = map(decode_transaction, await self._queues.visible_transactions(with_pools=False))
        return [each for each in transactions if self._chain.find_transaction(each.hash) is None]

    async def _preconfirm(self, transactions: list[Transaction]) -> int:
        """Have those transactions published that can be, and return the number of their last block, or 0."""
        base_fee = self._sealer.next_header().base_fee_per_gas
        senders = dict.fromkeys(each.sender for each in transactions)
        first_gap = {sender: to_int(await self._reads.nonce(data(sender), "pending")) for sender in senders}
        for each in transactions:
            if each.max_fee_per_gas < base_fee:
                first_gap[each.sender] = min(first_gap[each.sender], each.nonce)
        ready = [each.hash for each in transactions if each.nonce < first_gap[each.sender]]
        return await self._sealer.preconfirm(ready, self._sent.drop_reason)


def _parse_count(blocks: Any) -> int:
    count = 1 if blocks is None else parse_quantity(blocks, "blocks")
    if count > MINED_BLOCKS_MAX:
        raise RpcError(INVALID_PARAMS, f"at most {MINED_BLOCKS_MAX} blocks at a time, because each one is replicated")
    return count
