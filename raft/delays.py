"""What delays a member's messages: the network, and its own host. Raft's timeouts grow with both.

A member that is starved of CPU cannot distinguish a failed peer from one that is as slow as itself, so it waits longer,
as in HashiCorp's Lifeguard. Its peers keep their timeouts if they are not starved, and so replace it as leader.
"""

import asyncio
import math
from collections import deque
from collections.abc import Callable, Collection
from statistics import median_low
from typing import Final

ROUND_TRIP_SAMPLES: Final = 16
"""The shortest of this many exchanges is a peer's round trip. The others include waits of either member."""
MEASURED_ROUND_TRIP_MS_MAX: Final = 300

STALL_PROBE_INTERVAL_S: Final = 0.1
STALL_WINDOW_S: Final = 10.0
STALLS_IGNORED: Final = 2
"""How many of the longest stalls in the window do not count: a process may have been suspended, or loaded a module."""
STALL_GAP_S_MAX: Final = 0.5
"""A host that lacks CPU time has stalls more often than this."""
STALL_S_MIN: Final = 0.05
STALL_S_MAX: Final = 1.0
STARVED_STALL_S: Final = 0.15
STARVED_RATIO: Final = 5
STARVED_FOR_S: Final = 3.0
"""A member is starved alone once its stall has been that long, and that many times its peers' median, for this time."""


class RoundTrips:
    """The recent round trips to each peer. Runs on the Raft thread.

    Attributes:
        shortest_s: The round trip to each peer that has responded. Any thread may look one up.
    """

    def __init__(self) -> None:
        self.shortest_s: dict[str, float] = {}
        self._samples: dict[str, deque[float]] = {}

    def record(self, member: str, round_trip_s: float) -> None:
        """Record the duration of one exchange."""
        self._samples.setdefault(member, deque(maxlen=ROUND_TRIP_SAMPLES)).append(round_trip_s)
        self.shortest_s[member] = min(self._samples[member])

    def longest_ms(self, members: Collection[str]) -> int:
        """Return the round trip to the most distant of these members, or 0 if none has responded yet."""
        return int(1000 * max((self.shortest_s.get(name, 0.0) for name in members), default=0))


class StallProbe:
    """Runs a timer on the event loop again and again, and passes the time and the timer's delay to `on_probe`."""

    def __init__(self, interval_s: float, on_probe: Callable[[float, float], None]) -> None:
        self._interval_s = interval_s
        self._on_probe = on_probe
        self._timer: asyncio.TimerHandle | None = None

    def start(self) -> None:
        """Measure until `stop`."""
        loop = asyncio.get_running_loop()
        due_at = loop.time() + self._interval_s

        def probe() -> None:
            self._on_probe(loop.time(), loop.time() - due_at)
            self.start()

        self._timer = loop.call_at(due_at, probe)

    def stop(self) -> None:
        """Stop measuring."""
        if self._timer is not None:
            self._timer.cancel()


class StallMeter(StallProbe):
    """Measures how late this process runs a timer. Runs on the event loop, which unlike Raft waits for no disk.

    Attributes:
        stall_s: The delay that has recurred recently; 0 on a host that keeps up. Any thread may read it.
        onset_stall_s: The longest stall while stalls have just begun and continue, so that the peers may have yet to
            report theirs; otherwise 0.
        peer_stalls_s: What each connected voter has reported. The Raft thread replaces it.
    """

    def __init__(self) -> None:
        super().__init__(STALL_PROBE_INTERVAL_S, self.record)
        self.stall_s = 0.0
        self.onset_stall_s = 0.0
        self._calm_at = -math.inf
        self.peer_stalls_s: Collection[float] = ()
        self.is_starved_alone = False
        self._stalls: deque[tuple[float, float]] = deque()  # when each ended, and its duration
        self._worse_than_peers_since = math.inf

    @property
    def shared_stall_s(self) -> float:
        """As much of `stall_s` as most peers have too."""
        return min(self.stall_s, median_low(self.peer_stalls_s or (0.0,)))

    def record(self, now: float, late_s: float) -> None:
        """Record that a timer ran this late."""
        stalls = self._stalls
        if late_s >= STALL_S_MIN:
            stalls.append((now, late_s))
        while stalls and now - stalls[0][0] > STALL_WINDOW_S:
            stalls.popleft()
        counted = sorted(duration_s for _, duration_s in stalls)[:-STALLS_IGNORED]
        self.stall_s = min(counted[-1], STALL_S_MAX) if counted else 0.0
        if not self.stall_s:
            self._calm_at = now
        is_onset = len(stalls) > 1 and now - stalls[-1][0] < STALL_GAP_S_MAX and now - self._calm_at < STARVED_FOR_S
        self.onset_stall_s = max(duration_s for _, duration_s in stalls) if is_onset else 0.0
        if self.stall_s < max(STARVED_STALL_S, STARVED_RATIO * median_low(self.peer_stalls_s or (math.inf,))):
            self._worse_than_peers_since = math.inf
        else:
            self._worse_than_peers_since = min(self._worse_than_peers_since, now)
        self.is_starved_alone = now - self._worse_than_peers_since >= STARVED_FOR_S
