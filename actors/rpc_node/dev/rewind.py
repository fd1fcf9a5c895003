"""`evm_snapshot`, `evm_revert` and `anvil_reset` for a chain started with `--dev`.

A revert is an ordinary rewind: a quorum of conductors commits it, and every component follows, including this node. The
call returns once the local chain is back at the snapshot and the leader builds on it.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

import msgspec

from flashblocks.actors.fork.endpoints import display_names
from flashblocks.actors.fork.reader import ForkFile
from flashblocks.actors.links.client_list import ClientList
from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcNoResponse, RpcRejected
from flashblocks.actors.links.jsonrpc.fan_out import call_all
from flashblocks.actors.links.jsonrpc.server import Method
from flashblocks.actors.rpc_node.anvil.accounts import RpcAccounts
from flashblocks.actors.rpc_node.anvil.arguments import parse_quantity
from flashblocks.actors.rpc_node.anvil.methods import NodeParts
from flashblocks.actors.rpc_node.anvil.snapshot_file import write_snapshots
from flashblocks.actors.rpc_node.dev.cluster_queues import ClusterQueues
from flashblocks.actors.rpc_node.dev.sealer import DEPOSIT_BLOCKS_MAX, Sealer
from flashblocks.replicated_state.commands import RejectionReason
from flashblocks.rpc_node.events import BlockRef
from flashblocks.rpc_node.evm_snapshots import EvmSnapshot, EvmSnapshots, QueueContents
from flashblocks.wire.hexadecimal import data, quantity, to_int, to_object
from flashblocks.wire.jsonrpc import INVALID_PARAMS, REWIND_REFUSED, SERVER_ERROR, RpcError
from flashblocks.wire.keccak import keccak256

RESPONSE_S_MAX = 3.0
REWIND_S_MAX = 30.0
PROPAGATION_S_MAX = 10.0
POLL_INTERVAL_S = 0.05
PROPAGATION_POLL_S = 0.003
UNCHECKED_BLOCKS_MAX = 64
"""A revert to a snapshot this close to the head is within every client's reach, and saves the round trip of a check."""
UNCHANGED_INDEX_MAX = 3
"""A revert leaves an empty open block with so few flashblocks alone: the next test has most of a slot anyway."""
FINAL_REJECTIONS = (RejectionReason.UNKNOWN_HEAD.value, RejectionReason.BELOW_FINAL.value)


