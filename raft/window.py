"""Flow control: how many unacknowledged bytes a leader may have on their way to one follower. Sans-I/O.

A fixed window is either too small for a distant follower, or so large that it queues seconds of data on a narrow link.
That queue would delay the followers behind the same uplink, and the news of the leader's death. The window is therefore
what the follower has acknowledged during the last two round trips and `QUEUE_S`. It grows until the link is full.
"""

import math
from collections import deque
from typing import Final, NamedTuple

WINDOW_BYTES_MIN: Final = 64 * 1024
WINDOW_BYTES_MAX: Final = 8 * 1024 * 1024
QUEUE_S: Final = 0.05
ROUND_TRIPS: Final = 2
MESSAGES_PER_WINDOW: Final = 2
"""One message is on the link while the follower syncs another."""


class _Message(NamedTuple):
    position: int
    size_bytes: int
    at: float
    """When it was sent or, later, acknowledged."""


class Window:
    """The messages in flight to one follower, each with a position that the follower acknowledges."""

    def __init__(self) -> None:
        self._in_flight: deque[_Message] = deque()
        self._acknowledged: deque[_Message] = deque()
        self._round_trip_s = math.inf  # the shortest, because the others include this window's own queue

    @property
    def is_empty(self) -> bool:
        """Whether nothing is in flight."""
        return not self._in_flight

    def next_message_bytes(self, now: float) -> int:
        """Return how large the next message may be, or 0 while the window is full. One entry may exceed this."""
        self._forget_acknowledgements(now)
        acknowledged = sum(each.size_bytes for each in self._acknowledged)
        size = min(max(acknowledged, WINDOW_BYTES_MIN), WINDOW_BYTES_MAX)
        return size // MESSAGES_PER_WINDOW if sum(each.size_bytes for each in self._in_flight) < size else 0

    def on_sent(self, position: int, size_bytes: int, now: float) -> None:
        """Record a message that ends at `position`."""
        self._in_flight.append(_Message(position, size_bytes, now))

    def on_acknowledged(self, position: int, now: float) -> None:
        """Release the messages up to `position`."""
        while self._in_flight and self._in_flight[0].position <= position:
            message = self._in_flight.popleft()
            self._round_trip_s = min(self._round_trip_s, now - message.at)
            self._acknowledged.append(message._replace(at=now))

    def _forget_acknowledgements(self, now: float) -> None:
        while self._acknowledged and now - self._acknowledged[0].at > ROUND_TRIPS * self._round_trip_s + QUEUE_S:
            self._acknowledged.popleft()
