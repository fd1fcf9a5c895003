"""The core's decisions and bookkeeping, one step at a time."""

from itertools import count

import pytest

from flashblocks.admission.backlog import Candidate, Size
from flashblocks.admission.core import HOLD_S, REJECTION_TTL_S, Admission
from flashblocks.admission.rules import Decision

CLIENT = "192.0.2.1"
SENDER = b"sender"


def offer(core: Admission[int], nonce: int, tip: int = 1, now: float = 0.0, pool_nonce: int | None = None) -> Decision:
    """Offer a transaction, for the second time if there is a `pool_nonce`."""
    candidate = Candidate(bytes([nonce, tip]), SENDER, nonce, tip, 10, Size(21_000, 0), CLIENT)
    first_gap = next(each for each in count(pool_nonce or 0) if each not in core.backlog.nonces(SENDER))
    return core.offer(now, candidate, first_gap, nonce if pool_nonce is None else None)


def retry(core: Admission[int]) -> list[tuple[int, Decision]]:
    return [(nonce, offer(core, nonce, pool_nonce=pool_nonce)) for nonce, pool_nonce in core.release()]


def test_backlog_counts_a_transaction_only_while_no_gap_precedes_it() -> None:
    core = Admission[int]()
    assert [offer(core, nonce) for nonce in (0, 2, 3)] == [Decision.ADMIT] * 3
    assert len(core.backlog.ranks) == 1
    offer(core, 1)
    assert len(core.backlog.ranks) == 4
    core.backlog.remove(0.0, bytes([1, 1]))
    assert len(core.backlog.ranks) == 1
    core.on_included(0.2, [(SENDER, 0), (SENDER, 1)])  # the second was sent through another node
    assert len(core.backlog.ranks) == 2


def test_replacement_takes_over_the_entry_of_its_nonce() -> None:
    core = Admission[int]()
    for nonce, tip in ((0, 1), (1, 1), (0, 2)):
        offer(core, nonce, tip)
    core.backlog.remove(0.0, bytes([0, 1]))
    assert (len(core.backlog.ranks), core.backlog.get_by_nonce(SENDER, 0).tip) == (2, 2)
    core.backlog.remove(0.0, bytes([0, 2]))
    assert len(core.backlog.ranks) == 0


def test_held_transactions_are_released_in_order_by_the_missing_nonce() -> None:
    core = Admission[int]()
    core.on_rejected(0.0, SENDER, 0)
    assert [offer(core, nonce) for nonce in (2, 1)] == [Decision.HOLD] * 2
    assert offer(core, 1, tip=2) is Decision.BUSY, "a nonce is held only once"
    assert retry(core) == []
    assert offer(core, 0) is Decision.ADMIT
    assert retry(core) == [(1, Decision.ADMIT), (2, Decision.ADMIT)]
    assert not core.is_held(SENDER)


@pytest.mark.parametrize(
    ("asked_at", "pool_nonce", "expected"),
    [
        (HOLD_S / 2, 0, []),
        (HOLD_S, 0, [(1, Decision.NONCE_GAP)]),
        (0.0, 1, [(1, Decision.ADMIT)]),
        (0.0, None, [(1, Decision.ADMIT)]),
    ],
)
def test_only_the_pools_prove_a_gap(asked_at: float, pool_nonce: int | None, expected: list[object]) -> None:
    core = Admission[int]()
    core.on_rejected(0.0, SENDER, 0)
    offer(core, 1)
    core.on_pool_nonce(asked_at, SENDER, pool_nonce)
    assert retry(core) == expected


def test_transaction_counts_once_the_pools_have_the_nonces_before_it() -> None:
    core = Admission[int]()
    for nonce in (2, 3, 5):
        offer(core, nonce)
    core.on_pool_nonce(0.0, SENDER, 4)
    assert len(core.backlog.ranks) == 2


@pytest.mark.parametrize(
    ("origin", "nonce", "now", "expected"),
    [
        (CLIENT, 0, 1.0, Decision.HOLD),
        (SENDER, 0, 1.0, Decision.HOLD),
        (SENDER, 0, REJECTION_TTL_S, Decision.ADMIT),
        (SENDER, 7, 1.0, Decision.ADMIT),
        (b"another", 0, 1.0, Decision.ADMIT),
    ],
)
def test_gap_on_a_quiet_chain_matters_only_after_its_rejection(
    origin: bytes | str, nonce: int, now: float, expected: Decision
) -> None:
    core = Admission[int]()
    core.on_rejected(0.0, origin, nonce)
    assert offer(core, 1, now=now) is expected
