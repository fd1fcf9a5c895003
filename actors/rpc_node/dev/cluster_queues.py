"""The cluster's queues as `evm_snapshot` records and `evm_revert` restores them: transactions, bundles and deposits.

A component that is down is skipped. Pools restart empty, and an op-node asks its peers which deposits were dropped.
An ingress or a pool that has missed a rewind is not read either, because it still has what that rewind dropped.
"""

import asyncio
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from flashblocks.actors.links.client_list import ClientList
from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcNoResponse, RpcRejected
from flashblocks.actors.links.jsonrpc.execution_peers import call_batch
from flashblocks.actors.links.jsonrpc.fan_out import ask_all, call_all
from flashblocks.actors.links.jsonrpc.hedging import HedgedRequest, Peer
from flashblocks.actors.rpc_node.anvil.methods import NodeParts
from flashblocks.actors.rpc_node.settings import Settings
from flashblocks.rpc_node.chain_updates import ChainRewound, ChainUpdate
from flashblocks.rpc_node.evm_snapshots import QueueContents
from flashblocks.wire.hexadecimal import data, to_bytes
from flashblocks.wire.jsonrpc import SERVER_ERROR, RpcError
from flashblocks.wire.keccak import keccak256
from flashblocks.wire.transactions import UNKNOWN_ERA
from flashblocks.wire.urls import redact_secrets

RESPONSE_S_MAX = 3.0
NEW_ERA_S_MAX = 10.0
DROP_S_MAX = 15.0
POLL_INTERVAL_S = 0.05
OUTBOX_QUERIES = (("flashblocks_status", ()), ("admin_queuedTransactions", ()))
DEPOSIT_QUERIES = (("flashblocks_depositIds", ()), ("flashblocks_forcedDeposits", ()))


class ClusterQueues:
    """Reads, clears and refills the ingresses' outboxes, the pools, the bundles and the op-nodes' deposits."""

    def __init__(self, node: NodeParts) -> None:
        connect = partial(node.platform.rpc_client, jwt_secret=node.secret, timeout_s=RESPONSE_S_MAX)
        self._driver = node.driver
        self._sender = node.sender
        self._sent = node.sent
        self.ingresses = ClientList(node.settings.ingress_urls, connect)
        self._pools = ClientList(node.settings.execution_urls, connect)
        self._op_nodes = ClientList(node.settings.deposit_urls, connect)
        node.driver.listeners.append(self._on_update)

    async def set_urls(self, settings: Settings) -> None:
        """Replace the execution clients and the op-nodes."""
        await self._pools.set_urls(settings.execution_urls)
        await self._op_nodes.set_urls(settings.deposit_urls)

    async def close(self) -> None:
        """Close the connections."""
        await asyncio.gather(*(client.close() for client in (*self.ingresses, *self._pools, *self._op_nodes)))

    async def read(self) -> QueueContents:
        """Return what is queued anywhere in the cluster. Raise RpcError if no op-node responds."""
        return (await self.read_with_forced())[0]

    async def read_with_forced(self) -> tuple[QueueContents, set[bytes]]:
        """Like `read`, and also return the hashes of the deposits that the op-nodes have queued for the next block."""
        accepted, pools, (deposit_ids, forced) = await asyncio.gather(
            self._accepted_transactions(), call_all(self._pools, "admin_exportTxpool"), self._deposits()
        )
        pools = {url: pool for url, pool in pools.items() if self._is_current(pool)}
        pooled = [to_bytes(raw) for pool in pools.values() for raw in pool["transactions"]]
        contents = QueueContents(
            transactions=tuple(dict.fromkeys([*accepted, *pooled])),
            bundles={url: pool["bundles"] for url, pool in pools.items() if pool["bundles"]},
            deposit_ids=deposit_ids,
        )
        return contents, forced

    async def _accepted_transactions(self) -> list[bytes]:
        """Return the unsealed transactions that this node or an ingress has accepted."""
        outboxes = (await ask_all(self.ingresses, self._read_outbox)).values()
        return self._with_sent_here(each for each in outboxes if isinstance(each, list))

    async def visible_transactions(self, *, with_pools: bool) -> list[bytes]:
        """Return the transactions of this node, and of the ingresses and optionally the pools that are not silent."""
        ingresses = {self._sender.ingresses.group[each.url]: each for each in self.ingresses}
        pools = {self._driver.peers.group[each.url]: each for each in self._pools if with_pools}

        async def read(peer: Peer) -> list[bytes]:
            if peer in ingresses:
                return await self._read_outbox(ingresses[peer])
            pool = await pools[peer].call("admin_exportTxpool")
            return list(map(to_bytes, pool["transactions"])) if pool and self._is_current(pool) else []

        with HedgedRequest[list[bytes]]("read") as request:
            request.ask((*ingresses, *pools), read)
            await request.wait(lambda: request.is_exhausted)
        return self._with_sent_here(request.results.get(peer, []) for peer in (*ingresses, *pools))

    async def _read_outbox(self, ingress: RpcClient) -> list[bytes]:
        status, raws = (each and each[0] for each in await call_batch(ingress, OUTBOX_QUERIES))
        return list(map(to_bytes, raws)) if raws and self._is_current(status or {}) else []

    def _with_sent_here(self, queues: Iterable[list[bytes]]) -> list[bytes]:
        local = [tx.raw for tx_hash in self._sent.hashes() if (tx := self._sent.get(tx_hash)) is not None]
        local += [tx.raw for tx in self._sender.standby.transactions()]
        return list(dict.fromkeys([*local, *(raw for raws in queues for raw in raws)]))

    async def drop(self, method: str, *params: Any) -> None:
        """Call an `admin_` drop method on every ingress and pool. Raise RpcError if one may keep the transactions."""
        await self._sender.standby.drop(method, *params)
        await asyncio.gather(*(_drop_at_ingress(ingress, method, params) for ingress in self.ingresses))
        await asyncio.gather(*(_drop_at_pool(pool, method, params) for pool in self._pools))

    async def clear(self, kept: QueueContents) -> dict[str, int]:
        """Before a rewind, drop everything except the L1 deposits in `kept`, so that no later block includes it.

        Returns:
            The current era of each builder that has bundles in `kept`, by URL, to be passed to `refill`.
        """

        async def drop_deposits() -> None:
            deposit_ids, forced = await self._deposits()
            if (later_ids := sorted(deposit_ids - kept.deposit_ids)) or forced:
                await call_all(self._op_nodes, "flashblocks_dropDeposits", later_ids)

        builders = [pool for pool in self._pools if pool.url in kept.bundles]
        pools = await call_all(builders, "admin_exportTxpool")
        await self._sender.standby.drop("admin_clearTxpool")
        # An ingress responds once it has cleared every pool.
        await asyncio.gather(call_all(self.ingresses, "admin_clearTxpool"), drop_deposits())
        return {url: pool["era"] for url, pool in pools.items()}

    async def refill(self, contents: QueueContents, old_eras: Mapping[str, int]) -> None:
        """After a rewind, queue the transactions and bundles of `contents` again."""
        for raw in contents.transactions:
            with suppress(RpcError):  # the transaction depended on state that was rewound
                await self._sender.send(data(raw))
        builders = [pool for pool in self._pools if pool.url in old_eras]
        await asyncio.gather(
            *(_send_bundles(each, contents.bundles[each.url], old_eras[each.url]) for each in builders)
        )

    def _is_current(self, report: Mapping[str, Any]) -> bool:
        """Return whether a pool's export or an ingress's status is from this node's era, or either era is unknown.

        Eras wrap around within seconds of a test suite's reverts, so one that seems later may be earlier.
        """
        era = self._driver.forwarded_era()
        # An ingress has the last rewind's era, and a pool the last block's. They differ after the Raft log was wiped.
        return era == UNKNOWN_ERA or report.get("era", UNKNOWN_ERA) in (UNKNOWN_ERA, era, self._driver.era)

    def _on_update(self, update: ChainUpdate) -> None:
        """Empty this node's queue at any revert, as the ingresses and pools do. Another node may have asked for it."""
        if isinstance(update, ChainRewound) and update.begins_era:
            self._sent.clear()

    async def _deposits(self) -> tuple[frozenset[str], set[bytes]]:
        """Return the ids of the op-nodes' L1 deposits and the hashes of their forced ones."""
        outcomes = (await ask_all(self._op_nodes, partial(call_batch, calls=DEPOSIT_QUERIES))).values()
        if outcomes and all(isinstance(each, RpcNoResponse) for each in outcomes):
            raise RpcError(SERVER_ERROR, "no op-node responds; check the cluster with: flashblocks status")
        batches = [each for each in outcomes if isinstance(each, list)]
        known = [[(each and each[0]) or [] for each in batch] for batch in batches]  # an external binary rejects both
        deposit_ids = frozenset(deposit_id for ids, _ in known for deposit_id in ids)
        return deposit_ids, {keccak256(to_bytes(raw)) for _, raws in known for raw in raws}


