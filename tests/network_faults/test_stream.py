from flashblocks.network_faults.selection import Selection
from flashblocks.network_faults.stream import RESET, SILENCE_S, STREAM_FAULTS, StreamFaults

POSITIONS = [(number, index) for number in range(1, 41) for index in range(11)]


def deliveries(*names, rate=1.0, seed=0):
    faults = StreamFaults(Selection(names, rate, seed))
    return [(each, faults.on_flashblock(*each, now=0.2 * turn)) for turn, each in enumerate(POSITIONS)]


def received(*names, **options):
    return [position for position, delivery in deliveries(*names, **options) for _ in range(delivery.copies)]


def test_certain_gaps_leave_every_other_flashblock():
    assert received("gaps") == POSITIONS[::2]


def test_duplicates_follow_their_original():
    assert received("duplicates")[:5] == [(1, 0), (1, 1), (1, 1), (1, 2), (1, 2)]


def test_missing_tail_leaves_the_indices_without_a_hole():
    assert [index for number, index in received("missing-tail") if number == 2] == list(range(9))


def test_reset_comes_at_the_start_of_a_block():
    assert next(position for position, delivery in deliveries("reset") if delivery.fault == RESET) == (2, 0)


def test_silence_lasts_and_ends():
    assert received("silence") == [(1, 0)]
    pattern = "".join("x" if delivery.copies else " " for _, delivery in deliveries("silence", rate=0.5))
    assert " " * round(SILENCE_S / 0.2) in pattern.strip()


def test_seed_determines_the_faults():
    assert (
        deliveries(*STREAM_FAULTS, rate=0.2)
        == deliveries(*STREAM_FAULTS, rate=0.2)
        != deliveries(*STREAM_FAULTS, rate=0.2, seed=1)
    )
    assert received(*STREAM_FAULTS, rate=0.0) == POSITIONS
