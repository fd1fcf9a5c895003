"""How far each member's clock is from the quorum's time, measured over the Raft links.

The quorum's time is the latest time that the clocks of a majority of the voters have reached. Fewer than half of the
clocks can therefore neither advance it nor hold it back. With a voter missing, it errs towards the past, because a
block from the future cannot be undone.

A peer's reading is kept relative to this member's monotonic clock. A jump of this member's own clock thus shows at
once. The reading of a lost member stays usable until it first differs from the quorum's time, so it can confirm that
time, but cannot side with a clock that goes wrong later.

If no majority agrees, as with two voters whose clocks differ, it is unknown which clock is wrong.
"""

from collections.abc import Callable, Collection
from typing import Final, NamedTuple

from flashblocks.raft.replication import Message

OFFSET_S_MAX: Final = 3.0
"""A member whose clock is further from the quorum's time does not lead."""
EXCHANGE_INTERVAL_S: Final = 0.5
STARVED_EXCHANGE_INTERVAL_S: Final = 1.0
ROUND_TRIP_S_MAX: Final = 1.0
"""Slower responses are ignored, because a reading is only exact to half of its round trip."""


class ClockTimes(NamedTuple):
    """One value for each clock of a member, in seconds."""

    wall: float
    schedule: float
    """The clock that schedules blocks. It follows a small jump of the wall clock slowly."""

    def minus(self, seconds: float) -> ClockTimes:
        """Return both values less `seconds`."""
        return ClockTimes(self.wall - seconds, self.schedule - seconds)

    def ahead_of(self, other: ClockTimes) -> ClockTimes:
        """Return both values less those of `other`."""
        return ClockTimes(self.wall - other.wall, self.schedule - other.schedule)

    @property
    def largest(self) -> float:
        """The value that is furthest from zero."""
        return max(self, key=abs)


class PeerClocks:
    """One member's readings of the other members' clocks. The Raft thread records them, and any thread may ask."""

    def __init__(self, read_clocks: Callable[[], ClockTimes], monotonic: Callable[[], float]) -> None:
        self._read_clocks = read_clocks
        self._monotonic = monotonic
        self._readings: dict[str, ClockTimes] = {}  # by member, each less this member's monotonic time
        self._read_at: dict[str, float] = {}
        self._interval_s = EXCHANGE_INTERVAL_S
        self._requested_at = float("-inf")
        self._own_wall_s = 0.0  # at that time, and less the monotonic time

    def request(self) -> Message:
        """Return the message that asks a peer for its clocks."""
        return {"type": "ask_time", "sent_at": self._monotonic()}

    def start_round_if_due(self, *, is_starved: bool = False) -> bool:
        """Return whether to ask all peers now: periodically, and after a jump that all clocks may have made."""
        now = self._monotonic()
        own_wall_s = self._read_clocks().wall - now
        self._interval_s = STARVED_EXCHANGE_INTERVAL_S if is_starved else EXCHANGE_INTERVAL_S
        if now - self._requested_at < self._interval_s and abs(own_wall_s - self._own_wall_s) <= OFFSET_S_MAX:
            return False
        self._requested_at = now
        self._own_wall_s = own_wall_s
        return True

    def respond(self, request: Message) -> Message:
        """Return the response to a peer's request."""
        return {"type": "time", "sent_at": request["sent_at"], **self._read_clocks()._asdict()}

    def on_response(self, member: str, response: Message) -> None:
        """Record a peer's clocks, which it read about halfway through the round trip."""
        round_trip_s = self._monotonic() - response["sent_at"]
        if 0 <= round_trip_s <= ROUND_TRIP_S_MAX:
            read_at = response["sent_at"] + round_trip_s / 2
            self._readings[member] = ClockTimes(response["wall"], response["schedule"]).minus(read_at)
            self._read_at[member] = read_at

    def drop_wrong_readings(self, own_name: str, voters: Collection[str], connected: Collection[str]) -> None:
        """Drop the readings of lost members, except those that agree with the quorum's time.

        A member whose next reading is overdue counts as lost, even if its link is open.
        """
        oldest = self._monotonic() - (self._interval_s + ROUND_TRIP_S_MAX)
        if lost := [name for name in self._readings if name not in connected or self._read_at[name] < oldest]:
            bounds = self._majority_bounds(own_name, self._own_reading(), voters)
            for name in lost:
                if bounds is None or abs(self._readings[name].ahead_of(bounds[0]).largest) > OFFSET_S_MAX:
                    del self._readings[name], self._read_at[name]

    def spread_s(self, voters: Collection[str]) -> float:
        """Return the largest difference between the wall clocks of this member and the voters."""
        peers = (reading.wall for name, reading in self._readings.copy().items() if name in voters)
        walls = [self._own_reading().wall, *peers]
        return max(walls) - min(walls)

    def offsets(self, own_name: str, voters: Collection[str]) -> ClockTimes | None:
        """Return how far this member's clocks are ahead of the quorum's, or None until a quorum's are known."""
        own = self._own_reading()
        bounds = self._majority_bounds(own_name, own, voters)
        return None if bounds is None else own.ahead_of(bounds[0])

    def disagreement_s(self, own_name: str, voters: Collection[str]) -> float:
        """Return how much later than the quorum's time the true time may be, because no majority rules that out."""
        bounds = self._majority_bounds(own_name, self._own_reading(), voters)
        return 0.0 if bounds is None else bounds[1].ahead_of(bounds[0]).largest

    def _own_reading(self) -> ClockTimes:
        return self._read_clocks().minus(self._monotonic())

    def _majority_bounds(
        self, own_name: str, own: ClockTimes, voters: Collection[str]
    ) -> tuple[ClockTimes, ClockTimes] | None:
        """Return the latest time that a majority has reached, and the earliest that a majority has not passed."""
        readings = {**self._readings, own_name: own}
        known = [readings[name] for name in voters if name in readings]
        quorum = len(voters) // 2 + 1
        if len(known) < quorum:
            return None
        walls, schedules = map(sorted, zip(*known, strict=True))
        return ClockTimes(walls[-quorum], schedules[-quorum]), ClockTimes(walls[quorum - 1], schedules[quorum - 1])