async def _drop_at_ingress(ingress: RpcClient, method: str, params: Sequence[Any]) -> None:
    """Retry until the ingress responds, because after a restart it forwards what is in its journal."""
    with suppress(TimeoutError):
        async with asyncio.timeout(DROP_S_MAX):
            while True:
                with suppress(RpcNoResponse):
                    with suppress(RpcRejected):  # it could not reach a pool, which is called next
                        await ingress.call(method, *params, timeout_s=DROP_S_MAX)
                    return
                await asyncio.sleep(POLL_INTERVAL_S)
    raise RpcError(SERVER_ERROR, f"not dropped from {redact_secrets(ingress.url)}, which does not respond; try again")


async def _drop_at_pool(pool: RpcClient, method: str, params: Sequence[Any]) -> None:
    """Skip a pool that is down, because it restarts empty, but not one that hangs."""
    try:
        with suppress(RpcNoResponse):
            async with asyncio.timeout(RESPONSE_S_MAX):
                await pool.call(method, *params, timeout_s=DROP_S_MAX)
    except (TimeoutError, RpcRejected) as error:
        raise RpcError(
            SERVER_ERROR, f"not dropped from {redact_secrets(pool.url)}: {str(error) or 'no response'}"
        ) from None


async def _send_bundles(builder: RpcClient, bundles: Sequence[Any], old_era: int) -> None:
    """Send bundles once the builder has entered the new era, because entering it drops all bundles."""
    with suppress(TimeoutError, RpcRejected, RpcNoResponse):
        async with asyncio.timeout(NEW_ERA_S_MAX):
            while (await builder.call("admin_exportTxpool"))["era"] == old_era:  # noqa: ASYNC110 – no notification
                await asyncio.sleep(POLL_INTERVAL_S)
    with suppress(RpcNoResponse):
        for bundle in bundles:
            with suppress(RpcRejected):  # its last block has passed
                await builder.call("eth_sendBundle", bundle)
