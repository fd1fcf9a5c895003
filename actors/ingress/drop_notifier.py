"""A transaction that was accepted and will not be included: everybody who may still count on it hears so at once."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any

from flashblocks.actors.component.tasks import Tasks
from flashblocks.actors.ingress.targets import PoolTarget
from flashblocks.actors.links.jsonrpc.client import RpcNoResponse, RpcRejected
from flashblocks.ingress.actions import ReportRemovalAction
from flashblocks.wire.hexadecimal import data

RETRY_S = 1.0
TRIES_MAX = 60
DROP_QUEUE_MAX = 20_000


class DropNotifier:
    """`tell(hash, why)` reaches the rpc-nodes. Each pool is asked to drop one after the other, as often as it takes.

    A pool that does not answer for a minute is left alone: most likely it is no more.
    """

    def __init__(
        self, targets: Sequence[PoolTarget], notify_rpc_nodes: Callable[[bytes, str], None], tasks: Tasks, log: Any
    ) -> None:
        self._notify_rpc_nodes, self._tasks, self._log = notify_rpc_nodes, tasks, log
        self._drop_queues: dict[PoolTarget, deque[str]] = {target: deque(maxlen=DROP_QUEUE_MAX) for target in targets}
        self._draining: set[PoolTarget] = set()

    def on_dropped(self, removal: ReportRemovalAction) -> None:
        """The outbox is done with it."""
        self._notify_rpc_nodes(removal.hash, removal.detail)
        if removal.reason in ("replaced", "dropped"):
            return  # the pools have heard of it
        for target, to_drop in self._drop_queues.items():
            to_drop.append(data(removal.hash))
            if target not in self._draining:
                self._draining.add(target)
                self._tasks.spawn(self._drain_drop_queue(target, to_drop), "drop")

    async def _drain_drop_queue(self, target: PoolTarget, to_drop: deque[str]) -> None:
        tries = 0
        while to_drop:
            try:
                await target.call_admin("admin_dropTransaction", to_drop[0])
            except RpcRejected as rejected:  # a client of others knows no such call; it has rules of its own
                self._log.debug("not dropped", target=target.url, tx=to_drop[0], error=str(rejected))
            except RpcNoResponse:
                tries += 1
                if tries < TRIES_MAX:
                    await asyncio.sleep(RETRY_S)
                    continue
                to_drop.clear()
                break
            tries = 0
            to_drop.popleft()
        self._draining.discard(target)
