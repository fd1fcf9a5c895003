"""The core's decisions and bookkeeping, one step at a time."""

from flashblocks.admission.backlog import TRACKED_S_MAX, Candidate, Size
from flashblocks.admission.core import HOLD_S, Admission, Admit, Cause, Decision, Hold, Reject

CLIENT = "192.0.2.1"
SENDER = b"sender"


def offer(core: Admission[int], nonce: int, tip: int = 1, now: float = 0.0, *, is_retry: bool = False) -> Decision:
    candidate = Candidate(bytes([nonce, tip]), SENDER, nonce, tip, 10, Size(21_000, 0), now, CLIENT)
    return core.offer(now, candidate, lambda: 0, None if is_retry else nonce)


def test_backlog_counts_a_transaction_only_while_no_gap_precedes_it() -> None:
    core = Admission[int]()
    assert [offer(core, nonce) for nonce in (0, 2, 3)] == [Admit()] * 3
    assert len(core.backlog) == 1
    offer(core, 1)
    assert len(core.backlog) == 4
    core.on_removed(0.0, bytes([1, 1]))
    assert len(core.backlog) == 1
    core.on_included(0.2, [(SENDER, 0), (SENDER, 1)])  # the second was sent through another node
    assert len(core.backlog) == 2


def test_nonce_stays_in_the_backlog_whichever_of_its_transactions_is_removed() -> None:
    for removed_tip, other_tip in ((1, 2), (2, 1)):
        core = Admission[int]()
        for nonce, tip in ((0, 1), (1, 1), (0, 2)):
            offer(core, nonce, tip)
        core.on_removed(0.0, bytes([0, removed_tip]))
        assert (len(core.backlog), core.backlog.of_sender(SENDER)[0].tip) == (2, other_tip)
        core.on_removed(0.0, bytes([0, other_tip]))
        assert len(core.backlog) == 0


def test_transaction_without_any_outcome_is_forgotten() -> None:
    core = Admission[int]()
    offer(core, 5)
    offer(core, 0, now=TRACKED_S_MAX + 1)
    assert list(core.backlog.of_sender(SENDER)) == [0]


def test_held_transactions_are_released_in_order_by_the_missing_nonce() -> None:
    core = Admission[int]()
    core.on_rejected(0.0, CLIENT, SENDER, 0)
    assert [offer(core, nonce) for nonce in (2, 1)] == [Hold(HOLD_S)] * 2
    assert offer(core, 1, tip=2) == Reject(Cause.NONCE_GAP), "a nonce is held only once"
    assert list(core.release(0.1)) == []
    assert offer(core, 0) == Admit()
    assert [(nonce, offer(core, nonce, is_retry=True)) for nonce in core.release(0.1)] == [(1, Admit()), (2, Admit())]


def test_held_transaction_is_rejected_when_its_time_is_up() -> None:
    core = Admission[int]()
    core.on_rejected(0.0, CLIENT, SENDER, 0)
    offer(core, 1)
    assert [offer(core, nonce, is_retry=True) for nonce in core.release(HOLD_S)] == [Reject(Cause.NONCE_GAP)]
