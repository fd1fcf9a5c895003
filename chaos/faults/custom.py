"""A fault that the user's own functions inject and lift, as at a switch or with a cloud's API."""

import asyncio
import inspect
import math
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor

from flashblocks.chaos.faults.process import RESTORED_S_MAX, Fault, Victim
from flashblocks.chaos.history import HistoryEvent
from flashblocks.chaos.target import DrillTarget


class CustomFault(Fault):
    """Calls `inject` and then `lift`, once each, on a thread of its own. They may block, and may call the `Chain`.

    Without `lift`, there is nothing to undo, as after a kill.
    """

    def __init__(
        self,
        target: DrillTarget,
        name: str,
        instances: Sequence[str],
        inject: Callable[[], object],
        lift: Callable[[], object] | None,
    ) -> None:
        if not isinstance(name, str) or not name.strip():
            raise ValueError(f"a fault needs a name for the report, not {name!r}")
        for function in (inject,) if lift is None else (inject, lift):
            if not callable(function) or inspect.iscoroutinefunction(function):
                raise ValueError(f"inject and lift must be ordinary functions without arguments, not {function!r}")
        self.kind = name
        self.victims = [Victim(instance, "", 0) for instance in instances]
        self.hold_s = 0.0 if lift is None else math.inf
        self._target = target
        self._inject = inject
        self._lift = lift
        self._thread = ThreadPoolExecutor(1, "flashblocks-fault")
        self._has_begun = False
        self._lifting: Future[object] | None = None

    async def inject(self) -> None:
        """Call `inject`, and raise what it raises."""
        self._has_begun = True
        await asyncio.wrap_future(self._thread.submit(self._inject))

    async def lift(self) -> None:
        """Call `lift`, and raise what it raises."""
        self.abandon()
        await self.wait_until_undone()

    def abandon(self) -> None:
        """Have `lift` called once `inject` has ended, even if that has failed halfway."""
        if self._has_begun and self._lifting is None:
            self._lifting = self._thread.submit(self._lift or (lambda: None))
            self._thread.shutdown(wait=False)

    async def wait_until_undone(self) -> None:
        """Wait until `lift` has returned, and raise what it raises."""
        if self._lifting is not None:
            await asyncio.shield(asyncio.wrap_future(self._lifting))

    async def recovered(self, run: int) -> list[HistoryEvent]:
        """Wait until the victims are running and in sync. After `lift`, a host that is still lost is no excuse."""
        excuses = self._target.excuses
        instances = {victim.group for victim in self.victims}
        required = instances - excuses.must_return if self.hold_s else set()
        excuses.must_return |= required
        try:
            for instance, component, _ in self._target.endpoints().components():
                if instance in instances:
                    await self._target.wait_for_actor(instance, component, 0, RESTORED_S_MAX)
        finally:
            excuses.must_return -= required
        return await super().recovered(run)
