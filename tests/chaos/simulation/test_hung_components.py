"""A hang in the leader's group silences the stream for about three flashblock intervals, at any moment of the block."""

import pytest

from flashblocks.chaos.history import FlashblockSeen
from tests.chaos.simulation.scenario import DefaultScenario, require

SILENCES_S_MAX = {"builder": 0.56, "fallback-el": 0.75, "rollup-boost": 0.75, "op-node": 0.75}


def wait_for_new_block(s):
    def newest_index():
        return next(each.index for each in reversed(s.cluster.history) if isinstance(each, FlashblockSeen))

    s.wait(2.0)
    require(all(s.until(lambda i=i: newest_index() == i, 3.0) for i in (1, 0)), "a block has just begun")


@pytest.mark.extended
@pytest.mark.parametrize("offset_s", [0.52, 1.32, 1.52, 1.72, 1.92])
@pytest.mark.parametrize(("component", "silence_s_max"), SILENCES_S_MAX.items())
def test_silence_does_not_depend_on_the_moment_of_the_hang(component, silence_s_max, offset_s):
    with DefaultScenario(fork_s=1) as s:
        wait_for_new_block(s)
        since = s.clock.now
        s.wait(offset_s)
        s.act("pause", s.leader, component=component)
        s.wait(2.0)
        assert s.longest_silence(since) <= silence_s_max


@pytest.mark.extended
def test_builder_that_wakes_up_is_not_reported_for_an_invalid_flashblock():
    with DefaultScenario() as s:
        wait_for_new_block(s)
        group = s.leader
        s.wait(1.31)
        s.act("pause", group, component="builder")
        s.send()
        s.wait(0.633)
        s.act("wake", group, component="builder")
        s.wait(0.3)
        assert not s.slot(group, "rollup-boost").component.core.context.builder.violation.startswith("invalid")


@pytest.mark.extended
@pytest.mark.xfail(
    strict=True, raises=AssertionError, reason="getPayloadV4 asks it for the fork, which delays the seal"
)
def test_fallback_el_that_hangs_after_the_last_flashblock_before_karst():
    with DefaultScenario() as s:
        wait_for_new_block(s)
        since = s.clock.now
        s.wait(1.92)
        s.act("pause", s.leader, component="fallback-el")
        s.wait(2.0)
        assert s.longest_silence(since) <= SILENCES_S_MAX["fallback-el"]
