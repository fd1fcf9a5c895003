from flashblocks.websocket_proxy.events import FlashblockEvent
from flashblocks.websocket_proxy.history import HistoryCollector


def block_hash(number, index):
    return b"hash %d.%d" % (number, index)


def arrival(number, index, parent=None, epoch=1):
    parent = block_hash(number - 1, 2) if parent is None else parent
    return FlashblockEvent(
        0,
        epoch,
        number,
        index,
        b"payload %d" % number,
        parent,
        block_hash(number, index),
        b"digest %d.%d" % (number, index),
    )


def collect(history, *keys):
    done = [history.add(arrival(*key)) for key in keys]
    assert done == sorted(done)
    return [each.key for each in history.arrivals]


def test_completes_when_replay_connects_to_first_flashblock():
    history = HistoryCollector(arrival(9, 0), blocks=2)
    assert history.start == (7, 0)
    keys = [(n, i) for n in (7, 8) for i in range(3)]
    assert collect(history, *keys[:5]) == []
    assert collect(history, keys[5]) == keys
    assert history.complete


def test_ignores_replay_beyond_first_flashblock():
    history = HistoryCollector(arrival(9, 1), blocks=1)
    keys = [(8, 0), (8, 1), (8, 2), (9, 0), (9, 1), (9, 2)]
    assert collect(history, *keys) == keys[:4]


def test_keeps_only_a_contiguous_run():
    history = HistoryCollector(arrival(9, 0), blocks=3)
    assert collect(history, (6, 0), (6, 1), (8, 0), (8, 1), (8, 2)) == [(8, 0), (8, 1), (8, 2)]


def test_discards_replay_that_does_not_connect():
    other_chain = HistoryCollector(arrival(9, 0, parent=b"elsewhere"), blocks=1)
    assert collect(other_chain, (8, 0), (8, 1), (8, 2)) == []
    too_late = HistoryCollector(arrival(9, 0), blocks=1)
    assert collect(too_late, (9, 0), (9, 1)) == []
    assert too_late.failed and not too_late.complete


def test_replayed_epochs_are_clamped_to_first_flashblock():
    history = HistoryCollector(arrival(9, 0, epoch=4), blocks=1)
    for index, epoch in enumerate((3, 4, 7)):
        history.add(arrival(8, index, epoch=epoch))
    assert [each.epoch for each in history.arrivals] == [3, 4, 4]


def test_start_is_not_below_block_0():
    assert HistoryCollector(arrival(1, 0), blocks=5).start == (0, 0)
