"""A transaction that was accepted and will not be included: everybody who may still count on it hears so at once."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any

from flashblocks.actors.component.tasks import Tasks
from flashblocks.actors.ingress.targets import PoolTarget
from flashblocks.actors.links.rpc_client import RpcRefused, RpcUnknown
from flashblocks.ingress.actions import ReportRemovalAction
from flashblocks.wire.hexadecimal import data

RETRY_S = 1.0
TRIES_MAX = 60
TO_DROP_MAX = 20_000


class GivingUp:
    """`tell(hash, why)` reaches the rpc-nodes. Each pool is asked to drop one after the other, as often as it takes.

    A pool that does not answer for a minute is left alone: most likely it is no more.
    """

    def __init__(
        self, targets: Sequence[PoolTarget], tell: Callable[[bytes, str], None], tasks: Tasks, log: Any
    ) -> None:
        self._tell, self._tasks, self._log = tell, tasks, log
        self._to_drop: dict[PoolTarget, deque[str]] = {target: deque(maxlen=TO_DROP_MAX) for target in targets}
        self._busy: set[PoolTarget] = set()

    def gone(self, forgotten: ReportRemovalAction) -> None:
        """The outbox is done with it."""
        self._tell(forgotten.hash, forgotten.detail)
        if forgotten.reason in ("replaced", "dropped"):
            return  # the pools have heard of it
        for target, to_drop in self._to_drop.items():
            to_drop.append(data(forgotten.hash))
            if target not in self._busy:
                self._busy.add(target)
                self._tasks.spawn(self._drop(target, to_drop), "drop")

    async def _drop(self, target: PoolTarget, to_drop: deque[str]) -> None:
        tries = 0
        while to_drop:
            try:
                await target.administer("admin_dropTransaction", to_drop[0])
            except RpcRefused as refused:  # a client of others knows no such call; it has rules of its own
                self._log.debug("not dropped", target=target.url, tx=to_drop[0], error=str(refused))
            except RpcUnknown:
                tries += 1
                if tries < TRIES_MAX:
                    await asyncio.sleep(RETRY_S)
                    continue
                to_drop.clear()
                break
            tries = 0
            to_drop.popleft()
        self._busy.discard(target)
