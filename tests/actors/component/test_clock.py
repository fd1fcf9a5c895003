"""The slewing clock, driven by fake wall and monotonic clocks."""

import pytest

from flashblocks.actors.component.clock import JUMP_S_MAX, SLEW_RATE, SlewingClock

NOW_S = 1_700_000_000.0


class FakeClocks:
    def __init__(self) -> None:
        self.monotonic = 50.0
        self.wall_offset = NOW_S
        self.slewing = SlewingClock(lambda: self.monotonic + self.wall_offset, lambda: self.monotonic)

    def advance(self, seconds: float, reads: int = 1) -> float:
        """Advance monotonic time in `reads` steps, and return how far the slewing clock moved."""
        before = self.slewing()
        for _ in range(reads):
            self.monotonic += seconds / reads
            self.slewing()
        return self.slewing() - before


def test_follows_the_wall_clock() -> None:
    clocks = FakeClocks()
    assert clocks.slewing() == NOW_S + 50
    assert clocks.advance(3.0) == pytest.approx(3.0)


@pytest.mark.parametrize("jump_s", [2.0, -2.0])
def test_slews_after_a_jump_until_in_sync(jump_s: float) -> None:
    clocks = FakeClocks()
    clocks.wall_offset += jump_s
    gained = SLEW_RATE if jump_s > 0 else -SLEW_RATE
    assert clocks.advance(0.2) == pytest.approx(0.2 * (1 + gained))
    assert clocks.advance(10.0, reads=50) == pytest.approx(10.0 * (1 + gained))
    clocks.advance(60.0, reads=300)
    assert clocks.slewing() == pytest.approx(clocks.monotonic + clocks.wall_offset)


def test_infrequent_reads_do_not_cause_a_jump() -> None:
    clocks = FakeClocks()
    clocks.wall_offset -= 2.0
    assert clocks.advance(100.0) == pytest.approx(100.0 - SLEW_RATE)


@pytest.mark.parametrize("jump_s", [JUMP_S_MAX + 1, -JUMP_S_MAX - 1])
def test_steps_immediately_on_a_large_jump(jump_s: float) -> None:
    clocks = FakeClocks()
    clocks.wall_offset += jump_s
    assert clocks.slewing() == pytest.approx(clocks.monotonic + clocks.wall_offset)
