"""Immediate notification of rpc-nodes and pools when an accepted transaction is dropped."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Collection

from flashblocks.actors.component.tasks import Tasks
from flashblocks.actors.links.jsonrpc.client import RpcNoResponse, RpcRejected
from flashblocks.actors.outbox.targets import PoolTarget
from flashblocks.ingress.actions import ReportRemovalAction
from flashblocks.tracing.logs import Logger
from flashblocks.wire.hexadecimal import data

RETRY_S = 1.0
TRIES_MAX = 60
DROP_QUEUE_MAX = 20_000


class DropNotifier:
    """Reports dropped transactions to the rpc-nodes, and asks each pool to drop them too.

    `notify_rpc_nodes` takes the hash and the reason. Each pool gets its requests one at a time, with retries. After a
    minute without a response the pool's pending requests are discarded, because the pool is probably gone.
    """

    def __init__(
        self, targets: Collection[PoolTarget], notify_rpc_nodes: Callable[[bytes, str], None], tasks: Tasks, log: Logger
    ) -> None:
        self._notify_rpc_nodes = notify_rpc_nodes
        self._tasks = tasks
        self._log = log
        self._targets = targets
        self._drop_queues: dict[PoolTarget, deque[str]] = {}  # of the pools that have pending requests

    def on_dropped(self, removal: ReportRemovalAction) -> None:
        """Notify the rpc-nodes and pools of a transaction that left the outbox and will not be included."""
        self._notify_rpc_nodes(removal.hash, removal.detail)
        if removal.reason in ("replaced", "dropped"):
            return  # the pools already know
        for target in self._targets:
            if target not in self._drop_queues:
                self._drop_queues[target] = deque(maxlen=DROP_QUEUE_MAX)
                self._tasks.spawn(self._drain_drop_queue(target, self._drop_queues[target]), "drop")
            self._drop_queues[target].append(data(removal.hash))

    async def _drain_drop_queue(self, target: PoolTarget, to_drop: deque[str]) -> None:
        tries = 0
        while to_drop:
            try:
                await target.call_admin("admin_dropTransaction", to_drop[0])
            except RpcRejected as rejected:  # a third-party client lacks this method and evicts by its own rules
                self._log.debug("pool rejected the drop request", target=target.url, tx=to_drop[0], error=str(rejected))
            except RpcNoResponse:
                tries += 1
                if tries < TRIES_MAX:
                    await asyncio.sleep(RETRY_S)
                    continue
                to_drop.clear()
                break
            tries = 0
            to_drop.popleft()
        del self._drop_queues[target]
