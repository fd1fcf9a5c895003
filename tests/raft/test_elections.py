"""Tests of the pre-vote retry delay."""

import pytest

from flashblocks.raft.replication import prevote_retry_s


@pytest.mark.parametrize(
    ("rounds", "expected"),
    [(1, (0.04, 0.08)), (3, (0.04, 0.08)), (4, (0.08, 0.16)), (5, (0.16, 0.32)), (6, (0.32, 0.64)), (99, (0.32, 0.64))],
)
def test_prevote_retry_delay_grows_after_fast_rounds(rounds: int, expected: tuple[float, float]) -> None:
    assert prevote_retry_s(rounds) == pytest.approx(expected)