class RpcRewind:
    """The snapshot, revert and reset methods."""

    def __init__(
        self, node: NodeParts, queues: ClusterQueues, sealer: Sealer, snapshots: EvmSnapshots, accounts: RpcAccounts
    ) -> None:
        connect = partial(node.platform.rpc_client, jwt_secret=node.secret, timeout_s=RESPONSE_S_MAX)
        self.conductors = ClientList(node.settings.conductor_urls, connect)
        self._snapshots = snapshots
        self._store_snapshots = partial(write_snapshots, node.settings.data_dir, snapshots)
        self._accounts = accounts
        self._fork = None if node.reader is None else node.reader.file
        self._now = node.platform.monotonic
        self._driver = node.driver
        self._queues = queues
        self._sealer = sealer
        self._lock = asyncio.Lock()

    def operator_methods(self) -> dict[str, Method]:
        """Return the RPC handlers by method name."""
        return {
            "evm_snapshot": self.snapshot,
            "evm_revert": self.revert,
            "anvil_reset": self.reset,
            "flashblocks_restoreSnapshot": self.restore_snapshot,
        }

    async def snapshot(self) -> str:
        """evm_snapshot: return a snapshot id.

        A snapshot is a sealed block. So it first seals forced deposits, and an open block that has more than its L1
        attributes.
        """
        chain = self._driver.chain
        async with self._lock:
            # Read the queues before the head: whatever leaves them in between is then in the snapshot's block.
            queued, forced = await self._queues.read_with_forced()
            for _ in range(DEPOSIT_BLOCKS_MAX):
                if not all(map(chain.find_transaction, forced)):
                    await self._sealer.seal_through(chain.head.number + 1)
            await self._sealer.seal_open_block()
            head = chain.head
            snapshot = EvmSnapshot(
                BlockRef(head.number, head.hash),
                self._unsealed(queued),
                self._sealer.requested_time,
                *self._accounts.impersonation,
            )
            number = self._snapshots.add(snapshot)
            await self._store_snapshots()
            return quantity(number)

    async def revert(self, name: Any) -> bool:
        """evm_revert: restore the chain, the queues and the clock, and return whether the snapshot existed."""
        number = parse_quantity(name, "snapshot id")
        async with self._lock:
            snapshot = self._snapshots.get(number)
            if snapshot is None:
                return False
            if await self._is_unchanged(snapshot):
                self._sealer.requested_time = snapshot.requested_time
            else:
                await self._restore(snapshot, f"evm_revert to snapshot {quantity(number)}")
            self._snapshots.discard_from(number)
            await self._store_snapshots()
            return True

    async def restore_snapshot(self, name: Any) -> bool:
        """flashblocks_restoreSnapshot: `revert`, and also restore the impersonation, which anvil's revert keeps."""
        if (snapshot := self._snapshots.get(parse_quantity(name, "snapshot id"))) is not None:
            self._accounts.restore_impersonation(snapshot.impersonated, snapshot.auto_impersonate)
        return await self.revert(name)

    async def reset(self, options: Any = None) -> None:
        """anvil_reset: rewind to the genesis block. Fork options must name the fork that is running."""
        if options is not None:
            fields = to_object(options, "reset options")
            _check_same_fork(to_object(fields.get("forking") or fields, "forking"), self._fork)
        chain = self._driver.chain
        genesis_hash = chain.canonical_hash(chain.genesis_number)
        assert genesis_hash is not None, "every chain keeps its first block"
        async with self._lock:
            await self._restore(EvmSnapshot(BlockRef(chain.genesis_number, genesis_hash)), "anvil_reset")
            self._snapshots.clear()
            await self._store_snapshots()

    async def replace_empty_block(self, timestamp: int, deposits: Sequence[bytes]) -> bool:
        """Start the open block again with this time and these deposits. Return False if it has a user's transaction."""
        async with self._lock:
            queued = await self._queues.read()
            pending = self._driver.pending()
            if pending is None or pending.transaction_count > 1:
                return False
            head = BlockRef(pending.number - 1, pending.header.parent_hash)
            with self._sealer.block_after_rewind(timestamp, deposits):
                await self._restore(EvmSnapshot(head, queued, self._sealer.requested_time), "a new block timestamp")
            return True

    def _unsealed(self, queued: QueueContents) -> QueueContents:
        chain = self._driver.chain
        unsealed = tuple(raw for raw in queued.transactions if chain.find_transaction(keccak256(raw)) is None)
        return msgspec.structs.replace(queued, transactions=unsealed)

    async def _is_unchanged(self, snapshot: EvmSnapshot) -> bool:
        """Return whether the chain and the queues are as a rewind would leave them, as after a test that only reads."""
        head = self._driver.chain.head
        pending = self._driver.pending()
        if pending is None:
            is_fresh = self._sealer.is_paused
        else:
            is_empty = pending.transaction_count == 1 and pending.index <= UNCHANGED_INDEX_MAX
            is_fresh = is_empty and pending.header.timestamp == head.header.timestamp + 1
        if head.hash != snapshot.block.hash or not is_fresh:
            return False
        queued, forced = await self._queues.read_with_forced()
        if forced or self._unsealed(queued) != snapshot.queued:
            return False
        # Ask the leader last: a transaction may have left the queues for a flashblock that this node has yet to see.
        reports = await call_all(self.conductors, "flashblocks_openBlock")
        seen: tuple[str | None, ...] = (data(head.hash), None, None)
        if pending is not None:
            seen = data(head.hash), data(pending.payload_id), quantity(pending.index)
        return [tuple(map(each.get, ("parentHash", "payloadId", "lastIndex"))) for each in reports.values()] == [seen]

    async def _restore(self, snapshot: EvmSnapshot, reason: str) -> None:
        block = snapshot.block
        peers = self._driver.peers

        async def commit() -> int:
            epoch = await self._request_rewind(block, reason)
            await _wait_for_all(self._queues.ingresses, partial(_has_ingress_rewound, epoch))
            return epoch

        chain = self._driver.chain
        if block.number == chain.genesis_number or chain.head.number - block.number > UNCHECKED_BLOCKS_MAX:
            await self._check_rewind(block)
        old_eras = await self._queues.clear(snapshot.queued)
        await self._sealer.rewind_to(block, commit)
        self._sealer.requested_time = snapshot.requested_time
        if len(self.conductors) > 1 or not self._sealer.is_paused:  # a leader pauses only after its clients rewound
            await _wait_for_all(map(peers.client, peers.urls), partial(self._has_client_rewound, block.number + 1))
        await self._queues.refill(snapshot.queued, old_eras)

    async def _has_client_rewound(self, first_number: int, client: RpcClient) -> bool:
        block = await client.call("eth_getBlockByNumber", quantity(first_number), False)
        ours = self._driver.chain.canonical_hash(first_number)
        return block is None or (ours is not None and block["hash"] == data(ours))

    async def _check_rewind(self, block: BlockRef) -> None:
        """Raise RpcError if the rewind would be refused, while the queues are still untouched."""
        for conductor in self.conductors:
            try:
                await conductor.call("conductor_checkRewind", quantity(block.number), data(block.hash))
                return
            except (RpcRejected, RpcNoResponse) as error:
                _raise_if_refused(error)

    async def _request_rewind(self, block: BlockRef, reason: str) -> int:
        """Ask the conductors in turn until the leader commits the rewind, and return the rewind's leader epoch."""
        deadline = self._now() + REWIND_S_MAX
        problem = ""
        driver = self._driver
        epoch_before = driver.rewind_epoch
        while self._now() < deadline:
            for conductor in self.conductors:
                if driver.rewind_epoch != epoch_before and driver.chain.head.hash == block.hash:
                    return driver.rewind_epoch  # committed by a leader that died before it could respond
                try:
                    return to_int(
                        await conductor.call("conductor_rewind", quantity(block.number), data(block.hash), reason)
                    )
                except (RpcRejected, RpcNoResponse) as error:
                    _raise_if_refused(error)
                    problem = str(error)
            await asyncio.sleep(POLL_INTERVAL_S)
        raise RpcError(SERVER_ERROR, f"no leader committed the rewind: {problem}")


