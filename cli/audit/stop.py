"""What stops an audit early: Ctrl-C, SIGTERM, a closed terminal, or a closed pipe."""

import asyncio
import signal
from collections.abc import Iterator
from contextlib import contextmanager

from flashblocks.cli.output import is_output_lost, print_notice

STOP_SIGNALS = ("SIGINT", "SIGTERM", "SIGHUP")
POLL_S = 0.1


class StopRequests:
    """`stop` is set by the first request, and `abandon` by the `patience`th Ctrl-C. Neither interrupts any code."""

    def __init__(self, patience: int, notice: str) -> None:
        self.stop = asyncio.Event()
        self.abandon = asyncio.Event()
        self._patience = patience
        self._notice = notice
        self._signals: list[int] = []

    @property
    def was_signalled(self) -> bool:
        """Whether a signal has arrived."""
        return bool(self._signals)

    @contextmanager
    def handling_signals(self) -> Iterator[None]:
        """Note the signals instead of dying of them. One that is ignored, as under `nohup`, stays so."""
        numbers = [getattr(signal, name) for name in STOP_SIGNALS if hasattr(signal, name)]
        before = {
            number: signal.signal(number, lambda number, _: self._signals.append(number))
            for number in numbers
            if signal.getsignal(number) != signal.SIG_IGN
        }
        try:
            yield
        finally:
            for number, handler in before.items():
                signal.signal(number, handler)

    async def watch(self) -> None:
        """Set the events until cancelled."""
        while not self.abandon.is_set():
            if not self.stop.is_set() and (self._signals or is_output_lost()):
                print_notice(self._notice)
                self.stop.set()
            if self._signals.count(signal.SIGINT) >= self._patience:
                self.abandon.set()
            await asyncio.sleep(POLL_S)
