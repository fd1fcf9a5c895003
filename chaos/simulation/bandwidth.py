"""A network link with a rate. The connections that share it take turns, as TCP's do."""

from collections import deque
from collections.abc import Callable
from typing import Final

from flashblocks.chaos.simulation.kernel import VirtualClock

BYTES_PER_MBIT: Final = 125_000
TURN_S: Final = 0.02
"""The longest time for which one connection sends while the others wait."""
PARTIAL: Final = object()
"""Stands for received bytes that complete no message."""


class Backlog:
    """The unsent messages in one direction of a connection.

    Args:
        deliver: Gets each message once its last byte has passed the link, and `PARTIAL` for earlier bytes.
        is_broken: Returns whether the connection has ended, which discards its backlog.
    """

    def __init__(self, deliver: Callable[[object], None], is_broken: Callable[[], bool]) -> None:
        self.deliver = deliver
        self.is_broken = is_broken
        self.messages: deque[bytes | None] = deque()
        self.sent_bytes = 0
        """Of the first message."""

    @property
    def size_bytes(self) -> int:
        """How many bytes wait."""
        return sum(len(message or b"") for message in self.messages) - self.sent_bytes


class Bottleneck:
    """Carries `mbit` Mbit/s for all the backlogs that it is given."""

    def __init__(self, clock: VirtualClock, mbit: float) -> None:
        self._clock = clock
        self.mbit = mbit
        self._waiting: deque[Backlog] = deque()  # the first is being served

    def send(self, backlog: Backlog, message: bytes | None) -> None:
        """Add a message to a backlog."""
        backlog.messages.append(message)
        if backlog not in self._waiting:
            self._waiting.append(backlog)
            if len(self._waiting) == 1:
                self._start_turn()

    def _start_turn(self) -> None:
        bytes_per_s = self.mbit * BYTES_PER_MBIT
        backlog = self._waiting[0]
        count = min(len(backlog.messages[0] or b"") - backlog.sent_bytes, int(TURN_S * bytes_per_s))
        self._clock.after(count / bytes_per_s, None, self._end_turn, count)

    def _end_turn(self, count: int) -> None:
        backlog = self._waiting.popleft()
        backlog.sent_bytes += count
        if backlog.is_broken():
            backlog.messages.clear()
            backlog.sent_bytes = 0
        elif backlog.sent_bytes < len(backlog.messages[0] or b""):
            backlog.deliver(PARTIAL)
        else:
            backlog.sent_bytes = 0
            backlog.deliver(backlog.messages.popleft())
        if backlog.messages:
            self._waiting.append(backlog)
        if self._waiting:
            self._start_turn()