def _raise_if_refused(error: RpcRejected | RpcNoResponse) -> None:
    """Raise RpcError if a conductor's error is final."""
    if isinstance(error, RpcRejected) and error.message.startswith(REWIND_REFUSED):
        raise RpcError(SERVER_ERROR, error.message) from None
    if isinstance(error, RpcRejected) and error.message.startswith(FINAL_REJECTIONS):
        raise RpcError(SERVER_ERROR, f"the block is too old to rewind to: {error.message}") from None


async def _has_ingress_rewound(epoch: int, ingress: RpcClient) -> bool:
    return int((await ingress.call("flashblocks_status")).get("rewound", epoch)) >= epoch


async def _wait_for_all(clients: Iterable[RpcClient], has_rewound: Callable[[RpcClient], Awaitable[bool]]) -> None:
    """Wait until none of these components serves nonces and balances of the rewound blocks any more."""

    async def wait_for(client: RpcClient) -> None:
        with suppress(RpcRejected, RpcNoResponse):  # a component that is down learns of the rewind when it restarts
            while not await has_rewound(client):  # noqa: ASYNC110 – there is no notification
                await asyncio.sleep(PROPAGATION_POLL_S)

    with suppress(TimeoutError):  # a paused or slow component must not block the caller for long
        async with asyncio.timeout(PROPAGATION_S_MAX):
            await asyncio.gather(*map(wait_for, clients))


def _check_same_fork(forking: Mapping[str, Any], fork: ForkFile | None) -> None:
    """Raise RpcError if the `forking` options of a reset name another endpoint or block than `fork`."""
    url = forking.get("jsonRpcUrl")
    block = forking.get("blockNumber")
    if not url and block is None:
        return
    if fork is None:
        raise RpcError(
            INVALID_PARAMS, "a reset cannot fork another chain; omit `forking` to reset to the genesis block"
        )
    number = fork.number if block is None else parse_quantity(block, "blockNumber")
    if number != fork.number:
        raise RpcError(
            INVALID_PARAMS,
            f"a reset cannot move the fork from block {fork.number}; restart with: flashblocks up --fork URL "
            f"--fork-block {number}",
        )
    # anvil_nodeInfo reports the URL without its key. An offline fork has no URL to compare with.
    known = {each.rstrip("/") for each in (*fork.urls, *display_names(fork.urls))}
    if url and known and str(url).rstrip("/") not in known:
        raise RpcError(
            INVALID_PARAMS,
            f"a reset cannot change the fork's endpoint; omit `jsonRpcUrl` to reset to block {fork.number}",
        )
