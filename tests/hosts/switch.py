"""A learning Ethernet switch whose links can be cut, delayed, narrowed and made lossy in each direction.

The switch does no I/O. The caller (`switch_process`) owns the devices and supplies `now` (monotonic seconds) and the
randomness. A `Condition` applies to one direction between two ports; without one, frames pass immediately.
"""

import heapq
from collections import Counter
from collections.abc import Iterable, Mapping
from random import Random

import msgspec

MAC_BYTES = 6
GROUP_BIT = 1  # the lowest bit of a MAC address's first byte: broadcast and multicast
IN_FLIGHT_FRAMES_MAX = 20_000  # per switch: 50 ms of 400,000 frames/s, far above what the tests send
QUEUE_S_MAX = 0.1  # of a narrow link; further frames are dropped


class Condition(msgspec.Struct, frozen=True):
    """The impairment of one direction of a link: cut entirely, delayed, or lossy with probability `loss`.

    With `bytes_per_s`, frames take time to send. All narrow links to one port share that time.
    """

    cut: bool = False
    delay_s: float = 0.0
    loss: float = 0.0
    bytes_per_s: float = 0.0

    def __post_init__(self) -> None:
        if self.delay_s < 0 or not 0 <= self.loss <= 1:
            raise ValueError(f"the delay must not be negative and the loss must be between 0 and 1: {self}")


CLEAR = Condition()
Direction = tuple[str, str]  # from port, to port
Delivery = tuple[str, bytes]  # to port, frame


class Switch:
    """The switch's state: ports by name, learned MAC addresses and delayed frames."""

    def __init__(self, random: Random, in_flight_max: int = IN_FLIGHT_FRAMES_MAX) -> None:
        self.counts: Counter[str] = Counter(passed=0, cut=0, lost=0, overflowed=0)
        self._random = random
        self._in_flight_max = in_flight_max
        self._ports: list[str] = []
        self._port_by_address: dict[bytes, str] = {}
        self._conditions: dict[Direction, Condition] = {}
        self._in_flight: list[tuple[float, int, str, str, bytes]] = []
        self._busy_until: dict[str, float] = {}  # by destination port
        self._sequence = 0  # preserves the order of frames that are due at the same time

    def plug(self, port: str) -> None:
        """Add a port. If it already exists, its learned addresses are cleared."""
        self.unplug(port)
        self._ports.append(port)

    def unplug(self, port: str) -> None:
        """Remove a port and its learned addresses. Delayed frames for it are dropped when due."""
        if port in self._ports:
            self._ports.remove(port)
        self._port_by_address = {address: at for address, at in self._port_by_address.items() if at != port}

    def set_conditions(self, conditions: Mapping[Direction, Condition]) -> None:
        """Replace all conditions. Directions that are not listed are unimpaired."""
        self._conditions = {direction: each for direction, each in conditions.items() if each != CLEAR}

    def on_frame(self, port: str, frame: bytes, now: float) -> list[Delivery]:
        """Handle a frame from *port* and return the immediate deliveries. `pop_due` returns the delayed ones."""
        if port not in self._ports:
            return []
        self._port_by_address[frame[MAC_BYTES : 2 * MAC_BYTES]] = port
        return [(to, frame) for to in self._destinations(port, frame) if self._passes_at_once(port, to, frame, now)]

    def pop_due(self, now: float) -> list[Delivery]:
        """Remove and return the delayed frames that are due, in time order, dropping those whose link is now cut."""
        deliveries = []
        while self._in_flight and self._in_flight[0][0] <= now:
            _, _, port, to, frame = heapq.heappop(self._in_flight)
            if to not in self._ports or self._conditions.get((port, to), CLEAR).cut:
                self.counts["cut"] += 1
                continue
            self.counts["passed"] += 1
            deliveries.append((to, frame))
        return deliveries

    def next_due(self) -> float | None:
        """Return when `pop_due` must next be called, or None if no frame is delayed."""
        return self._in_flight[0][0] if self._in_flight else None

    def _destinations(self, port: str, frame: bytes) -> Iterable[str]:
        known = None if frame[0] & GROUP_BIT else self._port_by_address.get(frame[:MAC_BYTES])
        if known is not None:
            return () if known == port else (known,)
        return [other for other in self._ports if other != port]

    def _passes_at_once(self, port: str, to: str, frame: bytes, now: float) -> bool:
        condition = self._conditions.get((port, to))
        if condition is None:
            self.counts["passed"] += 1
            return True
        if condition.cut:
            self.counts["cut"] += 1
            return False
        if condition.loss and self._random.random() < condition.loss:
            self.counts["lost"] += 1
            return False
        if not condition.delay_s and not condition.bytes_per_s:
            self.counts["passed"] += 1
            return True
        sent_at = max(now, self._busy_until.get(to, now)) if condition.bytes_per_s else now
        if len(self._in_flight) >= self._in_flight_max or sent_at > now + QUEUE_S_MAX:
            self.counts["overflowed"] += 1
            return False
        if condition.bytes_per_s:
            sent_at = self._busy_until[to] = sent_at + len(frame) / condition.bytes_per_s
        self._sequence += 1
        heapq.heappush(self._in_flight, (sent_at + condition.delay_s, self._sequence, port, to, frame))
        return False
