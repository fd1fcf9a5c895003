import random

from flashblocks.actors.links.backoff import Backoff


def backoff():
    return Backoff(0.01, 0.5, random.Random(7))


def within_jitter(pauses, wanted):
    return all(full / 2 <= pause <= full for pause, full in zip(pauses, wanted, strict=True))


def test_delays_double_up_to_the_maximum_with_jitter():
    policy = backoff()
    pauses = [policy.next_delay_s(0) for _ in range(9)]
    assert within_jitter(pauses, [0.01, 0.02, 0.04, 0.08, 0.16, 0.32, 0.5, 0.5, 0.5])
    assert len({pause / pauses[-1] for pause in pauses}) == len(pauses)


def test_flapping_connection_does_not_reset_the_delay():
    policy = backoff()
    pauses = [policy.next_delay_s(0.9) for _ in range(20)]
    assert min(pauses[6:]) >= 0.25


def test_stable_connection_resets_the_delay():
    policy = backoff()
    for _ in range(9):
        policy.next_delay_s(0)
    assert within_jitter([policy.next_delay_s(1.0), policy.next_delay_s(0)], [0.01, 0.02])
