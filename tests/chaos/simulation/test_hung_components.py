"""A hang in the leader's group silences the stream for about three flashblock intervals, at any moment of the block."""

import pytest

from flashblocks.chaos.history import FlashblockSeen
from tests.chaos.simulation.scenario import DefaultScenario, require

SILENCE_S_MAX = 0.75


def fails_because(reason):
    return pytest.mark.xfail(strict=True, raises=AssertionError, reason=reason)


def wait_for_new_block(s):
    def newest_index():
        return next(each.index for each in reversed(s.cluster.history) if isinstance(each, FlashblockSeen))

    s.wait(2.0)
    require(all(s.until(lambda i=i: newest_index() == i, 3.0) for i in (1, 0)), "a block has just begun")


@pytest.mark.extended
@pytest.mark.parametrize(
    ("component", "offset_s"),
    [
        ("builder", 0.5),
        ("builder", 1.95),
        ("rollup-boost", 1.7),
        ("op-node", 1.95),
        ("fallback-el", 1.5),
        pytest.param("builder", 1.5, marks=fails_because("its timeout begins again with the next block")),
        pytest.param("fallback-el", 1.7, marks=fails_because("the seal counts as a late commit under load")),
    ],
)
def test_silence_does_not_depend_on_the_moment_of_the_hang(component, offset_s):
    with DefaultScenario() as s:
        wait_for_new_block(s)
        since = s.clock.now
        s.wait(offset_s)
        s.act("pause", s.leader, component=component)
        s.wait(2.0)
        assert s.longest_silence(since) <= SILENCE_S_MAX


@pytest.mark.extended
@fails_because("its next flashblock builds on its own superseded one, and is validated on the committed one")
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
