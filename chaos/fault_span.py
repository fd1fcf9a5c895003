"""The span of one fault. Every injector applies its faults through `FaultSpan.inject`."""

import asyncio
import secrets
from collections import defaultdict
from typing import Any

from flashblocks.actors.component import real_time as time
from flashblocks.chaos.checking.fault_durations import describe_peers
from flashblocks.chaos.faults.process import ACTORS, Fault
from flashblocks.chaos.target import DrillTarget
from flashblocks.tracing.fault_spans import ABANDONED, FAILED, OK, TEXT_CHARACTERS_MAX, FaultRecord

WHOLE_CLUSTER = "cluster"


class FaultSpan:
    """Lasts until the fault is lifted, or, if there is nothing to lift, as for a kill, until it is injected."""

    def __init__(self, target: DrillTarget, fault: Fault) -> None:
        self._target = target
        self._fault = fault
        self._trace_id = secrets.token_hex(16)
        self._started_at = 0.0
        self._ended_at: float | None = None

    async def inject(self) -> None:
        """Inject the fault. If that fails, report the span, because a part of the fault may have acted."""
        self._started_at = time.time()
        try:
            await self._fault.inject()
        except BaseException as error:
            self.report(FAILED if isinstance(error, Exception) else ABANDONED)
            raise
        if self._fault.hold_s or type(self._fault).lift is not Fault.lift:
            self._target.fault_reporter.guard(self._record(ABANDONED))
        else:
            self.end_at(time.time())

    def end_at(self, at: float) -> None:
        """Note that the fault was over at this Unix time, however late it is reported."""
        self._ended_at = at

    def report_after(self, lifting: asyncio.Future[Any]) -> None:
        """Report the span once `lifting` is done. If it is cancelled, the fault has been abandoned."""
        lifting.add_done_callback(
            lambda done: self.report(ABANDONED if done.cancelled() else FAILED if done.exception() else OK)
        )

    def report(self, outcome: str = OK) -> None:
        """End the span now, and start its delivery to the cluster."""
        self._target.fault_reporter.report(self._record(outcome))

    def _record(self, outcome: str) -> FaultRecord:
        return FaultRecord(
            trace_id=self._trace_id,
            kind=str(self._fault.kind)[:TEXT_CHARACTERS_MAX],
            target=_describe_target(self._fault)[:TEXT_CHARACTERS_MAX],
            start=self._started_at,
            end=self._ended_at or time.time(),
            outcome=OK if self._ended_at else outcome,
        )


def _describe_target(fault: Fault) -> str:
    """Return the victims as the chaos API names them: ``sequencer-0``, ``sequencer-1/builder`` or ``proxy-0``."""
    by_instance = defaultdict[str, dict[str, None]](dict)
    for each in fault.victims:
        by_instance[each.group][each.actor] = None
    names = []
    for instance, actors in by_instance.items():
        is_whole = actors.keys() >= set(ACTORS) or actors.keys().isdisjoint(ACTORS)
        names += [instance] if is_whole else [f"{instance}/{actor}" for actor in actors]
    return ", ".join(names) + describe_peers(fault.kind, fault.peers) or WHOLE_CLUSTER
