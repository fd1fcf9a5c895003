"""Some blocks are executed again in idle time, by an engine that has nothing in common with the first."""

from __future__ import annotations

import os
import time
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

from prometheus_client import CollectorRegistry, Counter

from flashblocks.execution.chain.chain import Chain
from flashblocks.execution.chain.cross_check import EngineMismatch, cross_check_block
from flashblocks.execution.errors import OutOfTime
from flashblocks.execution.evm import backend

INTERVAL_S_MIN = 60.0
IDLE_LOAD_MAX = 0.5
"""Programs that run or wait to, for each processor, on average: with more the machine is not idle."""
IDLE_TO_WORK_RATIO = 300
"""So much longer than it worked it rests: a third of a percent of a core at most."""
WORK_S_MAX = 5.0
TIME_SLICE_S = 0.002
PAUSE_RATIO = 10  # within a block, so that others have the interpreter's lock most of the time


class CrossChecker:
    """Looks at the head now and then; a difference is an error in the log and in `execution_second_opinions_total`.

    Where none is wanted it still tells of the engine's own faults.
    """

    def __init__(self, chain: Chain, registry: CollectorRegistry, log: Any, *, enabled: bool = True) -> None:
        self._chain, self._log, self._enabled = chain, log, enabled
        self._results = Counter(
            "execution_second_opinions",
            "Blocks executed again by the interpreter, and faults of the engine",
            ["result"],
            registry=registry,
        )
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="second-opinion")
        self._running: Future[EngineMismatch | None] | None = None
        self._next_s, self._checked_number = time.monotonic() + INTERVAL_S_MIN, 0

    def close(self) -> None:
        """What runs ends by itself."""
        self._thread.shutdown(wait=False, cancel_futures=True)

    def step(self) -> None:
        """Tell what was found, begin anew when it is time; takes no time itself."""
        while backend.revm_faults:
            self._results.labels("fault").inc()
            self._log.error("the EVM's engine failed, the interpreter took over", error=backend.revm_faults.popleft())
        if self._running is not None:
            if self._running.done():
                self._report(self._running)
                self._running = None
            return
        if self._enabled and time.monotonic() >= self._next_s and backend.selected_module() is not None and _is_idle():
            self._start_check()

    def _start_check(self) -> None:
        block = self._chain.head
        parent = self._chain.block(block.header.parent_hash)
        if (
            parent is None
            or parent.state is None
            or block.number == self._checked_number
            or block.transaction_count < 2
        ):
            return
        self._checked_number, state = block.number, parent.state
        hashes = self._chain.ancestor_hashes(parent.hash)

        def compare() -> EngineMismatch | None:
            clock = _YieldingClock()
            try:
                return cross_check_block(
                    self._chain.spec,
                    parent.header,
                    state,
                    block,
                    block_hashes=hashes,
                    deadline=WORK_S_MAX,
                    clock=clock,
                )
            finally:
                self._next_s = time.monotonic() + max(INTERVAL_S_MIN, IDLE_TO_WORK_RATIO * clock())

        self._running = self._thread.submit(compare)

    def _report(self, done: Future[EngineMismatch | None]) -> None:
        try:
            mismatch = done.result()
        except OutOfTime:
            self._results.labels("unfinished").inc()
            return
        self._results.labels("same" if mismatch is None else "different").inc()
        if mismatch is not None:
            self._log.error(
                "two engines differ about a transaction",
                block=self._checked_number,
                index=mismatch.index,
                tx=f"0x{mismatch.transaction.hex()}",
                what=mismatch.subject,
                revm=mismatch.revm,
                interpreter=mismatch.interpreter,
            )


def _is_idle() -> bool:
    """Whether the machine has had little to do for a minute."""
    return os.getloadavg()[0] <= IDLE_LOAD_MAX * (os.cpu_count() or 1)


class _YieldingClock:
    """The thread's own time in seconds; who looks at it after a turn's work lets others work first."""

    def __init__(self) -> None:
        self._began_s = self._slice_started_s = time.thread_time()

    def __call__(self) -> float:
        now = time.thread_time()
        if now - self._slice_started_s > TIME_SLICE_S:
            time.sleep(PAUSE_RATIO * (now - self._slice_started_s))
            self._slice_started_s = now
        return now - self._began_s
