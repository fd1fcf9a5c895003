"""A hang in the leader's group silences the stream for about three flashblock intervals, at any moment of the block."""

import pytest

from flashblocks.chaos.history import FlashblockSeen
from tests.chaos.simulation.scenario import DefaultScenario, require

SILENCE_S_MAX = 0.75
LOOKS_BUSY = pytest.mark.xfail(
    strict=True, raises=AssertionError, reason="the seal after a missing flashblock counts as a late commit under load"
)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("component", "offset_s"),
    [
        *(("builder", offset_s) for offset_s in (0.5, 1.3, 1.5, 1.7, 1.95)),
        ("rollup-boost", 1.7),
        ("op-node", 1.95),
        ("fallback-el", 1.5),
        pytest.param("fallback-el", 1.7, marks=LOOKS_BUSY),
    ],
)
def test_silence_does_not_depend_on_the_moment_of_the_hang(component, offset_s):
    with DefaultScenario() as s:

        def newest_index():
            return next(each.index for each in reversed(s.cluster.history) if isinstance(each, FlashblockSeen))

        s.wait(2.0)
        require(all(s.until(lambda i=i: newest_index() == i, 3.0) for i in (1, 0)), "a block has just begun")
        since = s.clock.now
        s.wait(offset_s)
        s.act("pause", s.leader, component=component)
        s.wait(2.0)
        assert s.longest_silence(since) <= SILENCE_S_MAX
