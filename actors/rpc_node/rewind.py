"""`evm_snapshot`, `evm_revert` and `anvil_reset` for a chain started with `--rewindable`.

A revert is an ordinary rewind: a quorum of conductors commits it, and every component follows, including this node. The
call returns once the local chain is back at the snapshot and the next block has started on it. On any other chain these
methods fail with a hint.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Any, NoReturn

from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcNoResponse, RpcRejected
from flashblocks.actors.links.jsonrpc.server import Method
from flashblocks.actors.links.platform import Platform
from flashblocks.actors.rpc_node.follower import PreconfFollower
from flashblocks.actors.rpc_node.sender import RpcSender
from flashblocks.execution.chain.block import ChainBlock
from flashblocks.rpc_node.chain_updates import BlockInvalidated, ChainUpdate, FlashblockAppended, HeadChanged
from flashblocks.rpc_node.events import BlockRef
from flashblocks.rpc_node.evm_snapshots import EvmSnapshot, EvmSnapshots
from flashblocks.rpc_node.sent_transactions import SentTransactions
from flashblocks.wire.hexadecimal import data, quantity, to_int
from flashblocks.wire.jsonrpc import INVALID_PARAMS, SERVER_ERROR, RpcError

RESPONSE_S_MAX = 3.0
REWIND_S_MAX = 30.0
PROPAGATION_S_MAX = 10.0
POLL_INTERVAL_S = 0.05
NOT_REWINDABLE = "this chain cannot be rewound; to use snapshots, start it with: flashblocks up --rewindable"


class RpcRewind:
    """The snapshot, revert and reset methods. With empty `conductor_urls` the chain is not rewindable."""

    def __init__(
        self,
        follower: PreconfFollower,
        sender: RpcSender,
        sent: SentTransactions,
        genesis: ChainBlock,
        ingress_urls: Sequence[str],
        conductor_urls: Sequence[str],
        jwt_secret: bytes | None,
        platform: Platform,
    ) -> None:
        self._now = platform.monotonic
        self._follower = follower
        self._sender = sender
        self._sent = sent
        self._genesis = BlockRef(genesis.number, genesis.hash)
        self._conductors = [
            platform.rpc_client(url, jwt_secret=jwt_secret, timeout_s=RESPONSE_S_MAX) for url in conductor_urls
        ]
        self._ingresses = [
            platform.rpc_client(url, jwt_secret=jwt_secret, timeout_s=RESPONSE_S_MAX) for url in ingress_urls
        ]
        self._snapshots = EvmSnapshots()
        self._lock = asyncio.Lock()
        self._chain_changed = asyncio.Event()
        follower.listeners.append(self._on_update)

    def methods(self) -> dict[str, Method]:
        """Return the RPC handlers by method name."""
        if not self._conductors:
            return dict.fromkeys(("evm_snapshot", "evm_revert", "anvil_reset", "hardhat_reset"), self.reject)
        return {
            "evm_snapshot": self.snapshot,
            "evm_revert": self.revert,
            "anvil_reset": self.reset,
            "hardhat_reset": self.reset,
        }

    async def close(self) -> None:
        """Close the connections."""
        await asyncio.gather(*(client.close() for client in (*self._conductors, *self._ingresses)))

    async def reject(self, *_: Any) -> NoReturn:
        """Reject the call, because the chain is not rewindable."""
        raise RpcError(SERVER_ERROR, NOT_REWINDABLE)

    async def snapshot(self) -> str:
        """evm_snapshot: return a snapshot id.

        If the open block has user transactions, wait for its seal to cover them.
        """
        async with self._lock:
            pending = self._follower.pending()
            if pending is not None and any(not transaction.is_deposit for transaction in pending.transactions):
                await self._wait_until(lambda: self._follower.chain.head.number >= pending.number)
            head = self._follower.chain.head
            waiting = (self._sent.get(tx_hash) for tx_hash in self._sent.hashes())
            raws = tuple(transaction.raw for transaction in waiting if transaction is not None)
            return quantity(self._snapshots.add(EvmSnapshot(BlockRef(head.number, head.hash), raws)))

    async def revert(self, name: Any) -> bool:
        """evm_revert: restore the chain and the queued transactions, and return whether the snapshot existed."""
        number = to_int(name, "snapshot id") if not isinstance(name, int) else name
        async with self._lock:
            snapshot = self._snapshots.get(number)
            if snapshot is None:
                return False
            await self._rewind_to(snapshot.block, f"evm_revert to snapshot {quantity(number)}")
            self._snapshots.discard_from(number)
            for raw in snapshot.queued:
                try:
                    await self._sender.send(data(raw))
                except RpcError:
                    pass  # the transaction depended on state that was rewound
            return True

    async def reset(self, options: Any = None) -> None:
        """anvil_reset: rewind to the genesis block."""
        forking = options.get("forking") if isinstance(options, dict) else None
        if isinstance(forking, dict) and forking.get("jsonRpcUrl"):
            raise RpcError(
                INVALID_PARAMS, "a reset cannot fork another chain; omit `forking` to reset to the genesis block"
            )
        async with self._lock:
            await self._rewind_to(self._genesis, "anvil_reset")
            self._snapshots.clear()

    async def _rewind_to(self, block: BlockRef, reason: str) -> None:
        await asyncio.gather(*(self._clear_ingress(ingress) for ingress in self._ingresses))
        epoch = await self._request_rewind(block, reason)
        follower = self._follower
        await self._wait_until(lambda: follower.rewind_epoch >= epoch and _next_block_started(follower, block))
        with suppress(TimeoutError):  # a paused or slow component must not block the caller for long
            async with asyncio.timeout(PROPAGATION_S_MAX):
                await self._wait_for_propagation(epoch, block.number + 1)
        for tx_hash in self._sent.hashes():
            self._sent.discard(tx_hash)

    async def _clear_ingress(self, ingress: RpcClient) -> None:
        """Clear an ingress and its pools, so that no in-flight transaction reaches a pool after the rewind.

        The ingress responds once every pool has been cleared.
        """
        try:
            await ingress.call("admin_clearTxpool")
        except (RpcRejected, RpcNoResponse):
            pass  # a pool that is down restarts empty

    async def _wait_for_propagation(self, epoch: int, first_number: int) -> None:
        """Wait until no ingress or execution client serves nonces and balances of the rewound blocks any more."""
        chain = self._follower.chain
        peers = self._follower.peers

        async def ingress_rewound(ingress: RpcClient) -> bool:
            return int((await ingress.call("flashblocks_status")).get("rewound", epoch)) >= epoch

        async def client_rewound(client: RpcClient) -> bool:
            block = await client.call("eth_getBlockByNumber", quantity(first_number), False)
            ours = chain.canonical_hash(first_number)
            return block is None or (ours is not None and block["hash"] == data(ours))

        async def wait_for(is_rewound: Callable[[RpcClient], Awaitable[bool]], client: RpcClient) -> None:
            with suppress(RpcRejected, RpcNoResponse):  # a component that is down learns of the rewind when it restarts
                while not await is_rewound(client):  # noqa: ASYNC110 – there is no notification
                    await asyncio.sleep(POLL_INTERVAL_S)

        await asyncio.gather(
            *(wait_for(ingress_rewound, ingress) for ingress in self._ingresses),
            *(wait_for(client_rewound, peers.client(url)) for url in peers.urls),
        )

    async def _request_rewind(self, block: BlockRef, reason: str) -> int:
        """Ask the conductors in turn until the leader commits the rewind, and return the rewind's leader epoch."""
        deadline = self._now() + REWIND_S_MAX
        problem = ""
        while self._now() < deadline:
            for conductor in self._conductors:
                try:
                    return to_int(
                        await conductor.call("conductor_rewind", quantity(block.number), data(block.hash), reason)
                    )
                except (RpcRejected, RpcNoResponse) as error:
                    if isinstance(error, RpcRejected) and "unknown_head" in error.message:
                        raise RpcError(SERVER_ERROR, f"the block is too old to rewind to: {error.message}") from None
                    problem = str(error)
            await asyncio.sleep(POLL_INTERVAL_S)
        raise RpcError(SERVER_ERROR, f"no leader committed the rewind: {problem}")

    async def _wait_until(self, condition: Any) -> None:
        try:
            async with asyncio.timeout(REWIND_S_MAX):
                while not condition():
                    self._chain_changed.clear()
                    await self._chain_changed.wait()
        except TimeoutError:
            raise RpcError(
                SERVER_ERROR, "the chain is not advancing; check the cluster with: flashblocks status"
            ) from None

    def _on_update(self, update: ChainUpdate) -> None:
        if isinstance(update, FlashblockAppended | HeadChanged | BlockInvalidated):
            self._chain_changed.set()


def _next_block_started(follower: PreconfFollower, block: BlockRef) -> bool:
    """Return whether the block after `block` is open or sealed, so that new transactions build on `block`."""
    pending = follower.pending()
    chain = follower.chain
    if chain.canonical_hash(block.number) != block.hash:
        return False
    return chain.head.number > block.number or (pending is not None and pending.number == block.number + 1)
