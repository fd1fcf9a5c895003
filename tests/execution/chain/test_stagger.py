"""Followers stagger the execution of heavy flashblocks without falling behind."""

from flashblocks.execution.chain.stagger import DELAY_INTERVAL_S_MIN, ExecutionStagger

LONG_GAS = 4_000_000


def test_groups_get_distinct_delays_for_long_running_transactions() -> None:
    waits = [ExecutionStagger(group, LONG_GAS).delay_s(10.0, LONG_GAS) for group in range(5)]
    assert waits == sorted(set(waits))
    assert 0 < waits[0] < waits[-1] < DELAY_INTERVAL_S_MIN / 2


def test_light_flashblock_is_not_delayed() -> None:
    assert ExecutionStagger(4, LONG_GAS).delay_s(10.0, LONG_GAS - 1) == 0


def test_total_delay_is_bounded_when_every_flashblock_is_heavy() -> None:
    stagger = ExecutionStagger(4, LONG_GAS)
    waited = sum(stagger.delay_s(index * 0.2, LONG_GAS) for index in range(500))
    assert waited < 100 * 0.3
