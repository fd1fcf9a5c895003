from hypothesis import given
from hypothesis import strategies as st

from flashblocks.websocket_proxy.backlog import REWIND_RETENTION_FACTOR, Backlog, CatchUp


def filled_backlog(blocks, *, indices=3, blocks_max=4, bytes_max=1_000_000, size=10):
    backlog = Backlog(blocks_max=blocks_max, bytes_max=bytes_max)
    for number in blocks:
        for index in range(indices):
            backlog.add(number, index, size, (number, index))
    return backlog


def test_empty_backlog_returns_nothing():
    assert filled_backlog([]).catch_up_from(None) == CatchUp([])
    assert filled_backlog([]).catch_up_from((7, 0)) == CatchUp([])


def test_a_late_joiner_gets_the_open_block_from_index_0():
    assert filled_backlog([7, 8]).catch_up_from(None) == CatchUp([(8, 0), (8, 1), (8, 2)])


def test_resume_returns_everything_from_position():
    assert filled_backlog([7, 8]).catch_up_from((7, 2)) == CatchUp([(7, 2), (8, 0), (8, 1), (8, 2)])
    assert filled_backlog([7, 8]).catch_up_from((8, 3)) == CatchUp([])
    assert filled_backlog([7, 8]).catch_up_from((9, 0)) == CatchUp([])
    assert filled_backlog([7, 9]).catch_up_from((8, 0)) == CatchUp([(9, 0), (9, 1), (9, 2)])


def test_evicted_position_is_reported_missing():
    backlog = filled_backlog(range(7, 13), blocks_max=2)
    assert backlog.catch_up_from((7, 1)) == CatchUp([(n, i) for n in (11, 12) for i in range(3)], (7, 1))


def test_keeps_more_single_flashblock_blocks():
    backlog = Backlog(blocks_max=2, bytes_max=50, flashblocks_min=4)
    for number in range(7, 13):
        backlog.add(number, 0, 10, number)
    assert backlog.catch_up_from((1, 0)) == CatchUp([9, 10, 11, 12], (1, 0))
    backlog.prepend([((number, 0), 10, number) for number in range(1, 9)])
    assert backlog.catch_up_from((1, 0)).items == [9, 10, 11, 12]
    backlog.truncate_after(10)
    backlog.prepend([((number, 0), 10, number) for number in range(1, 9)])
    assert backlog.catch_up_from((1, 0)).items == [7, 8, 9, 10]
    backlog.add(11, 0, 30, 11)
    assert backlog.catch_up_from((1, 0)).items == [9, 10, 11]


def test_open_block_is_kept_regardless_of_size():
    backlog = filled_backlog([7, 8], bytes_max=15)
    assert backlog.catch_up_from(None) == CatchUp([(8, 0), (8, 1), (8, 2)])
    assert (len(backlog), backlog.size_bytes) == (3, 30)


def test_prepend_respects_bounds():
    older = [((n, i), 10, (n, i)) for n in (4, 5, 6) for i in range(3)]
    backlog = filled_backlog([7], blocks_max=3)
    backlog.prepend(older)
    assert backlog.catch_up_from((0, 0)) == CatchUp([(n, i) for n in (5, 6, 7) for i in range(3)], (0, 0))
    backlog = filled_backlog([7], bytes_max=50)
    backlog.prepend(older)
    assert backlog.catch_up_from((0, 0)).items == [(6, 1), (6, 2), (7, 0), (7, 1), (7, 2)]
    assert backlog.size_bytes == 50
    empty = filled_backlog([])
    empty.prepend(older)
    assert len(empty) == 0


@given(st.lists(st.tuples(st.integers(0, 2), st.integers(0, 50)), max_size=60), st.integers(1, 4), st.integers(1, 120))
def test_bounds_hold_for_everything_but_the_open_block(steps, blocks_max, bytes_max):
    backlog = Backlog(blocks_max=blocks_max, bytes_max=bytes_max)
    number = 1
    index = -1
    log = []
    for jump, size in steps:
        number, index = (number + jump, 0) if jump else (number, index + 1)
        backlog.add(number, index, size, (number, index))
        log.append(((number, index), size))
        kept = backlog.catch_up_from((0, 0)).items
        assert kept == [key for key, _ in log][len(log) - len(kept) :]
        assert backlog.size_bytes == sum(size for _, size in log[len(log) - len(kept) :])
        closed = [key for key in kept if key[0] < number]
        assert not closed or (backlog.size_bytes <= bytes_max and closed[0][0] > number - blocks_max)
        assert backlog.catch_up_from(None).items == [key for key, _ in log if key[0] == number]


def test_clear_allows_lower_block_numbers():
    backlog = Backlog(blocks_max=3, bytes_max=1000)
    backlog.add(7, 0, 10, "old")
    backlog.clear()
    assert (len(backlog), backlog.size_bytes, backlog.oldest) == (0, 0, None)
    backlog.add(1, 0, 10, "new")
    assert backlog.catch_up_from(None).items == ["new"]


def test_position_below_a_rewind_that_emptied_the_backlog_is_missing():
    backlog = filled_backlog([6])
    backlog.truncate_after(5)
    assert backlog.catch_up_from((5, 9)) == CatchUp([], (5, 9))
    assert backlog.catch_up_from((6, 0)) == backlog.catch_up_from(None) == CatchUp([])


def test_first_block_after_a_rewind_is_kept_longer():
    backlog = filled_backlog([7, 8], blocks_max=1)
    backlog.truncate_after(7)
    for number in range(8, 8 + REWIND_RETENTION_FACTOR):
        backlog.add(number, 0, 10, (number, 0))
    assert backlog.oldest == (8, 0)
