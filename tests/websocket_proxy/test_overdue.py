from flashblocks.websocket_proxy.overdue import OVERDUE_MAX, OverdueFlashblocks


def count_overdue(*silences_s: float) -> int:
    overdue = OverdueFlashblocks()
    return sum(map(overdue.on_delivery, silences_s))


def test_no_flashblock_of_a_steady_chain_is_overdue():
    assert count_overdue(*[0.2] * 50) == count_overdue(*[2.0] * 50) == 0


def test_burst_without_a_silence_before_it_is_not_overdue():
    assert count_overdue(0.2, *[0.0] * 50) == 0


def test_overdue_flashblocks_are_limited_by_the_silence():
    assert count_overdue(4.0, *[0.0] * 100) == 40
    assert count_overdue(4.0, 1.0, *[0.0] * 100) == 40
    assert count_overdue(3600.0, *[0.0] * 2 * OVERDUE_MAX) == OVERDUE_MAX
