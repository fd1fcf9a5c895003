"""How a `checked` block begins and ends. `chain` is a `Chain`, which imports this module."""

import contextlib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from types import TracebackType
from typing import Any, NamedTuple

from flashblocks.actors.cluster.endpoints import AccountEntry
from flashblocks.actors.component import real_time as time
from flashblocks.actors.component.chain_files import read_cluster_run_id
from flashblocks.chaos.checking.evaluation import INTERRUPTED
from flashblocks.chaos.expectation import RecoveryBound, ServiceLimits, StreamExpectation
from flashblocks.chaos.fault_set import FaultSet
from flashblocks.chaos.faults.power_off import powered_off
from flashblocks.chaos.history import DrillAborted, DrillStarted, RecordingEnded, WindowClosed, WindowOpened
from flashblocks.chaos.hosts import describe_instances
from flashblocks.chaos.observers import ChainObserver
from flashblocks.chaos.recorder import Recorder
from flashblocks.chaos.reports.report import Report
from flashblocks.chaos.target import DrillError, DrillTarget

START_S_MAX = 150.0
IN_SYNC_S_MAX = 90.0


@dataclass(frozen=True)
class DrillDescription:
    """What a history records about its drill."""

    name: str
    title: str = ""
    count: int = 0
    """The number of faults, if all go through `Chain.inject`. With 0, a pause of the stream at any time is measured."""
    seed: int = 0
    bound: RecoveryBound | None = None
    is_built_in: bool = False
    """Whether every host must return, a degraded group may stay so, and the failovers' traces are checked."""


CHECKED_BLOCK = DrillDescription("checked")


class CheckPlan(NamedTuple):
    """The validated arguments of `Chain.checked`."""

    drill: DrillDescription
    tps: float
    expect: StreamExpectation
    gap_ms_max: float | None
    limits: ServiceLimits
    may_be_down: Sequence[str]
    senders: Sequence[AccountEntry]


class Check:
    """The context manager that `Chain.checked` returns. Its `report` is also complete if entering it failed."""

    def __init__(self, chain: Any, faults: FaultSet, observers: Sequence[ChainObserver], plan: CheckPlan) -> None:
        self._chain = chain
        self._target: DrillTarget = chain.target
        self._faults = faults
        self._observers = observers
        self._plan = plan
        endpoints = self._target.endpoints()
        header = DrillStarted(
            at=time.time(),
            drill=plan.drill.name,
            title=plan.drill.title,
            count=plan.drill.count,
            seed=plan.drill.seed,
            tps=plan.tps,
            expect=plan.expect,
            bound=plan.drill.bound,
            gap_ms_max=plan.gap_ms_max,
            limits=plan.limits,
            interval_ms=endpoints.interval_ms,
            jaeger=endpoints.jaeger,
            cluster=chain.name,
            hosts=tuple(host.address for host in endpoints.hosts if host.instances),
            chain_id=chain.chain_id,
            run_id=endpoints.run_id or read_cluster_run_id(Path(endpoints.data_dir)).hex(),
        )
        self._recorder = Recorder(self._target, header, checks_traces=plan.drill.is_built_in)
        self.failovers = self._recorder.failovers
        self._steps = self._run()
        self.report = Report(self._recorder.history, Path(endpoints.data_dir), is_multi_host=bool(endpoints.hosts))

    def __enter__(self) -> Report:
        self._steps.__enter__()
        return self.report

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._steps.__exit__(kind, error, trace)

    @contextlib.contextmanager
    def _run(self) -> Iterator[None]:
        if self._faults.recorder is not None:
            raise RuntimeError("`checked` blocks cannot be nested")
        excuses = self._target.excuses
        earlier = set(self._faults.started)
        off_before = powered_off(self._target)
        expected_down = {*self._plan.may_be_down, *off_before}
        try:
            with self._chain.fault_scope():
                excuses.may_be_down = expected_down
                self._begin()
                excuses.may_be_down = set()  # the block's own waits make no exception
                try:
                    yield
                finally:
                    excuses.may_be_down = {*self._plan.may_be_down, *off_before & powered_off(self._target)}
                self._finish()
                for fault in self._faults.started:
                    if fault not in earlier and fault.is_in_effect():  # only `lift` tells if it has ended early
                        self._chain.loop.run(fault.lift())
        except BaseException as error:
            self._recorder.record(DrillAborted(time.time(), reason := _abort_reason(error)))
            if reason != INTERRUPTED and self._faults.recorder is not None:
                self._chain.loop.run(self._recorder.finish_aborted())
            raise
        finally:
            self._faults.record_with(None)
            excuses.clear()
            self._conclude(expected_down)

    def _begin(self) -> None:
        chain = self._chain
        has_window = not self._plan.drill.count
        self._recorder.prepare()
        if self._plan.drill.is_built_in:
            chain.leader(START_S_MAX)
            chain.loop.run(self._target.wait_for_groups(IN_SYNC_S_MAX))
            self._target.excuses.must_return = {each.instance for each in self._target.endpoints().components()}
            if has_window:
                self._target.excuses.may_be_unhealthy = chain.loop.run(self._target.find_unhealthy())
        if has_window:
            chain.wait_for_survivors(START_S_MAX)
        self._faults.record_with(self._recorder)
        chain.loop.run(self._recorder.start(self._plan.senders))
        chain.wait_until_steady()
        chain.loop.run(self._recorder.wait_for_load())
        if has_window:
            chain.wait_for_stake()
            self._recorder.record(WindowOpened(time.time()))

    def _finish(self) -> None:
        chain = self._chain
        has_window = not self._plan.drill.count
        if has_window:
            chain.recover()
        chain.loop.run(self._recorder.note_down())
        self._recorder.record(RecordingEnded(time.time()))
        chain.wait_until_steady()
        if has_window:
            self._recorder.record(WindowClosed(time.time()))
        chain.loop.run(self._recorder.finish())
        self._faults.record_with(None)
        if not has_window:  # each of its faults has waited for its victims
            chain.note_recovered()

    def _conclude(self, expected_down: set[str]) -> None:
        self._chain.loop.run(self._recorder.stop())
        self.report.conclude()
        lost = {name: host for name, host in self.report.result.down_hosts.items() if name not in expected_down}
        for observer in self._observers:
            if lost:
                observer.on_warning(f"lost, and not checked: {describe_instances(lost)}")
            observer.on_report(self._chain, self.report)


def _abort_reason(error: BaseException) -> str:
    if isinstance(error, KeyboardInterrupt | BrokenPipeError):
        return INTERRUPTED
    return str(error) if isinstance(error, DrillError) else repr(error)
