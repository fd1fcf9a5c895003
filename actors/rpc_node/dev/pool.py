"""The methods that show and drop a development chain's unsealed transactions, wherever in the cluster they wait."""

import asyncio
from collections.abc import Iterable
from itertools import count
from typing import Any

from flashblocks.actors.execution.rpc.reads import RpcReads
from flashblocks.actors.links.jsonrpc.response_budget import claim_room
from flashblocks.actors.links.jsonrpc.server import Method
from flashblocks.actors.rpc_node.dev.cluster_queues import ClusterQueues
from flashblocks.actors.rpc_node.dev.sealer import Sealer
from flashblocks.actors.rpc_node.view import PreconfView
from flashblocks.execution.pool.validation import decode_for_pool
from flashblocks.execution.primitives.keccak import keccak256
from flashblocks.execution.primitives.transaction import Transaction
from flashblocks.execution.rpc import txpool
from flashblocks.execution.rpc.arguments import parse_address
from flashblocks.rpc_node.sent_transactions import SentTransactions
from flashblocks.wire.hexadecimal import data, quantity, to_bytes, to_int


class RpcPool:
    """The `txpool_` methods, which show a transaction from its acceptance to its seal, and anvil's drop methods."""

    def __init__(
        self, view: PreconfView, reads: RpcReads, sent: SentTransactions, queues: ClusterQueues, sealer: Sealer
    ) -> None:
        self._view = view
        self._reads = reads
        self._sent = sent
        self._queues = queues
        self._sealer = sealer

    def methods(self) -> dict[str, Method]:
        """Return the handlers that any client may call, by method name."""
        return {
            "txpool_content": self.content,
            "txpool_contentFrom": self.content_from,
            "txpool_inspect": self.inspect,
            "txpool_status": self.status,
        }

    def operator_methods(self) -> dict[str, Method]:
        """Return the handlers that only operators may call, by method name."""
        return {
            "anvil_dropTransaction": self.drop_transaction,
            "anvil_dropAllTransactions": self.drop_all,
            "anvil_removePoolTransactions": self.drop_from,
        }

    async def content(self) -> dict[str, Any]:
        """txpool_content."""
        return txpool.pool_content(await self._contents(claims_room=True))

    async def content_from(self, account: Any) -> dict[str, Any]:
        """txpool_contentFrom."""
        sender = parse_address(account)
        return await self._content_of(sender, (await self._by_sender()).get(sender, {}))

    async def inspect(self) -> dict[str, Any]:
        """txpool_inspect."""
        contents = await self._contents()
        return txpool.pool_content({sender: txpool.sender_summary(each) for sender, each in contents.items()})

    async def status(self) -> dict[str, str]:
        """txpool_status."""
        content = txpool.pool_content(await self._contents())
        return {kind: quantity(sum(map(len, senders.values()))) for kind, senders in content.items()}

    async def drop_transaction(self, tx_hash: Any) -> str | None:
        """Drop a transaction and return its hash. Return None if it is unknown or already preconfirmed."""
        wanted = to_bytes(tx_hash, 32, "transaction hash")
        if wanted not in map(keccak256, (await self._queues.read()).transactions):
            return None
        await self._drop([wanted], "admin_dropTransaction", data(wanted))
        return data(wanted) if self._view.find_transaction(wanted) is None else None

    async def drop_all(self) -> None:
        """Drop every transaction that is not preconfirmed."""
        await self._drop(self._sent.hashes(), "admin_clearTxpool")

    async def drop_from(self, account: Any) -> None:
        """Drop an account's transactions that are not preconfirmed."""
        sender = parse_address(account)
        await self._drop(self._sent.hashes_by_nonce(sender), "admin_dropSenderTransactions", data(sender))

    async def _drop(self, sent_here: Iterable[bytes], method: str, *params: Any) -> None:
        await self._queues.drop(method, *params)
        # The builder may have executed a transaction already. The seal decides whether it is included.
        await self._sealer.seal_through(self._view.chain.head.number + 1)
        for tx_hash in sent_here:
            if self._view.find_transaction(tx_hash) is None:
                self._sent.discard(tx_hash)

    async def _contents(self, *, claims_room: bool = False) -> dict[bytes, txpool.SenderContent]:
        senders = await self._by_sender(claims_room=claims_room)
        return {sender: await self._content_of(sender, senders[sender]) for sender in senders}

    async def _by_sender(self, *, claims_room: bool = False) -> dict[bytes, dict[int, Transaction]]:
        """Return the transactions by sender and nonce. Of two with one nonce, the replacement has the higher fee."""
        raws = await self._queues.visible_transactions(with_pools=True)
        if claims_room:
            claim_room(2 * sum(map(len, raws)))
        known = {raw: self._sent.get(keccak256(raw)) for raw in raws if not self._sent.drop_reason(keccak256(raw))}

        def group() -> dict[bytes, dict[int, Transaction]]:
            senders: dict[bytes, dict[int, Transaction]] = {}
            decoded = [tx or decode_for_pool(raw) for raw, tx in known.items()]
            for tx in sorted(decoded, key=lambda tx: (tx.nonce, tx.max_fee_per_gas)):
                senders.setdefault(tx.sender, {})[tx.nonce] = tx
            return senders

        return await asyncio.to_thread(group)  # recovering the senders of a full pool takes seconds

    async def _content_of(self, sender: bytes, by_nonce: dict[int, Transaction]) -> txpool.SenderContent:
        nonce = to_int(await self._reads.nonce(data(sender), "latest"))
        missing = next(each for each in count(nonce) if each not in by_nonce)
        return txpool.sender_content([tx for tx in by_nonce.values() if tx.nonce >= nonce], missing)
