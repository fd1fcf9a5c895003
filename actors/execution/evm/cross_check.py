"""Cross-check the EVM in idle time by re-executing some blocks with an independent implementation."""

import os
import time
from concurrent.futures import Future, ThreadPoolExecutor

from prometheus_client import CollectorRegistry, Counter

from flashblocks.actors.execution.evm.engine_fallbacks import report_engine_fallbacks
from flashblocks.execution.chain.chain import Chain
from flashblocks.execution.chain.cross_check import EngineMismatch, cross_check_block
from flashblocks.execution.errors import OutOfTime
from flashblocks.execution.evm import backend
from flashblocks.tracing.logs import Logger

INTERVAL_S_MIN = 60.0
IDLE_LOAD_MAX = 0.5
"""The highest load average per processor at which the machine counts as idle."""
IDLE_TO_WORK_RATIO = 300
"""After a check, wait this many times its CPU time, to use at most a third of a percent of a core."""
WORK_S_MAX = 5.0
TIME_SLICE_S = 0.002
PAUSE_RATIO = 10  # sleep per unit of work within a check, so that other threads hold the GIL most of the time


class CrossChecker:
    """Cross-checks the head block periodically.

    A mismatch is logged as an error and counted in `execution_second_opinions_total`. Faults of the wasm engine are
    reported even when cross-checks are disabled.
    """

    def __init__(self, chain: Chain, registry: CollectorRegistry, log: Logger, *, enabled: bool = True) -> None:
        self._chain = chain
        self._log = log
        self._enabled = enabled
        self._results = Counter(
            "execution_second_opinions",
            "Blocks cross-checked with the EVM interpreter, and faults of the wasm EVM, by result",
            ["result"],
            registry=registry,
        )
        report_engine_fallbacks(registry, log)
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="second-opinion")
        self._running: Future[EngineMismatch | None] | None = None
        self._next_s = time.monotonic() + INTERVAL_S_MIN
        self._checked_number = 0

    def close(self) -> None:
        """Stop the thread. A running check ends by itself."""
        self._thread.shutdown(wait=False, cancel_futures=True)

    def step(self) -> None:
        """Report finished results and start a new check when one is due. Does not block."""
        while backend.revm_faults:
            self._results.labels("fault").inc()
            backend.revm_faults.popleft()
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
        self._checked_number = block.number
        state = parent.state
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
    """Return whether the one-minute load average is low."""
    return os.getloadavg()[0] <= IDLE_LOAD_MAX * (os.cpu_count() or 1)


class _YieldingClock:
    """A clock of the thread's CPU time in seconds. Reading it after a time slice sleeps to let other threads run."""

    def __init__(self) -> None:
        self._began_s = self._slice_started_s = time.thread_time()

    def __call__(self) -> float:
        now = time.thread_time()
        if now - self._slice_started_s > TIME_SLICE_S:
            time.sleep(PAUSE_RATIO * (now - self._slice_started_s))
            self._slice_started_s = now
        return now - self._began_s
